//! The writer of the log: a single thread, or a task for an in-memory log.
//!
//! It takes all queued writes, passes them to the engine in order, syncs once and then confirms them in
//! order. The next batch forms while a sync is in flight, so there is no artificial delay. Votes and
//! truncations use the same queue as entries, because their order matters.
//!
//! The first error stops the log: all queued and later writes fail, and no sync is retried. After a failed
//! sync the kernel may have dropped the dirty pages, so the contents of the disk are unknown.

use std::sync::Arc;

use openraft::storage::IOFlushed;
use regent_faults::Fault;
use tokio::sync::mpsc::error::TryRecvError;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tracing::{error, info};

use super::engine::{RewriteError, Watermark};
use super::error::LogError;
use super::memory::MemoryDisk;
use super::record;
use super::recovery::{COMMITTED, PURGED, VOTE};
use super::state::LogCore;
use crate::config::{Entry, LogId, TypeConfig, Vote};
use crate::formats;

/// Maximum writes per sync. Their bytes are limited by the size of the queue. This limit bounds the time
/// until the first write of a batch is confirmed.
const MAX_BATCH: usize = 1_024;
/// Bytes of entries that are timed as one sync. The engine syncs about this often, so a large change set must not count as one
/// sync that hangs.
const MAX_APPEND_BYTES: usize = 192 * 1024;
/// Maximum records purged between two batches of writes. Purging all entries covered by a snapshot at once
/// would block the log for too long.
const PURGE_STEP: usize = 256;

/// Sends the result to the caller of a write.
pub(super) type ResultSender = oneshot::Sender<Result<(), LogError>>;

/// A queued write.
pub(super) enum WriteRequest {
    /// Appends entries. The permit is their share of the queue's byte limit.
    Append {
        entries: Vec<Entry>,
        flushed: IOFlushed<TypeConfig>,
        permit: OwnedSemaphorePermit,
    },
    /// Stores a vote.
    Vote { vote: Vote, result: ResultSender },
    /// Removes the entries after `last`.
    Truncate {
        last: Option<LogId>,
        result: ResultSender,
    },
    /// Removes the entries up to and including this one. No caller waits for it.
    Purge(LogId),
    /// Replaces the storage by one without the removed entries.
    Rewrite(ResultSender),
    /// Stores a metadata value. `name` includes the prefix.
    Metadata {
        name: String,
        value: Vec<u8>,
        result: ResultSender,
    },
}

/// Notifies the caller of a write after the sync.
enum Completion {
    /// Dropping the permit returns its bytes to the queue's limit.
    Flushed(IOFlushed<TypeConfig>, OwnedSemaphorePermit),
    Result(ResultSender),
}

/// Contents of the engine, as known to the writer.
pub(super) struct EngineState {
    /// Last entry, or the last purged one if the log is empty.
    pub(super) last: Option<LogId>,
    /// Last purged entry.
    pub(super) purged: Option<LogId>,
    /// Last stored vote.
    pub(super) vote: Option<Vote>,
    /// Last stored committed entry.
    pub(super) committed: Option<LogId>,
}

impl EngineState {
    fn next(&self) -> u64 {
        self.last.map_or(0, |last| last.index + 1)
    }

    fn watermark(&self) -> Watermark {
        Watermark {
            last: self.last,
            vote: self.vote,
        }
    }
}

/// Runs until all senders are dropped and all queued writes are done.
pub(super) fn run(core: &Arc<LogCore>, mut queue: mpsc::Receiver<WriteRequest>, mut state: EngineState) {
    let mut purging = false;
    let mut batches = 0_u64;
    loop {
        let first = if purging {
            match queue.try_recv() {
                Ok(request) => Some(request),
                Err(TryRecvError::Empty) => None,
                Err(TryRecvError::Disconnected) => break,
            }
        } else {
            match queue.blocking_recv() {
                Some(request) => Some(request),
                None => break,
            }
        };
        let batch = next_batch(first, &mut queue);
        purging |= batch
            .iter()
            .any(|request| matches!(request, WriteRequest::Purge(_)));
        if !batch.is_empty() {
            let mut written = write_batch(core, &mut state, batch);
            if regent_faults::seeded(Fault::AcknowledgedBeforeSynced) {
                // Hardly any crash would fall between the response to a client and the sync of the same batch.
                batches += 1;
                written.must_sync &= batches.is_multiple_of(64);
            }
            sync_batch(core, &mut state, written);
        }
        if purging {
            let first = state.purged.map_or(0, |purged| purged.index + 1);
            purging = purge_step(core, first);
        }
    }
    close(core, &mut state);
}

/// Like [`run`], but as a task. The simulated disk takes time to sync, and a crash in that time loses the
/// batch.
pub(super) async fn run_as_task(
    core: &Arc<LogCore>,
    mut queue: mpsc::Receiver<WriteRequest>,
    mut state: EngineState,
    disk: &MemoryDisk,
) {
    while let Some(first) = queue.recv().await {
        let batch = next_batch(Some(first), &mut queue);
        let mut purging = batch
            .iter()
            .any(|request| matches!(request, WriteRequest::Purge(_)));
        let written = write_batch(core, &mut state, batch);
        if written.must_sync {
            disk.take_time().await;
        }
        sync_batch(core, &mut state, written);
        while purging {
            let first = state.purged.map_or(0, |purged| purged.index + 1);
            purging = purge_step(core, first);
        }
    }
    close(core, &mut state);
}

/// Returns `first` and all writes queued behind it, up to the maximum batch size.
fn next_batch(first: Option<WriteRequest>, queue: &mut mpsc::Receiver<WriteRequest>) -> Vec<WriteRequest> {
    let mut batch = Vec::from_iter(first);
    while !batch.is_empty() && batch.len() < MAX_BATCH {
        match queue.try_recv() {
            Ok(request) => batch.push(request),
            Err(_) => break,
        }
    }
    batch
}

/// A batch that was passed to the engine, but is not durable yet.
struct WrittenBatch {
    completions: Vec<Completion>,
    must_sync: bool,
    outcome: Result<(), LogError>,
}

fn write_batch(core: &LogCore, state: &mut EngineState, batch: Vec<WriteRequest>) -> WrittenBatch {
    core.progress.start_sync();
    let mut completions = Vec::new();
    let mut must_sync = false;
    let mut outcome = core.check();
    let mut appends = AppendBatch::default();
    for request in batch {
        if let WriteRequest::Rewrite(result) = request {
            outcome = outcome.and_then(|()| appends.store(core));
            if outcome.is_ok() {
                outcome = rewrite(core, state, result);
            }
            continue;
        }
        let is_awaited = request.is_awaited();
        if outcome.is_ok() {
            outcome = write_one(core, state, &mut appends, &request);
            must_sync |= is_awaited;
        }
        completions.extend(request.into_completion());
    }
    if regent_faults::seeded(Fault::AcknowledgedBeforeSynced) {
        for completion in completions.drain(..) {
            completion.complete(Ok(()));
        }
    }
    if outcome.is_ok() {
        outcome = appends.store(core);
    }
    WrittenBatch {
        completions,
        must_sync,
        outcome,
    }
}

/// Syncs the batch and notifies its callers.
fn sync_batch(core: &LogCore, state: &mut EngineState, written: WrittenBatch) {
    let WrittenBatch {
        completions,
        must_sync,
        mut outcome,
    } = written;
    if outcome.is_ok() && must_sync {
        let started = std::time::Instant::now();
        outcome = note_committed(core, state).and_then(|()| core.engine.sync(&state.watermark()));
        metrics::histogram!("regent_log_sync_seconds").record(started.elapsed());
    }
    core.progress.complete_sync();
    match outcome {
        Ok(()) => {
            core.written_below(state.next());
            for completion in completions {
                completion.complete(Ok(()));
            }
        }
        Err(cause) => {
            core.poison(&cause);
            for completion in completions {
                completion.complete(core.check());
            }
        }
    }
}

fn close(core: &LogCore, state: &mut EngineState) {
    // No caller waits for this value. It becomes durable when the engine is closed.
    if core.check().is_ok()
        && let Err(cause) = note_committed(core, state)
    {
        core.poison(&cause);
    }
    info!("raft log closed");
}

/// Stores the committed entry if it has changed. It only tells a restarted node how far it may apply before
/// it finds a leader. Therefore it causes no sync of its own.
fn note_committed(core: &LogCore, state: &mut EngineState) -> Result<(), LogError> {
    let committed = core.committed();
    // The committed entry may still be in the queue.
    if committed == state.committed || committed > state.last {
        return Ok(());
    }
    let value = record::encode_value(&committed.map(formats::LogId::from));
    core.engine.put(COMMITTED, &value)?;
    state.committed = committed;
    Ok(())
}

/// Entries of consecutive appends, stored with one call to the engine.
#[derive(Default)]
struct AppendBatch {
    first: u64,
    records: Vec<Vec<u8>>,
    bytes: usize,
}

impl AppendBatch {
    fn push(&mut self, entry: &Entry) {
        if self.records.is_empty() {
            self.first = entry.log_id.index;
        }
        let record = record::encode_entry(entry);
        self.bytes += record.len();
        self.records.push(record);
    }

    fn store(&mut self, core: &LogCore) -> Result<(), LogError> {
        if self.records.is_empty() {
            return Ok(());
        }
        let bytes = std::mem::take(&mut self.bytes);
        metrics::counter!("regent_log_appended_entries_total").increment(self.records.len() as u64);
        metrics::counter!("regent_log_appended_bytes_total").increment(bytes as u64);
        let stored = core.engine.append(self.first, &self.records);
        self.records.clear();
        stored
    }
}

fn write_one(
    core: &LogCore,
    state: &mut EngineState,
    appends: &mut AppendBatch,
    request: &WriteRequest,
) -> Result<(), LogError> {
    let engine = &core.engine;
    if let WriteRequest::Append { entries, .. } = request {
        for entry in entries {
            if appends.bytes >= MAX_APPEND_BYTES {
                appends.store(core)?;
                core.progress.complete_sync();
                core.progress.start_sync();
            }
            appends.push(entry);
            state.last = Some(entry.log_id);
        }
        return Ok(());
    }
    // All other writes must follow the entries appended before them.
    appends.store(core)?;
    match request {
        WriteRequest::Append { .. } | WriteRequest::Rewrite(_) => Ok(()),
        WriteRequest::Vote { vote, .. } => {
            if regent_faults::seeded(Fault::VoteNotPersisted) {
                return Ok(());
            }
            engine.put(VOTE, &record::encode_value(&formats::Vote::from(*vote)))?;
            state.vote = Some(*vote);
            Ok(())
        }
        WriteRequest::Truncate { last, .. } => {
            let next = state.next();
            let from = last.map_or(0, |last| last.index + 1);
            if from >= next {
                return Ok(());
            }
            state.last = (*last).max(state.purged);
            engine.lower_watermark(&state.watermark())?;
            for index in (from..next).rev() {
                engine.remove(index)?;
            }
            Ok(())
        }
        WriteRequest::Purge(upto) => {
            engine.put(PURGED, &record::encode_value(&formats::LogId::from(*upto)))?;
            state.purged = Some(*upto);
            state.last = state.last.max(Some(*upto));
            Ok(())
        }
        WriteRequest::Metadata { name, value, .. } => engine.put(name, value),
    }
}

/// Rewrites the storage and notifies the caller. Fails only if the log must stop.
fn rewrite(core: &LogCore, state: &EngineState, result: ResultSender) -> Result<(), LogError> {
    let first = state.purged.map_or(0, |purged| purged.index + 1);
    let rewritten = match core.engine.rewrite(first) {
        Ok(()) => Ok(()),
        Err(RewriteError::Abandoned(cause)) => Err(cause),
        Err(RewriteError::Fatal(cause)) => return Err(cause),
    };
    // The caller may have stopped waiting.
    let _ = result.send(rewritten);
    Ok(())
}

/// Removes some purged records. Returns true if there may be more.
fn purge_step(core: &LogCore, below: u64) -> bool {
    if core.check().is_err() {
        return false;
    }
    // The engine may sync during a purge.
    core.progress.start_sync();
    let purged = core.engine.purge(below, PURGE_STEP);
    core.progress.complete_sync();
    match purged {
        Ok(more) => more,
        Err(cause) => {
            core.poison(&cause);
            false
        }
    }
}

impl WriteRequest {
    /// Returns true if a caller waits until the write is durable.
    fn is_awaited(&self) -> bool {
        match self {
            Self::Append { .. } | Self::Vote { .. } | Self::Truncate { .. } | Self::Metadata { .. } => true,
            Self::Purge(_) | Self::Rewrite(_) => false,
        }
    }

    fn into_completion(self) -> Option<Completion> {
        match self {
            Self::Append { flushed, permit, .. } => Some(Completion::Flushed(flushed, permit)),
            Self::Vote { result, .. }
            | Self::Truncate { result, .. }
            | Self::Metadata { result, .. }
            | Self::Rewrite(result) => Some(Completion::Result(result)),
            Self::Purge(_) => None,
        }
    }
}

impl Completion {
    fn complete(self, outcome: Result<(), LogError>) {
        match self {
            Self::Flushed(flushed, _permit) => flushed.io_completed(outcome.map_err(Into::into)),
            Self::Result(result) => {
                // The caller may have stopped waiting.
                let _ = result.send(outcome);
            }
        }
    }
}

/// Marks the log as failed if the writer panics. Otherwise the node would wait for it forever.
pub(super) struct PanicGuard(pub(super) Arc<LogCore>);

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            error!("log writer panicked; stopping the node");
            self.0.poison(&LogError::Closed);
        }
    }
}
