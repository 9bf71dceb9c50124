//! Erases the history in the data folder, so that a deleted or replaced value leaves the disk, also on a quiet node.
//!
//! Secrets, hashes of passwords and keys are in three places besides the state: in entries of the log, in older snapshots, and in
//! parts of sled's file that are free but not yet overwritten. An erasure stores a snapshot twice, purges the log up to it, deletes the
//! other snapshots, and copies the rest of the log into a new file. It knows no records, so it cannot miss a kind of them.
//!
//! Invariant: a node that has applied no entry since its last erasure writes nothing.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::SnapshotStore;
use super::schedule::{snapshot_index, take};
use crate::context::NodeContext;
use crate::log::Log;
use crate::machine::Raft;
use crate::time::system::{millis, wall_ms};

/// Name of the metadata with the last [`Erasure`].
const METADATA: &str = "erasure";
/// Number of checks in each interval: one every five minutes. Failed attempts are repeated at this rate too.
const CHECKS: u32 = 144;
/// Time between the snapshot and the purge, in which followers get the entries. Those that are later need the snapshot.
const PURGE_DELAY: Duration = Duration::from_secs(1);
/// Interval at which the purge is checked. A leader postpones it while it sends those entries.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout of one attempt. The snapshot of the largest state takes less than a minute.
const ATTEMPT_TIMEOUT: Duration = Duration::from_mins(10);

/// A completed erasure. It is stored, so that restarts do not postpone the next one.
#[derive(Clone, Copy, Default)]
struct Erasure {
    /// Last entry that it has erased.
    index: u64,
    wall_ms: u64,
}

impl Erasure {
    fn load(log: &Log) -> Option<Self> {
        let bytes = log.get_metadata(METADATA).ok()??;
        let (index, time) = bytes.split_first_chunk()?;
        Some(Self {
            index: u64::from_le_bytes(*index),
            wall_ms: u64::from_le_bytes(time.try_into().ok()?),
        })
    }

    fn to_bytes(self) -> Vec<u8> {
        [self.index.to_le_bytes(), self.wall_ms.to_le_bytes()].concat()
    }

    /// Returns whether the next erasure is due. A clock that was set back does not postpone it by more than the interval.
    fn is_outdated(self, applied: u64, now_ms: u64, interval: Duration) -> bool {
        applied > self.index && now_ms.abs_diff(self.wall_ms) >= millis(interval)
    }
}

/// Erases the history at most once in each interval, until the node stops.
pub(crate) async fn run(
    context: Arc<NodeContext>,
    raft: Raft,
    log: Log,
    snapshots: SnapshotStore,
    interval: Duration,
) {
    let mut last = Erasure::load(&log).unwrap_or_default();
    let repeat = async {
        loop {
            sleep(interval / CHECKS).await;
            let applied = context.published.load().last.map_or(0, |entry| entry.index);
            if !last.is_outdated(applied, wall_ms(), interval) {
                continue;
            }
            let attempt = timeout(ATTEMPT_TIMEOUT, erase(&context, &raft, &log, &snapshots, applied));
            match attempt.await.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                Ok(erasure) => {
                    tracing::info!(node = %context.node, index = erasure.index, "erased old entries and snapshots");
                    last = erasure;
                }
                Err(error) => {
                    tracing::warn!(node = %context.node, %error, "failed to erase old entries and snapshots; retrying");
                }
            }
        }
    };
    context.stop.run_until_cancelled(repeat).await;
}

/// Erases the entries up to `applied` at least, and all states before them.
async fn erase(
    context: &NodeContext,
    raft: &Raft,
    log: &Log,
    snapshots: &SnapshotStore,
    applied: u64,
) -> Result<Erasure, Box<dyn Error + Send + Sync>> {
    let started_ms = wall_ms();
    // A snapshot that was already being written can end earlier.
    while snapshot_index(raft) < applied {
        take(context, raft).await;
        sleep(POLL_INTERVAL).await;
    }
    let index = snapshot_index(raft);
    let store = snapshots.clone();
    context.offload.run(move || store.copy_newest()).await??;
    sleep(PURGE_DELAY).await;
    raft.trigger().purge_log(index).await?;
    while log.purged().is_none_or(|purged| purged.index < index) {
        sleep(POLL_INTERVAL).await;
    }

    let snapshots = snapshots.clone();
    context
        .offload
        .run(move || snapshots.remove_before(index))
        .await??;
    log.rewrite().await?;
    let erasure = Erasure {
        index,
        wall_ms: started_ms,
    };
    log.put_metadata(METADATA, &erasure.to_bytes()).await?;
    Ok(erasure)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn erasure_needs_a_new_entry_and_its_interval() {
        let last = Erasure {
            index: 7,
            wall_ms: 5_000,
        };
        for (applied, now_ms, is_due) in [
            (7, 99_000, false),
            (8, 5_999, false),
            (8, 6_000, true),
            (8, 4_000, true),
        ] {
            assert_eq!(
                last.is_outdated(applied, now_ms, Duration::from_secs(1)),
                is_due,
                "{applied} at {now_ms}"
            );
        }
    }
}
