//! Changes the phase that a session's StatefulSet stores.
//!
//! A session that exited or is being stopped keeps that phase: no transition here brings it back.

use kube::api::DynamicObject;
use regent_runtime::{Replacements, RuntimeError, SessionRef, StartId};
use regent_types::{FencingToken, SessionName};
use serde_json::json;

use crate::backend::Backend;
use crate::fenced_write::MAX_ATTEMPTS;
use crate::names::annotation;
use crate::pods::ContainerStatus;
use crate::record::{SessionPhase, SessionRecord};
use crate::workload::{PodChange, Workload};

impl Backend {
    /// Moves a session to a phase, unless it has exited or is being stopped or deleted.
    pub(crate) async fn enter_phase(
        &self,
        session: &SessionRef,
        record: &SessionRecord,
        phase: &SessionPhase,
    ) -> Result<(), RuntimeError> {
        let mut decide = |stateful_set: &DynamicObject| {
            let current = SessionRecord::read(stateful_set)?;
            let is_final = current.uid != record.uid
                || current.is_being_deleted
                || matches!(current.phase, SessionPhase::Exited(_) | SessionPhase::Stopping);
            let is_unchanged = current.phase == *phase && current.replicas == phase.replicas();
            Ok((!is_final && !is_unchanged).then(|| phase.patch()))
        };
        let stateful_sets = self.client.stateful_sets();
        let changed = stateful_sets.change(&record.name, session.token, &mut decide);
        changed.await.map(|_| ())
    }

    /// Completes a start or wake by moving the session to `Started`. From then on a failure does not roll it back.
    pub(crate) async fn mark_started(
        &self,
        session: &SessionRef,
        running: &Workload,
    ) -> Result<(), RuntimeError> {
        let mut patch = SessionPhase::Started.patch();
        patch["metadata"]["annotations"][annotation::POD] = json!(running.current_pod().map(|pod| &pod.uid));
        let mut decide = |stateful_set: &DynamicObject| {
            let current = SessionRecord::read(stateful_set)?;
            let is_same = current.uid == running.record.uid && !current.is_being_deleted;
            let is_pending = matches!(current.phase, SessionPhase::Starting | SessionPhase::Waking);
            Ok((is_same && is_pending).then(|| patch.clone()))
        };
        let stateful_sets = self.client.stateful_sets();
        stateful_sets
            .change(&running.record.name, session.token, &mut decide)
            .await
            .map(drop)
    }

    /// Stores a step of the replacement of a pod, if there is one. The loss of a pod counts as a restart. `disruption` is the
    /// reason that Kubernetes gave while the pod still existed. Returns the session afterwards.
    pub(crate) async fn record_pod_change(
        &self,
        session: &SessionRef,
        disruption: Option<&str>,
    ) -> Result<Option<Workload>, RuntimeError> {
        let stateful_sets = self.client.stateful_sets();
        for _ in 0..MAX_ATTEMPTS {
            let workload = self.workload(&session.session).await?;
            let Some(workload) = workload.filter(|workload| workload.record.start_id == session.start_id)
            else {
                return Ok(None);
            };
            let record = &workload.record;
            let annotations = match workload.pod_change() {
                None => return Ok(Some(workload)),
                Some(PodChange::Running(uid)) => json!({ annotation::POD: uid }),
                Some(PodChange::Lost) => {
                    let replacements = Replacements {
                        count: record
                            .replacements
                            .as_ref()
                            .map_or(1, |earlier| earlier.count.saturating_add(1)),
                        reason: match disruption {
                            Some(message) => format!("its pod was evicted ({})", message.trim()),
                            None => "its pod was deleted".to_owned(),
                        },
                    };
                    json!({ annotation::POD: null, annotation::REPLACEMENTS: json!(replacements).to_string() })
                }
            };
            // At a later version, a hibernation may be the reason why the pod is gone.
            let mut decide = |stateful_set: &DynamicObject| {
                let is_unchanged = stateful_set.metadata.resource_version.as_ref() == Some(&record.version);
                Ok(is_unchanged.then(|| json!({ "metadata": { "annotations": annotations } })))
            };
            stateful_sets
                .change(&record.name, session.token, &mut decide)
                .await?;
        }
        Err(stateful_sets.too_many_conflicts(session.session.as_str()))
    }

    /// Stores the exit of a session if its container has exited, and scales the StatefulSet to zero. Otherwise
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
                    SessionPhase::Created
                    | SessionPhase::Starting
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
            let mut decide = |stateful_set: &DynamicObject| {
                is_written = stateful_set.metadata.resource_version.as_ref() == Some(&record.version);
                Ok(is_written.then(|| phase.patch()))
            };
            let stateful_sets = self.client.stateful_sets();
            stateful_sets.change(&record.name, token, &mut decide).await?;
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
