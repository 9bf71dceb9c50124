//! Watches the disk space of sessions and of their machine (decision 0043).
//!
//! Each second it reads the free space, measures the sessions that the `ledger` names, and reports those that must be halted. A
//! program can fill a disk within that second. So the agent keeps a ballast file, and deletes it after the halt. That leaves room
//! to start the session again and to delete files in it.

pub(crate) mod ledger;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::Mutex;
use regent_runtime::disk::{DiskTarget, DiskUsage};
use regent_runtime::{Runtime, StartSpec, run_blocking};
use regent_types::SessionName;
use regent_types::frame::{DiskReport, HomeSize};
use rustix::fs::{FallocateFlags, fallocate};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

use self::ledger::Ledger;
use crate::error_chain::error_chain;
use crate::finding::Report;

/// Interval at which the free space is read.
const INTERVAL: Duration = Duration::from_secs(1);
/// Concurrent measurements of the agent, and as many for users.
const MAX_MEASUREMENTS: usize = 4;
/// Timeout of a measurement. Enough for some million files.
const MEASURE_TIMEOUT: Duration = Duration::from_mins(2);
/// Time for which a start waits for the size of its home.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// Time for which a user waits for a measurement. The last one is shown after that.
const USER_TIMEOUT: Duration = Duration::from_secs(2);
/// Size of the ballast: twice what a start needs.
const BALLAST_BYTES: u64 = 2 << 20;

/// Result of watching the disk.
pub(crate) enum DiskEvent {
    Halt(Report),
    /// Figures for metrics, and the description of a shortage.
    Space(DiskReport, Option<String>),
    HomeSize(HomeSize),
}

/// Disk space of an agent.
pub(crate) struct Disk {
    runtime: Arc<dyn Runtime>,
    pub(crate) ledger: Mutex<Ledger>,
    of_users: Semaphore,
}

impl Disk {
    pub(crate) fn new(runtime: Arc<dyn Runtime>, reserve: Option<u64>) -> Self {
        Self {
            runtime,
            ledger: Mutex::new(Ledger::new(reserve)),
            of_users: Semaphore::new(MAX_MEASUREMENTS),
        }
    }

    /// Returns the bytes of a session, for display.
    pub(crate) async fn bytes_of(&self, session: &SessionName) -> Option<u64> {
        let (target, last) = self.ledger.lock().find(session)?;
        let measure = async {
            let _permit = self.of_users.acquire().await;
            self.runtime.disk_usage(&target).await.ok()
        };
        let usage = timeout(USER_TIMEOUT, measure).await.ok().flatten().or(last)?;
        Some(usage.total.bytes)
    }

    /// Watches until `events` is closed. Measures sessions only while it is `enabled`.
    pub(crate) async fn watch(
        self: Arc<Self>,
        ballast: PathBuf,
        enabled: Arc<AtomicBool>,
        events: mpsc::Sender<DiskEvent>,
    ) {
        let (mut ticks, mut running) = (interval(INTERVAL), FuturesUnordered::new());
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut has_ballast = None;
        while !events.is_closed() {
            let mut found = Vec::new();
            tokio::select! {
                _ = ticks.tick() => {
                    let spaces = self.runtime.disk_space().await;
                    let wants_ballast = self.observe(spaces, &mut found).filter(|_| enabled.load(Ordering::Relaxed));
                    if let Some(is_wanted) = wants_ballast.filter(|_| wants_ballast != has_ballast) {
                        let path = ballast.clone();
                        run_blocking(move || set_ballast(&path, is_wanted)).await;
                        has_ballast = wants_ballast;
                    }
                }
                Some(size) = running.next() => found.extend(Option::map(size, DiskEvent::HomeSize)),
            }
            while running.len() < MAX_MEASUREMENTS && enabled.load(Ordering::Relaxed) {
                let mut ledger = self.ledger.lock();
                let live = ledger.next(Instant::now()).map(|target| (target, None, true));
                let Some((target, last, is_live)) =
                    live.or_else(|| ledger.ended.pop().map(|(target, last)| (target, last, false)))
                else {
                    break;
                };
                running.push(self.measure(target, last, is_live));
            }
            for event in found {
                // Fails only while the agent is exiting.
                let _ = events.send(event).await;
            }
        }
    }

    /// Records the free space. Returns whether the ballast should exist, or `None` to leave it as it is.
    fn observe(
        &self,
        spaces: Vec<regent_runtime::disk::DiskSpace>,
        found: &mut Vec<DiskEvent>,
    ) -> Option<bool> {
        let (mut ledger, now) = (self.ledger.lock(), Instant::now());
        let blamed = ledger.observe(now, spaces);
        found.extend(
            ledger
                .above_limits()
                .into_iter()
                .chain(blamed)
                .map(DiskEvent::Halt),
        );
        let is_quiet = found.is_empty() && ledger.is_measured(now);
        let (report, shortage) = ledger.summary();
        found.push(DiskEvent::Space(report, shortage));
        (is_quiet || ledger.has_room_for(BALLAST_BYTES)).then_some(!is_quiet)
    }

    /// Measures a live session for the ledger, or returns the size of an ended one's home. That is `last` if it fails.
    async fn measure(&self, target: DiskTarget, last: Option<u64>, is_live: bool) -> Option<HomeSize> {
        let usage = measure(&*self.runtime, &target, MEASURE_TIMEOUT).await;
        if !is_live {
            let bytes = usage.map(|usage| usage.home_bytes).ok().or(last)?;
            return Some(HomeSize {
                home_id: target.home,
                bytes,
            });
        }
        let mut ledger = self.ledger.lock();
        if ledger.record(Instant::now(), &target, usage.as_ref().ok().copied()) {
            tracing::warn!(session = %target.session, error = usage.err(), "failed to measure disk space; its limit has no effect until that works");
        }
        None
    }
}

/// Returns a start that tolerates the current size of its home, if it may and that can be measured.
pub(crate) async fn with_tolerance(runtime: &dyn Runtime, spec: &StartSpec) -> StartSpec {
    let mut spec = spec.clone();
    if let Some(limit) = spec.disk.as_mut().filter(|limit| limit.tolerated.is_none()) {
        let target = DiskTarget {
            session: spec.session.clone(),
            start_id: spec.start_id,
            home: spec.home.id,
        };
        limit.tolerated = measure(runtime, &target, START_TIMEOUT)
            .await
            .ok()
            .map(|usage| usage.home_bytes);
    }
    spec
}

async fn measure(runtime: &dyn Runtime, target: &DiskTarget, limit: Duration) -> Result<DiskUsage, String> {
    let measured = timeout(limit, runtime.disk_usage(target)).await;
    measured
        .map_err(|error| error.to_string())?
        .map_err(|error| error_chain(&error))
}

fn set_ballast(path: &Path, is_wanted: bool) {
    let allocate = |file| Ok(fallocate(file, FallocateFlags::empty(), 0, BALLAST_BYTES)?);
    let result = if is_wanted {
        std::fs::File::create(path).and_then(allocate)
    } else {
        std::fs::remove_file(path)
    };
    if let Err(error) = result {
        tracing::debug!(%error, is_wanted, "failed to change the ballast; continuing without it");
    }
}
