//! Keeps an agent's reports in order per subject.
//!
//! Reports about the same session or command are applied in the order in which the agent sent them. Reports about
//! different subjects do not wait for each other. Each subject therefore has a queue with at most one proposal in flight.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use regent_state::Operation;
use regent_types::{CommandId, SessionName};

/// Proposals of one connection that are in flight at the same time.
const MAX_IN_FLIGHT: usize = 32;
/// Reports of one connection that are queued or in flight. At this limit the agent's frames are not read.
const MAX_REPORTS: usize = 256;

/// The subject of a report.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ReportSubject {
    /// The agent itself.
    Agent,
    /// A command that belongs to no session.
    Command(CommandId),
    /// A session, including its commands.
    Session(SessionName),
}

/// The report queues of one connection.
#[derive(Debug, Default)]
pub(super) struct ReportQueues {
    waiting: BTreeMap<ReportSubject, VecDeque<Operation>>,
    /// Subjects with a proposal in flight.
    in_flight: BTreeSet<ReportSubject>,
    count: usize,
}

impl ReportQueues {
    /// Queues a report. Returns the report to propose now, if any.
    pub(super) fn push(
        &mut self,
        subject: ReportSubject,
        report: Operation,
    ) -> Option<(ReportSubject, Operation)> {
        self.count += 1;
        let is_blocked = self.in_flight.contains(&subject) || self.in_flight.len() >= MAX_IN_FLIGHT;
        self.waiting.entry(subject.clone()).or_default().push_back(report);
        if is_blocked { None } else { self.start(subject) }
    }

    /// Completes the proposal of a subject. Returns the next report to propose, if any.
    pub(super) fn complete(&mut self, subject: &ReportSubject) -> Option<(ReportSubject, Operation)> {
        if self.in_flight.remove(subject) {
            self.count -= 1;
        }
        let next = if self.waiting.contains_key(subject) {
            Some(subject.clone())
        } else {
            self.waiting
                .keys()
                .find(|subject| !self.in_flight.contains(*subject))
                .cloned()
        };
        next.and_then(|subject| self.start(subject))
    }

    /// Returns true if all reports are decided.
    pub(super) fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns whether another frame may be read.
    pub(super) fn has_room(&self) -> bool {
        self.count < MAX_REPORTS
    }

    fn start(&mut self, subject: ReportSubject) -> Option<(ReportSubject, Operation)> {
        let waiting = self.waiting.get_mut(&subject)?;
        let report = waiting.pop_front();
        if waiting.is_empty() {
            self.waiting.remove(&subject);
        }
        let report = report?;
        self.in_flight.insert(subject.clone());
        Some((subject, report))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn session(name: &str) -> ReportSubject {
        ReportSubject::Session(SessionName::new(name).unwrap())
    }

    fn subject(started: Option<(ReportSubject, Operation)>) -> Option<ReportSubject> {
        started.map(|(subject, _)| subject)
    }

    #[test]
    fn each_subject_has_one_proposal_in_flight() {
        let mut queues = ReportQueues::default();
        let (a, b) = (session("a"), session("b"));
        assert_eq!(subject(queues.push(a.clone(), Operation::Prune)), Some(a.clone()));
        assert_eq!(subject(queues.push(a.clone(), Operation::Prune)), None);
        assert_eq!(subject(queues.push(b.clone(), Operation::Prune)), Some(b.clone()));
        assert_eq!(subject(queues.complete(&a)), Some(a.clone()));
        assert_eq!(subject(queues.complete(&a)), None);
        assert_eq!(subject(queues.complete(&b)), None);
    }

    #[test]
    fn subject_over_the_limit_starts_when_another_completes() {
        let mut queues = ReportQueues::default();
        for n in 0..MAX_IN_FLIGHT {
            assert!(queues.push(session(&format!("s{n}")), Operation::Prune).is_some());
        }
        let late = session("late");
        assert_eq!(subject(queues.push(late.clone(), Operation::Prune)), None);
        assert_eq!(subject(queues.complete(&session("s3"))), Some(late));
        assert!(queues.has_room());
        for _ in 0..MAX_REPORTS {
            queues.push(session("x"), Operation::Prune);
        }
        assert!(!queues.has_room());
    }
}
