//! Hibernates a session by deleting its pod, and wakes it by creating another one.
//!
//! Kubernetes cannot freeze a pod, so the program ends and starts again. The home is kept.

use regent_runtime::{FULL_GRACE, Observed, ObservedState, RuntimeError, SessionRef};

use crate::backend::Backend;
use crate::problem::wait_if_temporary;
use crate::record::{SessionPhase, SessionRecord};
use crate::workload::Workload;

impl Backend {
    pub(crate) async fn hibernate(&self, session: &SessionRef) -> Result<Observed, RuntimeError> {
        self.check_fence(session.token).await?;
        let workload = self.running_or_hibernated(session, "hibernate").await?;
        self.remove_pod(session, &workload.record).await?;
        self.observe(session).await
    }

    async fn remove_pod(&self, session: &SessionRef, record: &SessionRecord) -> Result<(), RuntimeError> {
        self.enter_phase(session, record, &SessionPhase::Hibernated)
            .await?;
        self.wait_until_pods_finished(session, FULL_GRACE).await
    }

    pub(crate) async fn wake(&self, session: &SessionRef) -> Result<Observed, RuntimeError> {
        self.check_fence(session.token).await?;
        let workload = self.running_or_hibernated(session, "wake").await?;
        let is_hibernated = workload.state() == ObservedState::Hibernated;
        if workload.record.phase == SessionPhase::Started && !is_hibernated {
            return Ok(workload.to_observed(&self.client.namespace));
        }
        self.mark_started_here(&session.session, session.start_id);
        if is_hibernated {
            let home = workload.record.notes.home;
            if self.mark_home(home, session.token).await?.is_none() {
                return Err(RuntimeError::HomeNotFound {
                    session: session.session.clone(),
                    home,
                });
            }
            self.create_pod(session, &workload.record, &SessionPhase::Waking)
                .await?;
        }
        self.finish_wake(session, &workload.record).await
    }

    /// Waits until a woken session runs. Hibernates it again if it cannot run.
    pub(crate) async fn finish_wake(
        &self,
        session: &SessionRef,
        record: &SessionRecord,
    ) -> Result<Observed, RuntimeError> {
        let woken = self
            .wait_until_running(session, record)
            .await
            .map_err(wait_if_temporary);
        if !matches!(woken, Ok(()) | Err(RuntimeError::Waiting { .. }))
            && let Err(error) = self.remove_pod(session, record).await
        {
            tracing::error!(%error, "failed to hibernate the session again after a failed wake");
        }
        woken?;
        self.observe(session).await
    }

    /// Returns the session, or an error that names `action` if it has exited or is being stopped.
    async fn running_or_hibernated(
        &self,
        session: &SessionRef,
        action: &'static str,
    ) -> Result<Workload, RuntimeError> {
        let workload = self.marked_workload(session).await?;
        let workload = workload.filter(|workload| !workload.record.is_being_deleted);
        let workload = workload.ok_or_else(|| RuntimeError::NotFound {
            session: session.session.clone(),
        })?;
        RuntimeError::check_start(&session.session, workload.record.start_id, session.start_id)?;
        let state = match (&workload.record.phase, workload.state()) {
            (SessionPhase::Stopping, _) => "is being stopped".to_owned(),
            (_, ObservedState::Exited(exit)) => exit.to_string(),
            (_, ObservedState::Starting | ObservedState::Running | ObservedState::Hibernated) => {
                return Ok(workload);
            }
        };
        Err(RuntimeError::WrongState {
            session: session.session.clone(),
            action,
            state,
        })
    }
}
