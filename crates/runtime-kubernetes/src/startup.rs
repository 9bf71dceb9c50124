//! Waits until the container of a session runs, exits or cannot run.
//!
//! A pod may wait for a machine, a volume or an image for any time. A call then ends with [`RuntimeError::Waiting`] and leaves the
//! pod as it is, so that an autoscaler or a pull can go on. That includes a pull that has failed: the kubelet shows the old error
//! during its next attempt.

use std::time::Duration;

use regent_runtime::{RuntimeError, RuntimeEvent, SessionRef};
use tokio::time::Instant;

use crate::backend::Backend;
use crate::pods::ContainerStatus;
use crate::record::{SessionPhase, SessionRecord};
use crate::workload::Workload;

/// Interval at which a start looks for the reason of its delay. Most starts have finished before the first one.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);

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
                Some(ContainerStatus::Blocked(blocker)) if blocker.is_permanent => {
                    return Err(RuntimeError::InvalidSpec {
                        session: session.session.clone(),
                        reason: blocker.problem.to_string(),
                    });
                }
                Some(
                    ContainerStatus::Blocked(_) | ContainerStatus::Creating | ContainerStatus::Exited(_),
                )
                | None => {}
            }

            if now >= next_report
                && let Some(condition) = self.explain_delay(&workload).await?
            {
                if now >= deadline {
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
