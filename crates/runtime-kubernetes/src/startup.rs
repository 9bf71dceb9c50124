//! Waits until the container of a session runs, exits or cannot run.
//!
//! A pod may wait for a machine, a volume or an image for any time. A call then ends with [`RuntimeError::Waiting`] and leaves the
//! pod as it is, so that an autoscaler or a pull can go on.

use std::time::Duration;

use regent_runtime::{RuntimeError, RuntimeEvent, SessionRef};
use tokio::time::Instant;

use crate::backend::Backend;
use crate::pods::{Blocker, ContainerStatus};
use crate::problem::Problem;
use crate::record::{SessionPhase, SessionRecord};
use crate::workload::Workload;

/// Interval at which a start looks for the reason of its delay. Most starts have finished before the first one.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);

/// Timeout for an image pull that keeps failing.
const PULL_FAILURE_TIMEOUT: Duration = Duration::from_secs(20);

impl Backend {
    /// Waits until the container runs and accepts connections on its port, and stores that. A container that does not accept any
    /// counts as started after the session's ready timeout. Stores the exit of a container that exits.
    pub(crate) async fn wait_until_running(
        &self,
        session: &SessionRef,
        record: &SessionRecord,
    ) -> Result<(), RuntimeError> {
        // `record` is from the beginning of the call, so it has a pod only if an earlier call requested one.
        let wait = if record.phase.has_pod() {
            self.options.wait.later
        } else {
            self.options.wait.first
        };
        let deadline = Instant::now() + wait;
        let mut changes = self.change_waiter(&session.session);
        let mut next_report = deadline.min(Instant::now() + PROGRESS_INTERVAL);
        let mut last_report = String::new();
        let mut running_since = None;
        let mut failures = PullFailures::default();
        loop {
            let workload = self.starting_workload(session, record).await?;
            if matches!(
                workload.record.phase,
                SessionPhase::Exited(_) | SessionPhase::Hibernated
            ) {
                return Ok(());
            }
            if workload.exit().is_some() {
                return self.record_exit(session).await;
            }
            if let Some(pod) = workload.current_pod().filter(|pod| pod.is_gated) {
                self.open_gate(session, pod).await?;
                continue;
            }

            let now = Instant::now();
            match workload.container() {
                Some(ContainerStatus::Ready) => return self.mark_started(session, &workload).await,
                Some(ContainerStatus::NotReady) => {
                    if now - *running_since.get_or_insert(now) >= record.ready_timeout {
                        return self.mark_started(session, &workload).await;
                    }
                }
                Some(ContainerStatus::Blocked(blocker)) => failures.check(now, session, blocker)?,
                Some(ContainerStatus::Creating | ContainerStatus::Exited(_)) | None => {
                    failures = PullFailures::default();
                }
            }

            if now >= next_report
                && let Some(condition) = self.explain_delay(&workload).await?
            {
                // A failing pull stays in this call, which measures its timeout.
                if now >= deadline && failures.since.is_none() {
                    return Err(RuntimeError::Waiting { condition });
                }
                if condition != last_report {
                    self.report(RuntimeEvent::Progress {
                        session: session.session.clone(),
                        message: format!("waiting for {condition}"),
                        percent: None,
                    });
                }
                last_report = condition;
                next_report = now + PROGRESS_INTERVAL;
            }
            changes.wait().await;
        }
    }

    /// Reads a session during its start. Fails if it was stopped or removed.
    async fn starting_workload(
        &self,
        session: &SessionRef,
        record: &SessionRecord,
    ) -> Result<Workload, RuntimeError> {
        let workload = self.workload(&session.session).await?;
        let is_kept = |current: &SessionRecord| {
            current.uid == record.uid && !current.is_being_deleted && current.phase != SessionPhase::Stopping
        };
        workload
            .filter(|workload| is_kept(&workload.record))
            .ok_or_else(|| RuntimeError::StartFailed {
                session: session.session.clone(),
                reason: "it was removed during the start".to_owned(),
            })
    }

    /// Returns the condition for which a session waits, with the event that explains it.
    async fn explain_delay(&self, workload: &Workload) -> Result<Option<String>, RuntimeError> {
        let Some(condition) = workload.pod_condition() else {
            return Ok(None);
        };
        let record = &workload.record;
        let fields = match workload.current_pod() {
            // The scheduler only says that the claim is not bound. The pod has the same name as the claim.
            Some(pod) if pod.node.is_none() => {
                format!(
                    "involvedObject.kind=PersistentVolumeClaim,involvedObject.name={},type=Warning",
                    self.scope()?.home(record.notes.home)
                )
            }
            Some(pod) if pod.container == ContainerStatus::Creating => {
                format!("involvedObject.uid={}", pod.uid)
            }
            Some(_) | None => return Ok(Some(condition)),
        };
        match self.client.last_events(&fields).await.into_values().next() {
            Some(event) => Ok(Some(format!("{condition} ({event})"))),
            None => Ok(Some(condition)),
        }
    }
}

/// Failed pulls of one pod in a row.
#[derive(Debug, Default)]
struct PullFailures {
    since: Option<Instant>,
    /// Last answer of the registry. During the back-off that follows, the kubelet's message may lack it.
    cause: Option<Problem>,
}

impl PullFailures {
    /// Returns an error if a start should not wait any longer for a blocked container.
    fn check(&mut self, now: Instant, session: &SessionRef, blocker: Blocker) -> Result<(), RuntimeError> {
        if blocker.problem.is_image_pull() {
            self.since.get_or_insert(now);
        } else {
            *self = Self::default();
        }
        if blocker.is_failed_pull {
            self.cause = Some(blocker.problem.clone());
        }

        let session = session.session.clone();
        let reason = self.cause.clone().unwrap_or(blocker.problem).to_string();
        if blocker.is_permanent {
            return Err(RuntimeError::InvalidSpec { session, reason });
        }
        if self
            .since
            .is_some_and(|since| now - since >= PULL_FAILURE_TIMEOUT)
        {
            return Err(RuntimeError::StartFailed { session, reason });
        }
        Ok(())
    }
}
