//! Watches the disk space of sessions and of their machine (decision 0043).
//!
//! `policy` decides when sessions are measured, and which ones are halted. This module does the I/O for it. A program can fill a
//! disk before it is halted, so the agent also keeps a `ballast`, which it releases when an owner starts a session to clean up.

pub(crate) mod ballast;
pub(crate) mod policy;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::stream::{self, StreamExt as _};
use parking_lot::Mutex;
use regent_runtime::disk::{DiskTarget, DiskUsage};
use regent_runtime::{Exit, Runtime, RuntimeError, SessionRef, StartSpec, run_blocking};
use regent_types::frame::{DiskReport, HomeSize};
use regent_types::{HomeId, Memory, SessionName};
use tokio::sync::{Notify, Semaphore, mpsc};
use tokio::time::{Instant, sleep, timeout};

use self::ballast::Ballast;
use self::policy::DiskPolicy;
use crate::error_chain::error_chain;
use crate::finding::Report;

/// Interval at which the free space is read.
const INTERVAL: Duration = Duration::from_secs(1);
/// The same while files are being deleted.
const DELETING_INTERVAL: Duration = Duration::from_millis(20);
/// Concurrent measurements of the agent, and as many for users.
const MAX_MEASUREMENTS: usize = 4;
/// Timeout of a measurement. Enough for some million files.
const MEASURE_TIMEOUT: Duration = Duration::from_mins(2);
/// Time for which a start or an exit waits for the size of its home.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// Time for which a user waits for a measurement, which takes seconds in a busy pod. The last one is shown after that.
const USER_TIMEOUT: Duration = Duration::from_secs(6);

/// Remedy for a disk on which no session can start.
pub(crate) const FULL: &str = "the agent's disk is full; free space with `regent session delete --erase` or, as an admin, `regent home delete --now`";

/// Result of watching the disk.
pub(crate) enum DiskEvent {
    Halt(Report),
    Space(Space),
    HomeSize(HomeSize),
}

/// A measurement of the free space.
#[derive(Debug)]
pub(crate) struct Space {
    pub(crate) report: DiskReport,
    /// Description of a shortage.
    pub(crate) shortage: Option<String>,
    /// See [`Heartbeat::bytes_wanted`](regent_types::frame::Heartbeat::bytes_wanted).
    pub(crate) bytes_wanted: Option<u64>,
}

/// Disk space of an agent.
pub(crate) struct Disk {
    runtime: Arc<dyn Runtime>,
    pub(crate) policy: Mutex<DiskPolicy>,
    ballast: Ballast,
    user_measurements: Semaphore,
    check_requests: Notify,
}

impl Disk {
    pub(crate) fn new(runtime: Arc<dyn Runtime>, data: &Path) -> Self {
        Self {
            runtime,
            policy: Mutex::default(),
            ballast: Ballast::of(data),
            user_measurements: Semaphore::new(MAX_MEASUREMENTS),
            check_requests: Notify::new(),
        }
    }

    /// Reads the free space at once, because a home has entered or left the trash.
    pub(crate) fn check_now(&self) {
        self.check_requests.notify_one();
    }

    /// Measures the home of a session that was removed. Returns `None` if the runtime cannot do that.
    pub(crate) async fn measure_ended(&self, session: &SessionRef, home: HomeId) -> Option<DiskUsage> {
        let target = DiskTarget {
            session: session.session.clone(),
            start_id: session.start_id,
            home,
        };
        measure(&*self.runtime, &target, START_TIMEOUT).await.ok()
    }

    /// Returns the bytes of a session, for display.
    pub(crate) async fn bytes_of(&self, session: &SessionName) -> Option<u64> {
        let (target, last) = self.policy.lock().find(session)?;
        let measure = async {
            let _permit = self.user_measurements.acquire().await;
            self.runtime.disk_usage(&target).await.ok()
        };
        let usage = timeout(USER_TIMEOUT, measure).await.ok().flatten().or(last)?;
        Some(usage.total.bytes)
    }

    /// Watches until it is cancelled. Measures sessions only while it is `enabled`.
    pub(crate) async fn watch(self: Arc<Self>, enabled: Arc<AtomicBool>, events: mpsc::Sender<DiskEvent>) {
        // Two loops, because a scan can take minutes, and the free space must stay current meanwhile.
        let watch_space = async {
            while !events.is_closed() {
                let is_deleting = self.runtime.is_deleting_files();
                self.check_space(is_deleting, &events).await;
                self.clone().fill_ballast().await;
                let pause = if is_deleting { DELETING_INTERVAL } else { INTERVAL };
                let _ = timeout(pause, self.check_requests.notified()).await;
            }
        };
        let watch_sessions = async {
            while !events.is_closed() {
                sleep(INTERVAL).await;
                if enabled.load(Ordering::Relaxed) {
                    self.scan_if_due().await;
                    self.report_ended_home(&events).await;
                }
            }
        };
        tokio::join!(watch_space, watch_sessions);
    }

    /// Reads the free space. Reports it, and the sessions to halt.
    async fn check_space(&self, is_deleting: bool, events: &mpsc::Sender<DiskEvent>) {
        let spaces = self.runtime.disk_space().await;
        let mut found = Vec::new();
        {
            let mut policy = self.policy.lock();
            policy.record_space(spaces);
            found.extend(policy.halts().into_iter().map(DiskEvent::Halt));
            found.push(DiskEvent::Space(Space {
                report: policy.report(),
                shortage: policy.problem(),
                // Space that is about to return would be asked for twice.
                bytes_wanted: (!is_deleting).then(|| policy.bytes_wanted()),
            }));
        }
        for event in found {
            // Fails only while the agent is exiting.
            let _ = events.send(event).await;
        }
    }

    async fn fill_ballast(self: Arc<Self>) {
        let has_room = self.policy.lock().has_room_for(ballast::BYTES);
        if has_room && let Err(error) = run_blocking(move || self.ballast.fill()).await {
            tracing::debug!(%error, "failed to create the ballast; retrying");
        }
    }

    async fn scan_if_due(&self) {
        let Some(targets) = self.policy.lock().begin_scan(Instant::now()) else {
            return;
        };
        let measurements = stream::iter(targets).map(|target| async move {
            let started = Instant::now();
            let usage = measure(&*self.runtime, &target, MEASURE_TIMEOUT).await;
            // The policy pairs each size with the free space. With an older figure, it would blame other programs for the bytes that
            // this session has written since then.
            let spaces = self.runtime.disk_space().await;
            let mut policy = self.policy.lock();
            policy.record_space(spaces);
            policy.record_usage(&target, usage);
            started.elapsed()
        });
        let durations: Vec<_> = measurements.buffer_unordered(MAX_MEASUREMENTS).collect().await;
        self.policy
            .lock()
            .finish_scan(Instant::now(), durations.into_iter().sum());
    }

    /// Reports the size of a persistent home whose session has ended. Takes only one, so that many do not delay a scan.
    async fn report_ended_home(&self, events: &mpsc::Sender<DiskEvent>) {
        let Some(ended) = self.policy.lock().ended_homes.pop() else {
            return;
        };
        let usage = measure(&*self.runtime, &ended.target, MEASURE_TIMEOUT).await;
        let measured = usage.map(|usage| usage.home_bytes).ok();
        if let Some(bytes) = measured.or(ended.last_bytes) {
            let home_id = ended.target.home;
            // Fails only while the agent is exiting.
            let _ = events
                .send(DiskEvent::HomeSize(HomeSize { home_id, bytes }))
                .await;
        }
    }

    /// Returns [`Exit::OutOfDisk`] in place of the exit code of a program that has filled the disk.
    ///
    /// On a fast disk, such a program fails before it is halted. It would then restart, and the status would not name it.
    pub(crate) async fn cause_of_failure(&self, session: &SessionName, exit: Exit) -> Exit {
        let spaces = self.runtime.disk_space().await;
        self.policy.lock().record_space(spaces);
        let is_short = self.policy.lock().problem().is_some();
        if !is_short || !matches!(exit, Exit::Code(_)) {
            return exit;
        }
        let Some((target, _)) = self.policy.lock().find(session) else {
            return exit;
        };
        let usage = measure(&*self.runtime, &target, START_TIMEOUT).await;
        let mut policy = self.policy.lock();
        policy.record_usage(&target, usage);
        if policy.has_filled_disk(session) {
            Exit::OutOfDisk
        } else {
            exit
        }
    }

    /// Releases the ballast if the disk is too full for a start or a wake.
    pub(crate) async fn make_room(self: Arc<Self>) {
        run_blocking(move || self.ballast.release_if_disk_is_full()).await;
    }

    pub(crate) async fn is_full(self: Arc<Self>) -> bool {
        run_blocking(move || self.ballast.is_disk_full()).await
    }

    /// Returns a start whose limit tolerates the current size of its home, so that the owner can delete files.
    ///
    /// Rejects an automatic restart above the limit, because a program that fails again and again would grow with each start.
    pub(crate) async fn with_tolerance(&self, spec: &StartSpec) -> Result<StartSpec, RuntimeError> {
        let mut spec = spec.clone();
        let Some(limit) = &mut spec.disk else {
            return Ok(spec);
        };
        // A new home is empty.
        if spec.home.may_create {
            return Ok(spec);
        }
        let target = DiskTarget {
            session: spec.session.clone(),
            start_id: spec.start_id,
            home: spec.home.id,
        };
        // Some runtimes can measure only running sessions. The first scan then sets the tolerated size.
        let Ok(usage) = measure(&*self.runtime, &target, START_TIMEOUT).await else {
            return Ok(spec);
        };
        if !spec.is_automatic_restart {
            limit.tolerated = Some(usage.home_bytes);
        } else if usage.home_bytes > limit.bytes {
            let size = Memory::rounded(usage.home_bytes);
            let limit = Memory(limit.bytes);
            return Err(RuntimeError::InvalidSpec {
                session: spec.session,
                reason: format!("its home has {size} of {limit}; restart the session to delete files"),
            });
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
