//! Hibernates a session by scaling its Deployment to zero, and wakes it by scaling to one.
//!
//! Kubernetes cannot freeze a pod, so the program ends and starts again. The home is kept.

use regent_runtime::{FULL_GRACE, Observed, ObservedState, RuntimeError, SessionRef};
use tokio::time::Instant;

use crate::backend::Backend;
use crate::record::{SessionPhase, SessionRecord};
use crate::startup::StartupError;
use crate::workload::Workload;

impl Backend {
    pub(crate) async fn hibernate(&self, session: &SessionRef) -> Result<Observed, RuntimeError> {
        self.check_fence(session.token).await?;
        let workload = self.running_or_hibernated(session, "hibernate").await?;
        self.enter_phase(session, &workload.record, &SessionPhase::Hibernated)
            .await?;
        self.wait_until_pods_finished(session, FULL_GRACE).await?;
        self.observe(session).await
    }

    pub(crate) async fn wake(&self, session: &SessionRef) -> Result<Observed, RuntimeError> {
        self.check_fence(session.token).await?;
        let deadline = Instant::now() + self.options.start_timeout;
        let workload = self.running_or_hibernated(session, "wake").await?;
        let is_hibernated = workload.state() == ObservedState::Hibernated;
        if workload.record.phase == SessionPhase::Started && !is_hibernated {
            return Ok(workload.to_observed(&self.client.namespace));
        }
        self.mark_started_here(&session.session, session.start_id);
        if is_hibernated {
            // After an interrupted hibernation, the old pod may still be running and using the home.
            self.wait_until_pods_finished(session, FULL_GRACE).await?;
            self.ensure_shared_policies().await?;
            self.enter_phase(session, &workload.record, &SessionPhase::Waking)
                .await?;
        }
        self.finish_wake(session, &workload.record, deadline).await
    }

    /// Waits until a woken session runs. Hibernates it again if it cannot run.
    pub(crate) async fn finish_wake(
        &self,
        session: &SessionRef,
        record: &SessionRecord,
        deadline: Instant,
    ) -> Result<Observed, RuntimeError> {
        match self.wait_until_running(session, record, deadline).await {
            Ok(()) => {
                self.mark_started(session, record).await?;
                self.observe(session).await
            }
            Err(reason) => {
                if !matches!(reason, StartupError::Removed(_))
                    && let Err(error) = self.enter_phase(session, record, &SessionPhase::Hibernated).await
                {
                    tracing::error!(%error, "failed to hibernate the session again after a failed wake");
                }
                Err(reason.into_runtime_error(&session.session))
            }
        }
    }

    /// Returns the session, or an error that names `action` if it has exited or is being stopped.
    async fn running_or_hibernated(
        &self,
        session: &SessionRef,
        action: &'static str,
    ) -> Result<Workload, RuntimeError> {
        let workload = self.workload(&session.session).await?;
        let workload = workload.filter(|workload| !workload.record.is_being_deleted);
        let workload = workload.ok_or_else(|| RuntimeError::NotFound {
            session: session.session.clone(),
        })?;
        RuntimeError::check_start(&session.session, workload.record.start_id, session.start_id)?;
        let state = match (&workload.record.phase, workload.state()) {
            (SessionPhase::Stopping, _) => "is being stopped".to_owned(),
            (_, ObservedState::Exited(exit)) => exit.to_string(),
            (_, ObservedState::Running | ObservedState::Hibernated) => return Ok(workload),
        };
        Err(RuntimeError::WrongState {
            session: session.session.clone(),
            action,
            state,
        })
    }
}
