//! The list of problems that the status, the console and the metrics show (decision 0050).
//!
//! A [`Finding`] says that something is wrong now. The checks in `status` produce them from the state and from the reports of the
//! members. The [`ProblemTracker`] remembers since when each has lasted, which decides its severity. Tasks that only this node can
//! observe set their findings in [`NodeProblems`], which the other members poll. Nothing here writes to the log.

mod codes;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use regent_state::limits::{SHUTDOWN_WAIT_MS, cut};
use regent_types::cluster::{ClusterProblem, Severity};
use regent_types::{AgentId, HomeId, SessionName, Time};
use tokio::time::Instant;

pub use self::codes::ProblemCode;

/// Findings of one code that a check returns. Bounds the work while thousands of sessions have the same problem.
pub const MAX_FINDINGS: usize = 1_000;
/// Problems of one code that are listed separately.
const MAX_SEPARATE: usize = 3;
/// Further subjects that the entry for many problems names.
const MAX_NAMED: usize = 10;
/// Number of outages of one node or agent that is an error, however short each is, and the pause that ends such a series.
const MAX_OUTAGES: u32 = 10;
const QUIET_INTERVAL: Duration = Duration::from_mins(5);

/// A fault as one check sees it.
#[derive(Debug, Clone)]
pub struct Finding {
    pub code: ProblemCode,
    /// Id of the subject; empty for the cluster.
    pub id: String,
    pub message: String,
    pub readers: Readers,
    /// True if an announced shutdown explains it. That extends its grace period.
    pub is_announced: bool,
    /// Name of the machine whose node or agent is absent, if one command can replace both.
    pub machine: Option<AgentId>,
}

/// Callers who may see a problem.
#[derive(Debug, Clone)]
pub enum Readers {
    All,
    Operators,
    OfSession(SessionName),
    /// Those who may read the files of the home, because the message can name some.
    OfHome(HomeId),
}

impl Finding {
    pub fn new(code: ProblemCode, id: impl Display, message: impl Into<String>) -> Self {
        Self {
            code,
            id: id.to_string(),
            message: message.into(),
            readers: Readers::Operators,
            is_announced: false,
            machine: None,
        }
    }

    pub fn of_cluster(code: ProblemCode, message: impl Into<String>) -> Self {
        Self::new(code, "", message)
    }

    #[must_use]
    pub fn shown_to(self, readers: Readers) -> Self {
        Self { readers, ..self }
    }

    fn action(&self) -> String {
        match &self.machine {
            Some(name) => codes::MACHINE_ACTION.replace("{id}", name.as_str()),
            None => self.code.spec().action.replace("{id}", &self.id),
        }
    }

    fn severity_after(&self, age: Duration) -> Severity {
        let spec = self.code.spec();
        let is_expected = self.is_announced && age < Duration::from_millis(SHUTDOWN_WAIT_MS);
        if age < spec.grace || is_expected {
            Severity::Info
        } else {
            spec.severity
        }
    }
}

/// A finding with its age.
#[derive(Debug, Clone)]
pub struct TrackedProblem {
    pub finding: Finding,
    pub severity: Severity,
    since: Time,
    first_seen: Instant,
}

impl TrackedProblem {
    fn view(&self) -> ClusterProblem {
        let Finding {
            code, id, message, ..
        } = &self.finding;
        let spec = code.spec();
        ClusterProblem {
            code: spec.name.to_owned(),
            severity: self.severity,
            subject: if id.is_empty() {
                spec.subject.to_owned()
            } else {
                format!("{}/{id}", spec.subject)
            },
            since: self.since,
            message: message.clone(),
            action: self.finding.action(),
        }
    }
}

/// Results of this node's latest checks.
#[derive(Default)]
pub struct ProblemTracker {
    problems: Mutex<Arc<[TrackedProblem]>>,
    /// Number of the recent outages of each subject, and the start of the last one.
    outages: Mutex<BTreeMap<(ProblemCode, String), (u32, Instant)>>,
    /// Highest applied index of all members at the last two periodic checks, the older one first.
    applied: Mutex<[u64; 2]>,
}

impl ProblemTracker {
    /// Replaces the problems. Those with the same code and subject as before keep their age.
    pub fn update(&self, mut findings: Vec<Finding>, now: Instant, time: Time) {
        let mut current = self.problems.lock();
        let known: BTreeMap<_, _> = current
            .iter()
            .map(|old| ((old.finding.code, old.finding.id.clone()), old))
            .collect();
        let new = findings
            .iter()
            .filter(|one| !known.contains_key(&(one.code, one.id.clone())));
        findings.extend(self.recurring(new, now));
        let mut problems = Vec::new();
        for finding in findings {
            let old = known.get(&(finding.code, finding.id.clone()));
            let first_seen = old.map_or(now, |old| old.first_seen);
            problems.push(TrackedProblem {
                severity: finding.severity_after(now - first_seen),
                since: old.map_or(time, |old| old.since),
                first_seen,
                finding,
            });
        }
        problems.sort_by_key(|problem| (problem.severity, problem.finding.code, problem.first_seen));
        *current = problems.into();
    }

    /// Counts new outages. A process that keeps crashing would otherwise never outlast its grace period.
    fn recurring<'a>(&self, new: impl Iterator<Item = &'a Finding>, now: Instant) -> Vec<Finding> {
        use ProblemCode::{AgentOffline, AgentUnhealthy, AgentWithoutLeader, NodeUnreachable};

        let mut outages = self.outages.lock();
        outages.retain(|_, (_, last)| now - *last < QUIET_INTERVAL);
        for finding in new.filter(|one| {
            matches!(
                one.code,
                NodeUnreachable | AgentOffline | AgentWithoutLeader | AgentUnhealthy
            )
        }) {
            let (count, last) = outages
                .entry((finding.code, finding.id.clone()))
                .or_insert((0, now));
            *count += 1;
            *last = now;
        }
        let mut found = Vec::new();
        for ((code, id), (count, _)) in outages.iter().filter(|(_, (count, _))| *count >= MAX_OUTAGES) {
            let spec = code.spec();
            let message = format!(
                "{} {id} has had the problem {} {count} times in a row",
                spec.subject, spec.name
            );
            found.push(Finding::new(
                ProblemCode::ProblemRecurs,
                format!("{}/{id}", spec.name),
                message,
            ));
        }
        found
    }

    /// Returns all problems, ordered by severity, code and age.
    pub fn all(&self) -> Arc<[TrackedProblem]> {
        self.problems.lock().clone()
    }

    /// Returns the problems for one caller. Hidden errors leave a trace, so that a check with too few rights does not pass.
    pub fn list(&self, may_see: impl Fn(&Readers) -> bool) -> Vec<ClusterProblem> {
        let all = self.all();
        let (shown, hidden): (Vec<_>, Vec<_>) =
            all.iter().partition(|problem| may_see(&problem.finding.readers));
        let mut list = Vec::new();
        if let Some(&error) = hidden.iter().find(|problem| problem.severity == Severity::Error) {
            let finding = Finding::of_cluster(
                ProblemCode::HiddenProblems,
                "there are problems that your role may not see",
            );
            list.push(
                TrackedProblem {
                    finding,
                    ..error.clone()
                }
                .view(),
            );
        }
        for group in shown.chunk_by(|a, b| a.severity == b.severity && a.finding.code == b.finding.code) {
            if group.len() <= MAX_SEPARATE {
                list.extend(group.iter().map(|problem| problem.view()));
                continue;
            }
            let mut first = group[0].view();
            let others = &group[1..];
            let named: Vec<_> = others
                .iter()
                .take(MAX_NAMED)
                .map(|other| other.finding.id.as_str())
                .collect();
            first.message = format!(
                "{} (and {} more, such as {})",
                first.message,
                others.len(),
                named.join(", ")
            );
            list.push(first);
        }
        list
    }

    pub fn record_applied(&self, index: u64) {
        let mut applied = self.applied.lock();
        *applied = [applied[1], index];
    }

    /// Returns an index that each member has had at least one interval to apply.
    pub fn due_index(&self) -> u64 {
        self.applied.lock()[0]
    }
}

/// Facts that only this node can observe. Clones share them.
#[derive(Clone, Default)]
pub struct NodeProblems {
    /// Messages of its faults, by the names of their codes.
    messages: Arc<Mutex<BTreeMap<String, String>>>,
    last_backup: Arc<Mutex<Option<Time>>>,
}

impl NodeProblems {
    /// Raises a problem, or ends it with `None`.
    pub fn set(&self, code: ProblemCode, message: Option<String>) {
        let name = code.spec().name;
        match message {
            Some(message) => self.messages.lock().insert(name.to_owned(), cut(message)),
            None => self.messages.lock().remove(name),
        };
    }

    pub fn report(&self) -> BTreeMap<String, String> {
        self.messages.lock().clone()
    }

    pub fn record_backup(&self, at: Time) {
        *self.last_backup.lock() = Some(at);
    }

    /// Returns the time of the newest backup in this node's directory.
    pub(crate) fn last_backup(&self) -> Option<Time> {
        *self.last_backup.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offline(id: u32) -> Finding {
        Finding::new(ProblemCode::AgentOffline, id, "offline")
    }

    #[test]
    fn problem_needs_action_only_after_its_grace_period() {
        let tracker = ProblemTracker::default();
        let start = Instant::now();
        let announced = Finding {
            is_announced: true,
            ..offline(2)
        };
        let errors_after = |seconds, findings: &[&Finding]| {
            let findings = findings.iter().copied().cloned().collect();
            tracker.update(findings, start + Duration::from_secs(seconds), Time(seconds));
            tracker
                .all()
                .iter()
                .filter(|problem| problem.severity == Severity::Error)
                .count()
        };
        for (seconds, errors) in [(0, 0), (44, 0), (45, 1), (599, 1), (600, 2)] {
            assert_eq!(errors_after(seconds, &[&offline(1), &announced]), errors);
        }
        assert_eq!(tracker.list(|_| false)[0].code, "hidden_problems");
        assert_eq!(errors_after(601, &[]), 0);
        assert_eq!(errors_after(602, &[&offline(1)]), 0);
        assert_eq!(tracker.list(|_| false), []);
    }

    #[test]
    fn series_of_short_outages_is_an_error_until_it_ends() {
        let tracker = ProblemTracker::default();
        let mut now = Instant::now();
        for _ in 0..MAX_OUTAGES {
            assert!(tracker.all().is_empty());
            tracker.update(vec![offline(1)], now, Time(0));
            now += Duration::from_secs(30);
            tracker.update(Vec::new(), now, Time(0));
        }
        assert_eq!(tracker.all()[0].severity, Severity::Error);
        tracker.update(Vec::new(), now + QUIET_INTERVAL, Time(0));
        assert!(tracker.all().is_empty());
    }

    #[test]
    fn many_subjects_are_one_entry() {
        let tracker = ProblemTracker::default();
        tracker.update((1..=4).map(offline).collect(), Instant::now(), Time(0));
        let [entry] = &tracker.list(|_| true)[..] else {
            panic!()
        };
        assert_eq!(entry.subject, "agent/1");
        assert_eq!(entry.message, "offline (and 3 more, such as 2, 3, 4)");
        assert!(entry.action.contains("`regent agent lost 1`"));
    }
}
