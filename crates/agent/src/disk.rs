//! Watches the disk space of sessions and of their machine (decision 0043).
//!
//! Each second it reads the free space, measures the sessions that the `ledger` names, and reports those that must be halted. A
//! program can fill a disk within that second, so the agent also keeps a `ballast`.

pub(crate) mod ballast;
pub(crate) mod ledger;

use std::future::ready;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::stream::{self, FuturesUnordered, StreamExt as _};
use parking_lot::Mutex;
use regent_runtime::disk::{DiskSpace, DiskTarget, DiskUsage};
use regent_runtime::{Exit, Runtime, RuntimeError, StartId, StartSpec, run_blocking};
use regent_types::frame::{DiskReport, HomeSize};
use regent_types::{Memory, SessionName};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use self::ballast::{Ballast, Recipient};
use self::ledger::Ledger;
use crate::error_chain::error_chain;
use crate::finding::Report;

/// Interval at which the free space is read.
const INTERVAL: Duration = Duration::from_secs(1);
/// Concurrent measurements of the agent, and as many for users.
const MAX_MEASUREMENTS: usize = 4;
/// Timeout of a measurement. Enough for some million files.
const MEASURE_TIMEOUT: Duration = Duration::from_mins(2);
/// Time for which a start or an exit waits for the size of its home.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// Time for which a start on a full disk waits for the sizes of other sessions, and again for their halts.
const ROOM_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which a user waits for a measurement, which takes seconds in a busy pod. The last one is shown after that.
const USER_TIMEOUT: Duration = Duration::from_secs(6);

/// Remedy for a disk on which no session can start.
pub(crate) const FULL: &str =
    "the agent's disk is full; free space with `regent session delete` or `regent home delete`";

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
    ballast: Ballast,
    of_users: Semaphore,
}

impl Disk {
    pub(crate) fn new(runtime: Arc<dyn Runtime>, data: &Path) -> Self {
        Self {
            runtime,
            ledger: Mutex::default(),
            ballast: Ballast::of(data),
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
    pub(crate) async fn watch(self: Arc<Self>, enabled: Arc<AtomicBool>, events: mpsc::Sender<DiskEvent>) {
        let (mut ticks, mut running) = (interval(INTERVAL), FuturesUnordered::new());
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while !events.is_closed() {
            let mut found = Vec::new();
            tokio::select! {
                _ = ticks.tick() => {
                    found = self.observe(self.runtime.disk_space().await);
                    let (has_room, this) = (self.ledger.lock().has_room_for(ballast::BYTES), self.clone());
                    if has_room && let Err(error) = run_blocking(move || this.ballast.fill()).await {
                        tracing::debug!(%error, "failed to create the ballast; retrying");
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

    /// Records the free space.
    fn observe(&self, spaces: Vec<DiskSpace>) -> Vec<DiskEvent> {
        let mut ledger = self.ledger.lock();
        let blamed = ledger.observe(Instant::now(), spaces);
        let halts = ledger
            .above_limits()
            .into_iter()
            .chain(blamed)
            .map(DiskEvent::Halt);
        let (report, shortage) = ledger.summary();
        halts.chain([DiskEvent::Space(report, shortage)]).collect()
    }

    /// Replaces the exit code of a program that has failed after it filled the disk. Most programs fail before they are halted.
    pub(crate) async fn cause_of(&self, session: &SessionName, start_id: StartId, exit: Exit) -> Exit {
        let has_filled = async {
            let spaces = self.runtime.disk_space().await;
            let (target, is_suspect) =
                self.ledger
                    .lock()
                    .suspicion(Instant::now(), &spaces, session, start_id)?;
            self.runtime.disk_usage(&target).await.ok().map(is_suspect)
        };
        if matches!(exit, Exit::Code(_)) && timeout(START_TIMEOUT, has_filled).await == Ok(Some(true)) {
            return Exit::OutOfDisk;
        }
        exit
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

    /// Frees the room for a start or a wake if the disk is full. First halts the sessions that have taken the room of its last
    /// attempt.
    pub(crate) async fn make_room(self: Arc<Self>, recipient: Recipient, is_retry: bool) {
        if !self.clone().is_full().await {
            return;
        }
        let size_of = |target: DiskTarget| async {
            self.runtime
                .disk_usage(&target)
                .await
                .ok()
                .map(|usage| (target, usage.total))
        };
        let active = self.ledger.lock().active();
        let sizes = stream::iter(active)
            .map(size_of)
            .buffer_unordered(MAX_MEASUREMENTS);
        let sizes = sizes
            .filter_map(ready)
            .take_until(sleep(ROOM_TIMEOUT))
            .collect()
            .await;
        let takers = self.ledger.lock().find_takers(&recipient.0, &sizes, is_retry);
        let deadline = Instant::now() + ROOM_TIMEOUT;
        while takers
            .iter()
            .any(|taker| self.ledger.lock().find(&taker.session).is_some())
            && Instant::now() < deadline
        {
            sleep(INTERVAL).await;
        }
        if let Some(taker) = takers.first()
            && let Ok(Ok(homes)) = timeout(ROOM_TIMEOUT, self.runtime.homes()).await
            && let Some(home) = homes.into_iter().find(|home| home.home_id == taker.home)
        {
            self.ballast
                .charge(&recipient, (taker.session.clone(), Some(home.user)));
        }
        run_blocking(move || self.ballast.relieve(recipient)).await;
    }

    pub(crate) async fn is_full(self: Arc<Self>) -> bool {
        run_blocking(move || self.ballast.is_disk_full()).await
    }

    /// Measures the home of a start that has a limit or begins in a shortage, because its program may fill the disk at once.
    /// Returns a start that tolerates that size. Rejects an automatic restart above the limit.
    pub(crate) async fn with_tolerance(&self, spec: &StartSpec) -> Result<StartSpec, RuntimeError> {
        let (mut spec, is_short) = (spec.clone(), self.ledger.lock().is_short());
        if spec.home.may_create || (spec.disk.is_none() && !is_short) {
            return Ok(spec);
        }
        let target = DiskTarget {
            session: spec.session.clone(),
            start_id: spec.start_id,
            home: spec.home.id,
        };
        let Ok(usage) = measure(&*self.runtime, &target, START_TIMEOUT).await else {
            return Ok(spec);
        };
        if is_short {
            self.ledger
                .lock()
                .before_start
                .insert(spec.session.clone(), (target, usage.total));
        }
        if let Some(limit) = &mut spec.disk {
            if limit.tolerated.is_some() && usage.home_bytes > limit.bytes {
                let (size, limit) = (Memory::rounded(usage.home_bytes), Memory(limit.bytes));
                let reason =
                    format!("its home has {size} of {limit}; use `regent session restart` to delete files");
                return Err(RuntimeError::InvalidSpec {
                    session: spec.session,
                    reason,
                });
            }
            limit.tolerated.get_or_insert(usage.home_bytes);
        }
        Ok(spec)
    }
}

async fn measure(runtime: &dyn Runtime, target: &DiskTarget, limit: Duration) -> Result<DiskUsage, String> {
    let measured = timeout(limit, runtime.disk_usage(target)).await;
    measured
        .map_err(|error| error.to_string())?
        .map_err(|error| error_chain(&error))
}
