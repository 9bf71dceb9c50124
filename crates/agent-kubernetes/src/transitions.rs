//! Changes the phase that a session's Deployment stores.
//!
//! A session that exited or is being stopped keeps that phase: no transition here brings it back.

use kube::api::DynamicObject;
use regent_runtime::{RuntimeError, SessionRef, StartId};
use regent_types::{FencingToken, SessionName};

use crate::backend::Backend;
use crate::fenced_write::MAX_ATTEMPTS;
use crate::pods::ContainerStatus;
use crate::record::{SessionPhase, SessionRecord};

impl Backend {
    /// Moves a session to a phase, unless it has exited or is being stopped or deleted.
    pub(crate) async fn enter_phase(
        &self,
        session: &SessionRef,
        record: &SessionRecord,
        phase: &SessionPhase,
    ) -> Result<(), RuntimeError> {
        let mut decide = |deployment: &DynamicObject| {
            let current = SessionRecord::read(deployment)?;
            let is_final = current.uid != record.uid
                || current.is_being_deleted
                || matches!(current.phase, SessionPhase::Exited(_) | SessionPhase::Stopping);
            let is_unchanged = current.phase == *phase && current.replicas == phase.replicas();
            Ok((!is_final && !is_unchanged).then(|| phase.patch()))
        };
        let deployments = self.client.deployments();
        let changed = deployments.change(&record.name, session.token, &mut decide);
        changed.await.map(|_| ())
    }

    /// Completes a start or wake by moving the session to `Started`. From then on a failure does not roll it back.
    pub(crate) async fn mark_started(
        &self,
        session: &SessionRef,
        record: &SessionRecord,
    ) -> Result<(), RuntimeError> {
        let mut decide = |deployment: &DynamicObject| {
            let current = SessionRecord::read(deployment)?;
            let is_same = current.uid == record.uid && !current.is_being_deleted;
            let is_pending = matches!(current.phase, SessionPhase::Starting | SessionPhase::Waking);
            Ok((is_same && is_pending).then(|| SessionPhase::Started.patch()))
        };
        let deployments = self.client.deployments();
        let changed = deployments.change(&record.name, session.token, &mut decide);
        changed.await.map(|_| ())
    }

    /// Completes an interrupted start or wake if the session's container runs.
    pub(crate) async fn mark_started_if_running(&self, session: &SessionRef) -> Result<(), RuntimeError> {
        let workload = self.workload(&session.session).await?;
        let workload = workload.filter(|workload| workload.record.start_id == session.start_id);
        match workload
            .as_ref()
            .map(|workload| (&workload.record, workload.container()))
        {
            Some((record, Some(ContainerStatus::Ready | ContainerStatus::NotReady))) => {
                self.mark_started(session, record).await
            }
            Some((
                _,
                Some(ContainerStatus::Exited(_) | ContainerStatus::Creating | ContainerStatus::Blocked(_))
                | None,
            ))
            | None => Ok(()),
        }
    }

    /// Stores the exit of a session if its container has exited, and scales the Deployment to zero. Otherwise
    /// Kubernetes would run the program again. Returns whether an exit is stored now.
    pub(crate) async fn record_exit(
        &self,
        session: &SessionName,
        start_id: StartId,
        token: FencingToken,
    ) -> Result<bool, RuntimeError> {
        for _ in 0..MAX_ATTEMPTS {
            let Some(workload) = self.workload(session).await? else {
                return Ok(false);
            };
            let record = &workload.record;
            let phase = match (&record.phase, workload.container()) {
                _ if record.start_id != start_id || record.is_being_deleted => return Ok(false),
                (SessionPhase::Exited(_), _) => return Ok(true),
                (
                    SessionPhase::Starting | SessionPhase::Started | SessionPhase::Waking,
                    Some(ContainerStatus::Exited(exit)),
                ) => SessionPhase::Exited(exit),
                (
                    SessionPhase::Starting
                    | SessionPhase::Started
                    | SessionPhase::Waking
                    | SessionPhase::Hibernated
                    | SessionPhase::Stopping,
                    _,
                ) => {
                    return Ok(false);
                }
            };
            if let Some(pod) = workload.current_pod() {
                self.save_log(session, start_id, &pod.name).await;
            }
            let mut is_written = false;
            let mut decide = |deployment: &DynamicObject| {
                is_written = deployment.metadata.resource_version.as_ref() == Some(&record.version);
                Ok(is_written.then(|| phase.patch()))
            };
            let deployments = self.client.deployments();
            deployments.change(&record.name, token, &mut decide).await?;
            if is_written {
                return Ok(true);
            }
        }
        Err(RuntimeError::Engine {
            what: format!("cannot store the exit of session {session}"),
            retryable: true,
            source: format!("other clients changed it {MAX_ATTEMPTS} times in a row").into(),
        })
    }
}
