//! The replicated state machine that openraft drives: applies entries, publishes the state, takes and
//! installs snapshots.
//!
//! The state is kept in memory. After a restart it is rebuilt from the newest snapshot and the log. Entries
//! are applied in batches. The new state is published before the writers of that batch get their responses,
//! so a client that has a response finds its write in the published state. `regent_state` decides the result
//! of each request.
//!
//! An entry that cannot be decoded, or a feature level that this program does not support, stops the node.
//! Skipping the entry would make this node silently diverge from the others.

use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use arc_swap::ArcSwap;
use bytes::Bytes;
use futures::{Stream, StreamExt};
use openraft::OptionalSend;
use openraft::storage::{ApplyResponder, EntryResponder, RaftSnapshotBuilder, RaftStateMachine, Snapshot};
use parking_lot::Mutex;
use regent_state::{Leadership, Meta, Request, State, encode_applied};
use regent_types::{NodeId, Revision};
use tokio::sync::watch;
use tracing::{debug, info};

use crate::config::{
    Entry, LeaderId, LogId, Membership, Payload, Reply, SnapshotMeta, StoredMembership, TypeConfig,
};
use crate::health::digest::Checkpoint;
use crate::log::Log;
use crate::offload::Offload;
use crate::snapshot::{SnapshotError, SnapshotFile, SnapshotStore, is_due};

/// openraft with Regent's types and state machine.
pub(crate) type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// Maximum entries applied before the state is published. Bounds how far published reads lag under full load,
/// and how long the task runs without yielding.
const APPLY_BATCH: usize = 256;
/// Distance between checkpoints in log entries. Checkpoints are at multiples of this index, so that all nodes
/// take them at the same entries.
const CHECKPOINT_INTERVAL: u64 = 64;
/// Number of checkpoints kept: 16,384 entries. Must exceed the lag between members, or their checkpoints have
/// no index in common.
const MAX_CHECKPOINTS: usize = 256;

/// The replicated state after one log entry.
#[derive(Clone, Debug)]
pub struct View {
    /// The replicated state.
    pub state: State,
    /// Revision of the state. Entries without a change set have none.
    pub revision: Revision,
    /// Index of the last applied entry; zero before the first.
    pub applied_index: u64,
    /// Log id of the last applied entry; needed for backups.
    pub(crate) last: Option<LogId>,
    /// Raft membership at that entry.
    pub(crate) membership: Arc<StoredMembership>,
}

/// The latest applied state, for readers outside the state machine. Clones share it.
#[derive(Clone)]
pub(crate) struct PublishedState(Arc<PublishedData>);

struct PublishedData {
    view: ArcSwap<View>,
    revision: watch::Sender<Revision>,
    checkpoints: Mutex<VecDeque<Checkpoint>>,
    /// Whether the next request of openraft for a snapshot must not be refused.
    snapshot_requested: AtomicBool,
    bytes_since_snapshot: AtomicU64,
}

impl PublishedState {
    pub(crate) fn new(view: View) -> Self {
        Self(Arc::new(PublishedData {
            revision: watch::Sender::new(view.revision),
            view: ArcSwap::from_pointee(view),
            checkpoints: Mutex::default(),
            snapshot_requested: AtomicBool::default(),
            bytes_since_snapshot: AtomicU64::default(),
        }))
    }

    /// Returns the latest view.
    pub(crate) fn load(&self) -> Arc<View> {
        self.0.view.load_full()
    }

    /// Returns a receiver of the latest published revision. It changes after the view is available.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Revision> {
        self.0.revision.subscribe()
    }

    /// Returns the latest checkpoints, oldest first.
    pub(crate) fn checkpoints(&self) -> Vec<Checkpoint> {
        self.0.checkpoints.lock().iter().copied().collect()
    }

    /// Sets whether openraft's next request for a snapshot must not be refused.
    pub(crate) fn request_snapshot(&self, requested: bool) {
        self.0.snapshot_requested.store(requested, Relaxed);
    }

    /// Returns the size of the operations that were applied after the last snapshot.
    pub(crate) fn bytes_since_snapshot(&self) -> u64 {
        self.0.bytes_since_snapshot.load(Relaxed)
    }

    fn publish(&self, view: View) {
        let revision = view.revision;
        self.0.view.store(Arc::new(view));
        self.0.revision.send_replace(revision);
    }
}

/// The replicated state, its position in the log, and its snapshots.
pub(crate) struct StateMachine {
    state: State,
    applied: Option<LogId>,
    membership: Arc<StoredMembership>,
    published: PublishedState,
    /// Last entry that was committed before the start. Earlier states are not published: no reader needs them, and
    /// applying is faster if no reader shares the tables.
    publish_from: Option<LogId>,
    snapshots: SnapshotStore,
    offload: Offload,
}

impl StateMachine {
    /// Restores the newest usable snapshot in the data folder. openraft then applies the later entries from
    /// `log`.
    ///
    /// # Errors
    /// Every readable snapshot ends before the log begins, or the folder cannot be read.
    pub(crate) async fn open(data: &Path, log: &Log) -> Result<(Self, PublishedState), SnapshotError> {
        let folder = data.to_owned();
        let purged = log.purged();
        let offload = log.offload();
        let opened = offload
            .run(move || SnapshotStore::open(&folder, purged, offload))
            .await;
        let (snapshots, restored) = opened.map_err(|source| SnapshotError::Io {
            path: data.to_owned(),
            what: "the task that reads the snapshots was interrupted",
            source,
        })??;
        let (state, meta) = restored.map_or_else(
            || (State::new(), SnapshotMeta::default()),
            |restored| (restored.state, restored.meta),
        );
        let membership = Arc::new(meta.last_membership);
        let view = View {
            state: state.clone(),
            revision: state.revision(),
            applied_index: index_of(meta.last_log_id),
            last: meta.last_log_id,
            membership: membership.clone(),
        };
        let published = PublishedState::new(view);
        let machine = Self {
            state,
            applied: meta.last_log_id,
            membership,
            published: published.clone(),
            publish_from: log.committed(),
            snapshots,
            offload,
        };
        Ok((machine, published))
    }

    /// Applies one entry. Only encodes the result if `encode_result` is true.
    fn apply_one(&mut self, entry: &Entry, encode_result: bool) -> Result<Reply, io::Error> {
        let LogId { leader_id, index } = entry.log_id;
        let mut reply = Bytes::new();
        match &entry.payload {
            Payload::Blank => {}
            Payload::Membership(membership) => {
                info!(index, %membership, "Raft membership changed");
                let membership = StoredMembership::new(Some(entry.log_id), membership.clone());
                self.membership = Arc::new(membership);
            }
            Payload::Normal(proposal) => {
                let request = Request::decode(&proposal.body).map_err(|error| {
                    let what = format!("cannot decode the operation at index {index}: {error}");
                    io::Error::new(io::ErrorKind::InvalidData, what)
                })?;
                if let regent_state::Operation::RaiseFeatureLevel { level } = request.operation {
                    regent_state::check_level(level).map_err(io::Error::other)?;
                }
                let leadership = Leadership {
                    term: leader_id.term,
                    node: NodeId(leader_id.node_id),
                };
                let meta = Meta {
                    leadership,
                    at: proposal.at,
                };
                let applied = self.state.apply(&meta, &request);
                let bytes = &self.published.0.bytes_since_snapshot;
                bytes.fetch_add(proposal.body.len() as u64, Relaxed);
                if encode_result {
                    let encoded = encode_applied(self.state.feature_level(), &applied);
                    reply = Bytes::from(encoded.map_err(io::Error::other)?);
                }
            }
        }
        self.applied = Some(entry.log_id);
        if index.is_multiple_of(CHECKPOINT_INTERVAL) {
            let mut ring = self.published.0.checkpoints.lock();
            if ring.len() == MAX_CHECKPOINTS {
                ring.pop_front();
            }
            ring.push_back(Checkpoint {
                index,
                level: self.state.feature_level(),
                digest: self.state.digest(),
            });
        }
        Ok(Reply {
            revision: self.state.revision().0,
            applied: reply,
        })
    }

    /// Makes this node's records differ from the other nodes'.
    #[cfg(feature = "testing")]
    pub(crate) fn corrupt(&mut self) {
        self.state.corrupt();
    }

    /// Publishes the state, then sends the responses.
    fn publish(&mut self, responses: &mut Vec<(ApplyResponder<TypeConfig>, Reply)>) {
        if self.applied < self.publish_from && responses.is_empty() {
            return;
        }
        self.published.publish(View {
            state: self.state.clone(),
            revision: self.state.revision(),
            applied_index: index_of(self.applied),
            last: self.applied,
            membership: self.membership.clone(),
        });
        for (responder, reply) in responses.drain(..) {
            responder.send(reply);
        }
    }

    fn meta(&self) -> SnapshotMeta {
        SnapshotMeta {
            last_log_id: self.applied,
            last_membership: StoredMembership::clone(&self.membership),
        }
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = SnapshotWriter;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.applied, StoredMembership::clone(&self.membership)))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut responses = Vec::new();
        let mut unpublished = 0;
        let outcome = loop {
            let (entry, responder) = match entries.next().await {
                None => break Ok(()),
                Some(Err(error)) => break Err(error),
                Some(Ok(item)) => item,
            };
            match self.apply_one(&entry, responder.is_some()) {
                Ok(reply) => responses.extend(responder.map(|responder| (responder, reply))),
                Err(error) => break Err(error),
            }
            unpublished += 1;
            if unpublished == APPLY_BATCH {
                self.publish(&mut responses);
                unpublished = 0;
                tokio::task::yield_now().await;
            }
        };
        if unpublished > 0 {
            self.publish(&mut responses);
        }
        outcome
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Self::SnapshotBuilder> {
        let requested = self.published.0.snapshot_requested.swap(false, Relaxed);
        let newest = self.snapshots.newest();
        let behind = index_of(self.applied) - newest.map_or(0, |(meta, _)| index_of(meta.last_log_id));
        let wanted = force || requested || is_due(&self.state, behind);
        if wanted {
            Some(self.get_snapshot_builder().await)
        } else {
            None
        }
    }

    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        self.published.0.bytes_since_snapshot.store(0, Relaxed);
        SnapshotWriter {
            state: self.state.clone(),
            meta: self.meta(),
            snapshots: self.snapshots.clone(),
            offload: self.offload,
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, file: SnapshotFile) -> Result<(), io::Error> {
        let snapshots = self.snapshots.clone();
        let expected = meta.clone();
        let restored = self
            .offload
            .run(move || snapshots.install(&expected, &file))
            .await??;
        self.state = restored.state;
        self.applied = restored.meta.last_log_id;
        self.membership = Arc::new(restored.meta.last_membership);
        // The old checkpoints are digests of the state that was just replaced.
        self.published.0.checkpoints.lock().clear();
        self.published.0.bytes_since_snapshot.store(0, Relaxed);
        self.publish(&mut Vec::new());
        info!(last = ?self.applied, "installed snapshot from the leader");
        Ok(())
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> Result<Option<Snapshot<LeaderId, Membership, SnapshotFile>>, io::Error> {
        let snapshots = self.snapshots.clone();
        if self.offload.run(move || snapshots.set_damaged_aside()).await?? {
            // A follower is waiting for a snapshot and retries until it gets one.
            self.get_snapshot_builder().await.build_snapshot().await?;
        }
        Ok(self
            .snapshots
            .newest()
            .map(|(meta, snapshot)| Snapshot { meta, snapshot }))
    }
}

/// Writes a snapshot of the state at the time of creation, while further entries are applied.
pub(crate) struct SnapshotWriter {
    state: State,
    meta: SnapshotMeta,
    snapshots: SnapshotStore,
    offload: Offload,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotWriter {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> Result<Snapshot<LeaderId, Membership, SnapshotFile>, io::Error> {
        let state = self.state.clone();
        let meta = self.meta.clone();
        let snapshots = self.snapshots.clone();
        let started = std::time::Instant::now();
        let snapshot = self.offload.run(move || snapshots.write(&state, &meta)).await??;
        debug!(last = ?self.meta.last_log_id, elapsed = ?started.elapsed(), "wrote snapshot");
        metrics::histogram!("regent_raft_snapshot_seconds").record(started.elapsed());
        Ok(Snapshot {
            meta: self.meta.clone(),
            snapshot,
        })
    }
}

fn index_of(last: Option<LogId>) -> u64 {
    last.map_or(0, |last| last.index)
}

#[cfg(test)]
pub(crate) mod tests;
