//! Watches running sessions: their `readiness`, and then their health, each with a task. It also tells `disk` and `folders`
//! which sessions run.
//!
//! The runtime stores the check in the metadata of the start, so a restarted agent or another replica continues it.
//! Invariants: a session is not checked while a command for it runs, and a failure of the engine never counts.

mod probe;
mod readiness;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use regent_runtime::disk::Amount;
use regent_runtime::{Observed, ObservedState, Runtime, StartId, StartNotes};
use regent_types::SessionName;
use regent_types::duration::HumanDuration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tokio_util::sync::{CancellationToken, DropGuard};

use self::probe::{Probe, ProbeError};
use crate::disk::Disk;
use crate::execute::action::Action;
use crate::finding::{Finding, Report};
use crate::folders::FolderWriters;

const DEFAULT_INTERVAL: Duration = Duration::from_secs(10);
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
const DEFAULT_FAILURES: u32 = 3;
const DEFAULT_START_PERIOD: Duration = Duration::from_mins(1);
/// Lower bound of the interval, also for manifests that the control plane did not validate.
const MIN_INTERVAL: Duration = Duration::from_millis(100);

/// Health checks of an agent's sessions.
pub(crate) struct HealthChecks {
    runtime: Arc<dyn Runtime>,
    reports: mpsc::Sender<Report>,
    pub(crate) enabled: Arc<AtomicBool>,
    pub(crate) disk: Arc<Disk>,
    writers: Arc<FolderWriters>,
    sessions: BTreeMap<SessionName, CheckedSession>,
}

/// Readiness of a session when its checks start.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Readiness {
    /// The result of a command has reported the session as ready.
    Confirmed,
    Unknown,
}

struct CheckedSession {
    start_id: StartId,
    notes: StartNotes,
    /// Ends its tasks when it is dropped. `None` during hibernation and commands.
    task: Option<DropGuard>,
}

impl HealthChecks {
    pub(crate) fn new(
        runtime: Arc<dyn Runtime>,
        disk: Arc<Disk>,
        writers: Arc<FolderWriters>,
        reports: mpsc::Sender<Report>,
    ) -> Self {
        Self {
            runtime,
            reports,
            enabled: Arc::default(),
            disk,
            writers,
            sessions: BTreeMap::new(),
        }
    }

    /// Enables or suspends all checks.
    pub(crate) fn set_enabled(&self, enabled: bool) {
        self.enabled.store(enabled, Ordering::Relaxed);
    }

    /// Replaces all checks with those of `found`, a list of all sessions.
    pub(crate) fn adopt(&mut self, found: &[Observed]) {
        self.sessions.clear();
        self.writers.clear();
        self.disk.policy.lock().clear();
        for observed in found {
            if !matches!(observed.state, ObservedState::Exited(_)) {
                self.insert(&observed.session, observed.start_id, observed.notes.clone(), None);
            }
            if observed.state == ObservedState::Running {
                self.resume(&observed.session);
            }
        }
    }

    /// Suspends the checks of a session until [`HealthChecks::finished`] is called.
    pub(crate) fn pause(&mut self, session: &SessionName) {
        if let Some(checked) = self.sessions.get_mut(session) {
            checked.task = None;
        }
    }

    /// Handles the end of a command. `completed` is its action, or `None` if it failed.
    pub(crate) fn finished(
        &mut self,
        session: &SessionName,
        completed: Option<&Action>,
        readiness: Readiness,
    ) {
        match completed {
            Some(Action::Start(spec)) => {
                let initial_size = spec.home.may_create.then(Amount::default);
                self.insert(session, spec.start_id, spec.notes(), initial_size);
                self.start_checks(session, readiness);
            }
            Some(Action::Stop(target, ..)) => {
                self.remove(session, target.start_id);
            }
            Some(Action::Hibernate(_) | Action::RemoveHome(..)) => {}
            Some(Action::Wake(_)) | None => self.start_checks(session, readiness),
        }
    }

    /// Ends the checks of a session, unless a newer start has started.
    pub(crate) fn remove(&mut self, session: &SessionName, start_id: StartId) {
        let checked = self.sessions.get(session);
        if checked.is_some_and(|checked| checked.start_id <= start_id) {
            self.sessions.remove(session);
            self.writers.remove(session);
            self.disk.policy.lock().remove(session);
        }
    }

    fn insert(
        &mut self,
        session: &SessionName,
        start_id: StartId,
        notes: StartNotes,
        initial_size: Option<Amount>,
    ) {
        self.disk
            .policy
            .lock()
            .add(session, start_id, &notes, initial_size);
        let task = None;
        self.sessions.insert(
            session.clone(),
            CheckedSession {
                start_id,
                notes,
                task,
            },
        );
    }

    /// Restarts the checks of a session, including the wait for its readiness.
    pub(crate) fn resume(&mut self, session: &SessionName) {
        self.start_checks(session, Readiness::Unknown);
    }

    fn start_checks(&mut self, session: &SessionName, readiness: Readiness) {
        let Some(checked) = self.sessions.get_mut(session) else {
            return;
        };
        let cancel = CancellationToken::new();
        checked.task = Some(cancel.clone().drop_guard());
        self.disk.policy.lock().set_running(session, cancel.clone());
        self.writers.watch(
            session,
            checked.start_id,
            &checked.notes.folders,
            cancel.clone(),
            self.enabled.clone(),
            self.reports.clone(),
        );
        let check = checked.notes.health_check.as_ref();
        let has_port = checked.notes.has_port;
        let settings = check.map_or_default(|check| check.settings.clone());
        let probe = Probe {
            runtime: self.runtime.clone(),
            session: session.clone(),
            start_id: checked.start_id,
            listed_port: check.and_then(|check| check.listed_port.clone()),
            timeout: settings.timeout.map_or(DEFAULT_TIMEOUT, HumanDuration::duration),
            check: settings,
            cancel,
        };
        let monitor = Monitor {
            probe,
            has_passed: Arc::default(),
            enabled: self.enabled.clone(),
            reports: self.reports.clone(),
        };
        if readiness == Readiness::Unknown && (has_port || check.is_some()) {
            tokio::spawn(readiness::wait(monitor.clone(), has_port));
        }
        if check.is_some() {
            tokio::spawn(watch_health(monitor));
        }
    }
}

/// Everything that a task needs to watch one session.
#[derive(Clone)]
struct Monitor {
    probe: Probe,
    /// Set by the first check that passes, which ends the start period.
    has_passed: Arc<AtomicBool>,
    enabled: Arc<AtomicBool>,
    reports: mpsc::Sender<Report>,
}

impl Monitor {
    /// Sleeps for one interval, or for more while checks are suspended. Returns false if they were cancelled.
    async fn sleep(&self, interval: Duration) -> bool {
        while self
            .probe
            .cancel
            .run_until_cancelled(sleep(interval))
            .await
            .is_some()
        {
            if self.enabled.load(Ordering::Relaxed) {
                return true;
            }
        }
        false
    }

    async fn report(&self, finding: Finding) {
        let report = Report {
            session: self.probe.session.clone(),
            start_id: self.probe.start_id,
            finding,
            outdated: self.probe.cancel.clone(),
        };
        // Fails only while the agent is exiting.
        let _ = self.reports.send(report).await;
    }
}

/// Repeats a check until it is cancelled or the session no longer exists.
async fn watch_health(monitor: Monitor) {
    let probe = &monitor.probe;
    let session = &probe.session;
    let check = &probe.check;
    let interval = check.interval.map_or(DEFAULT_INTERVAL, HumanDuration::duration);
    let start_period = check
        .start_period
        .map_or(DEFAULT_START_PERIOD, HumanDuration::duration);
    let limit = check.failures.unwrap_or(DEFAULT_FAILURES).max(1);
    let started = Instant::now();
    let mut failures = 0_u32;
    let mut last_error = String::new();
    while monitor.sleep(interval.max(MIN_INTERVAL)).await {
        let counts = started.elapsed() >= start_period || monitor.has_passed.load(Ordering::Relaxed);
        match probe.run().await {
            Ok(()) => {
                failures = 0;
                monitor.has_passed.store(true, Ordering::Relaxed);
            }
            Err(ProbeError::Failed(error)) if counts && probe.engine_confirms().await => {
                tracing::debug!(%session, error, "health check failed");
                failures = failures.saturating_add(1);
                last_error = error;
            }
            Err(ProbeError::Failed(error) | ProbeError::Inconclusive(error)) => {
                tracing::debug!(%session, error, "health check failed; not counting it");
            }
            Err(ProbeError::Gone) => return,
        }
        if failures >= limit {
            monitor.report(Finding::Unhealthy(last_error.clone())).await;
        }
    }
}
