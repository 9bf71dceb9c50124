//! Decides when a snapshot is taken.
//!
//! Under load, openraft asks for one every [`SnapshotPolicy::every`](crate::SnapshotPolicy::every) entries. A large state
//! refuses most of these requests ([`super::is_due`]), because writing it so often would slow down the writes. Afterwards, many
//! entries may remain, and applying them can take longer than reading the snapshot. Therefore one more is taken when the
//! load ends, and when the node stops.
//!
//! Entries differ in size by a factor of thousands, so the log is also limited by bytes ([`SnapshotPolicy::every_bytes`](crate::SnapshotPolicy::every_bytes)).

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use crate::context::NodeContext;
use crate::machine::Raft;

/// Interval of checking the load.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of entries per interval at which a node counts as idle.
const IDLE_ENTRIES: u64 = 25;
/// Minimum number of entries for a snapshot. They are applied in some milliseconds.
const MIN_ENTRIES: u64 = 1_000;
/// Applying an entry takes about as long as reading this many records of a snapshot.
const RECORDS_PER_ENTRY: u64 = 2;
/// Large change sets count as one entry per this many bytes.
const BYTES_PER_ENTRY: u64 = 512;
/// A snapshot is taken if applying the entries after the last one would prolong a restart by one part in this many.
const WORTHWHILE_PART: u64 = 10;
/// Pause after a snapshot, as a multiple of the time that it took. Limits the cost to a tenth of a processor.
const PAUSE_FACTOR: u32 = 10;
/// Interval of repeating a request for a snapshot.
const REQUEST_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time for the snapshot of a node that is stopping.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Takes snapshots when the load has ended or the log is large, until the node stops.
pub(crate) async fn run(context: Arc<NodeContext>, raft: Raft, every_bytes: u64) {
    let mut tick = interval(CHECK_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut applied = 0;
    let mut pause_until = Instant::now();
    let mut last_purge = PurgeMark {
        index: snapshot_index(&raft),
        applied_bytes: 0,
    };
    loop {
        tokio::select! {
            _ = tick.tick() => {}
            () = context.stop.cancelled() => return,
        }
        if context.published.applied_bytes() - last_purge.applied_bytes >= every_bytes {
            tokio::select! {
                mark = purge(&context, &raft, last_purge) => last_purge = mark,
                () = context.stop.cancelled() => return,
            }
        }
        let before = std::mem::replace(&mut applied, context.published.load().applied_index);
        let is_idle = applied.saturating_sub(before) <= IDLE_ENTRIES;
        if is_idle && Instant::now() >= pause_until && is_worthwhile(&context, &raft) {
            let started = Instant::now();
            tokio::select! {
                () = take(&context, &raft) => {}
                () = context.stop.cancelled() => return,
            }
            pause_until = Instant::now() + started.elapsed() * PAUSE_FACTOR;
        }
    }
}

/// A snapshot that was taken to limit the size of the log.
#[derive(Clone, Copy)]
struct PurgeMark {
    index: u64,
    applied_bytes: u64,
}

/// Takes a snapshot, and purges the log up to the previous mark. Returns the next mark.
async fn purge(context: &NodeContext, raft: &Raft, previous: PurgeMark) -> PurgeMark {
    let applied_bytes = context.published.applied_bytes();
    take(context, raft).await;
    if previous.index > 0 {
        // Fails only if openraft has stopped.
        let _ = raft.trigger().purge_log(previous.index).await;
    }
    PurgeMark {
        index: snapshot_index(raft),
        applied_bytes,
    }
}

/// Takes a last snapshot if that makes the next start faster.
pub(crate) async fn take_before_stop(context: &NodeContext, raft: &Raft) {
    if is_worthwhile(context, raft) && timeout(STOP_TIMEOUT, take(context, raft)).await.is_err() {
        tracing::info!(node = %context.node, "the last snapshot takes too long; stopping without it");
    }
}

fn is_worthwhile(context: &NodeContext, raft: &Raft) -> bool {
    let view = context.published.load();
    let entries = view.applied_index.saturating_sub(snapshot_index(raft));
    let behind = entries.max(context.published.bytes_since_snapshot() / BYTES_PER_ENTRY);
    behind >= MIN_ENTRIES.max(view.state.snapshot_cost() / (RECORDS_PER_ENTRY * WORTHWHILE_PART))
}

/// Takes a snapshot and waits until it is complete. openraft ignores requests while it handles another one, so the request
/// is repeated.
pub(super) async fn take(context: &NodeContext, raft: &Raft) {
    let before = snapshot_index(raft);
    // All later entries may belong to an incomplete change set.
    if context
        .published
        .load()
        .last
        .is_none_or(|last| last.index <= before)
    {
        return;
    }
    let mut metrics = raft.metrics();
    let written = async { while snapshot_index(raft) == before && metrics.changed().await.is_ok() {} };
    let request = async {
        loop {
            context.published.request_snapshot(true);
            if raft.trigger().snapshot().await.is_err() {
                return;
            }
            sleep(REQUEST_INTERVAL).await;
        }
    };
    tokio::select! {
        () = written => {}
        () = request => {}
    }
    context.published.request_snapshot(false);
}

pub(super) fn snapshot_index(raft: &Raft) -> u64 {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    metrics.snapshot.as_ref().map_or(0, |last| last.index)
}
