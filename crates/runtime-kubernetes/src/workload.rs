//! A session's ConfigMap together with its pods.

use std::collections::BTreeMap;

use kube::ResourceExt;
use kube::api::DynamicObject;
use regent_runtime::{Exit, Observed, ObservedState, Scheduling};
use regent_types::SessionName;

use crate::names::label;
use crate::pods::{ContainerStatus, PodStatus};
use crate::record::{ExitRecord, SessionPhase, SessionRecord};

#[derive(Debug, Clone)]
pub(crate) struct Workload {
    pub(crate) record: SessionRecord,
    /// Pods of the session in all starts.
    pub(crate) pods: Vec<PodStatus>,
    /// Reason for the eviction of the recorded pod, if this process has seen it. Kubernetes deletes it with the pod.
    pub(crate) seen_eviction: Option<SeenEviction>,
}

/// Eviction of a pod.
#[derive(Debug, Clone)]
pub(crate) struct SeenEviction {
    pub(crate) pod_uid: String,
    pub(crate) reason: String,
    /// End of its program, if the watch has seen that before the pod was gone.
    pub(crate) exit: Option<ExitRecord>,
}

/// Groups ConfigMaps and pods by session. Skips ConfigMaps that cannot be parsed.
pub(crate) fn group<'a>(
    config_maps: impl Iterator<Item = &'a DynamicObject>,
    pods: impl Iterator<Item = &'a DynamicObject>,
) -> BTreeMap<SessionName, Workload> {
    let mut workloads = BTreeMap::new();
    for config_map in config_maps {
        match SessionRecord::parse(config_map) {
            Ok(record) => {
                let workload = Workload {
                    record,
                    pods: Vec::new(),
                    seen_eviction: None,
                };
                workloads.insert(workload.record.session.clone(), workload);
            }
            Err(reason) => tracing::error!(
                config_map = config_map.name_any(),
                reason,
                "skipping ConfigMap with invalid labels or annotations"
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
    /// Returns the last pod that was allowed to run, in any phase.
    pub(crate) fn recorded_pod(&self) -> Option<&PodStatus> {
        let uid = self.record.pod.as_ref()?;
        self.pods.iter().find(|pod| pod.uid == *uid)
    }

    /// Returns the pod that runs the session, or has run it until an exit that is not stored yet.
    pub(crate) fn current_pod(&self) -> Option<&PodStatus> {
        if self.record.phase.has_pod() {
            self.recorded_pod()
        } else {
            None
        }
    }

    /// Returns the status of the current pod's container, or `None` without a pod.
    pub(crate) fn container(&self) -> Option<ContainerStatus> {
        self.current_pod().map(|pod| pod.container.clone())
    }

    /// Returns how the program has ended, whether or not that is stored.
    pub(crate) fn exit(&self) -> Option<ExitRecord> {
        if let SessionPhase::Exited(stored) = &self.record.phase {
            return Some(stored.clone());
        }
        if !self.record.phase.has_pod() {
            return None;
        }

        let pod = self.current_pod();
        let eviction = pod.and_then(|pod| pod.eviction.as_ref());
        if let Some(reason) = self.seen_eviction.as_ref().map(|seen| &seen.reason).or(eviction) {
            return self.exit_after_eviction(reason);
        }
        // The exit code in a deleted pod may be the answer to SIGTERM, or a result from before.
        let Some(pod) = pod.filter(|pod| !pod.is_being_deleted) else {
            return Some(ExitRecord::new(Exit::Removed, "no agent saw how its pod ended"));
        };
        match &pod.container {
            ContainerStatus::Exited(exit) => Some(exit.clone()),
            ContainerStatus::Ready
            | ContainerStatus::NotReady
            | ContainerStatus::Creating
            | ContainerStatus::Blocked(_) => None,
        }
    }

    /// A session that runs once gets its grace period, and the exit code with which it ends in that time.
    fn exit_after_eviction(&self, reason: &str) -> Option<ExitRecord> {
        let evicted = ExitRecord::new(Exit::Evicted, reason);
        if !self.record.notes.runs_once {
            return Some(evicted);
        }
        let own = match self.current_pod().map(|pod| (pod, &pod.container)) {
            Some((pod, ContainerStatus::Ready | ContainerStatus::NotReady)) if !pod.is_unreachable => {
                return None;
            }
            Some((_, ContainerStatus::Exited(exit))) => Some(exit),
            Some(_) | None => self.seen_eviction.as_ref().and_then(|seen| seen.exit.as_ref()),
        };
        let with_code = own.filter(|own| matches!(own.exit, Exit::Code(_)));
        Some(with_code.cloned().unwrap_or(evicted))
    }

    /// Returns whether the pod should run, but is gone or is being deleted. If the record was read before the pods, or after them, a
    /// hibernation or wake in between can be the cause.
    pub(crate) fn lacks_pod(&self) -> bool {
        self.record.phase.has_pod() && self.current_pod().is_none_or(|pod| pod.is_being_deleted)
    }

    pub(crate) fn state(&self) -> ObservedState {
        if let Some(ended) = self.exit() {
            return ObservedState::Exited(ended.exit);
        }
        match self.record.phase {
            // The removal was interrupted. Its pod is being deleted, so the session cannot run again.
            SessionPhase::Stopping => ObservedState::Exited(Exit::Unknown),
            SessionPhase::Hibernated => ObservedState::Hibernated,
            _ if self.pod_condition().is_some() => ObservedState::Starting,
            _ => ObservedState::Running,
        }
    }

    /// Returns why the session has no running container, or `None` if it has one. It completes "waiting for".
    pub(crate) fn pod_condition(&self) -> Option<String> {
        let Some(pod) = self.current_pod() else {
            return Some("the creation of its pod".to_owned());
        };
        match &pod.container {
            _ if pod.is_unreachable => Some(pod.end_condition()),
            ContainerStatus::Creating => Some("its pod to start".to_owned()),
            ContainerStatus::Blocked(blocker) => Some(format!("its pod: {}", blocker.problem)),
            ContainerStatus::Ready | ContainerStatus::NotReady | ContainerStatus::Exited(_) => None,
        }
    }

    pub(crate) fn scheduling(&self) -> Scheduling {
        let waits_for = match self.state() {
            ObservedState::Starting => self.pod_condition(),
            ObservedState::Running | ObservedState::Hibernated | ObservedState::Exited(_) => None,
        };
        Scheduling { waits_for }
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
