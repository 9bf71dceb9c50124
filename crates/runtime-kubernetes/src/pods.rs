//! Reads the status of a session's pod, and classifies the reasons that kubelets and schedulers report.
//!
//! The exit code of a container counts only if Kubernetes has not ended the pod: many programs answer SIGTERM with 0.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use kube::api::DynamicObject;
use regent_runtime::{Exit, StartId};
use serde::Deserialize;
use serde_json::Value;

use crate::merge::items;
use crate::names::{CONTAINER, GATE, label};
use crate::problem::{Problem, ProblemKind};
use crate::record::ExitRecord;

/// Shells and container engines report a signal as this value plus its number.
const SIGNAL_BASE: i32 = 128;
/// Highest standard signal on Linux. Higher codes count as exit codes, not as real-time signals.
const MAX_SIGNAL: i32 = 31;

/// Seconds after the end of its grace period at which a pod counts as stuck. A working kubelet has killed it long before.
const STUCK_SECONDS: i64 = 30;

// The kubelet retries each error of a waiting container. A start gives up only for those that follow from its own request.

/// Reasons for the name and the pull policy of an image: `EnsureImageExists` in the kubelet's `images/image_manager.go`.
const PERMANENT_WAIT_REASONS: [&str; 2] = ["InvalidImageName", "ErrImageNeverPull"];

/// Parts of the messages of the kubelet's `verifyRunAsNonRoot`, and of runc and crun for a program that the image lacks or cannot
/// run. Other causes of `CreateContainerConfigError` and `CreateContainerError` pass, such as a Secret that is not there yet.
const PERMANENT_CREATE_ERRORS: [&str; 4] = ["runAsNonRoot", "non-root policy", "executable file", "exec: \""];

/// Parts of the messages for the codes `MANIFEST_UNKNOWN`, `NAME_UNKNOWN` and `DENIED` of a registry. `translatePullError` in moby's
/// `distribution/errors.go` takes the same for final. A plain "permission denied" comes from the machine, not the registry.
const PERMANENT_PULL_ERRORS: [&str; 6] = [
    "not found",
    "manifest unknown",
    "does not exist",
    "access denied",
    "denied:",
    "invalid reference",
];

/// Termination reasons for a program that never ran: `errorStartReason` in containerd's CRI plug-in, and Docker's name for it. The
/// container counts as exited, so `restartPolicy: Never` does not try it again.
const NEVER_STARTED_REASONS: [&str; 2] = ["ContainerCannotRun", "StartError"];

/// Status of a session's container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ContainerStatus {
    Exited(ExitRecord),
    /// Running and, if the session has a port, accepting connections.
    Ready,
    /// Running, but not accepting connections on its port.
    NotReady,
    /// Being created.
    Creating,
    Blocked(Blocker),
}

/// Problem that keeps a container from running.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Blocker {
    pub(crate) problem: Problem,
    /// Whether waiting longer cannot help.
    pub(crate) is_permanent: bool,
}

/// Status of one pod of a session.
#[derive(Debug, Clone)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub(crate) struct PodStatus {
    pub(crate) name: String,
    pub(crate) uid: String,
    pub(crate) start_id: Option<StartId>,
    /// Uid of its ConfigMap.
    pub(crate) owner: Option<String>,
    pub(crate) is_being_deleted: bool,
    /// Grace period of the deletion in seconds.
    pub(crate) deletion_grace: Option<i64>,
    /// Reason why Kubernetes ends the pod before its program has exited. After a deletion, it is lost once the program has exited.
    pub(crate) eviction: Option<String>,
    /// Whether Regent's scheduling gate still keeps it from running.
    pub(crate) is_gated: bool,
    /// Whether its machine has stopped reporting on it. The program may still run there.
    pub(crate) is_unreachable: bool,
    /// Whether no container of the pod runs or will run again: the pod is being deleted and its container has exited,
    /// or the pod has ended.
    pub(crate) is_finished: bool,
    pub(crate) container: ContainerStatus,
    /// Whether the agent connects to the address of the pod, and not through the API server.
    pub(crate) is_direct: bool,
    pub(crate) ip: Option<String>,
    pub(crate) node: Option<String>,
}

impl PodStatus {
    pub(crate) fn read(pod: &DynamicObject) -> Self {
        let status = &pod.data["status"];
        let text = |value: &Value| value.as_str().map(str::to_owned);
        let containers = status["containerStatuses"]
            .as_array()
            .map_or(&[][..], Vec::as_slice);
        let in_state = |state: &'static str| move |container: &Value| container["state"][state].is_object();
        let is_being_deleted = pod.metadata.deletion_timestamp.is_some();
        let phase = status["phase"].as_str();
        let is_terminated = matches!(phase, Some("Failed" | "Succeeded"));
        let has_exited = !containers.is_empty() && containers.iter().all(in_state("terminated"));
        let (container, eviction) = if let Some(exit) = exit_for_disk_use(status) {
            (ContainerStatus::Exited(exit), None)
        } else {
            let container = container_status(status, containers);
            let eviction = eviction(status, &container, is_being_deleted || is_terminated);
            (container, eviction)
        };
        let start_id = pod.labels().get(label::START);
        Self {
            name: pod.name_any(),
            uid: pod.uid().unwrap_or_default(),
            start_id: start_id.and_then(|number| number.parse().ok()),
            owner: pod.owner_references().first().map(|owner| owner.uid.clone()),
            is_being_deleted,
            deletion_grace: pod.metadata.deletion_grace_period_seconds,
            eviction,
            is_gated: items(&pod.data["spec"]["schedulingGates"]).any(|gate| gate["name"] == GATE),
            is_unreachable: !is_terminated && is_unreachable(pod),
            is_finished: is_terminated && !containers.iter().any(in_state("running"))
                || is_being_deleted && has_exited,
            container,
            is_direct: pod.labels().contains_key(label::DIRECT),
            ip: text(&status["podIP"]),
            node: text(&pod.data["spec"]["nodeName"]),
        }
    }

    /// Returns the condition of a session that needs this pod to be gone. It completes "waiting for".
    pub(crate) fn end_condition(&self) -> String {
        let name = &self.name;
        match &self.node {
            Some(node) if self.is_unreachable => format!(
                "machine {node}, which does not report on pod {name}. The pod may still write to the home; an operator must \
                 repair the machine, or switch it off and run `kubectl delete node {node}`"
            ),
            Some(_) | None => format!("pod {name} to stop"),
        }
    }
}

/// Returns the exit of a pod that the kubelet has evicted for exceeding its own storage limit. Another run would exceed it again.
fn exit_for_disk_use(status: &Value) -> Option<ExitRecord> {
    let message = status["message"].as_str()?;
    // An eviction for the pressure on a machine has this condition.
    let is_own_fault = condition(status, "DisruptionTarget", "True").is_none() && message.contains("exceed");
    (status["reason"] == "Evicted" && is_own_fault).then(|| ExitRecord::new(Exit::OutOfDisk, message.trim()))
}

/// Returns the reason why Kubernetes ends a pod, unless its container has ended by itself.
fn eviction(status: &Value, container: &ContainerStatus, is_ending: bool) -> Option<String> {
    let disruption = condition(status, "DisruptionTarget", "True").unwrap_or(status);
    // A kubelet reports its own eviction together with the exit that this causes.
    let is_by_kubelet = status["reason"] == "Evicted" || disruption["reason"] == "TerminationByKubelet";
    let has_own_end = match container {
        ContainerStatus::Exited(_) => true,
        ContainerStatus::Blocked(blocker) => blocker.is_permanent,
        ContainerStatus::Ready | ContainerStatus::NotReady | ContainerStatus::Creating => false,
    };
    if !is_by_kubelet && (has_own_end || !is_ending) {
        return None;
    }
    let message = disruption["message"].as_str().unwrap_or("its pod was deleted");
    Some(message.trim().to_owned())
}

fn is_unreachable(pod: &DynamicObject) -> bool {
    // The deletion timestamp is the end of the grace period.
    let end = pod.metadata.deletion_timestamp.as_ref();
    if end.is_some_and(|end| end.0.as_second() + STUCK_SECONDS < Timestamp::now().as_second()) {
        return true;
    }
    // A kubelet changes both conditions together, except for a readiness gate. The controller of nodes changes only the first.
    let status = &pod.data["status"];
    let is_marked =
        condition(status, "Ready", "False").is_some_and(|ready| ready["reason"] != "ReadinessGatesNotReady");
    is_marked && condition(status, "ContainersReady", "True").is_some()
}

fn condition<'a>(status: &'a Value, kind: &str, value: &str) -> Option<&'a Value> {
    items(&status["conditions"]).find(|condition| condition["type"] == kind && condition["status"] == value)
}

/// Returns the problem of an init container, which keeps the session's container from starting.
fn init_blocker(container: &Value, has_pod_failed: bool) -> Option<Blocker> {
    if container["ready"] == true {
        return None;
    }
    match status_of(container) {
        ContainerStatus::Blocked(blocker) => Some(blocker),
        ContainerStatus::Exited(ExitRecord { exit, message, .. }) if exit != Exit::Code(0) => {
            let name = container["name"].as_str().unwrap_or_default().to_owned();
            Some(Blocker {
                problem: Problem::new(ProblemKind::InitContainerFailed { name, exit }, Some(&message)),
                // The kubelet restarts a sidecar, and fails the pod for any other init container.
                is_permanent: has_pod_failed,
            })
        }
        ContainerStatus::Exited(_)
        | ContainerStatus::Ready
        | ContainerStatus::NotReady
        | ContainerStatus::Creating => None,
    }
}

fn container_status(status: &Value, containers: &[Value]) -> ContainerStatus {
    if let Some(container) = containers.iter().find(|container| container["name"] == CONTAINER) {
        let own = status_of(container);
        if own == ContainerStatus::Creating
            && let Some(blocker) = items(&status["initContainerStatuses"])
                .find_map(|init| init_blocker(init, status["phase"] == "Failed"))
        {
            return ContainerStatus::Blocked(blocker);
        }
        return own;
    }
    match condition(status, "PodScheduled", "False") {
        Some(condition) => ContainerStatus::Blocked(Blocker {
            problem: Problem::new(
                ProblemKind::Unschedulable,
                condition["message"].as_str().or(condition["reason"].as_str()),
            ),
            is_permanent: false,
        }),
        None => ContainerStatus::Creating,
    }
}

fn status_of(container: &Value) -> ContainerStatus {
    let state = &container["state"];
    // A kubelet restarts init containers that are sidecars. `lastState` then describes the exit before the restart.
    let exits = [&container["lastState"]["terminated"], &state["terminated"]];
    if let Some(status) = exits.into_iter().find_map(exit_status) {
        return status;
    }
    if state["running"].is_object() {
        return if container["ready"] == true {
            ContainerStatus::Ready
        } else {
            ContainerStatus::NotReady
        };
    }
    let waiting = &state["waiting"];
    let reason = waiting["reason"].as_str().unwrap_or_default();
    let message = waiting["message"].as_str();
    match reason {
        "" | "ContainerCreating" | "PodInitializing" => ContainerStatus::Creating,
        "ErrImagePull" | "ImagePullBackOff" | "RegistryUnavailable" => {
            let is_permanent = message.is_some_and(|message| {
                let message = message.to_ascii_lowercase();
                PERMANENT_PULL_ERRORS.iter().any(|text| message.contains(text))
            });
            let image = container["image"].as_str().unwrap_or_default().to_owned();
            ContainerStatus::Blocked(Blocker {
                problem: Problem::new(ProblemKind::ImagePull { image }, message),
                is_permanent,
            })
        }
        _ => ContainerStatus::Blocked(Blocker {
            problem: Problem::new(
                ProblemKind::Waiting {
                    reason: reason.to_owned(),
                },
                message,
            ),
            is_permanent: is_permanent(reason, message.unwrap_or_default()),
        }),
    }
}

fn is_permanent(reason: &str, message: &str) -> bool {
    PERMANENT_WAIT_REASONS.contains(&reason)
        || PERMANENT_CREATE_ERRORS.iter().any(|text| message.contains(text))
}

/// Reads a terminated state. Returns `None` if the container was created and never started.
fn exit_status(terminated: &Value) -> Option<ContainerStatus> {
    let reason = terminated["reason"].as_str().unwrap_or_default();
    let message = terminated["message"].as_str().map(str::trim);
    if NEVER_STARTED_REASONS.contains(&reason) {
        return Some(ContainerStatus::Blocked(Blocker {
            problem: Problem::new(ProblemKind::ProgramNotExecutable, message.or(Some(reason))),
            is_permanent: true,
        }));
    }
    // Kubelets report a container that is created but not started as terminated with code 0, and one that was lost with
    // its node as killed. Both have no start time.
    let started = Time::deserialize(&terminated["startedAt"]).ok()?;
    if started.0.as_millisecond() <= 0 {
        return None;
    }
    let number = |field: &str| {
        terminated[field]
            .as_i64()
            .and_then(|number| i32::try_from(number).ok())
    };
    let exit = match (reason, number("signal"), number("exitCode").unwrap_or_default()) {
        ("OOMKilled", _, _) => Exit::OutOfMemory,
        // Containerd reports this for the containers that ran when their node went down.
        ("Unknown", _, 255) => {
            let rebooted = ExitRecord::new(Exit::Evicted, "its machine has restarted");
            return Some(ContainerStatus::Exited(rebooted));
        }
        (_, Some(signal), _) if signal > 0 => Exit::Signal(signal),
        (_, _, code) if (1..=MAX_SIGNAL).contains(&(code - SIGNAL_BASE)) => Exit::Signal(code - SIGNAL_BASE),
        (_, _, code) => Exit::Code(code),
    };
    Some(ContainerStatus::Exited(ExitRecord::new(
        exit,
        message.unwrap_or_default(),
    )))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn object(status: &Value) -> DynamicObject {
        serde_json::from_value(json!({
            "metadata": { "name": "p", "labels": { label::START: "1-1" } }, "status": status,
        }))
        .unwrap()
    }

    fn pod(status: &Value) -> PodStatus {
        PodStatus::read(&object(status))
    }

    /// Returns a pod with this container status.
    fn pod_with(container: &Value) -> PodStatus {
        pod(&status_with(container))
    }

    fn status_with(container: &Value) -> Value {
        let mut status = json!({
            "name": CONTAINER, "image": "demo:1", "imageID": "", "ready": false, "restartCount": 0,
        });
        status
            .as_object_mut()
            .unwrap()
            .extend(container.as_object().unwrap().clone());
        json!({ "phase": "Running", "containerStatuses": [status] })
    }

    /// Returns a pod that is being deleted.
    fn deleted(status: &Value) -> PodStatus {
        let mut pod = object(status);
        pod.metadata.deletion_timestamp = serde_json::from_value(json!("2026-01-01T00:00:00Z")).unwrap();
        PodStatus::read(&pod)
    }

    const STARTED: &str = "2026-01-01T00:00:00Z";

    fn exit(terminated: &Value) -> Exit {
        let mut terminated = terminated.clone();
        terminated["startedAt"] = STARTED.into();
        match pod_with(&json!({ "state": { "terminated": terminated } })).container {
            ContainerStatus::Exited(exit) => exit.exit,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn evicted_pod_counts_as_finished_without_a_deletion() {
        assert!(pod(&json!({ "phase": "Failed", "reason": "Evicted" })).is_finished);
        let running = json!([{ "name": CONTAINER, "image": "i", "imageID": "", "ready": true, "restartCount": 0,
            "state": { "running": {} } }]);
        for phase in ["Failed", "Running"] {
            assert!(!pod(&json!({ "phase": phase, "containerStatuses": running })).is_finished);
        }
    }

    #[test]
    fn exit_is_read_from_code_signal_and_reason() {
        assert_eq!(
            exit(&json!({ "exitCode": 0, "reason": "Completed" })),
            Exit::Code(0)
        );
        assert_eq!(exit(&json!({ "exitCode": 7, "reason": "Error" })), Exit::Code(7));
        assert_eq!(
            exit(&json!({ "exitCode": 137, "reason": "OOMKilled" })),
            Exit::OutOfMemory
        );
        assert_eq!(
            exit(&json!({ "exitCode": 137, "reason": "Error" })),
            Exit::Signal(9)
        );
        assert_eq!(exit(&json!({ "exitCode": 0, "signal": 15 })), Exit::Signal(15));
        assert_eq!(exit(&json!({ "exitCode": 255 })), Exit::Code(255));
    }

    #[test]
    fn exit_counts_even_if_the_container_was_restarted() {
        let restarted = pod_with(&json!({
            "restartCount": 1, "ready": true, "state": { "running": {} },
            "lastState": { "terminated": { "exitCode": 7, "startedAt": STARTED } },
        }));
        assert!(matches!(restarted.container, ContainerStatus::Exited(exit) if exit.exit == Exit::Code(7)));
        let exited_twice = pod_with(&json!({
            "restartCount": 1, "state": { "terminated": { "exitCode": 3, "startedAt": STARTED } },
            "lastState": { "terminated": { "exitCode": 4, "startedAt": STARTED } },
        }));
        assert!(
            matches!(exited_twice.container, ContainerStatus::Exited(exit) if exit.exit == Exit::Code(4))
        );
        let backing_off = pod_with(&json!({
            "restartCount": 2, "state": { "waiting": { "reason": "CrashLoopBackOff" } },
            "lastState": { "terminated": { "exitCode": 1, "startedAt": STARTED } },
        }));
        assert!(matches!(backing_off.container, ContainerStatus::Exited(exit) if exit.exit == Exit::Code(1)));
    }

    #[test]
    fn created_container_has_not_exited() {
        for started in [Value::Null, "1970-01-01T00:00:00Z".into()] {
            let created = json!({ "state": { "terminated": { "exitCode": 0, "startedAt": started } } });
            assert_eq!(pod_with(&created).container, ContainerStatus::Creating);
        }
    }

    #[test]
    fn missing_program_is_a_permanent_problem() {
        let ContainerStatus::Blocked(Blocker {
            problem,
            is_permanent,
            ..
        }) = pod_with(&json!({
            "state": { "waiting": { "reason": "CrashLoopBackOff" } },
            "lastState": { "terminated": {
                "exitCode": 127, "reason": "ContainerCannotRun", "message": "\"nope\": executable file not found" } },
        }))
        .container
        else {
            panic!("counted as an exit");
        };
        assert!(is_permanent && problem.to_string().contains("nope"), "{problem}");
    }

    #[test]
    fn waiting_reasons_are_permanent_or_temporary() {
        let waits = |reason: &str, message: &str| {
            pod_with(&json!({ "state": { "waiting": { "reason": reason, "message": message } } })).container
        };
        assert_eq!(waits("ContainerCreating", ""), ContainerStatus::Creating);
        let blocked = |reason: &str, message: &str| match waits(reason, message) {
            ContainerStatus::Blocked(blocker) => (blocker.problem.to_string(), blocker.is_permanent),
            other => panic!("{other:?}"),
        };
        let (text, is_permanent) = blocked("ErrImagePull", "dial tcp: lookup registry: server misbehaving");
        assert!(
            text.contains("demo:1") && text.contains("misbehaving") && !is_permanent,
            "{text}"
        );
        assert!(blocked("ErrImagePull", "manifest for demo:1 Not Found").1);
        assert!(
            !blocked("ImagePullBackOff", "Back-off pulling image").1,
            "a retry may succeed"
        );
        let (text, is_permanent) = blocked(
            "CreateContainerConfigError",
            "container has runAsNonRoot and image will run as root",
        );
        assert!(
            is_permanent
                && text
                    == "CreateContainerConfigError: container has runAsNonRoot and image will run as root"
        );
        for (reason, message) in [
            ("UnknownReason", ""),
            (
                "CreateContainerConfigError",
                "services have not yet been read at least once",
            ),
            (
                "CreateContainerError",
                "dial unix /run/containerd/containerd.sock: connect: no such file or directory",
            ),
            (
                "ErrImagePull",
                "dial tcp 192.0.2.1:443: connect: permission denied",
            ),
        ] {
            assert!(!blocked(reason, message).1, "{message}");
        }
    }

    #[test]
    fn unschedulable_pod_reports_the_scheduler_message() {
        let waiting = pod(&json!({ "phase": "Pending", "conditions": [{
            "type": "PodScheduled", "status": "False", "reason": "Unschedulable",
            "message": "0/1 nodes are available: 1 Insufficient memory." }] }));
        assert_eq!(
            waiting.container,
            ContainerStatus::Blocked(Blocker {
                problem: Problem::new(
                    ProblemKind::Unschedulable,
                    Some("0/1 nodes are available: 1 Insufficient memory.")
                ),
                is_permanent: false,
            })
        );
    }

    #[test]
    fn deleted_pod_is_finished_once_its_container_has_exited() {
        let exited = status_with(&json!({ "state": { "terminated": { "exitCode": 0 } } }));
        let running = status_with(&json!({ "state": { "running": {} } }));
        assert!(deleted(&exited).is_finished && !pod(&exited).is_finished);
        assert!(!deleted(&running).is_finished && !deleted(&json!({})).is_finished);
    }

    #[test]
    fn eviction_is_an_end_that_the_program_has_not_chosen() {
        let running = status_with(&json!({ "state": { "running": {} } }));
        let mut exited =
            status_with(&json!({ "state": { "terminated": { "exitCode": 3, "startedAt": STARTED } } }));
        exited["phase"] = "Failed".into();
        assert_eq!(pod(&running).eviction, None);
        assert_eq!(deleted(&running).eviction.unwrap(), "its pod was deleted");
        assert_eq!(pod(&exited).eviction, None);
        assert_eq!(deleted(&exited).eviction, None);

        exited["reason"] = "Evicted".into();
        exited["message"] = "low on memory".into();
        assert_eq!(pod(&exited).eviction.unwrap(), "low on memory");
        exited["message"] =
            "Pod ephemeral local storage usage exceeds the total limit of containers 1Mi. ".into();
        let full = pod(&exited);
        assert_eq!(full.eviction, None);
        assert!(matches!(full.container, ContainerStatus::Exited(end) if end.exit == Exit::OutOfDisk));
        let refused = json!({ "phase": "Failed", "reason": "OutOfcpu", "message": "too little CPU" });
        assert_eq!(pod(&refused).eviction.unwrap(), "too little CPU");
        assert_eq!(
            exit(&json!({ "exitCode": 255, "reason": "Unknown" })),
            Exit::Evicted
        );
    }
}
