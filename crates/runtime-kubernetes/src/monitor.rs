//! Detects exits and replaced pods of sessions by comparing their current state with what was reported before.
//!
//! Pure: it receives watch events and the time, and returns [`Finding`]s. Invariant: findings result only from this
//! comparison, never from a single event. A change that was missed during an interrupted watch is therefore found in
//! the list with which the next watch begins.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kube::api::{ApiResource, DynamicObject};
use kube::runtime::watcher::Event;
use regent_runtime::{Exit, RuntimeEvent, Scheduling, StartId};
use regent_types::{FencingToken, SessionName};
use tokio::time::Instant;

use crate::object_cache::ObjectCache;
use crate::pods::ContainerStatus;
use crate::record::{SessionPhase, SessionRecord};
use crate::workload::{Workload, session_of};

/// Time within which a start or wake in progress stores that its container runs.
const RECORD_DELAY: Duration = Duration::from_secs(3);

/// Result of a review that the caller has to act on.
#[derive(Debug, PartialEq)]
pub(crate) enum Finding {
    /// An event to report to the agent.
    Report(RuntimeEvent),
    /// The pod of the session has changed. Repeated while the StatefulSet does not record the change. The two watches are not
    /// synchronized, so the caller must read the session again.
    Review(SessionName, StartId),
}

/// Cached objects of all sessions, and the status that was reported for each.
#[derive(Debug)]
pub(crate) struct SessionMonitor {
    cache: ObjectCache,
    reported: BTreeMap<SessionName, ReportedStatus>,
    /// Whether all sessions were reviewed at least once. Earlier exits are reported by `list`.
    has_reviewed_all: bool,
    /// Token under which this process leads.
    pub(crate) token: Option<FencingToken>,
}

/// Status that was reported for one start of a session.
#[derive(Debug)]
struct ReportedStatus {
    start_id: StartId,
    token: FencingToken,
    is_exit_reported: bool,
    /// Whether a start or stop is in progress. If the StatefulSet disappears meanwhile, that action handles it, so no
    /// exit is reported.
    is_removal_expected: bool,
    scheduling: Scheduling,
    /// Reason for the eviction of the recorded pod. Kubernetes deletes it with the pod.
    disruption: Option<String>,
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
            scheduling: Scheduling {
                waits_for: None,
                replacements: record.replacements.clone(),
            },
            disruption: None,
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

    /// Follows the pods of a started session. Returns true if they need a review.
    fn update_pods(&mut self, workload: &Workload) -> bool {
        if let Some(recorded) = workload.pods.iter().find(|pod| pod.uid == workload.record.pod) {
            self.disruption.clone_from(&recorded.disruption);
        }
        let previous = std::mem::replace(&mut self.scheduling, workload.scheduling());
        previous != self.scheduling || workload.pod_change().is_some()
    }
}

impl SessionMonitor {
    pub(crate) fn new(stateful_sets: ApiResource, pods: ApiResource) -> Self {
        Self {
            cache: ObjectCache::new(stateful_sets, pods),
            reported: BTreeMap::new(),
            has_reviewed_all: false,
            token: None,
        }
    }

    /// Applies an event of the StatefulSet watch. Returns the session that changed.
    pub(crate) fn apply_stateful_set(&mut self, event: &Event<DynamicObject>) -> Option<SessionName> {
        if let Event::Delete(last) = event
            && let Ok(record) = SessionRecord::parse(last)
            && let Some(reported) = self.reported.get_mut(&record.session)
        {
            // The last state of the deleted object may be the first one that shows the phase `Stopping`.
            reported.is_removal_expected |= record.phase == SessionPhase::Stopping;
        }
        self.cache.apply_stateful_set(event);
        changed_session(event)
    }

    /// Applies an event of the pod watch. Returns the session that changed.
    pub(crate) fn apply_pod(&mut self, event: &Event<DynamicObject>) -> Option<SessionName> {
        self.cache.apply_pod(event);
        changed_session(event)
    }

    /// Returns the reason for which Kubernetes has evicted the last pod of a session.
    pub(crate) fn disruption(&self, session: &SessionName) -> Option<String> {
        self.reported.get(session)?.disruption.clone()
    }

    /// Reviews one session, or all of them. The first review always covers all. Of the exits that are already recorded
    /// then, it reports only those for which `is_started_here` returns true, because `list` reports the others.
    pub(crate) fn review(
        &mut self,
        session: Option<&SessionName>,
        now: Instant,
        is_started_here: impl Fn(&SessionName, StartId) -> bool,
    ) -> Vec<Finding> {
        if !self.cache.is_loaded() {
            return Vec::new();
        }
        let is_first = !std::mem::replace(&mut self.has_reviewed_all, true);
        let session = if is_first { None } else { session };
        let mut workloads = self.cache.workloads(session);
        let is_selected = |name: &&SessionName| session.is_none_or(|session| session == *name);
        let reported = self.reported.keys().filter(is_selected);
        let sessions: BTreeSet<SessionName> = reported.chain(workloads.keys()).cloned().collect();
        let mut findings = Vec::new();
        for session in sessions {
            let workload = workloads.remove(&session);
            let reports_recorded_exit = |start_id| !is_first || is_started_here(&session, start_id);
            findings.extend(self.review_session(&session, workload, now, reports_recorded_exit));
        }
        findings
    }

    fn review_session(
        &mut self,
        session: &SessionName,
        workload: Option<Workload>,
        now: Instant,
        reports_recorded_exit: impl Fn(StartId) -> bool,
    ) -> Vec<Finding> {
        // A StatefulSet that another client is deleting counts as removed, even if its pod still exists.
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
        reported.is_removal_expected = matches!(
            record.phase,
            SessionPhase::Created | SessionPhase::Starting | SessionPhase::Stopping
        );
        let mut findings = Vec::new();
        match (&record.phase, workload.container()) {
            (SessionPhase::Exited(exit), _) => {
                let finding = reported.report_exit(session, exit.exit);
                // A halt that a former leader has sent can arrive after the list of the takeover.
                let is_known = exit.is_halted && self.token.is_none_or(|own| own <= record.token);
                if !is_known && reports_recorded_exit(record.start_id) {
                    findings.extend(finding);
                }
            }
            (
                SessionPhase::Starting | SessionPhase::Started | SessionPhase::Waking,
                Some(ContainerStatus::Exited(exit)),
            ) => {
                findings.extend(reported.report_exit(session, exit.exit));
                findings.push(Finding::Review(session.clone(), record.start_id));
            }
            (SessionPhase::Started, _) if record.replicas > 0 => {
                if reported.update_pods(&workload) {
                    findings.push(Finding::Review(session.clone(), record.start_id));
                }
            }
            (
                SessionPhase::Starting | SessionPhase::Waking,
                Some(ContainerStatus::Ready | ContainerStatus::NotReady),
            ) => {
                let since = *reported.running_since.get_or_insert(now);
                if now - since >= record.ready_timeout + RECORD_DELAY {
                    findings.push(Finding::Review(session.clone(), record.start_id));
                }
                return findings;
            }
            (
                SessionPhase::Created
                | SessionPhase::Starting
                | SessionPhase::Started
                | SessionPhase::Waking
                | SessionPhase::Hibernated
                | SessionPhase::Stopping,
                _,
            ) => {
                reported.is_exit_reported = false;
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

#[cfg(test)]
mod tests {
    use k8s_openapi::api::apps::v1::StatefulSet;
    use k8s_openapi::api::core::v1::Pod;
    use serde_json::{Value, json};

    use super::*;
    use crate::names::{CONTAINER, annotation, label};

    struct Scenario {
        monitor: SessionMonitor,
        start: Instant,
    }

    impl Scenario {
        fn new(stateful_sets: Vec<DynamicObject>, pods: Vec<DynamicObject>) -> Self {
            let mut scenario = Self {
                monitor: SessionMonitor::new(
                    ApiResource::erase::<StatefulSet>(&()),
                    ApiResource::erase::<Pod>(&()),
                ),
                start: Instant::now(),
            };
            scenario.load(stateful_sets, pods);
            scenario
        }

        /// Replays the list with which a new watch begins.
        fn load(&mut self, stateful_sets: Vec<DynamicObject>, pods: Vec<DynamicObject>) {
            self.monitor.apply_stateful_set(&Event::Init);
            for stateful_set in stateful_sets {
                self.monitor.apply_stateful_set(&Event::InitApply(stateful_set));
            }
            self.monitor.apply_stateful_set(&Event::InitDone);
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
            let findings = self.monitor.review(None, now, |_, _| is_started_here);
            findings
                .into_iter()
                .map(|finding| match finding {
                    Finding::Report(RuntimeEvent::Exited { exit, .. }) => format!("{exit:?}"),
                    Finding::Report(other) => format!("{other:?}"),
                    Finding::Review(..) => "review".to_owned(),
                })
                .collect()
        }
    }

    fn stateful_set(phase: &SessionPhase) -> DynamicObject {
        let mut stateful_set = json!({
            "metadata": {
                "name": "d", "uid": "u",
                "labels": { label::SESSION: "s", label::START: "1-1" },
                "annotations": { annotation::SESSION: "s", annotation::STARTED_TOKEN: "5", annotation::POD: "p" },
            },
            "spec": { "selector": {}, "template": {} },
        });
        let patch = phase.patch();
        stateful_set["spec"]["replicas"] = patch["spec"]["replicas"].clone();
        for (name, value) in patch["metadata"]["annotations"].as_object().unwrap() {
            if !value.is_null() {
                stateful_set["metadata"]["annotations"][name] = value.clone();
            }
        }
        serde_json::from_value(stateful_set).unwrap()
    }

    fn pod(container: &Value) -> DynamicObject {
        let mut status = json!({ "name": CONTAINER, "image": "i", "imageID": "", "restartCount": 0 });
        status
            .as_object_mut()
            .unwrap()
            .extend(container.as_object().unwrap().clone());
        serde_json::from_value(json!({
            "metadata": { "name": "p", "uid": "p", "labels": { label::SESSION: "s", label::START: "1-1" } },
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

    /// Returns a StatefulSet that already stores the exit.
    fn recorded_exit() -> DynamicObject {
        stateful_set(&SessionPhase::Exited(crate::record::ExitRecord {
            exit: Exit::Code(7),
            message: String::new(),
            is_halted: false,
        }))
    }

    #[test]
    fn exit_is_reported_once_and_recorded_until_stored() {
        let mut scenario = Scenario::new(vec![stateful_set(&SessionPhase::Started)], vec![ready()]);
        assert!(scenario.review(0).is_empty());
        scenario.monitor.apply_pod(&Event::Apply(exited()));
        assert_eq!(scenario.review(1), ["Code(7)", "review"]);
        assert_eq!(scenario.review(2), ["review"]);
        scenario
            .monitor
            .apply_stateful_set(&Event::Apply(recorded_exit()));
        assert!(scenario.review(3).is_empty());
        scenario.monitor.apply_pod(&Event::Delete(exited()));
        scenario
            .monitor
            .apply_stateful_set(&Event::Delete(recorded_exit()));
        assert!(
            scenario.review(4).is_empty(),
            "the removal was reported as a second exit"
        );
    }

    #[test]
    fn reboot_of_the_node_is_not_reported_as_an_exit() {
        let mut scenario = Scenario::new(vec![stateful_set(&SessionPhase::Started)], vec![ready()]);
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
        let started = stateful_set(&SessionPhase::Started);
        let mut scenario = Scenario::new(vec![started.clone()], vec![ready()]);
        scenario.review(0);
        let mut deleting = started.clone();
        deleting.metadata.deletion_timestamp = serde_json::from_value(json!("2026-01-01T00:00:00Z")).unwrap();
        scenario.monitor.apply_stateful_set(&Event::Apply(deleting));
        assert_eq!(scenario.review(1), ["Removed"]);
        scenario
            .monitor
            .apply_stateful_set(&Event::Delete(started.clone()));
        assert!(scenario.review(2).is_empty());

        let mut scenario = Scenario::new(vec![started.clone()], vec![ready()]);
        scenario.review(0);
        scenario
            .monitor
            .apply_stateful_set(&Event::Delete(stateful_set(&SessionPhase::Stopping)));
        assert!(scenario.review(1).is_empty());

        // The watch was interrupted and missed the deletion. The list of the next watch shows it.
        let mut scenario = Scenario::new(vec![started], vec![ready()]);
        scenario.review(0);
        scenario.load(vec![], vec![]);
        assert_eq!(scenario.review(1), ["Removed"]);
    }

    #[test]
    fn reason_of_an_eviction_outlives_the_pod() {
        let mut scenario = Scenario::new(vec![stateful_set(&SessionPhase::Started)], vec![ready()]);
        scenario.review(0);
        let mut evicted = exited();
        evicted.data["status"]["reason"] = "Evicted".into();
        evicted.data["status"]["message"] = "low on memory".into();
        scenario.monitor.apply_pod(&Event::Apply(evicted.clone()));
        assert_eq!(scenario.review(1), ["review"], "an eviction is not an exit");
        scenario.monitor.apply_pod(&Event::Delete(evicted));
        assert_eq!(scenario.review(2), ["review"]);
        assert_eq!(
            scenario
                .monitor
                .disruption(&SessionName::new("s").unwrap())
                .unwrap(),
            "low on memory"
        );
    }

    #[test]
    fn starting_and_hibernated_sessions_have_no_findings() {
        let mut scenario = Scenario::new(vec![stateful_set(&SessionPhase::Starting)], vec![]);
        for second in 0..10 {
            assert!(scenario.review(second).is_empty());
        }
        scenario
            .monitor
            .apply_stateful_set(&Event::Apply(stateful_set(&SessionPhase::Hibernated)));
        for second in 10..20 {
            assert!(scenario.review(second).is_empty());
        }
    }

    #[test]
    fn running_session_is_recorded_after_an_interrupted_start() {
        for phase in [SessionPhase::Starting, SessionPhase::Waking] {
            let mut scenario = Scenario::new(vec![stateful_set(&phase)], vec![ready()]);
            assert!(scenario.review(0).is_empty() && scenario.review(2).is_empty());
            assert_eq!(scenario.review(3), ["review"]);
            scenario
                .monitor
                .apply_stateful_set(&Event::Apply(stateful_set(&SessionPhase::Started)));
            assert!(scenario.review(4).is_empty());
        }
    }
}
