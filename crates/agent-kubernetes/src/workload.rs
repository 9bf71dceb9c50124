//! A session's Deployment together with its pods.

use std::collections::BTreeMap;

use kube::ResourceExt;
use kube::api::DynamicObject;
use regent_runtime::{Exit, Observed, ObservedState};
use regent_types::SessionName;

use crate::names::label;
use crate::pods::{self, ContainerStatus, PodStatus};
use crate::record::{SessionPhase, SessionRecord};

#[derive(Debug, Clone)]
pub(crate) struct Workload {
    pub(crate) record: SessionRecord,
    /// Pods of the session in all starts.
    pub(crate) pods: Vec<PodStatus>,
}

/// Groups Deployments and pods by session. Skips Deployments that cannot be parsed.
pub(crate) fn group<'a>(
    deployments: impl Iterator<Item = &'a DynamicObject>,
    pods: impl Iterator<Item = &'a DynamicObject>,
) -> BTreeMap<SessionName, Workload> {
    let mut workloads = BTreeMap::new();
    for deployment in deployments {
        match SessionRecord::parse(deployment) {
            Ok(record) => {
                let pods = Vec::new();
                workloads.insert(record.session.clone(), Workload { record, pods });
            }
            Err(reason) => tracing::error!(
                deployment = deployment.name_any(),
                reason,
                "skipping Deployment with invalid labels or annotations"
            ),
        }
    }
    for pod in pods {
        let session = session_of(pod);
        if let Some(workload) = session.and_then(|session| workloads.get_mut(&session)) {
            workload.pods.push(PodStatus::read(pod));
        }
    }
    workloads
}

/// Returns the session that an object is labelled with.
pub(crate) fn session_of(object: &DynamicObject) -> Option<SessionName> {
    let session = object.labels().get(label::SESSION)?;
    SessionName::new(session.as_str()).ok()
}

impl Workload {
    /// Returns the pod that currently runs the session.
    pub(crate) fn current_pod(&self) -> Option<&PodStatus> {
        pods::current(&self.pods, self.record.start_id)
    }

    /// Returns the status of the current pod's container, or `None` without a pod.
    pub(crate) fn container(&self) -> Option<ContainerStatus> {
        self.current_pod().map(|pod| pod.container.clone())
    }

    pub(crate) fn state(&self) -> ObservedState {
        match &self.record.phase {
            SessionPhase::Exited(exit) => ObservedState::Exited(exit.exit),
            // The removal was interrupted. Its pod is being deleted, so the session cannot run again.
            SessionPhase::Stopping => ObservedState::Exited(Exit::Unknown),
            SessionPhase::Hibernated => ObservedState::Hibernated,
            SessionPhase::Starting | SessionPhase::Started | SessionPhase::Waking => match self.container() {
                Some(ContainerStatus::Exited(exit)) => ObservedState::Exited(exit.exit),
                _ if self.record.replicas == 0 => ObservedState::Hibernated,
                _ => ObservedState::Running,
            },
        }
    }

    /// Returns whether `list` includes the session. Omits a session if its program has not run yet, because its start
    /// may still be in progress, but for at most `start_timeout_ms` after its creation.
    pub(crate) fn is_listed(&self, now_ms: u64, start_timeout_ms: u64) -> bool {
        let is_abandoned = self
            .record
            .created_at_ms
            .is_none_or(|created| now_ms.saturating_sub(created) > start_timeout_ms);
        let has_run = match self.container() {
            Some(ContainerStatus::Exited(_) | ContainerStatus::Ready | ContainerStatus::NotReady) => true,
            Some(ContainerStatus::Creating | ContainerStatus::Blocked(_)) | None => false,
        };
        !self.record.is_being_deleted
            && (self.record.phase != SessionPhase::Starting || has_run || is_abandoned)
    }

    /// Describes the session to the agent.
    pub(crate) fn to_observed(&self, namespace: &str) -> Observed {
        let record = &self.record;
        let mut metadata = record.metadata.clone();
        metadata.insert("namespace".to_owned(), namespace.to_owned());
        if let Some(pod) = self.current_pod() {
            let fields = [
                ("pod", Some(&pod.name)),
                ("podIP", pod.ip.as_ref()),
                ("node", pod.node.as_ref()),
            ];
            for (name, value) in fields {
                if let Some(value) = value {
                    metadata.insert(name.to_owned(), value.clone());
                }
            }
        }
        Observed {
            session: record.session.clone(),
            start_id: record.start_id,
            token: record.started_token,
            state: self.state(),
            pid: None,
            port: record.port,
            url: record
                .port
                .map(|port| format!("http://{}.{namespace}.svc:{port}/", record.name)),
            started_at_ms: record.created_at_ms,
            metadata,
            notes: record.notes.clone(),
        }
    }
}
