//! Detects exits and problems of sessions by comparing their current state with what was reported before.
//!
//! Pure: it receives watch events and the time, and returns [`Finding`]s. Invariant: findings result only from this
//! comparison, never from a single event. A change that was missed during an interrupted watch is therefore found in
//! the list with which the next watch begins.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kube::api::{ApiResource, DynamicObject};
use kube::runtime::watcher::Event;
use regent_runtime::{Exit, RuntimeEvent, StartId};
use regent_types::{FencingToken, SessionName};
use tokio::time::Instant;

use crate::object_cache::ObjectCache;
use crate::pods::ContainerStatus;
use crate::problem::{Problem, ProblemKind};
use crate::record::{SessionPhase, SessionRecord};
use crate::workload::{Workload, session_of};

/// Time for which a problem must last before it is reported. The watches of Deployments and pods are not synchronized,
/// and a pod that is replaced immediately needs no report.
const PROBLEM_REPORT_DELAY: Duration = Duration::from_secs(3);

/// Result of a review that the caller has to act on.
#[derive(Debug, PartialEq)]
pub(crate) enum Finding {
    /// An event to report to the agent.
    Report(RuntimeEvent),
    /// The session exited, and its Deployment does not say so yet. Repeated until it does.
    RecordExit(SessionName, StartId),
    /// The session runs, but its start or wake was interrupted before it could store that. Repeated until it is stored.
    RecordRunning(SessionName, StartId),
}

/// Cached objects of all sessions, and the status that was reported for each.
#[derive(Debug)]
pub(crate) struct SessionMonitor {
    cache: ObjectCache,
    reported: BTreeMap<SessionName, ReportedStatus>,
    /// Whether all sessions were reviewed at least once. Earlier exits are reported by `list`.
    has_reviewed_all: bool,
}

/// Status that was reported for one start of a session.
#[derive(Debug)]
struct ReportedStatus {
    start_id: StartId,
    token: FencingToken,
    is_exit_reported: bool,
    /// Whether a start or stop is in progress. If the Deployment disappears meanwhile, that action handles it, so no
    /// exit is reported.
    is_removal_expected: bool,
    /// Problem that was reported and is not resolved.
    problem: Option<Problem>,
    /// Problem that was not reported yet, and the time since which it lasts.
    pending_problem: Option<(Problem, Instant)>,
    /// Time since which the container runs although the phase still is `Starting` or `Waking`.
    running_since: Option<Instant>,
}

impl ReportedStatus {
    fn new(record: &SessionRecord) -> Self {
        Self {
            start_id: record.start_id,
            token: record.started_token,
            is_exit_reported: false,
            is_removal_expected: false,
            problem: None,
            pending_problem: None,
            running_since: None,
        }
    }

    /// Returns the exit as a finding unless it was reported before.
    fn report_exit(&mut self, session: &SessionName, exit: Exit) -> Option<Finding> {
        if std::mem::replace(&mut self.is_exit_reported, true) {
            return None;
        }
        if exit == Exit::Unknown {
            let reason = format!("session {session} ended with its node");
            return Some(Finding::Report(RuntimeEvent::Restarted { reason }));
        }
        Some(Finding::Report(RuntimeEvent::Exited {
            session: session.clone(),
            start_id: self.start_id,
            token: self.token,
            exit,
        }))
    }

    /// Returns the text to report: a new problem that has lasted long enough, or the recovery from the reported one.
    fn update_problem(&mut self, now: Instant, current: Option<Problem>) -> Option<String> {
        let Some(current) = current else {
            self.pending_problem = None;
            return self.problem.take().map(|_| "recovered".to_owned());
        };
        let is_reported = |reported: &Problem| reported.kind == current.kind;
        if self.problem.as_ref().is_some_and(is_reported) {
            self.pending_problem = None;
            return None;
        }
        match &self.pending_problem {
            Some((pending, since)) if pending.kind == current.kind => {
                if now - *since < PROBLEM_REPORT_DELAY {
                    return None;
                }
                self.pending_problem = None;
                let text = current.to_string();
                self.problem = Some(current);
                Some(text)
            }
            _ => {
                self.pending_problem = Some((current, now));
                None
            }
        }
    }
}

impl SessionMonitor {
    pub(crate) fn new(deployments: ApiResource, pods: ApiResource) -> Self {
        Self {
            cache: ObjectCache::new(deployments, pods),
            reported: BTreeMap::new(),
            has_reviewed_all: false,
        }
    }

    /// Applies an event of the Deployment watch. Returns the session that changed.
    pub(crate) fn apply_deployment(&mut self, event: &Event<DynamicObject>) -> Option<SessionName> {
        if let Event::Delete(last) = event
            && let Ok(record) = SessionRecord::parse(last)
            && let Some(reported) = self.reported.get_mut(&record.session)
        {
            // The last state of the deleted object may be the first one that shows the phase `Stopping`.
            reported.is_removal_expected |= record.phase == SessionPhase::Stopping;
        }
        self.cache.apply_deployment(event);
        changed_session(event)
    }

    /// Applies an event of the pod watch. Returns the session that changed.
    pub(crate) fn apply_pod(&mut self, event: &Event<DynamicObject>) -> Option<SessionName> {
        self.cache.apply_pod(event);
        changed_session(event)
    }

    /// Reviews one session, or all of them. The first review always covers all. Of the exits that are already recorded
    /// then, it reports only those for which `is_started_here` returns true, because `list` reports the others.
    pub(crate) fn review(
        &mut self,
        session: Option<&SessionName>,
        now: Instant,
        namespace: &str,
        is_started_here: impl Fn(&SessionName, StartId) -> bool,
    ) -> Vec<Finding> {
        if !self.cache.is_loaded() {
            return Vec::new();
        }
        let is_first = !std::mem::replace(&mut self.has_reviewed_all, true);
        let session = session.filter(|_| !is_first);
        let mut workloads = self.cache.workloads(session);
        let is_selected = |name: &&SessionName| session.is_none_or(|session| session == *name);
        let reported = self.reported.keys().filter(is_selected);
        let sessions: BTreeSet<SessionName> = reported.chain(workloads.keys()).cloned().collect();
        let mut findings = Vec::new();
        for session in sessions {
            let workload = workloads.remove(&session);
            let reports_recorded_exit = |start_id| !is_first || is_started_here(&session, start_id);
            findings.extend(self.review_session(&session, workload, now, namespace, reports_recorded_exit));
        }
        findings
    }

    fn review_session(
        &mut self,
        session: &SessionName,
        workload: Option<Workload>,
        now: Instant,
        namespace: &str,
        reports_recorded_exit: impl Fn(StartId) -> bool,
    ) -> Vec<Finding> {
        // A Deployment that another client is deleting counts as removed, even if its pod still exists.
        let workload = workload.filter(|workload| {
            !workload.record.is_being_deleted || workload.record.phase == SessionPhase::Stopping
        });
        let Some(workload) = workload else {
            let reported = self.reported.remove(session);
            return reported
                .filter(|reported| !reported.is_removal_expected)
                .and_then(|mut reported| reported.report_exit(session, Exit::Removed))
                .into_iter()
                .collect();
        };
        let record = &workload.record;
        let reported = self
            .reported
            .entry(session.clone())
            .or_insert_with(|| ReportedStatus::new(record));
        if reported.start_id != record.start_id {
            *reported = ReportedStatus::new(record);
        }
        reported.is_removal_expected =
            matches!(record.phase, SessionPhase::Starting | SessionPhase::Stopping);
        let mut findings = Vec::new();
        match (&record.phase, workload.container()) {
            (SessionPhase::Exited(exit), _) => {
                let finding = reported.report_exit(session, exit.exit);
                findings
                    .extend(finding.filter(|_| !exit.is_halted && reports_recorded_exit(record.start_id)));
            }
            (
                SessionPhase::Starting | SessionPhase::Started | SessionPhase::Waking,
                Some(ContainerStatus::Exited(exit)),
            ) => {
                findings.extend(reported.report_exit(session, exit.exit));
                findings.push(Finding::RecordExit(session.clone(), record.start_id));
            }
            (SessionPhase::Started, container) if record.replicas > 0 => {
                let problem = problem_of(container, record.pod_creation_error.as_deref());
                if let Some(reason) = reported.update_problem(now, problem) {
                    findings.push(Finding::Report(RuntimeEvent::Changed {
                        observed: Box::new(workload.to_observed(namespace)),
                        reason,
                    }));
                }
            }
            (
                SessionPhase::Starting | SessionPhase::Waking,
                Some(ContainerStatus::Ready | ContainerStatus::NotReady),
            ) => {
                let since = *reported.running_since.get_or_insert(now);
                // An action that is still in progress would have stored the phase by then.
                if now - since >= record.ready_timeout + PROBLEM_REPORT_DELAY {
                    findings.push(Finding::RecordRunning(session.clone(), record.start_id));
                }
                return findings;
            }
            (
                SessionPhase::Starting
                | SessionPhase::Started
                | SessionPhase::Waking
                | SessionPhase::Hibernated
                | SessionPhase::Stopping,
                _,
            ) => {
                reported.is_exit_reported = false;
                reported.problem = None;
                reported.pending_problem = None;
            }
        }
        reported.running_since = None;
        findings
    }
}

/// Returns the session of a single change. Changes in a new list are found by the next review of all sessions.
fn changed_session(event: &Event<DynamicObject>) -> Option<SessionName> {
    match event {
        Event::Apply(object) | Event::Delete(object) => session_of(object),
        Event::Init | Event::InitApply(_) | Event::InitDone => None,
    }
}

/// Returns the problem of a session that should run.
fn problem_of(container: Option<ContainerStatus>, pod_creation_error: Option<&str>) -> Option<Problem> {
    match (container, pod_creation_error) {
        (Some(ContainerStatus::Ready | ContainerStatus::Exited(_)), _) => None,
        (Some(ContainerStatus::NotReady), _) => Some(Problem::new(ProblemKind::PortClosed, None)),
        (Some(ContainerStatus::Blocked(blocker)), _) => Some(blocker.problem),
        (None, Some(error)) => Some(Problem::new(ProblemKind::PodNotCreated, Some(error))),
        (Some(ContainerStatus::Creating) | None, _) => Some(Problem::new(ProblemKind::PodMissing, None)),
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::apps::v1::Deployment;
    use k8s_openapi::api::core::v1::Pod;
    use serde_json::{Value, json};

    use super::*;
    use crate::names::{CONTAINER, annotation, label};

    struct Scenario {
        monitor: SessionMonitor,
        start: Instant,
    }

    impl Scenario {
        fn new(deployments: Vec<DynamicObject>, pods: Vec<DynamicObject>) -> Self {
            let mut scenario = Self {
                monitor: SessionMonitor::new(
                    ApiResource::erase::<Deployment>(&()),
                    ApiResource::erase::<Pod>(&()),
                ),
                start: Instant::now(),
            };
            scenario.load(deployments, pods);
            scenario
        }

        /// Replays the list with which a new watch begins.
        fn load(&mut self, deployments: Vec<DynamicObject>, pods: Vec<DynamicObject>) {
            self.monitor.apply_deployment(&Event::Init);
            for deployment in deployments {
                self.monitor.apply_deployment(&Event::InitApply(deployment));
            }
            self.monitor.apply_deployment(&Event::InitDone);
            self.monitor.apply_pod(&Event::Init);
            for pod in pods {
                self.monitor.apply_pod(&Event::InitApply(pod));
            }
            self.monitor.apply_pod(&Event::InitDone);
        }

        /// Reviews all sessions at this number of seconds after the start, and returns the findings as text.
        fn review(&mut self, second: u64) -> Vec<String> {
            self.review_with(second, false)
        }

        fn review_with(&mut self, second: u64, is_started_here: bool) -> Vec<String> {
            let now = self.start + Duration::from_secs(second);
            let findings = self.monitor.review(None, now, "ns", |_, _| is_started_here);
            findings
                .into_iter()
                .map(|finding| match finding {
                    Finding::Report(RuntimeEvent::Exited { exit, .. }) => format!("{exit:?}"),
                    Finding::Report(RuntimeEvent::Changed { reason, .. }) => reason,
                    Finding::Report(other) => format!("{other:?}"),
                    Finding::RecordExit(session, _) => format!("record the exit of {session}"),
                    Finding::RecordRunning(session, _) => format!("record that {session} runs"),
                })
                .collect()
        }
    }

    fn deployment(phase: &SessionPhase) -> DynamicObject {
        let mut deployment = json!({
            "metadata": {
                "name": "d", "uid": "u",
                "labels": { label::SESSION: "s", label::START: "1-1" },
                "annotations": { annotation::SESSION: "s", annotation::STARTED_TOKEN: "5" },
            },
            "spec": { "selector": {}, "template": {} },
        });
        let patch = phase.patch();
        deployment["spec"]["replicas"] = patch["spec"]["replicas"].clone();
        for (name, value) in patch["metadata"]["annotations"].as_object().unwrap() {
            if !value.is_null() {
                deployment["metadata"]["annotations"][name] = value.clone();
            }
        }
        serde_json::from_value(deployment).unwrap()
    }

    fn pod(container: &Value) -> DynamicObject {
        let mut status = json!({ "name": CONTAINER, "image": "i", "imageID": "", "restartCount": 0 });
        status
            .as_object_mut()
            .unwrap()
            .extend(container.as_object().unwrap().clone());
        serde_json::from_value(json!({
            "metadata": { "name": "p", "labels": { label::SESSION: "s", label::START: "1-1" } },
            "status": { "phase": "Running", "containerStatuses": [status] },
        }))
        .unwrap()
    }

    fn ready() -> DynamicObject {
        pod(&json!({ "ready": true, "state": { "running": {} } }))
    }

    fn exited() -> DynamicObject {
        pod(&json!({
            "ready": false, "state": { "terminated": { "exitCode": 7, "startedAt": "2026-01-01T00:00:00Z" } },
        }))
    }

    /// Returns a Deployment that already stores the exit.
    fn recorded_exit() -> DynamicObject {
        deployment(&SessionPhase::Exited(crate::record::ExitRecord {
            exit: Exit::Code(7),
            message: String::new(),
            is_halted: false,
        }))
    }

    #[test]
    fn exit_is_reported_once_and_recorded_until_stored() {
        let mut scenario = Scenario::new(vec![deployment(&SessionPhase::Started)], vec![ready()]);
        assert!(scenario.review(0).is_empty());
        scenario.monitor.apply_pod(&Event::Apply(exited()));
        assert_eq!(scenario.review(1), ["Code(7)", "record the exit of s"]);
        assert_eq!(scenario.review(2), ["record the exit of s"]);
        scenario.monitor.apply_deployment(&Event::Apply(recorded_exit()));
        assert!(scenario.review(3).is_empty());
        scenario.monitor.apply_pod(&Event::Delete(exited()));
        scenario.monitor.apply_deployment(&Event::Delete(recorded_exit()));
        assert!(
            scenario.review(4).is_empty(),
            "the removal was reported as a second exit"
        );
    }

    #[test]
    fn reboot_of_the_node_is_not_reported_as_an_exit() {
        let mut scenario = Scenario::new(vec![deployment(&SessionPhase::Started)], vec![ready()]);
        scenario.review(0);
        let lost = json!({ "exitCode": 255, "reason": "Unknown", "startedAt": "2026-01-01T00:00:00Z" });
        let rebooted = pod(&json!({ "state": { "running": {} }, "lastState": { "terminated": lost } }));
        scenario.monitor.apply_pod(&Event::Apply(rebooted));
        assert!(scenario.review(1)[0].starts_with("Restarted"));
    }

    #[test]
    fn exit_before_first_review_is_reported_if_started_here() {
        let mut scenario = Scenario::new(vec![recorded_exit()], vec![]);
        assert!(scenario.review(0).is_empty());
        let mut scenario = Scenario::new(vec![recorded_exit()], vec![]);
        assert_eq!(scenario.review_with(0, true), ["Code(7)"]);
        assert!(scenario.review_with(1, true).is_empty());
    }

    #[test]
    fn deletion_by_another_client_is_reported_and_a_stop_is_not() {
        let started = deployment(&SessionPhase::Started);
        let mut scenario = Scenario::new(vec![started.clone()], vec![ready()]);
        scenario.review(0);
        let mut deleting = started.clone();
        deleting.metadata.deletion_timestamp = serde_json::from_value(json!("2026-01-01T00:00:00Z")).unwrap();
        scenario.monitor.apply_deployment(&Event::Apply(deleting));
        assert_eq!(scenario.review(1), ["Removed"]);
        scenario.monitor.apply_deployment(&Event::Delete(started.clone()));
        assert!(scenario.review(2).is_empty());

        let mut scenario = Scenario::new(vec![started.clone()], vec![ready()]);
        scenario.review(0);
        scenario
            .monitor
            .apply_deployment(&Event::Delete(deployment(&SessionPhase::Stopping)));
        assert!(scenario.review(1).is_empty());

        // The watch was interrupted and missed the deletion. The list of the next watch shows it.
        let mut scenario = Scenario::new(vec![started], vec![ready()]);
        scenario.review(0);
        scenario.load(vec![], vec![]);
        assert_eq!(scenario.review(1), ["Removed"]);
    }

    #[test]
    fn lasting_problem_is_reported_once_and_then_its_recovery() {
        let waiting = |reason: &str, message: &str| {
            pod(&json!({ "ready": false, "state": { "waiting": { "reason": reason, "message": message } } }))
        };
        let mut scenario = Scenario::new(vec![deployment(&SessionPhase::Started)], vec![ready()]);
        scenario.review(0);
        scenario.monitor.apply_pod(&Event::Delete(ready()));
        assert!(scenario.review(1).is_empty());
        scenario.monitor.apply_pod(&Event::Apply(ready()));
        assert!(
            scenario.review(2).is_empty(),
            "a pod that is replaced immediately is not a problem"
        );
        scenario
            .monitor
            .apply_pod(&Event::Apply(waiting("ErrImagePull", "no route to host")));
        assert!(scenario.review(3).is_empty() && scenario.review(5).is_empty());
        assert_eq!(scenario.review(6), ["cannot pull image \"i\": no route to host"]);
        scenario
            .monitor
            .apply_pod(&Event::Apply(waiting("ImagePullBackOff", "back-off")));
        assert!(
            scenario.review(20).is_empty(),
            "the back-off was reported as another problem"
        );
        scenario.monitor.apply_pod(&Event::Apply(ready()));
        assert_eq!(scenario.review(21), ["recovered"]);
        assert!(scenario.review(22).is_empty());
    }

    #[test]
    fn starting_and_hibernated_sessions_have_no_findings() {
        let mut scenario = Scenario::new(vec![deployment(&SessionPhase::Starting)], vec![]);
        for second in 0..10 {
            assert!(scenario.review(second).is_empty());
        }
        scenario
            .monitor
            .apply_deployment(&Event::Apply(deployment(&SessionPhase::Hibernated)));
        for second in 10..20 {
            assert!(scenario.review(second).is_empty());
        }
    }

    #[test]
    fn running_session_is_recorded_after_an_interrupted_start() {
        for phase in [SessionPhase::Starting, SessionPhase::Waking] {
            let mut scenario = Scenario::new(vec![deployment(&phase)], vec![ready()]);
            assert!(scenario.review(0).is_empty() && scenario.review(2).is_empty());
            assert_eq!(scenario.review(3), ["record that s runs"]);
            scenario
                .monitor
                .apply_deployment(&Event::Apply(deployment(&SessionPhase::Started)));
            assert!(scenario.review(4).is_empty());
        }
    }
}
