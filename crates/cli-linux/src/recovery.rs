//! `regent cluster backup`, `restore` and `recover`.
//!
//! `backup` downloads to a temporary file and verifies it before the backup gets its name. `restore` and `recover` work on
//! data directories without a running cluster; `regent-raft` implements them in its module `offline`.

pub(crate) mod admin_token;
pub(crate) mod store;

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use futures::StreamExt as _;
use regent_client::{Client, Consistency};
use regent_server::recovery::encryption::{self, ReadError};
use regent_server::recovery::{
    self, FirstMember, KeptTokens, OfflineError, Position, RecoveryCandidate, RecoveryCandidates,
    RecoveryKey, RestoreOptions, RestoredCluster, SnapshotError, Summary,
};
use regent_types::{NodeId, Revision, Time};
use serde::Serialize;

use crate::output::{self, Format, or_dash};
use crate::server::advertise;
use crate::usage_error::UsageError;
use crate::{input, secrets};

/// A download fails after this time without data.
const DOWNLOAD_IDLE_TIMEOUT: Duration = Duration::from_mins(1);
/// File in the new data folder for the token that `restore` creates.
const ADMIN_TOKEN_FILE: &str = "restored-admin.token";
/// Description of a backup with a higher feature level than this program has.
const NEWER_CONTENT: &str = "intact; restoring it needs the version that the nodes run";

/// Request after each restore. The command follows.
pub(crate) const CHECK_ACCOUNTS: &str = "Users, passwords and roles are as in the backup, so nobody can log in yet. Repeat each \
    later deletion, new password and lower role, then run:\n   ";

const BACKUP_HELP: &str = "\
If the cluster has a store of homes, the backup is encrypted, and a restore needs the output of
`regent cluster recovery-key`. Otherwise keep the backup secret: it contains password hashes.

Example:
  regent cluster backup monday.backup";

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

const RECOVER_HELP: &str = "\
This command works on files, while no node uses these directories. Start the new node
afterwards, and add further nodes with `regent cluster add`.

Without --old-cluster-is-dead, the new cluster grants no leases and accepts no agents for 1
hour, because programs may still act under leases of the old cluster.

Example:
  Two of three nodes are lost. Show what the data of node 1 contains, then create a new cluster:

  regent cluster recover --data /var/lib/regent --dry-run
  regent cluster recover --data /var/lib/regent --into /var/lib/regent-new --node-id 1 \\
      --peer 10.0.0.1:7000 --http https://10.0.0.1:8000 --keep-tokens";

/// Flags of `regent cluster backup`.
#[derive(Debug, clap::Args)]
#[command(after_help = BACKUP_HELP)]
pub(crate) struct BackupArgs {
    /// File to create, or `-` for standard output.
    file: PathBuf,
    /// Accept the state of any reachable node, even without a quorum. Recent changes may be missing.
    #[arg(long)]
    stale: bool,
}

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
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    #[command(flatten)]
    new: NewClusterArgs,
    /// Verify the backup and show its content, without creating a cluster.
    #[arg(long)]
    dry_run: bool,
}

/// Flags of `regent cluster recover`.
#[derive(Debug, clap::Args)]
#[command(after_help = RECOVER_HELP)]
pub(crate) struct RecoverArgs {
    /// Data directory of a surviving node, which is only read; repeat for all survivors.
    #[arg(long, value_name = "DIR", required = true)]
    data: Vec<PathBuf>,
    /// Data directory for the new node. Must be empty or missing.
    #[arg(long, value_name = "DIR", required_unless_present = "dry_run")]
    into: Option<PathBuf>,
    #[command(flatten)]
    new: NewClusterArgs,
    /// Show what would be recovered and lost, without creating a cluster.
    #[arg(long)]
    dry_run: bool,
    /// Directory for temporary copies of the data [default: next to --into].
    #[arg(long, value_name = "DIR")]
    scratch: Option<PathBuf>,
}

/// Downloads a backup from a node.
pub(crate) async fn backup(client: &Client, args: BackupArgs, format: Format) -> anyhow::Result<()> {
    let output = &args.file;
    let client = if args.stale {
        client.with_consistency(Consistency::Stale)
    } else {
        client.clone()
    };
    if let Some(mut stream) = open_stream(output)? {
        let size = download(&client, None, &mut stream, output).await?;
        output::note(&format!(
            "wrote {size} bytes; verify them with `regent cluster restore --dry-run`"
        ));
        return Ok(());
    }
    if output.exists() {
        return Err(UsageError(format!(
            "{} already exists: choose another name, or delete the file",
            output.display()
        ))
        .into());
    }
    let folder = parent(output);
    // Temporary files are readable by their owner only, which the password hashes in a backup require.
    let mut temporary = tempfile::Builder::new()
        .prefix(".regent-backup-")
        .tempfile_in(folder)
        .with_context(|| format!("cannot create a file in {}", folder.display()))?;
    let write_failed = || format!("cannot write {}", output.display());
    // A key for this one download verifies the file, so the recovery key need not be on this machine.
    let key = encryption::new_key();
    let size = download(&client, Some(&key), &mut temporary, output).await?;
    temporary.as_file().sync_all().with_context(write_failed)?;
    let info = match encryption::read(temporary.path(), temporary.reopen()?, Some(&key)) {
        Ok(backup) => Some(backup.state.summary()),
        // Its checksums are right. A scheduled backup must not fail because the cluster was upgraded first.
        Err(ReadError::Content(SnapshotError::Level(_))) => None,
        Err(error) => return Err(error).context("the downloaded backup is incomplete; no file was created"),
    };
    temporary
        .persist_noclobber(output)
        .map_err(|error| error.error)
        .with_context(write_failed)?;
    File::open(folder)
        .and_then(|folder| folder.sync_all())
        .with_context(write_failed)?;
    let record = BackupRecord {
        file: output.clone(),
        bytes: size,
        content: info.as_ref().map(ContentRecord::new),
    };
    print(format, &record, || {
        let content = info.as_ref().map_or(NEWER_CONTENT.to_owned(), describe);
        output::line(format!("created {} ({size} bytes): {content}", output.display()))
    })
}

/// Writes a backup to `file` while it is downloaded. Returns its size.
async fn download(
    client: &Client,
    key: Option<&RecoveryKey>,
    file: &mut impl Write,
    path: &Path,
) -> anyhow::Result<usize> {
    let write_failed = || format!("cannot write {}", path.display());
    let mut chunks = client.backup(key.map(encryption::recipient_of)).await?;
    let mut size = 0;
    loop {
        let next = tokio::time::timeout(DOWNLOAD_IDLE_TIMEOUT, chunks.next()).await;
        let next = next.with_context(|| {
            format!("received no data for {DOWNLOAD_IDLE_TIMEOUT:?}; the backup is incomplete")
        })?;
        let Some(chunk) = next else { break };
        let chunk = chunk.context("the download was interrupted; the backup is incomplete")?;
        file.write_all(&chunk).with_context(write_failed)?;
        size += chunk.len();
    }
    file.flush().with_context(write_failed)?;
    Ok(size)
}

/// Opens standard output, a pipe or a device. Returns `None` for a path to a regular file.
fn open_stream(path: &Path) -> anyhow::Result<Option<Box<dyn Write>>> {
    if input::is_standard(path) || path == Path::new("/dev/stdout") {
        return Ok(Some(Box::new(output::stdout())));
    }
    let is_stream = std::fs::metadata(path).is_ok_and(|file| !file.is_file() && !file.is_dir());
    if !is_stream {
        return Ok(None);
    }
    let file = File::options().write(true).open(path);
    let file = file.with_context(|| format!("cannot write {}", path.display()))?;
    Ok(Some(Box::new(file)))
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
    let (founder, mut terms) = args.new.parse(args.data)?;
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
        output::line(format!(
            "{CHECK_ACCOUNTS} REGENT_TOKEN=\"$(cat '{}')\" regent cluster confirm-accounts --url {}",
            token_file.display(),
            founder.http
        ))
    })
}

/// Creates a new cluster from the data directories of surviving nodes.
pub(crate) async fn recover(args: RecoverArgs, format: Format) -> anyhow::Result<()> {
    // Check the flags before copying any data.
    let new_cluster = match &args.into {
        Some(into) if !args.dry_run => Some(args.new.parse(into.clone())?),
        Some(_) | None => None,
    };
    if let Some((founder, _)) = &new_cluster {
        let used = std::fs::read_dir(&founder.data).is_ok_and(|mut items| items.next().is_some());
        if used {
            return Err(OfflineError::NotEmpty(founder.data.clone()).into());
        }
    }
    let scratch = match (&args.scratch, &args.into) {
        (Some(scratch), _) => scratch.clone(),
        (None, Some(into)) => parent(into).to_owned(),
        (None, None) => std::env::temp_dir(),
    };
    std::fs::create_dir_all(&scratch)
        .with_context(|| format!("cannot create the directory {}", scratch.display()))?;
    let mut survivors = Vec::new();
    for data in &args.data {
        let survivor = recovery::inspect(data, &scratch).await;
        survivors.push(survivor.map_err(|error| with_recovery_hint(error, data))?);
    }
    let survivors = RecoveryCandidates::new(survivors)?;
    let losses = survivors.losses();
    if matches!(format, Format::Table | Format::Name) {
        print_survivors(&survivors, &losses)?;
    }
    let founded = match &new_cluster {
        Some((founder, terms)) => {
            let founded = recovery::restore(&survivors.backup(), founder, terms).await?;
            store_keyring(&founded, founder)?;
            Some(founded)
        }
        None => None,
    };
    let record = RecoveryRecord {
        survivors: survivors.all().iter().map(SurvivorRecord::new).collect(),
        chosen: survivors.chosen().node,
        losses,
        new_cluster: founded.as_ref().map(NewClusterRecord::new),
    };
    print(format, &record, || match (&new_cluster, &founded) {
        (Some((founder, _)), Some(founded)) => {
            let token_file = args.new.bootstrap_token_file.as_deref();
            print_new_cluster(founded, founder, args.new.keep_tokens, token_file)
        }
        _ => output::line("no cluster was created (--dry-run)"),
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

/// Adds what to do if the data of a node cannot be used.
fn with_recovery_hint(error: OfflineError, data: &Path) -> anyhow::Error {
    // The data of a later version needs no repair.
    let needs_no_hint = match &error {
        OfflineError::NoData(_)
        | OfflineError::NeverFormed(_)
        | OfflineError::Snapshot(SnapshotError::Level(_) | SnapshotError::Version { .. }) => true,
        OfflineError::Replay { source, .. } => source.kind() == std::io::ErrorKind::Unsupported,
        _ => false,
    };
    if needs_no_hint {
        return error.into();
    }
    let hint = if matches!(error, OfflineError::Folder(_)) {
        "stop the node that uses this folder, and check its permissions".to_owned()
    } else {
        format!(
            "cannot read the data in {}: repair it, restore the newest file in its directory `snapshots` with `regent \
             cluster restore`, or omit this --data; entries that only its log contains are then lost",
            data.display()
        )
    };
    anyhow::Error::new(error).context(hint)
}

/// Prints the surviving nodes, the one whose data is used, and what is lost.
fn print_survivors(survivors: &RecoveryCandidates, losses: &[String]) -> anyhow::Result<()> {
    const COLUMNS: [&str; 8] = [
        "NODE",
        "CLUSTER",
        "VOTED",
        "LAST ENTRY",
        "COMMITTED",
        "SNAPSHOT",
        "REVISION",
        "DATA",
    ];
    let records: Vec<SurvivorRecord> = survivors.all().iter().map(SurvivorRecord::new).collect();
    output::records(Format::Table, &records, &COLUMNS, |survivor| {
        vec![
            survivor.node.to_string(),
            survivor.cluster.clone(),
            survivor.vote.as_ref().map_or("-".to_owned(), |vote| {
                format!("term {} for {}", vote.term, vote.node)
            }),
            or_dash(survivor.last.as_ref().map(LogIdRecord::short).as_ref()),
            or_dash(survivor.committed.as_ref().map(LogIdRecord::short).as_ref()),
            or_dash(survivor.snapshot.as_ref().map(LogIdRecord::short).as_ref()),
            survivor.revision.to_string(),
            survivor.data.display().to_string(),
        ]
    })?;
    let chosen = survivors.chosen();
    output::line("")?;
    output::line(format!(
        "Node {} has the most recent log, so its data is used: {}.",
        chosen.node,
        chosen.data.display()
    ))?;
    losses.iter().try_for_each(output::line)?;
    Ok(())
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
        "start the node with: regent server --node-id {} --data {} --members {}={} ...",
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

/// JSON output of `backup`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct BackupRecord {
    file: PathBuf,
    bytes: usize,
    /// `None` if this program is too old to read it.
    #[serde(flatten)]
    content: Option<ContentRecord>,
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

/// JSON output of `recover`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct RecoveryRecord {
    survivors: Vec<SurvivorRecord>,
    chosen: NodeId,
    losses: Vec<String>,
    #[serde(rename = "made")]
    new_cluster: Option<NewClusterRecord>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct SurvivorRecord {
    data: PathBuf,
    node: NodeId,
    cluster: String,
    vote: Option<VoteRecord>,
    last: Option<LogIdRecord>,
    committed: Option<LogIdRecord>,
    snapshot: Option<LogIdRecord>,
    revision: Revision,
    voters: Vec<Vec<NodeId>>,
}

#[derive(Serialize)]
struct VoteRecord {
    term: u64,
    node: NodeId,
}

/// Position in the Raft log.
#[derive(Serialize)]
struct LogIdRecord {
    term: u64,
    leader: NodeId,
    index: u64,
}

impl LogIdRecord {
    fn new(position: Position) -> Self {
        Self {
            term: position.term,
            leader: position.leader,
            index: position.index,
        }
    }

    fn short(&self) -> String {
        format!("{} of term {}", self.index, self.term)
    }
}

impl SurvivorRecord {
    fn new(survivor: &RecoveryCandidate) -> Self {
        Self {
            data: survivor.data.clone(),
            node: survivor.node,
            cluster: survivor.cluster.clone(),
            vote: survivor.vote.map(|(term, node)| VoteRecord { term, node }),
            last: survivor.last.map(LogIdRecord::new),
            committed: survivor.committed.map(LogIdRecord::new),
            snapshot: survivor.snapshot.map(LogIdRecord::new),
            revision: survivor.revision,
            voters: survivor
                .voters
                .iter()
                .map(|set| set.iter().copied().collect())
                .collect(),
        }
    }
}
