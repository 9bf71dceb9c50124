//! openraft's log storage: [`Log`] implements openraft's storage traits on top of any [`Engine`].
//!
//! Appended entries can be read from memory immediately, and the writer makes them durable afterwards.
//! `QueuedState` always describes the log after all queued writes; the engine catches up with it.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::path::Path;
use std::sync::Arc;

use futures::Stream;
use openraft::OptionalSend;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::time::Instant;
use tracing::info;

use super::engine::{Engine, MAX_METADATA};
use super::error::LogError;
use super::memory::MemoryDisk;
use super::progress::LogProgress;
use super::record;
use super::recovery::{decode, recover};
use super::sled::SledEngine;
use super::state::LogCore;
use super::tail::weight;
use super::writer::{self, EngineState, PanicGuard, ResultSender, WriteRequest};
use crate::config::{Entry, LogId, TypeConfig, Vote};
use crate::folder::DataFolder;
use crate::offload::Offload;

/// Maximum writes waiting for the writer.
const QUEUE_ITEMS: usize = 4_096;
/// Maximum bytes of entries waiting for the writer. When this is exceeded, openraft waits for the disk, which
/// applies backpressure to proposals.
const QUEUE_BYTES: usize = 64 * 1024 * 1024;
/// Maximum bytes of entries returned by one read for replication; a larger entry is returned alone. Bounds
/// the memory per request on the peer and the delay of later frames on the same connection.
const READ_BATCH_BYTES: usize = 2 * 1024 * 1024;
/// Number of attempts of a read that concurrent truncations interrupt. The log is truncated at most once per
/// leader change, so two attempts should be enough.
const READ_ATTEMPTS: usize = 8;
/// Prefix of metadata names, which separates them from the log's own values.
const METADATA: &str = "meta/";

/// Handle to the log. Clones share the same log.
#[derive(Clone)]
pub(crate) struct Log {
    // Dropped before `core`: the writer ends when the last sender is dropped, and then releases `core`.
    queue: mpsc::Sender<WriteRequest>,
    core: Arc<LogCore>,
}

impl Log {
    /// Opens or creates the log in a data folder. Blocks while reading it. The folder stays locked until the
    /// log is closed.
    ///
    /// # Errors
    /// The folder is in use or cannot be read, or the log is damaged (see [`Log::open`]).
    pub(crate) fn on_disk(data: &Path) -> Result<Self, LogError> {
        Self::open(Arc::new(SledEngine::open(data)?))
    }

    /// Like [`Log::on_disk`]. Runs `beside` in another thread once the folder is locked, and returns its result too.
    pub(crate) fn on_disk_beside<T: Send>(
        data: &Path,
        beside: impl FnOnce() -> T + Send,
    ) -> Result<(Self, T), LogError> {
        let lock = DataFolder::open(data)?;
        std::thread::scope(|scope| {
            let beside = scope.spawn(beside);
            let log = Self::open(Arc::new(SledEngine::open_locked(data, lock)?))?;
            Ok((
                log,
                beside
                    .join()
                    .unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
            ))
        })
    }

    /// Verifies the contents of `engine` and starts the writer thread. Blocks while reading.
    ///
    /// # Errors
    /// The log is damaged: a record is missing, misplaced, unreadable or out of order, or the log ends below
    /// the watermark.
    pub(crate) fn open(engine: Arc<dyn Engine>) -> Result<Self, LogError> {
        let (log, receiver, state) = Self::prepare(engine, Offload::Threads)?;
        let for_writer = Arc::clone(&log.core);
        std::thread::Builder::new()
            .name("raft-log".to_owned())
            .spawn(move || {
                let _guard = PanicGuard(Arc::clone(&for_writer));
                writer::run(&for_writer, receiver, state);
            })
            .map_err(|source| LogError::File {
                path: log.core.engine.place().into(),
                what: "cannot start the writer thread",
                source,
            })?;
        Ok(log)
    }

    /// Opens an in-memory log. The writer runs as a task on the current runtime.
    ///
    /// # Errors
    /// The log is damaged (see [`Log::open`]).
    pub(crate) fn in_memory(disk: MemoryDisk) -> Result<Self, LogError> {
        let (log, receiver, state) = Self::prepare(disk.engine(), Offload::InPlace)?;
        let for_writer = Arc::clone(&log.core);
        tokio::spawn(async move {
            let _guard = PanicGuard(Arc::clone(&for_writer));
            writer::run_as_task(&for_writer, receiver, state, &disk).await;
        });
        Ok(log)
    }

    /// Verifies the contents of `engine`. The caller must start the writer.
    fn prepare(
        engine: Arc<dyn Engine>,
        offload: Offload,
    ) -> Result<(Self, mpsc::Receiver<WriteRequest>, EngineState), LogError> {
        let queued = recover(&*engine)?;
        info!(
            place = engine.place(),
            purged = queued.purged.map(|id| id.index),
            last = queued.last.map(|id| id.index),
            committed = queued.committed.map(|id| id.index),
            "raft log opened",
        );
        let state = EngineState {
            last: queued.last,
            purged: queued.purged,
            vote: queued.vote,
            committed: queued.committed,
        };
        let progress = LogProgress::default();
        progress.update(|position| {
            position.vote = queued.vote;
            position.last = queued.last;
        });
        let core = Arc::new(LogCore {
            progress,
            engine,
            queued: Mutex::new(queued),
            budget: Arc::new(Semaphore::new(QUEUE_BYTES)),
            failed: watch::Sender::new(None),
            offload,
            ended: watch::Sender::new(()),
        });
        let (queue, receiver) = mpsc::channel(QUEUE_ITEMS);
        Ok((Self { queue, core }, receiver, state))
    }

    /// Returns where this node runs blocking work.
    pub(crate) fn offload(&self) -> Offload {
        self.core.offload
    }

    /// Returns a handle to the latest vote and entry, and to the duration of syncs.
    pub(crate) fn progress(&self) -> LogProgress {
        self.core.progress.clone()
    }

    /// Returns a receiver of the first error. Once it is set, the log refuses all writes and the node must
    /// stop.
    pub(crate) fn failed(&self) -> watch::Receiver<Option<String>> {
        self.core.failed.subscribe()
    }

    /// Returns a receiver whose `changed` fails once all handles are dropped, all queued writes are done and
    /// the engine is closed. The folder can then be opened again.
    pub(crate) fn ended(&self) -> watch::Receiver<()> {
        self.core.ended.subscribe()
    }

    /// Returns the last purged entry. A snapshot must cover it.
    pub(crate) fn purged(&self) -> Option<LogId> {
        self.core.queued().purged
    }

    /// Returns the last entry that is known to be committed.
    pub(crate) fn committed(&self) -> Option<LogId> {
        self.core.committed()
    }

    /// Returns true if the log never contained an entry or a vote.
    pub(crate) fn is_pristine(&self) -> bool {
        let queued = self.core.queued();
        queued.last.is_none() && queued.vote.is_none()
    }

    /// Reads a metadata value. Blocks for one lookup.
    pub(crate) fn get_metadata(&self, name: &str) -> Result<Option<Vec<u8>>, LogError> {
        let engine = &self.core.engine;
        let Some(bytes) = engine.get(&format!("{METADATA}{name}"))? else {
            return Ok(None);
        };
        record::decode_value(&bytes)
            .map(Some)
            .map_err(|error| LogError::invalid(engine.place(), &format!("metadata {name:?}"), &error))
    }

    /// Stores a metadata value of at most [`MAX_METADATA`] bytes. The value is durable when this returns.
    pub(crate) async fn put_metadata(&self, name: &str, value: &[u8]) -> Result<(), LogError> {
        if value.len() > MAX_METADATA {
            return Err(LogError::MetadataTooLarge {
                name: name.to_owned(),
                len: value.len(),
                limit: MAX_METADATA,
            });
        }
        let name = format!("{METADATA}{name}");
        let value = record::encode_value(&value);
        self.write_durably(|result| WriteRequest::Metadata { name, value, result })
            .await
    }

    /// Removes the bytes of purged and truncated entries from the disk. Other writes wait until the remaining entries are copied.
    pub(crate) async fn rewrite(&self) -> Result<(), LogError> {
        self.write_durably(WriteRequest::Rewrite).await
    }

    /// Queues a write and waits until it is durable.
    async fn write_durably(
        &self,
        request: impl FnOnce(ResultSender) -> WriteRequest,
    ) -> Result<(), LogError> {
        let (result, outcome) = oneshot::channel();
        self.send(request(result)).await?;
        outcome.await.map_err(|_| LogError::Closed)?
    }

    async fn send(&self, request: WriteRequest) -> Result<(), LogError> {
        self.core.check()?;
        self.queue.send(request).await.map_err(|_| LogError::Closed)
    }

    /// Reads the existing entries in `start..end`, in order, up to a total weight of `max_bytes`, but at
    /// least one if any exists.
    async fn read(&self, start: u64, end: u64, max_bytes: usize) -> Result<Vec<Entry>, io::Error> {
        for _ in 0..READ_ATTEMPTS {
            let truncations = self.core.queued().truncations;
            let entries = self.read_once(start, end, max_bytes).await;
            if self.core.queued().truncations == truncations {
                return Ok(entries?);
            }
        }
        Err(io::Error::other(
            "failed to read the raft log because it was truncated during every attempt",
        ))
    }

    async fn read_once(&self, start: u64, end: u64, max_bytes: usize) -> Result<Vec<Entry>, LogError> {
        let mut entries: Vec<Entry> = Vec::new();
        let mut bytes = 0;
        let mut next = start;
        while bytes < max_bytes || entries.is_empty() {
            let (from, cold_end) = {
                let queued = self.core.queued();
                let from = next.max(queued.first);
                if !entries.is_empty() && from > next {
                    break; // purged concurrently; the entries read so far are still correct
                }
                let to = end.min(queued.last.map_or(0, |last| last.index + 1));
                if from >= to {
                    break;
                }
                let tail_first = queued.tail.first().unwrap_or(to);
                if from >= tail_first {
                    let warm = queued.tail.read(from, to, max_bytes.saturating_sub(bytes));
                    // An entry that exceeds the limit may only be returned alone.
                    let fits = |warm: &[Entry]| bytes + warm.iter().map(weight).sum::<usize>() <= max_bytes;
                    if entries.is_empty() || fits(&warm) {
                        entries.extend(warm);
                    }
                    break;
                }
                (from, to.min(tail_first))
            };
            let cold = self
                .read_engine(from, cold_end, max_bytes.saturating_sub(bytes))
                .await?;
            let first = cold.front().map(|entry| entry.log_id.index);
            if first != Some(from) {
                if self.core.queued().first > from {
                    next = from;
                    continue; // purged after `queued` was checked
                }
                return Err(LogError::Damaged {
                    place: self.core.engine.place(),
                    what: format!("index {from} is missing"),
                });
            }
            next = from + cold.len() as u64;
            bytes += cold.iter().map(weight).sum::<usize>();
            entries.extend(cold);
        }
        Ok(entries)
    }

    /// Reads consecutive entries that are no longer in memory.
    async fn read_engine(&self, start: u64, end: u64, max_bytes: usize) -> Result<VecDeque<Entry>, LogError> {
        let core = Arc::clone(&self.core);
        let read = self.core.offload.run(move || {
            let mut entries = VecDeque::new();
            let mut bytes = 0;
            let mut expected = start;
            core.engine.scan(start..end, &mut |index, record| {
                if index != expected {
                    return Ok(false);
                }
                let entry = decode(&*core.engine, index, record)?;
                bytes += weight(&entry);
                if bytes > max_bytes && !entries.is_empty() {
                    return Ok(false);
                }
                entries.push_back(entry);
                expected += 1;
                Ok(true)
            })?;
            Ok(entries)
        });
        read.await.map_err(|_| LogError::Closed)?
    }
}

impl RaftLogReader<TypeConfig> for Log {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let (start, end) = bounds(&range);
        self.read(start, end, usize::MAX).await
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.core.queued().vote)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        self.read(start, end, READ_BATCH_BYTES).await
    }

    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        // Read in batches: the recovery of a cluster reads the whole log, which may not fit into memory.
        let (start, end) = bounds(&range);
        let batches = (self.clone(), start, VecDeque::new());
        futures::stream::try_unfold(batches, move |(log, next, mut batch)| async move {
            if batch.is_empty() && next < end {
                batch = VecDeque::from(log.read(next, end, READ_BATCH_BYTES).await?);
            }
            let entry: Option<Entry> = batch.pop_front();
            Ok(entry.map(|entry| {
                let next = entry.log_id.index + 1;
                (entry, (log, next, batch))
            }))
        })
    }
}

fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(start) => start.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(end) => end.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    (start, end)
}

impl RaftLogStorage<TypeConfig> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let queued = self.core.queued();
        Ok(LogState {
            last_purged_log_id: queued.purged,
            last_log_id: queued.last,
        })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let vote = *vote;
        self.core.progress.update(|position| {
            position.vote = Some(vote);
            position.voted_at = Some(Instant::now());
        });
        self.write_durably(|result| WriteRequest::Vote { vote, result })
            .await?;
        self.core.queued().vote = Some(vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        self.core.queued().committed = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.core.queued().committed)
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        self.core.check()?;
        let entries: Vec<Entry> = entries.into_iter().collect();
        let bytes = entries.iter().map(weight).sum::<usize>().min(QUEUE_BYTES);
        let permits = u32::try_from(bytes).expect("the queue's budget fits 32 bits");
        let permit = Arc::clone(&self.core.budget)
            .acquire_many_owned(permits)
            .await
            .map_err(|_| LogError::Closed)?;
        {
            let mut queued = self.core.queued();
            for entry in &entries {
                let index = entry.log_id.index;
                match queued.last {
                    Some(last) if last.index + 1 != index => {
                        return Err(io::Error::other(format!(
                            "cannot append index {index} after {last}"
                        )));
                    }
                    Some(_) => {}
                    None => queued.first = index,
                }
                queued.last = Some(entry.log_id);
                queued.tail.push(entry.clone());
            }
            self.core.progress.update(|position| position.last = queued.last);
        }
        Ok(self
            .send(WriteRequest::Append {
                entries,
                flushed,
                permit,
            })
            .await?)
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        {
            let mut queued = self.core.queued();
            let from = last.map_or(0, |last| last.index + 1);
            if queued.last.is_none_or(|queued| queued.index < from) {
                return Ok(());
            }
            queued.truncations += 1;
            queued.last = last.max(queued.purged);
            queued.tail.truncate(from);
            self.core.progress.update(|position| position.last = queued.last);
        }
        Ok(self
            .write_durably(|result| WriteRequest::Truncate { last, result })
            .await?)
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        {
            let mut queued = self.core.queued();
            if queued.purged >= Some(upto) {
                return Ok(());
            }
            queued.purged = Some(upto);
            queued.first = upto.index + 1;
            queued.last = queued.last.max(Some(upto));
            queued.tail.purge(upto.index);
            self.core.progress.update(|position| position.last = queued.last);
        }
        Ok(self.send(WriteRequest::Purge(upto)).await?)
    }
}
