//! Sessions as their agents report them, and summaries to compare the reports with.

use arcstr::ArcStr;
use regent_types::session::SessionState as StateKind;
use regent_types::{HomeId, Revision, SessionName, StartId};
use serde::{Deserialize, Serialize};

use crate::record::{Exit, Session};
use crate::store::index::SessionSummary;

/// A session as its agent reports it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names and types of most fields say everything")]
pub struct ReportedSession {
    pub name: SessionName,
    pub state: ReportedState,
    pub start: ReportedStart,
    /// Explanation for users.
    pub reason: String,
    /// Address of the session.
    pub url: Option<String>,
    /// JSON text; may be empty.
    pub metadata: String,
    /// End of the program.
    pub exit: Option<Exit>,
    /// Last lines of the output of a program that failed.
    pub last_output: Option<ArcStr>,
    /// Home of the start.
    pub home: Option<HomeId>,
    /// The program has become ready.
    pub is_ready: bool,
    /// Condition that keeps the program from being ready.
    pub waits_for: Option<String>,
}

/// Start that a report is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReportedStart {
    /// The start with this id.
    Id(StartId),
    /// The start with this number, for agents that know no ids.
    Generation(u32),
    /// The current start: agents of `StreamSpace` report neither.
    Current,
}

impl ReportedStart {
    /// Returns true if this is the last start of the session.
    pub(crate) fn is_last_of(self, session: &Session) -> bool {
        self.is(session.started, session.generation)
    }

    /// A revision identifies a start among those of one name.
    fn is(self, started: Revision, generation: u32) -> bool {
        match self {
            Self::Id(id) => id.revision == started,
            Self::Generation(number) => number == generation,
            Self::Current => true,
        }
    }
}

/// State of a session as its agent sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names and types of most fields say everything")]
pub enum ReportedState {
    Starting,
    Running,
    Hibernated,
    /// Exited successfully.
    Exited,
    /// Exited with an error.
    Failed,
}

impl SessionSummary {
    /// Returns true if the session is running or hibernated, and the report would not change it.
    pub(crate) fn matches(&self, report: &ReportedSession) -> bool {
        let ReportedSession {
            name: _,
            state,
            start,
            reason,
            url,
            metadata,
            exit,
            last_output: _,
            home: _,
            is_ready: _,
            waits_for: _,
        } = report;
        let state = match state {
            ReportedState::Running => StateKind::Running,
            ReportedState::Hibernated => StateKind::Hibernated,
            ReportedState::Starting | ReportedState::Exited | ReportedState::Failed => return false,
        };
        state == self.state
            && reason.is_empty()
            && metadata.is_empty()
            && exit.is_none()
            && start.is(self.started, self.generation)
            && url.as_deref() == self.url.as_deref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_with_any_difference_does_not_match() {
        let summary = SessionSummary {
            state: StateKind::Running,
            generation: 2,
            started: Revision(9),
            url: Some("http://a".into()),
        };
        let same = ReportedSession {
            name: "web".parse().unwrap(),
            state: ReportedState::Running,
            start: ReportedStart::Generation(2),
            reason: String::new(),
            url: Some("http://a".to_owned()),
            metadata: String::new(),
            exit: None,
            last_output: None,
            home: None,
            is_ready: false,
            waits_for: None,
        };
        assert!(summary.matches(&same));
        let changes: [fn(&mut ReportedSession); 7] = [
            |report| report.state = ReportedState::Hibernated,
            |report| report.state = ReportedState::Failed,
            |report| report.start = ReportedStart::Id(StartId::default()),
            |report| report.url = Some("http://b".to_owned()),
            |report| report.url = Some(String::new()),
            |report| report.reason.push_str("slow"),
            |report| report.metadata.push_str("{}"),
        ];
        for change in changes {
            let mut report = same.clone();
            change(&mut report);
            assert!(!summary.matches(&report), "{report:?}");
        }
    }
}
