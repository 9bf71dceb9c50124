//! Recovery of a cluster that permanently lost its quorum.
//!
//! Reads the remaining data folders and creates a new cluster from the one with the latest log. Opening a log
//! modifies it, so each folder is locked and copied, and only the copy is opened. The copy is opened like a
//! starting node does, so all damage that would stop a node is detected here as well.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::StreamExt;
use openraft::storage::{RaftLogReader, RaftLogStorage, RaftStateMachine};
use regent_types::{NodeId, Revision};

use super::error::{OfflineError, failed};
use super::new_cluster::private;
use crate::backup::Backup;
use crate::config::{LogId, SnapshotMeta, Vote};
use crate::folder::{DataFolder, has_log};
use crate::log::Log;
use crate::machine::StateMachine;
use crate::membership::identity_store;
use crate::membership::manifest::IdentityRecord;
use crate::state::{State, typed};

/// Files and folders of a data folder that are copied.
const COPIED_ITEMS: [&str; 3] = ["log", "log.mark", "snapshots"];

/// Position of a log entry, ordered by term and leader first, then by index. Of several logs, the one with
/// the greatest last position contains all acknowledged entries that still exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display("index {index} of term {term} (node {leader})")]
pub struct Position {
    /// Term of the leader that appended the entry.
    pub term: u64,
    /// Leader that appended the entry.
    pub leader: NodeId,
    /// Log index of the entry.
    pub index: u64,
}

impl From<LogId> for Position {
    fn from(id: LogId) -> Self {
        Self {
            term: id.leader_id.term,
            leader: NodeId(id.leader_id.node_id),
            index: id.index,
        }
    }
}

/// Contents of the data folder of one node.
#[derive(derive_more::Debug)]
#[debug("RecoveryCandidate(node {node} in {data:?}, at {last:?})")]
pub struct RecoveryCandidate {
    /// The data folder.
    pub data: PathBuf,
    /// Id of the node.
    pub node: NodeId,
    /// Id of the cluster.
    pub cluster: String,
    /// Term and candidate of the node's last vote.
    pub vote: Option<(u64, NodeId)>,
    /// Last entry in the log.
    pub last: Option<Position>,
    /// Last entry that the node knows to be committed.
    pub committed: Option<Position>,
    /// Last entry in the newest readable snapshot.
    pub snapshot: Option<Position>,
    /// Revision of the last entry.
    pub revision: Revision,
    /// Voters of the Raft membership. There are two sets during a membership change; a commit then needs a
    /// majority of each.
    pub voters: Vec<BTreeSet<NodeId>>,
    state: Arc<dyn State>,
    last_id: Option<LogId>,
}

impl RecoveryCandidate {
    /// Reads the data folder of a node. Temporarily copies it to `scratch`. `empty` is the state before the first entry.
    ///
    /// # Errors
    /// The folder is in use, does not belong to a node, or is damaged.
    pub async fn inspect(data: &Path, scratch: &Path, empty: Arc<dyn State>) -> Result<Self, OfflineError> {
        if !has_log(data) {
            return Err(OfflineError::NoData(data.to_owned()));
        }
        let copy = tempfile::Builder::new()
            .permissions(private())
            .prefix(".regent-copy-")
            .tempdir_in(scratch)
            .map_err(failed(scratch, "cannot create a temporary folder"))?;
        {
            let _lock = DataFolder::hold(data)?;
            for part in COPIED_ITEMS {
                copy_all(&data.join(part), &copy.path().join(part))?;
            }
        }
        let mut log = Log::on_disk(copy.path())?;
        let mut ended = log.ended();
        let survivor = Self::read(data, copy.path(), &mut log, empty).await;
        drop(log);
        // `changed` fails once the log is closed. Only one log may be open at a time.
        let _ = ended.changed().await;
        survivor
    }

    async fn read(
        data: &Path,
        copy: &Path,
        log: &mut Log,
        empty: Arc<dyn State>,
    ) -> Result<Self, OfflineError> {
        let replay = |source| OfflineError::Replay {
            path: data.to_owned(),
            source,
        };
        let record = identity_store::load(log, data)?;
        let formed = record.and_then(|IdentityRecord { node, manifest, .. }| Some((node, manifest?)));
        let (node, manifest) = formed.ok_or_else(|| OfflineError::NeverFormed(data.to_owned()))?;
        let vote: Option<Vote> = log.read_vote().await.map_err(replay)?;
        let last_id = log.get_log_state().await.map_err(replay)?.last_log_id;
        let committed = log.read_committed().await.map_err(replay)?;
        let (mut machine, published) = StateMachine::open(copy, log, empty, None).await?;
        let (snapshot, _) = machine.applied_state().await.map_err(replay)?;
        let next = snapshot.map_or(0, |last| last.index + 1);
        let entries = log.entries_stream(next..u64::MAX).await;
        let entries = Box::pin(entries.map(|entry| entry.map(|entry| (entry, None))));
        machine.apply(entries).await.map_err(replay)?;
        let (applied, membership) = machine.applied_state().await.map_err(replay)?;
        let joint = membership.membership().get_joint_config().iter();
        let view = published.load();
        Ok(Self {
            data: data.to_owned(),
            node: NodeId(node),
            cluster: manifest.cluster,
            vote: vote.map(|vote| (vote.leader_id.term, NodeId(vote.leader_id.node_id))),
            // A snapshot received from a leader may be ahead of the log.
            last: last_id.max(applied).map(Position::from),
            committed: committed.max(snapshot).map(Position::from),
            snapshot: snapshot.map(Position::from),
            revision: view.revision,
            voters: joint
                .map(|set| set.iter().copied().map(NodeId).collect())
                .collect(),
            state: view.state.clone(),
            last_id: last_id.max(applied),
        })
    }
}

// Hides the state, which contains password and token hashes.
/// The remaining data folders of one cluster.
#[derive(Debug)]
pub struct RecoveryCandidates {
    all: Vec<RecoveryCandidate>,
    chosen: usize,
}

impl RecoveryCandidates {
    /// Selects the folder with the latest log entry.
    ///
    /// # Errors
    /// The folders belong to different clusters, or two belong to the same node.
    ///
    /// # Panics
    /// `all` is empty.
    pub fn new(all: Vec<RecoveryCandidate>) -> Result<Self, OfflineError> {
        let mut chosen = 0;
        for (at, one) in all.iter().enumerate() {
            for other in &all[..at] {
                if one.cluster != other.cluster {
                    return Err(OfflineError::DifferentClusters {
                        one: other.data.clone(),
                        here: other.cluster.clone(),
                        other: one.data.clone(),
                        there: one.cluster.clone(),
                    });
                }
                if one.node == other.node {
                    return Err(OfflineError::DuplicateNode {
                        node: one.node,
                        one: other.data.clone(),
                        other: one.data.clone(),
                    });
                }
            }
            if one.last > all[chosen].last {
                chosen = at;
            }
        }
        assert!(!all.is_empty(), "at least one folder is required");
        Ok(Self { all, chosen })
    }

    /// Returns all folders in the given order.
    pub fn all(&self) -> &[RecoveryCandidate] {
        &self.all
    }

    /// Returns the folder that the new cluster is created from.
    pub fn chosen(&self) -> &RecoveryCandidate {
        &self.all[self.chosen]
    }

    /// Describes for the operator which writes may be lost, and which uncommitted writes are kept.
    pub fn losses(&self) -> Vec<String> {
        let chosen = self.chosen();
        let given: BTreeSet<NodeId> = self.all.iter().map(|survivor| survivor.node).collect();
        let voters: BTreeSet<NodeId> = chosen.voters.iter().flatten().copied().collect();
        let missing: Vec<NodeId> = voters.difference(&given).copied().collect();
        let quorum = !chosen.voters.is_empty()
            && chosen
                .voters
                .iter()
                .all(|set| set.intersection(&given).count() > set.len() / 2);
        let mut losses = Vec::new();
        losses.push(if missing.is_empty() {
            "The data folders of all voters are available, so no acknowledged write is lost. These nodes form a quorum \
             if they are started normally, so a recovery is not necessary."
                .to_owned()
        } else if quorum {
            format!(
                "The data folders of a majority of the voters are available (missing: {}), so no acknowledged write is \
                 lost. These nodes form a quorum if they are started normally, so a recovery is not necessary.",
                nodes(&missing)
            )
        } else {
            format!(
                "The data of {0} is missing. Acknowledged writes that were only stored on {0} are lost; their number is \
                 unknown.",
                nodes(&missing),
            )
        });
        let committed = chosen.committed.map_or(0, |position| position.index);
        if let Some(last) = chosen.last.filter(|last| last.index > committed) {
            losses.push(format!(
                "Node {} knows that the entries up to {committed} were acknowledged. The later entries up to {} may or \
                 may not have been acknowledged; they are kept.",
                chosen.node, last.index
            ));
        }
        for other in &self.all {
            let ends = other.last.zip(chosen.last);
            // If an entry had been acknowledged, every later leader would have it in its log.
            if let Some((theirs, last)) = ends
                && (theirs.term, theirs.leader) < (last.term, last.leader)
                && theirs.index > committed
            {
                losses.push(format!(
                    "The log of node {} ends in an earlier term, at {theirs}. Its entries after index {committed} that \
                     are missing in the selected log were never acknowledged; they are dropped.",
                    other.node
                ));
            }
        }
        losses
    }

    /// Returns the state of the chosen folder, with the type with which it was inspected.
    pub fn backup<S: State>(&self) -> Backup<S> {
        let votes = self.all.iter().filter_map(|survivor| survivor.vote);
        Backup {
            state: typed(self.chosen().state.clone()),
            meta: SnapshotMeta {
                last_log_id: self.chosen().last_id,
                ..SnapshotMeta::default()
            },
            voted: votes.map(|(term, _)| term).max().unwrap_or(0),
        }
    }
}

fn nodes(ids: &[NodeId]) -> String {
    let ids: Vec<String> = ids.iter().map(ToString::to_string).collect();
    match ids.split_last() {
        None => "no node".to_owned(),
        Some((only, [])) => format!("node {only}"),
        Some((last, first)) => format!("nodes {} and {last}", first.join(", ")),
    }
}

/// Copies a file or a folder recursively, if it exists.
fn copy_all(from: &Path, to: &Path) -> Result<(), OfflineError> {
    if from.is_dir() {
        fs::create_dir(to).map_err(failed(to, "cannot create the folder"))?;
        for item in fs::read_dir(from).map_err(failed(from, "cannot list the folder"))? {
            let item = item.map_err(failed(from, "cannot list the folder"))?;
            copy_all(&item.path(), &to.join(item.file_name()))?;
        }
    } else if from.exists() {
        fs::copy(from, to).map_err(failed(from, "cannot copy the file"))?;
    }
    Ok(())
}
