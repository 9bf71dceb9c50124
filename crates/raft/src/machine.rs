//! The replicated state machine that openraft drives: installs change sets, publishes the state, takes and
//! installs snapshots. It runs no rule.
//!
//! The state is kept in memory. After a restart it is rebuilt from the newest snapshot and the log. Entries
//! are applied in batches. The new state is published before the writers of that batch get their responses,
//! so a client that has a response finds its write in the published state.
//!
//! A set that cannot be decoded, or a feature level that this program does not support, stops the node.
//! Skipping the set would make this node silently diverge from the others.

mod checkpoints;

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
use regent_faults::Fault;
use regent_types::Revision;
use regent_types::consensus::Installation;
use tokio::sync::watch;
use tracing::{debug, info};

use self::checkpoints::CheckpointLog;
use crate::config::{
    Entry, LeaderId, LogId, Membership, Payload, SnapshotMeta, StoredMembership, TypeConfig,
};
use crate::health::digest::Checkpoints;
use crate::log::Log;
use crate::offload::Offload;
use crate::parts::{IncompleteSet, MAX_PART_BYTES};
use crate::snapshot::{ReadAhead, SnapshotError, SnapshotFile, SnapshotStore, is_due};
use crate::state::{CodecError, State, typed};

/// openraft with Regent's types and state machine.
pub(crate) type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// Maximum entries applied before the state is published. Bounds how far published reads lag under full load,
/// and how long the task runs without yielding.
const APPLY_BATCH: usize = 256;

/// The replicated state after one log entry.
#[derive(Clone, Debug)]
pub struct View<S: ?Sized = dyn State> {
    /// The replicated state.
    pub state: Arc<S>,
    /// Revision of the last installed change set; zero before the first.
    pub revision: Revision,
    /// Index of the last applied entry; zero before the first.
    pub applied_index: u64,
    /// Entry after which the log continues this state; see [`StateMachine::last_whole`].
    pub(crate) last: Option<LogId>,
    /// Raft membership at that entry.
    pub(crate) membership: Arc<StoredMembership>,
}

impl View {
    /// Returns the view with the type of state with which its node was started.
    pub(crate) fn typed<S: State>(&self) -> View<S> {
        View {
            state: typed(self.state.clone()),
            revision: self.revision,
            applied_index: self.applied_index,
            last: self.last,
            membership: self.membership.clone(),
        }
    }
}

/// The latest applied state, for readers outside the state machine. Clones share it.
#[derive(Clone)]
pub(crate) struct PublishedState(Arc<PublishedData>);

struct PublishedData {
    view: ArcSwap<View>,
    revision: watch::Sender<Revision>,
    checkpoints: CheckpointLog,
    /// Whether the next request of openraft for a snapshot must not be refused.
    snapshot_requested: AtomicBool,
    /// Size of the entries that were applied since the start.
    applied_bytes: AtomicU64,
    /// The value of `applied_bytes` at the last snapshot.
    snapshot_bytes: AtomicU64,
}

impl PublishedState {
    pub(crate) fn new(view: View) -> Self {
        Self(Arc::new(PublishedData {
            revision: watch::Sender::new(view.revision),
            view: ArcSwap::from_pointee(view),
            checkpoints: CheckpointLog::default(),
            snapshot_requested: AtomicBool::default(),
            applied_bytes: AtomicU64::default(),
            snapshot_bytes: AtomicU64::default(),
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

    /// Returns the latest checkpoints.
    pub(crate) fn checkpoints(&self) -> Checkpoints {
        self.0.checkpoints.get()
    }

    /// Sets whether openraft's next request for a snapshot must not be refused.
    pub(crate) fn request_snapshot(&self, requested: bool) {
        self.0.snapshot_requested.store(requested, Relaxed);
    }

    /// Returns the size of the entries that were applied since the start.
    pub(crate) fn applied_bytes(&self) -> u64 {
        self.0.applied_bytes.load(Relaxed)
    }

    /// Returns the size of the entries that were applied after the last snapshot.
    pub(crate) fn bytes_since_snapshot(&self) -> u64 {
        self.applied_bytes()
            .saturating_sub(self.0.snapshot_bytes.load(Relaxed))
    }

    fn note_snapshot(&self) {
        self.0.snapshot_bytes.store(self.applied_bytes(), Relaxed);
    }

    fn publish(&self, view: View) {
        let revision = view.revision;
        self.0.view.store(Arc::new(view));
        self.0.revision.send_replace(revision);
    }
}

/// The replicated state, its position in the log, and its snapshots.
pub(crate) struct StateMachine {
    /// Readers get copies, so that this one keeps its caches; see [`State::copy`].
    state: Arc<dyn State>,
    applied: Option<LogId>,
    incomplete: IncompleteSet,
    /// Last applied entry that left no set incomplete. Snapshots and backups end here, so that their readers get all its parts from
    /// the log.
    last_whole: Option<LogId>,
    membership: Arc<StoredMembership>,
    published: PublishedState,
    /// Last entry that was committed before the start. Earlier states are not published: no reader needs them, and
    /// applying is faster if no reader shares the tables.
    publish_from: Option<LogId>,
    snapshots: SnapshotStore,
    offload: Offload,
}

impl StateMachine {
    /// Restores the newest usable snapshot in the data folder, or begins with `empty`. openraft then applies the later
    /// entries from `log`.
    ///
    /// # Errors
    /// Every readable snapshot ends before the log begins, or the folder cannot be read.
    pub(crate) async fn open(
        data: &Path,
        log: &Log,
        empty: Arc<dyn State>,
        read_ahead: Option<ReadAhead>,
    ) -> Result<(Self, PublishedState), SnapshotError> {
        let folder = data.to_owned();
        let purged = log.purged();
        let offload = log.offload();
        let like = empty.clone();
        let opened = offload
            .run(move || SnapshotStore::open(&folder, purged, offload, like, read_ahead))
            .await;
        let (snapshots, restored) = opened.map_err(|source| SnapshotError::Io {
            path: data.to_owned(),
            what: "the task that reads the snapshots was interrupted",
            source,
        })??;
        let (state, meta) = restored.map_or_else(
            || (empty, SnapshotMeta::default()),
            |restored| (restored.state, restored.meta),
        );
        let membership = Arc::new(meta.last_membership);
        let view = View {
            state: state.copy(),
            revision: state.revision(),
            applied_index: index_of(meta.last_log_id),
            last: meta.last_log_id,
            membership: membership.clone(),
        };
        let published = PublishedState::new(view);
        let machine = Self {
            state,
            applied: meta.last_log_id,
            incomplete: IncompleteSet::default(),
            last_whole: meta.last_log_id,
            membership,
            published: published.clone(),
            publish_from: log.committed(),
            snapshots,
            offload,
        };
        Ok((machine, published))
    }

    /// Returns a handle to the snapshot folder.
    pub(crate) fn snapshots(&self) -> SnapshotStore {
        self.snapshots.clone()
    }

    /// Applies one entry. Returns a result if it completes a change set.
    async fn apply_one(&mut self, entry: Entry) -> Result<Option<Installation>, io::Error> {
        let index = entry.log_id.index;
        let mut installation = None;
        match entry.payload {
            // Each leader begins with a blank entry.
            Payload::Blank => self.incomplete.clear(),
            Payload::Membership(membership) => {
                info!(index, %membership, "Raft membership changed");
                self.incomplete.clear();
                self.membership = Arc::new(StoredMembership::new(Some(entry.log_id), membership));
            }
            Payload::Normal(part) => {
                self.published
                    .0
                    .applied_bytes
                    .fetch_add(part.body.len() as u64, Relaxed);
                if let Some(changes) = self.incomplete.add(part) {
                    installation = Some(self.install(index, changes).await?);
                }
            }
        }
        self.applied = Some(entry.log_id);
        if self.incomplete.is_empty() || regent_faults::seeded(Fault::SnapshotBetweenParts) {
            self.last_whole = self.applied;
        }
        let checkpoints = &self.published.0.checkpoints;
        checkpoints.record_sets(index, &*self.state);
        // A start must not be slow.
        if self.applied > self.publish_from {
            checkpoints.record_tables(index, &*self.state, self.offload);
        }
        Ok(installation)
    }

    async fn install(&mut self, index: u64, changes: Bytes) -> Result<Installation, io::Error> {
        let result = if changes.len() <= MAX_PART_BYTES {
            unshared(&mut self.state).install(&changes)
        } else {
            // It may take seconds, in which the runtime must still answer heartbeats.
            let mut state = self.state.copy();
            let installed = self
                .offload
                .run(move || (unshared(&mut state).install(&changes), state));
            let (result, state) = installed.await?;
            self.state = state;
            result
        };
        let installation = result.map_err(|error| {
            let what = format!("cannot install the change set at index {index}: {error}");
            let is_newer = matches!(error, CodecError::Level(_));
            let kind = if is_newer {
                io::ErrorKind::Unsupported
            } else {
                io::ErrorKind::InvalidData
            };
            io::Error::new(kind, what)
        })?;
        if installation == Installation::Void {
            debug!(index, "skipped a change set whose parent was not installed");
        }
        Ok(installation)
    }

    /// Makes this node's records differ from the other nodes'.
    #[cfg(feature = "testing")]
    pub(crate) fn corrupt(&mut self, state: Arc<dyn State>) {
        self.state = state;
    }

    /// Publishes the state, then sends the responses.
    fn publish(&mut self, responses: &mut Vec<(ApplyResponder<TypeConfig>, Option<Installation>)>) {
        if self.applied < self.publish_from && responses.is_empty() {
            return;
        }
        self.published.publish(View {
            state: self.state.copy(),
            revision: self.state.revision(),
            applied_index: index_of(self.applied),
            last: self.last_whole,
            membership: self.membership.clone(),
        });
        for (responder, reply) in responses.drain(..) {
            responder.send(reply);
        }
    }

    fn meta(&self) -> SnapshotMeta {
        SnapshotMeta {
            last_log_id: self.last_whole,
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
            match self.apply_one(entry).await {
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
        let wanted = force || (!self.snapshots.is_pausing() && (requested || is_due(&*self.state, behind)));
        if wanted {
            Some(self.get_snapshot_builder().await)
        } else {
            None
        }
    }

    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        self.published.note_snapshot();
        SnapshotWriter {
            state: self.state.copy(),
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
        self.incomplete.clear();
        self.last_whole = self.applied;
        self.membership = Arc::new(restored.meta.last_membership);
        // The old checkpoints are digests of the state that was just replaced.
        self.published.0.checkpoints.clear();
        self.published.note_snapshot();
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
    state: Arc<dyn State>,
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
        let (meta, snapshot) = self
            .offload
            .run(move || snapshots.write_if_it_fits(&*state, meta))
            .await??;
        debug!(last = ?meta.last_log_id, elapsed = ?started.elapsed(), "wrote snapshot");
        metrics::histogram!("regent_raft_snapshot_seconds").record(started.elapsed());
        Ok(Snapshot { meta, snapshot })
    }
}

/// Returns a state for changes. Copies it first if it is shared, as the empty state is after a start.
fn unshared(state: &mut Arc<dyn State>) -> &mut dyn State {
    if Arc::get_mut(state).is_none() {
        *state = state.copy();
    }
    Arc::get_mut(state).expect("a new copy is not shared")
}

fn index_of(last: Option<LogId>) -> u64 {
    last.map_or(0, |last| last.index)
}

#[cfg(test)]
pub(crate) mod tests;
