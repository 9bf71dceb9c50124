//! Health checks of running sessions, with one task for each session that has a check.
//!
//! The runtime stores the check in the metadata of the start, so a restarted agent or another replica continues it.
//! Invariants: a session is not checked while a command for it runs, and a failure of the engine never counts.

mod probe;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use regent_runtime::{Observed, ObservedState, Runtime, SessionCheck, StartId};
use regent_types::SessionName;
use regent_types::duration::HumanDuration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tokio_util::sync::{CancellationToken, DropGuard};

use self::probe::{Probe, ProbeError};
use crate::execute::action::Action;

const DEFAULT_INTERVAL: Duration = Duration::from_secs(10);
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
const DEFAULT_FAILURES: u32 = 3;
const DEFAULT_START_PERIOD: Duration = Duration::from_mins(1);
/// Lower bound of the interval, also for manifests that the control plane did not validate.
const MIN_INTERVAL: Duration = Duration::from_millis(100);

/// A session that failed too many checks in a row. Repeated at each interval until it is halted or passes a check.
pub(crate) struct Unhealthy {
    pub(crate) session: SessionName,
    pub(crate) start_id: StartId,
    /// Error of the last check, for users.
    pub(crate) error: String,
    /// Cancelled if a command for the session has started since.
    pub(crate) outdated: CancellationToken,
}

/// Health checks of an agent's sessions.
pub(crate) struct HealthChecks {
    runtime: Arc<dyn Runtime>,
    unhealthy: mpsc::Sender<Unhealthy>,
    enabled: Arc<AtomicBool>,
    sessions: BTreeMap<SessionName, CheckedSession>,
}

struct CheckedSession {
    start_id: StartId,
    check: SessionCheck,
    /// Ends the task when it is dropped. `None` during hibernation and commands.
    task: Option<DropGuard>,
}

impl HealthChecks {
    pub(crate) fn new(runtime: Arc<dyn Runtime>, unhealthy: mpsc::Sender<Unhealthy>) -> Self {
        Self {
            runtime,
            unhealthy,
            enabled: Arc::default(),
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
        for one in found {
            if !matches!(one.state, ObservedState::Exited(_)) {
                self.insert(&one.session, one.start_id, one.notes.health_check.clone());
            }
            if one.state == ObservedState::Running {
                self.resume(&one.session);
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
    pub(crate) fn finished(&mut self, session: &SessionName, completed: Option<&Action>) {
        match completed {
            Some(Action::Start(spec)) => {
                self.insert(session, spec.start_id, spec.health_check.clone());
                self.resume(session);
            }
            Some(Action::Stop(target, ..)) => {
                self.remove(session, target.start_id);
            }
            Some(Action::Hibernate(_) | Action::RemoveHome(..)) => {}
            Some(Action::Wake(_)) | None => self.resume(session),
        }
    }

    /// Ends the checks of a session, unless a newer start has started.
    pub(crate) fn remove(&mut self, session: &SessionName, start_id: StartId) {
        let checked = self.sessions.get(session);
        if checked.is_some_and(|checked| checked.start_id <= start_id) {
            self.sessions.remove(session);
        }
    }

    fn insert(&mut self, session: &SessionName, start_id: StartId, check: Option<SessionCheck>) {
        self.sessions.remove(session);
        if let Some(check) = check {
            self.sessions.insert(
                session.clone(),
                CheckedSession {
                    start_id,
                    check,
                    task: None,
                },
            );
        }
    }

    fn resume(&mut self, session: &SessionName) {
        let Some(checked) = self.sessions.get_mut(session) else {
            return;
        };
        let cancel = CancellationToken::new();
        checked.task = Some(cancel.clone().drop_guard());
        let probe = Probe {
            runtime: self.runtime.clone(),
            session: session.clone(),
            start_id: checked.start_id,
            check: checked.check.settings.clone(),
            listed_port: checked.check.listed_port.clone(),
            timeout: checked
                .check
                .settings
                .timeout
                .map_or(DEFAULT_TIMEOUT, HumanDuration::duration),
            cancel,
        };
        tokio::spawn(monitor(probe, self.enabled.clone(), self.unhealthy.clone()));
    }
}

/// Repeats a check until it is cancelled or the session no longer exists.
async fn monitor(probe: Probe, enabled: Arc<AtomicBool>, unhealthy: mpsc::Sender<Unhealthy>) {
    let (session, check) = (&probe.session, &probe.check);
    let interval = check.interval.map_or(DEFAULT_INTERVAL, HumanDuration::duration);
    let mut start_period = check
        .start_period
        .map_or(DEFAULT_START_PERIOD, HumanDuration::duration);
    let limit = check.failures.unwrap_or(DEFAULT_FAILURES).max(1);
    let (started, mut failures, mut last_error) = (Instant::now(), 0_u32, String::new());
    while let Some(()) = probe
        .cancel
        .run_until_cancelled(sleep(interval.max(MIN_INTERVAL)))
        .await
    {
        if !enabled.load(Ordering::Relaxed) {
            continue;
        }
        let counts = started.elapsed() >= start_period;
        match probe.run().await {
            Ok(()) => (failures, start_period) = (0, Duration::ZERO),
            Err(ProbeError::Failed(error)) if counts && probe.engine_confirms().await => {
                tracing::debug!(%session, error, "health check failed");
                (failures, last_error) = (failures.saturating_add(1), error);
            }
            Err(ProbeError::Failed(error) | ProbeError::Inconclusive(error)) => {
                tracing::debug!(%session, error, "health check failed; not counting it");
            }
            Err(ProbeError::Gone) => return,
        }
        if failures >= limit {
            let report = Unhealthy {
                session: session.clone(),
                start_id: probe.start_id,
                error: last_error.clone(),
                outdated: probe.cancel.clone(),
            };
            // Fails only while the agent is exiting.
            let _ = unhealthy.send(report).await;
        }
    }
}
