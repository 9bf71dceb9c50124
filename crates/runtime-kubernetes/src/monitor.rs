//! Detects exits and interruptions of sessions by comparing their current state with what was reported before.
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
use crate::record::{ExitRecord, SessionPhase, SessionRecord};
use crate::workload::{Workload, session_of};

/// Time within which a start or wake in progress stores that its container runs.
const RECORD_DELAY: Duration = Duration::from_secs(3);

/// Result of a review that the caller has to act on.
#[derive(Debug, PartialEq)]
pub(crate) enum Finding {
    /// An event to report to the agent.
    Report(RuntimeEvent),
    /// The pod of the session has changed. Repeated while the ConfigMap does not record the change. The two watches are not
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
    /// Whether a start or stop is in progress. If the ConfigMap disappears meanwhile, that action handles it, so no
    /// exit is reported.
    is_removal_expected: bool,
    scheduling: Scheduling,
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
            scheduling: Scheduling::default(),
            running_since: None,
        }
    }

    /// Returns the event of an exit unless it was reported before.
    fn report_exit(&mut self, session: &SessionName, ended: &ExitRecord) -> Option<RuntimeEvent> {
        if std::mem::replace(&mut self.is_exit_reported, true) {
            return None;
        }
        // Any other message is the end of the program's output.
        let is_explained = matches!(ended.exit, Exit::Evicted | Exit::Removed);
        Some(RuntimeEvent::Exited {
            session: session.clone(),
            start_id: self.start_id,
            token: self.token,
            exit: ended.exit,
            details: is_explained.then(|| ended.message.clone()),
        })
    }
}

impl SessionMonitor {
    pub(crate) fn new(config_maps: ApiResource, pods: ApiResource) -> Self {
        Self {
            cache: ObjectCache::new(config_maps, pods),
            reported: BTreeMap::new(),
            has_reviewed_all: false,
            token: None,
        }
    }

    /// Applies an event of the ConfigMap watch. Returns the session that changed.
    pub(crate) fn apply_config_map(&mut self, event: &Event<DynamicObject>) -> Option<SessionName> {
        if let Event::Delete(last) = event
            && let Ok(record) = SessionRecord::parse(last)
            && let Some(reported) = self.reported.get_mut(&record.session)
        {
            // The last state of the deleted object may be the first one that shows the phase `Stopping`.
            reported.is_removal_expected |= record.phase == SessionPhase::Stopping;
        }
        self.cache.apply_config_map(event);
        changed_session(event)
    }

    /// Applies an event of the pod watch. Returns the session that changed.
    pub(crate) fn apply_pod(&mut self, event: &Event<DynamicObject>) -> Option<SessionName> {
        self.cache.apply_pod(event);
        changed_session(event)
    }

    /// Returns whether a session has a ConfigMap.
    pub(crate) fn knows(&self, session: &SessionName) -> bool {
        self.reported.contains_key(session)
    }

    /// Takes an exit that the caller has read after [`Finding::Review`]. Returns its event unless it was reported before.
    pub(crate) fn confirm_exit(
        &mut self,
        session: &SessionName,
        start_id: StartId,
        ended: &ExitRecord,
    ) -> Option<RuntimeEvent> {
        let reported = self.reported.get_mut(session)?;
        if reported.start_id != start_id {
            return None;
        }
        reported.report_exit(session, ended)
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
        // A ConfigMap that another client is deleting counts as removed, even if its pod still exists.
        let workload = workload.filter(|workload| {
            !workload.record.is_being_deleted || workload.record.phase == SessionPhase::Stopping
        });
        let Some(workload) = workload else {
            let reported = self.reported.remove(session);
            let removed = ExitRecord::new(Exit::Removed, "its ConfigMap was deleted");
            return reported
                .filter(|reported| !reported.is_removal_expected)
                .and_then(|mut reported| reported.report_exit(session, &removed))
                .map(Finding::Report)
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
        let running_since = reported.running_since.take();
        let is_running = matches!(
            workload.container(),
            Some(ContainerStatus::Ready | ContainerStatus::NotReady)
        );
        // An exit, or an interrupted action, leaves a pod that the leader has to delete.
        let has_leftover =
            self.token.is_some() && workload.recorded_pod().is_some_and(|pod| !pod.is_being_deleted);
        let needs_review = match &record.phase {
            SessionPhase::Exited(exit) => {
                let event = reported.report_exit(session, exit);
                // A halt that a former leader has sent can arrive after the list of the takeover.
                let is_known = exit.is_halted && self.token.is_none_or(|own| own <= record.token);
                if !is_known && reports_recorded_exit(record.start_id) {
                    findings.extend(event.map(Finding::Report));
                }
                has_leftover
            }
            SessionPhase::Created | SessionPhase::Hibernated | SessionPhase::Stopping => {
                reported.is_exit_reported = false;
                has_leftover
            }
            // The leader goes on until the exit is stored.
            _ if workload.exit().is_some() => self.token.is_some() || !reported.is_exit_reported,
            SessionPhase::Started => {
                let previous = std::mem::replace(&mut reported.scheduling, workload.scheduling());
                previous != reported.scheduling
            }
            SessionPhase::Starting | SessionPhase::Waking if is_running => {
                let since = *reported.running_since.insert(running_since.unwrap_or(now));
                self.token.is_some() && now - since >= record.ready_timeout + RECORD_DELAY
            }
            SessionPhase::Starting | SessionPhase::Waking => false,
        };
        if needs_review {
            findings.push(Finding::Review(session.clone(), record.start_id));
        }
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
    use k8s_openapi::api::core::v1::{ConfigMap, Pod};
    use serde_json::{Value, json};

    use super::*;
    use crate::names::{CONTAINER, annotation, label};

    struct Scenario {
        monitor: SessionMonitor,
        start: Instant,
    }

    impl Scenario {
        fn new(config_maps: Vec<DynamicObject>, pods: Vec<DynamicObject>) -> Self {
            let mut scenario = Self {
                monitor: SessionMonitor::new(
                    ApiResource::erase::<ConfigMap>(&()),
                    ApiResource::erase::<Pod>(&()),
                ),
                start: Instant::now(),
            };
            scenario.monitor.token = Some(FencingToken(5));
            scenario.load(config_maps, pods);
            scenario
        }

        /// Replays the list with which a new watch begins.
        fn load(&mut self, config_maps: Vec<DynamicObject>, pods: Vec<DynamicObject>) {
            self.monitor.apply_config_map(&Event::Init);
            for config_map in config_maps {
                self.monitor.apply_config_map(&Event::InitApply(config_map));
            }
            self.monitor.apply_config_map(&Event::InitDone);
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

        /// Returns whether the exit with code 7 is reported.
        fn confirm_exit(&mut self) -> bool {
            let ended = ExitRecord::new(Exit::Code(7), "");
            let session = SessionName::new("s").unwrap();
            self.monitor
                .confirm_exit(&session, StartId::new(1, 1), &ended)
                .is_some()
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

    fn config_map(phase: &SessionPhase) -> DynamicObject {
        let mut config_map = json!({
            "metadata": {
                "name": "d", "uid": "u",
                "labels": { label::SESSION: "s", label::START: "1-1" },
                "annotations": { annotation::SESSION: "s", annotation::STARTED_TOKEN: "5", annotation::POD: "p" },
            },
        });
        let patch = phase.patch();
        for (name, value) in patch["metadata"]["annotations"].as_object().unwrap() {
            if !value.is_null() {
                config_map["metadata"]["annotations"][name] = value.clone();
            }
        }
        serde_json::from_value(config_map).unwrap()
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

    /// Returns a ConfigMap that already stores the exit.
    fn recorded_exit() -> DynamicObject {
        config_map(&SessionPhase::Exited(ExitRecord::new(Exit::Code(7), "")))
    }

    #[test]
    fn exit_is_reported_once_and_recorded_until_stored() {
        let mut scenario = Scenario::new(vec![config_map(&SessionPhase::Started)], vec![ready()]);
        assert!(scenario.review(0).is_empty());
        scenario.monitor.apply_pod(&Event::Apply(exited()));
        assert_eq!(scenario.review(1), ["review"]);
        assert!(scenario.confirm_exit() && !scenario.confirm_exit());
        assert_eq!(scenario.review(2), ["review"]);
        scenario.monitor.apply_config_map(&Event::Apply(recorded_exit()));
        assert_eq!(scenario.review(3), ["review"], "the pod has to be deleted");
        scenario.monitor.apply_pod(&Event::Delete(exited()));
        assert!(scenario.review(3).is_empty());
        scenario.monitor.apply_config_map(&Event::Delete(recorded_exit()));
        assert!(
            scenario.review(4).is_empty(),
            "the removal was reported as a second exit"
        );
    }

    /// The watch of pods can lag behind that of ConfigMaps.
    #[test]
    fn missing_pod_is_read_again_until_its_exit_is_reported() {
        let mut scenario = Scenario::new(vec![config_map(&SessionPhase::Started)], vec![]);
        scenario.monitor.token = None;
        assert_eq!(scenario.review(0), ["review"]);
        assert!(scenario.confirm_exit());
        assert!(scenario.review(1).is_empty(), "a standby has nothing to store");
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
        let started = config_map(&SessionPhase::Started);
        let mut scenario = Scenario::new(vec![started.clone()], vec![ready()]);
        scenario.review(0);
        let mut deleting = started.clone();
        deleting.metadata.deletion_timestamp = serde_json::from_value(json!("2026-01-01T00:00:00Z")).unwrap();
        scenario.monitor.apply_config_map(&Event::Apply(deleting));
        assert_eq!(scenario.review(1), ["Removed"]);
        scenario.monitor.apply_config_map(&Event::Delete(started.clone()));
        assert!(scenario.review(2).is_empty());

        let mut scenario = Scenario::new(vec![started.clone()], vec![ready()]);
        scenario.review(0);
        scenario
            .monitor
            .apply_config_map(&Event::Delete(config_map(&SessionPhase::Stopping)));
        assert!(scenario.review(1).is_empty());

        // The watch was interrupted and missed the deletion. The list of the next watch shows it.
        let mut scenario = Scenario::new(vec![started], vec![ready()]);
        scenario.review(0);
        scenario.load(vec![], vec![]);
        assert_eq!(scenario.review(1), ["Removed"]);
    }

    #[test]
    fn starting_and_hibernated_sessions_have_no_findings() {
        let mut scenario = Scenario::new(vec![config_map(&SessionPhase::Starting)], vec![pod(&json!({}))]);
        for second in 0..10 {
            assert!(scenario.review(second).is_empty());
        }
        scenario.monitor.apply_pod(&Event::Delete(ready()));
        scenario
            .monitor
            .apply_config_map(&Event::Apply(config_map(&SessionPhase::Hibernated)));
        for second in 10..20 {
            assert!(scenario.review(second).is_empty());
        }
    }

    #[test]
    fn running_session_is_recorded_after_an_interrupted_start() {
        for phase in [SessionPhase::Starting, SessionPhase::Waking] {
            let mut scenario = Scenario::new(vec![config_map(&phase)], vec![ready()]);
            assert!(scenario.review(0).is_empty() && scenario.review(2).is_empty());
            assert_eq!(scenario.review(3), ["review"]);
            scenario
                .monitor
                .apply_config_map(&Event::Apply(config_map(&SessionPhase::Started)));
            assert!(scenario.review(4).is_empty());
        }
    }
}
