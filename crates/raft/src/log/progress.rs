//! The latest vote and entry of the log, and the duration of its syncs.
//!
//! Elections read these values directly, because openraft answers nothing while it waits for the disk.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::config::{LogId, Vote};

/// Time for which the last completed sync describes the disk. An idle node never syncs again.
const SYNC_RETENTION: Duration = Duration::from_mins(1);

/// Progress of the log. Clones share it, and do not keep the log open.
#[derive(Clone, Default)]
pub(crate) struct LogProgress(Arc<Mutex<Progress>>);

#[derive(Default)]
struct Progress {
    position: LogPosition,
    running_since: Option<Instant>,
    /// End and duration of the last completed sync.
    completed: Option<(Instant, Duration)>,
}

/// Latest vote and entry, including queued writes.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct LogPosition {
    /// Set before the vote is synced, and therefore before any other node learns of it.
    pub(crate) vote: Option<Vote>,
    /// Time of the last change of the vote in this process.
    pub(crate) voted_at: Option<Instant>,
    pub(crate) last: Option<LogId>,
}

/// Durations of a node's syncs, each including the writes of its batch. Zero if there is no such sync.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SyncTimes {
    pub(crate) running: Duration,
    pub(crate) completed: Duration,
}

impl SyncTimes {
    pub(crate) fn longest(self) -> Duration {
        self.running.max(self.completed)
    }
}

impl LogProgress {
    pub(crate) fn position(&self) -> LogPosition {
        self.0.lock().position
    }

    pub(crate) fn sync_times(&self) -> SyncTimes {
        let progress = self.0.lock();
        let recent = progress
            .completed
            .filter(|(end, _)| end.elapsed() < SYNC_RETENTION);
        SyncTimes {
            running: progress.running_since.map_or_default(|since| since.elapsed()),
            completed: recent.map_or_default(|(_, duration)| duration),
        }
    }

    pub(super) fn update(&self, change: impl FnOnce(&mut LogPosition)) {
        change(&mut self.0.lock().position);
    }

    pub(super) fn start_sync(&self) {
        self.0.lock().running_since = Some(Instant::now());
    }

    pub(super) fn complete_sync(&self) {
        let mut progress = self.0.lock();
        if let Some(since) = progress.running_since.take() {
            progress.completed = Some((Instant::now(), since.elapsed()));
        }
    }
}
