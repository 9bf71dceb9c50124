//! Waits until the pod of a starting session runs, exits or cannot run.

use std::time::Duration;

use regent_runtime::{RuntimeError, RuntimeEvent, SessionRef};
use regent_types::SessionName;
use tokio::time::Instant;

use crate::backend::Backend;
use crate::pods::{Blocker, ContainerStatus};
use crate::problem::{Problem, ProblemKind};
use crate::record::{SessionPhase, SessionRecord};

/// Time for which a step must last before it is reported as progress. Binding a claim takes about a second, and an
/// image that the node already has needs no pull.
const PROGRESS_REPORT_DELAY: Duration = Duration::from_secs(2);

/// Timeout for an image pull that keeps failing.
const PULL_FAILURE_TIMEOUT: Duration = Duration::from_secs(20);

/// Reason why a session did not start.
#[derive(Debug)]
pub(crate) enum StartupError {
    /// A retry cannot succeed.
    Permanent(String),
    /// A retry may succeed.
    Temporary(String),
    /// The session was removed or replaced during the start, so there is nothing to roll back.
    Removed(String),
    Api(RuntimeError),
}

impl StartupError {
    pub(crate) fn into_runtime_error(self, session: &SessionName) -> RuntimeError {
        let session = session.clone();
        match self {
            Self::Permanent(reason) => RuntimeError::InvalidSpec { session, reason },
            Self::Temporary(reason) | Self::Removed(reason) => RuntimeError::StartFailed { session, reason },
            Self::Api(error) => error,
        }
    }
}

impl Backend {
    /// Waits until the container runs and accepts connections on its port. A container that runs but does not accept
    /// any counts as started after the session's ready timeout. Stores the exit of a container that exits.
    ///
    /// Returns an error if the container cannot run, or does not run by `deadline`.
    pub(crate) async fn wait_until_running(
        &self,
        session: &SessionRef,
        record: &SessionRecord,
        deadline: Instant,
    ) -> Result<(), StartupError> {
        let removed = |how: &str| Err(StartupError::Removed(format!("it was {how} during the start")));
        let mut changes = self.change_waiter(&session.session);
        let mut progress = ProgressReporter::default();
        let mut running_since = None;
        let mut pull_failure: Option<Problem> = None;
        let mut pull_fails_since = None;
        loop {
            let now = Instant::now();
            let step = match self.workload(&session.session).await {
                Ok(None) => return removed("removed"),
                // The API server may be unavailable for a moment while the pod starts.
                Err(error) if error.is_retryable() => error.to_string(),
                Err(error) => return Err(StartupError::Api(error)),
                Ok(Some(workload))
                    if workload.record.uid != record.uid || workload.record.is_being_deleted =>
                {
                    return removed("removed");
                }
                Ok(Some(workload)) => match (&workload.record.phase, workload.container()) {
                    (SessionPhase::Stopping, _) => return removed("stopped"),
                    (SessionPhase::Exited(_) | SessionPhase::Hibernated, _)
                    | (_, Some(ContainerStatus::Ready)) => return Ok(()),
                    (_, Some(ContainerStatus::Exited(_))) => {
                        let recorded = self.record_exit(&session.session, session.start_id, session.token);
                        return recorded.await.map(|_| ()).map_err(StartupError::Api);
                    }
                    (_, Some(ContainerStatus::NotReady)) => {
                        if now - *running_since.get_or_insert(now) >= record.ready_timeout {
                            tracing::debug!(
                                session = %session.session,
                                "session is not ready yet; continuing without waiting longer"
                            );
                            return Ok(());
                        }
                        changes.wait().await;
                        continue;
                    }
                    (
                        _,
                        Some(ContainerStatus::Blocked(Blocker {
                            problem,
                            is_permanent,
                            is_failed_pull,
                        })),
                    ) => {
                        if is_permanent {
                            // During a back-off only the earlier failure contains the cause.
                            let cause = pull_failure.filter(|_| !is_failed_pull).unwrap_or(problem);
                            return Err(StartupError::Permanent(cause.to_string()));
                        }
                        if is_failed_pull {
                            pull_failure = Some(problem.clone());
                        }
                        if problem.is_image_pull() {
                            pull_fails_since.get_or_insert(now);
                        }
                        // Return a retryable error, so that the control plane decides about the next attempt.
                        if pull_fails_since.is_some_and(|since| now - since >= PULL_FAILURE_TIMEOUT) {
                            let cause = pull_failure.unwrap_or(problem);
                            return Err(StartupError::Temporary(cause.to_string()));
                        }
                        problem.to_string()
                    }
                    (_, Some(ContainerStatus::Creating)) => {
                        "pulling the image and creating the container".to_owned()
                    }
                    (_, None) => match workload.record.pod_creation_error {
                        Some(error) => Problem::new(ProblemKind::PodNotCreated, Some(&error)).to_string(),
                        None => "waiting for the pod".to_owned(),
                    },
                },
            };
            running_since = None;
            if now >= deadline {
                return Err(StartupError::Temporary(step));
            }
            if let Some(message) = progress.update(now, step) {
                self.report(RuntimeEvent::Progress {
                    session: session.session.clone(),
                    message,
                    percent: None,
                });
            }
            changes.wait().await;
        }
    }
}

/// Selects the steps of a start to report: those that last, each once.
#[derive(Debug, Default)]
struct ProgressReporter {
    step: String,
    since: Option<Instant>,
    is_reported: bool,
}

impl ProgressReporter {
    /// Records the current step. Returns it if it must be reported now.
    fn update(&mut self, now: Instant, step: String) -> Option<String> {
        if self.step != step {
            *self = Self {
                step,
                since: Some(now),
                is_reported: false,
            };
        }
        let has_lasted = self
            .since
            .is_some_and(|since| now - since >= PROGRESS_REPORT_DELAY);
        if self.is_reported || !has_lasted {
            return None;
        }
        self.is_reported = true;
        Some(self.step.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn step_is_reported_once_after_the_delay() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let mut progress = ProgressReporter::default();
        let mut update = |millis, step: &str| progress.update(at(millis), step.to_owned());
        assert_eq!(update(0, "waiting for the pod"), None);
        assert_eq!(update(500, "unschedulable"), None);
        assert_eq!(update(2400, "unschedulable"), None);
        assert_eq!(update(2500, "unschedulable").as_deref(), Some("unschedulable"));
        assert_eq!(update(9000, "unschedulable"), None);
        assert_eq!(update(9100, "pulling"), None);
        assert_eq!(update(11100, "pulling").as_deref(), Some("pulling"));
    }
}
