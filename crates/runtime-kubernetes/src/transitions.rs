//! Changes the phase that a session's ConfigMap stores.
//!
//! A session that exited or is being stopped keeps that phase: no transition here brings it back.

use kube::api::DynamicObject;
use regent_runtime::{RuntimeError, SessionRef};

use crate::backend::Backend;
use crate::fenced_write::MAX_ATTEMPTS;
use crate::record::{SessionPhase, SessionRecord};
use crate::workload::Workload;

impl Backend {
    /// Moves a session to a phase, unless it has exited or is being stopped or deleted.
    pub(crate) async fn enter_phase(
        &self,
        session: &SessionRef,
        record: &SessionRecord,
        phase: &SessionPhase,
    ) -> Result<(), RuntimeError> {
        let mut decide = |config_map: &DynamicObject| {
            let current = SessionRecord::read(config_map)?;
            let is_final = current.uid != record.uid
                || current.is_being_deleted
                || matches!(current.phase, SessionPhase::Exited(_) | SessionPhase::Stopping);
            Ok((!is_final && current.phase != *phase).then(|| phase.patch()))
        };
        let config_maps = self.client.config_maps();
        let changed = config_maps.change(&record.name, session.token, &mut decide);
        changed.await.map(|_| ())
    }

    /// Completes a start or wake by moving the session to `Started`. From then on a failure does not roll it back.
    pub(crate) async fn mark_started(
        &self,
        session: &SessionRef,
        running: &Workload,
    ) -> Result<(), RuntimeError> {
        let mut decide = |config_map: &DynamicObject| {
            let current = SessionRecord::read(config_map)?;
            let is_same = current.uid == running.record.uid
                && current.pod == running.record.pod
                && !current.is_being_deleted;
            let is_pending = matches!(current.phase, SessionPhase::Starting | SessionPhase::Waking);
            Ok((is_same && is_pending).then(|| SessionPhase::Started.patch()))
        };
        let config_maps = self.client.config_maps();
        config_maps
            .change(&running.record.name, session.token, &mut decide)
            .await
            .map(drop)
    }

    /// Stores the exit of a session if its program has ended. Saves its log first, because the watch then deletes the pod.
    pub(crate) async fn record_exit(&self, session: &SessionRef) -> Result<(), RuntimeError> {
        let config_maps = self.client.config_maps();
        for _ in 0..MAX_ATTEMPTS {
            let Some(workload) = self.workload(&session.session).await? else {
                return Ok(());
            };
            let record = &workload.record;
            if record.start_id != session.start_id || !record.phase.has_pod() || record.is_being_deleted {
                return Ok(());
            }
            let Some(exit) = workload.exit() else {
                return Ok(());
            };
            if let Some(pod) = workload.current_pod() {
                self.save_log(&session.session, session.start_id, pod).await;
            }

            let phase = SessionPhase::Exited(exit);
            let mut is_written = false;
            let mut decide = |config_map: &DynamicObject| {
                is_written = config_map.metadata.resource_version.as_ref() == Some(&record.version);
                Ok(is_written.then(|| phase.patch()))
            };
            config_maps
                .change(&record.name, session.token, &mut decide)
                .await?;
            if is_written {
                return Ok(());
            }
        }
        Err(config_maps.too_many_conflicts(session.session.as_str()))
    }
}
