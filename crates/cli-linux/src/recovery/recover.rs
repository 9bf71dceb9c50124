//! `regent cluster recover`: creates a new cluster from the data directories of surviving nodes.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use regent_server::recovery::{
    self, LogError, OfflineError, Position, RecoveryCandidate, RecoveryCandidates, SnapshotError,
};
use regent_types::{NodeId, Revision};
use serde::Serialize;

use super::{NewClusterArgs, NewClusterRecord, parent, print, print_new_cluster, store_keyring};
use crate::output::{self, Format, or_dash};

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

/// Creates a new cluster from the data directories of surviving nodes.
pub(crate) async fn run(args: RecoverArgs, format: Format) -> anyhow::Result<()> {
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

/// Adds what to do if the data of a node cannot be used.
fn with_recovery_hint(error: OfflineError, data: &Path) -> anyhow::Error {
    // This error names the temporary copy of the log.
    if let OfflineError::Log(LogError::Format { what, advice, .. }) = error {
        return anyhow::anyhow!(
            "another version of Regent wrote {}: {what}; {advice}",
            data.display()
        );
    }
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
