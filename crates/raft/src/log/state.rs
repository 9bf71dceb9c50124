//! State that the log handles and the writer share.

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Semaphore, watch};
use tracing::error;

use super::engine::Engine;
use super::error::LogError;
use super::progress::LogProgress;
use super::tail::Tail;
use crate::config::{LogId, Vote};
use crate::offload::Offload;

/// State shared by the log handles and the writer.
pub(super) struct LogCore {
    pub(super) engine: Arc<dyn Engine>,
    pub(super) queued: Mutex<QueuedState>,
    /// Permits for the bytes of queued entries.
    pub(super) budget: Arc<Semaphore>,
    /// The first error, once the log has failed.
    pub(super) failed: watch::Sender<Option<String>>,
    pub(super) progress: LogProgress,
    pub(super) offload: Offload,
    // Dropped last: receivers may reopen the engine as soon as this is closed.
    pub(super) ended: watch::Sender<()>,
}

/// Contents of the log after all queued writes.
#[derive(Default)]
pub(super) struct QueuedState {
    pub(super) purged: Option<LogId>,
    /// Index of the first entry.
    pub(super) first: u64,
    pub(super) last: Option<LogId>,
    pub(super) vote: Option<Vote>,
    pub(super) committed: Option<LogId>,
    pub(super) tail: Tail,
    /// Number of truncations. Lets a reader detect a concurrent truncation.
    pub(super) truncations: u64,
}

impl LogCore {
    pub(super) fn queued(&self) -> MutexGuard<'_, QueuedState> {
        self.queued.lock()
    }

    /// Returns the last entry that openraft reported as committed.
    pub(super) fn committed(&self) -> Option<LogId> {
        self.queued().committed
    }

    /// Returns an error if the log has failed.
    pub(super) fn check(&self) -> Result<(), LogError> {
        match &*self.failed.borrow() {
            None => Ok(()),
            Some(cause) => Err(LogError::Poisoned(cause.clone())),
        }
    }

    /// Refuses all writes from now on. Keeps the first error.
    pub(super) fn poison(&self, cause: &LogError) {
        self.failed.send_if_modified(|failed| {
            if failed.is_some() {
                return false;
            }
            let text = cause.describe();
            error!(cause = text, "raft log failed; refusing all further writes");
            *failed = Some(text);
            true
        });
    }

    /// Marks all entries below `next` as written to the engine.
    pub(super) fn written_below(&self, next: u64) {
        self.queued().tail.written_below(next);
    }
}
