//! A session's StatefulSet together with its pods.

use std::collections::BTreeMap;

use kube::ResourceExt;
use kube::api::DynamicObject;
use regent_runtime::{Exit, Observed, ObservedState, Scheduling};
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

/// Step of the replacement of a pod.
#[derive(Debug)]
pub(crate) enum PodChange {
    /// The pod that ran the session is gone, or is being stopped.
    Lost,
    /// The pod with this uid runs the session.
    Running(String),
}

/// Groups StatefulSets and pods by session. Skips StatefulSets that cannot be parsed.
pub(crate) fn group<'a>(
    stateful_sets: impl Iterator<Item = &'a DynamicObject>,
    pods: impl Iterator<Item = &'a DynamicObject>,
) -> BTreeMap<SessionName, Workload> {
    let mut workloads = BTreeMap::new();
    for stateful_set in stateful_sets {
        match SessionRecord::parse(stateful_set) {
            Ok(record) => {
                let pods = Vec::new();
                workloads.insert(record.session.clone(), Workload { record, pods });
            }
            Err(reason) => tracing::error!(
                stateful_set = stateful_set.name_any(),
                reason,
                "skipping StatefulSet with invalid labels or annotations"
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
            SessionPhase::Created => ObservedState::Starting,
            SessionPhase::Starting | SessionPhase::Started | SessionPhase::Waking => match self.container() {
                Some(ContainerStatus::Exited(exit)) => ObservedState::Exited(exit.exit),
                _ if self.record.replicas == 0 => ObservedState::Hibernated,
                _ if self.pod_condition().is_some() => ObservedState::Starting,
                _ => ObservedState::Running,
            },
        }
    }

    /// Returns whether the program has run, and Kubernetes has to run it again.
    pub(crate) fn is_interrupted(&self) -> bool {
        self.record.phase == SessionPhase::Started && self.state() == ObservedState::Starting
    }

    /// Returns the uid of the object whose events explain an interruption, if its status does not.
    pub(crate) fn stalled_object(&self) -> Option<&str> {
        if !self.is_interrupted() {
            return None;
        }
        match self.current_pod() {
            None if self.pods.is_empty() => Some(&self.record.uid),
            Some(pod) if pod.container == ContainerStatus::Creating => pod.uid.as_deref(),
            Some(_) | None => None,
        }
    }

    /// Returns why the session has no running container, or `None` if it has one. It completes "waiting for".
    pub(crate) fn pod_condition(&self) -> Option<String> {
        let Some(pod) = self.current_pod() else {
            return Some(match self.pods.first() {
                Some(former) => former.end_condition(),
                None => format!("StatefulSet {} to create its pod", self.record.name),
            });
        };
        match &pod.container {
            _ if pod.is_unreachable => Some(pod.end_condition()),
            ContainerStatus::Creating => Some("its pod to start".to_owned()),
            ContainerStatus::Blocked(blocker) => Some(format!("its pod: {}", blocker.problem)),
            ContainerStatus::Ready | ContainerStatus::NotReady | ContainerStatus::Exited(_) => None,
        }
    }

    /// Returns the change of the session's pod that its StatefulSet does not record yet.
    pub(crate) fn pod_change(&self) -> Option<PodChange> {
        if self.record.phase != SessionPhase::Started
            || self.record.replicas == 0
            || self.record.is_being_deleted
        {
            return None;
        }
        let current = self.current_pod().and_then(|pod| pod.uid.clone());
        match &self.record.pod {
            Some(recorded) if Some(recorded) != current.as_ref() => Some(PodChange::Lost),
            None if self.state() == ObservedState::Running => current.map(PodChange::Running),
            Some(_) | None => None,
        }
    }

    pub(crate) fn scheduling(&self) -> Scheduling {
        let waits_for = match self.state() {
            ObservedState::Starting => self.pod_condition(),
            ObservedState::Running | ObservedState::Hibernated | ObservedState::Exited(_) => None,
        };
        Scheduling {
            waits_for,
            replacements: self.record.replacements.clone(),
        }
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
            scheduling: self.scheduling(),
        }
    }
}
