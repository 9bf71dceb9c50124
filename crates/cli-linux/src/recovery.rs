//! `regent cluster restore`, and what it shares with `recover`: the flags and the description of a new cluster.
//!
//! Both work on data directories, without a running cluster.

pub(crate) mod admin_token;
pub(crate) mod backup;
pub(crate) mod recover;
pub(crate) mod store;

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use regent_server::recovery::{
    self, FirstMember, KeptTokens, RecoveryKey, RestoreOptions, RestoredCluster, Summary, encryption,
};
use regent_types::{NodeId, Revision, Time};
use serde::Serialize;

use crate::output::{self, Format, or_dash};
use crate::server::advertise;
use crate::usage_error::UsageError;
use crate::{input, secrets};

/// File in the new data folder for the token that `restore` creates.
const ADMIN_TOKEN_FILE: &str = "restored-admin.token";
/// Request after each restore. The command follows.
pub(crate) const CHECK_ACCOUNTS: &str = "Users, passwords and roles are as in the backup, so nobody can log in yet. Repeat each \
    later deletion, new password and lower role, then run:";

const RESTORE_HELP: &str = "\
For a cluster from `regent init`, use `regent init --restore`.

This command works on files and needs no running cluster. Start the new node afterwards, and add
further nodes with `regent cluster add`. Nobody can log in until an admin has confirmed the
accounts; this command prints how.

Without --old-cluster-is-dead, the new cluster grants no leases and accepts no agents for 1
hour, because programs may still act under leases of the old cluster. With --keep-tokens, tokens
that were revoked after the backup are valid again.

Check the clock of this machine first. New fencing tokens follow from it, so that they are higher
than those of all earlier clusters.

Example:
  regent cluster restore monday.backup --recovery-key-file recovery.key --data /var/lib/regent \\
      --node-id 1 --peer 10.0.0.1:7000 --http https://10.0.0.1:8000";

/// Flags for the new cluster of `restore` and `recover`.
#[derive(Debug, clap::Args)]
pub(crate) struct NewClusterArgs {
    /// ID of the only node of the new cluster.
    #[arg(long, value_name = "ID", required_unless_present = "dry_run")]
    node_id: Option<NodeId>,
    /// Address of this node for other nodes, such as 10.0.0.1:7000.
    #[arg(long, value_name = "HOST:PORT", required_unless_present = "dry_run")]
    peer: Option<String>,
    /// URL of this node for clients and agents, such as `https://10.0.0.1:8000`.
    #[arg(long, value_name = "URL", required_unless_present = "dry_run")]
    http: Option<String>,
    /// Keep all API tokens valid [default: revoke them].
    #[arg(long)]
    keep_tokens: bool,
    /// Confirm that all old nodes, agents and lease holders have stopped.
    #[arg(long)]
    old_cluster_is_dead: bool,
    /// File with a new API token for an administrator, at least 16 characters [default: `restore` creates one].
    #[arg(long, value_name = "FILE")]
    bootstrap_token_file: Option<PathBuf>,
    /// Start above this revision; needed only after a restore with a clock that was ahead.
    #[arg(long, value_name = "REVISION")]
    above_revision: Option<Revision>,
}

/// Flags of `regent cluster restore`.
#[derive(Debug, clap::Args)]
#[command(after_help = RESTORE_HELP)]
pub(crate) struct RestoreArgs {
    /// Backup file, or `-` for standard input. Snapshots in the data directory of a node work too.
    file: PathBuf,
    /// File with the output of `regent cluster recovery-key`; needed if the cluster had a store of homes.
    #[arg(long, value_name = "FILE")]
    recovery_key_file: Option<PathBuf>,
    /// Data directory for the new node. Must be empty or missing.
    #[arg(long, value_name = "DIR", required_unless_present = "dry_run")]
    data: Option<PathBuf>,
    #[command(flatten)]
    new: NewClusterArgs,
    /// Verify the backup and show its content, without creating a cluster.
    #[arg(long)]
    dry_run: bool,
}

/// Reads a file with a recovery key.
pub(crate) fn read_key(file: &Path) -> anyhow::Result<RecoveryKey> {
    let invalid = || {
        UsageError(format!(
            "{} contains no valid recovery key: expected the output of `regent cluster recovery-key`, AGE-SECRET-KEY-PQ-1...",
            file.display()
        ))
    };
    Ok(encryption::parse_key(&secrets::read(file)?).ok_or_else(invalid)?)
}

/// Creates a new cluster from a backup.
pub(crate) async fn restore(args: RestoreArgs, format: Format) -> anyhow::Result<()> {
    let key = args.recovery_key_file.as_deref().map(read_key).transpose()?;
    let file = input::open(&args.file).with_context(|| format!("cannot open {}", args.file.display()))?;
    let backup = encryption::read(&args.file, file, key.as_ref())?;
    let info = backup.state.summary();
    if args.dry_run {
        return print(format, &ContentRecord::new(&info), || {
            output::line(format!(
                "{} is a valid backup: {}",
                args.file.display(),
                describe(&info)
            ))
        });
    }
    let data = args.data.expect("clap requires --data without --dry-run");
    let (founder, mut terms) = args.new.parse(data)?;
    terms.recovery_key = key;
    terms.is_backup = true;
    let new_token = terms.admin_token.is_none().then(|| secrets::random("regent_"));
    if let Some(token) = &new_token {
        terms.admin_token = Some(recovery::hash_token(token).map_err(UsageError)?);
    }
    let founded = recovery::restore(&backup, &founder, &terms).await?;
    store_keyring(&founded, &founder)?;
    let token_file =
        (args.new.bootstrap_token_file.clone()).unwrap_or_else(|| founder.data.join(ADMIN_TOKEN_FILE));
    if let Some(token) = new_token {
        secrets::write(&token_file, &token)?;
    }

    let record = NewClusterRecord {
        admin_token_file: Some(token_file.clone()),
        ..NewClusterRecord::new(&founded)
    };
    print(format, &record, || {
        print_new_cluster(&founded, &founder, args.new.keep_tokens, Some(&token_file))?;
        output::line(CHECK_ACCOUNTS)?;
        let uses_tls = founder.http.starts_with("https://");
        let ca_file = if uses_tls { " --ca-file ca.pem" } else { "" };
        output::line(format!(
            "    REGENT_TOKEN=\"$(cat '{}')\" regent cluster confirm-accounts --url {}{ca_file}",
            token_file.display(),
            founder.http
        ))
    })
}

/// Gives the new node the CA of the old cluster, if that issued its own certificates.
fn store_keyring(founded: &RestoredCluster, founder: &FirstMember) -> anyhow::Result<()> {
    let Some(keyring) = &founded.keyring else {
        return Ok(());
    };
    regent_server::key_files::write_keyring(&founder.data, keyring).with_context(|| {
        format!(
            "cannot complete {}; delete it and try again",
            founder.data.display()
        )
    })
}

impl NewClusterArgs {
    /// Validates the flags.
    fn parse(&self, data: PathBuf) -> anyhow::Result<(FirstMember, RestoreOptions)> {
        let (Some(node), Some(peer), Some(http)) = (self.node_id, &self.peer, &self.http) else {
            unreachable!("clap requires these flags without --dry-run");
        };
        if node.0 == 0 {
            return Err(UsageError("0 is not a node ID: use a number from 1".to_owned()).into());
        }
        if !peer
            .rsplit_once(':')
            .is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
        {
            return Err(UsageError(format!(
                "--peer {peer:?} is not HOST:PORT; example: 10.0.0.1:7000"
            ))
            .into());
        }
        advertise::check(peer, "set --peer to the address of this node")?;
        advertise::check(http, "set --http to a URL with the address of this node")?;
        let http = regent_dial::with_scheme(http);
        let admin_token = match &self.bootstrap_token_file {
            None => None,
            Some(file) => Some(recovery::hash_token(&secrets::read(file)?).map_err(UsageError)?),
        };
        let founder = FirstMember {
            node,
            data,
            peer: peer.clone(),
            http,
        };
        let terms = RestoreOptions {
            at: recovery::wall_ms(),
            above: self.above_revision.unwrap_or(Revision(0)),
            kept_tokens: if self.keep_tokens {
                KeptTokens::All
            } else {
                KeptTokens::None
            },
            is_backup: false,
            old_cluster_is_dead: self.old_cluster_is_dead,
            admin_token,
            recovery_key: None,
        };
        Ok((founder, terms))
    }
}

/// Prints the new cluster and how to start it.
fn print_new_cluster(
    founded: &RestoredCluster,
    founder: &FirstMember,
    has_kept_tokens: bool,
    token_file: Option<&Path>,
) -> Result<(), output::WriteError> {
    output::line(format!(
        "created cluster {} from cluster {}: {}; its first revision is {}",
        founded.cluster,
        founded.former,
        counts(&founded.content),
        founded.revision
    ))?;
    if founded.revision > recovery::revision_at(recovery::wall_ms()) {
        output::note(
            "warning: the old revisions are ahead of this machine's clock; check the clock. For a later restore, pass the \
             last revision of this cluster as --above-revision, or fencing tokens may fall",
        );
    }
    output::line(match (has_kept_tokens, token_file) {
        (true, _) => {
            "all API tokens are valid, including those that were revoked after this data was written"
                .to_owned()
        }
        (false, Some(file)) => format!(
            "all API tokens are revoked; use the new administrator token in {}",
            file.display()
        ),
        (false, None) => "all API tokens are revoked; log in as administrator with `regent login`".to_owned(),
    })?;
    if let Some(until) = founded.content.no_lease_before {
        output::line(format!(
            "the cluster grants no leases and accepts no agents before {}, because holders may still act under leases of \
             the old cluster; `regent cluster unfreeze` ends that wait",
            Time(until)
        ))?;
    }
    output::line(format!(
        "start the node with its former settings, and with these: --node-id {} --data {} --members {}={}",
        founder.node,
        founder.data.display(),
        founder.node,
        founder.peer
    ))
}

/// Prints a result as JSON or YAML, or as text with `print_text`.
fn print(
    format: Format,
    record: &impl Serialize,
    print_text: impl FnOnce() -> Result<(), output::WriteError>,
) -> anyhow::Result<()> {
    match format {
        Format::Json | Format::Yaml => output::document(format, record),
        Format::Table | Format::Name => Ok(print_text()?),
    }
}

fn describe(info: &Summary) -> String {
    format!(
        "cluster {} at revision {}, {}: {}",
        or_dash(info.cluster.as_ref()),
        info.revision,
        Time(info.at),
        counts(info)
    )
}

fn counts(info: &Summary) -> String {
    let Summary {
        sessions,
        agents,
        users,
        ..
    } = info;
    format!("{sessions} sessions, {agents} agents, {users} users")
}

fn parent(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        Some(_) | None => Path::new("."),
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ContentRecord {
    cluster_id: Option<String>,
    revision: Revision,
    at: Time,
    sessions: usize,
    agents: usize,
    users: usize,
}

impl ContentRecord {
    fn new(info: &Summary) -> Self {
        Self {
            cluster_id: info.cluster.as_ref().map(ToString::to_string),
            revision: info.revision,
            at: Time(info.at),
            sessions: info.sessions,
            agents: info.agents,
            users: info.users,
        }
    }
}

/// JSON output of `restore`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct NewClusterRecord {
    cluster_id: String,
    former_cluster_id: String,
    revision: Revision,
    no_lease_before: Option<Time>,
    #[serde(skip_serializing_if = "Option::is_none")]
    admin_token_file: Option<PathBuf>,
    content: ContentRecord,
}

impl NewClusterRecord {
    fn new(founded: &RestoredCluster) -> Self {
        Self {
            cluster_id: founded.cluster.to_string(),
            former_cluster_id: founded.former.to_string(),
            revision: founded.revision,
            no_lease_before: founded.content.no_lease_before.map(Time),
            admin_token_file: None,
            content: ContentRecord::new(&founded.content),
        }
    }
}
