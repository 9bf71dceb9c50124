//! Summaries of sessions in the index by agent.
//!
//! An agent that reconnects reports all its sessions, and usually none of them has changed. Reading thousands of records
//! would delay all other operations, so reconciliation compares the reports with these summaries first.

use arcstr::ArcStr;
use regent_types::session::SessionState as StateKind;

use crate::operation::{ReportedSession, ReportedState};
use crate::record::Session;

/// Fields of a session that its agent reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SessionSummary {
    pub(crate) state: StateKind,
    generation: u64,
    url: Option<ArcStr>,
}

impl SessionSummary {
    pub(crate) fn of(session: &Session) -> Self {
        Self {
            state: session.state.kind(),
            generation: session.generation,
            url: session.url.clone(),
        }
    }

    /// Returns true if the session is running or hibernated, and the report would not change it.
    pub(crate) fn matches(&self, report: &ReportedSession) -> bool {
        let ReportedSession {
            name: _,
            state,
            generation,
            reason,
            url,
            metadata,
        } = report;
        let state = match state {
            ReportedState::Running => StateKind::Running,
            ReportedState::Hibernated => StateKind::Hibernated,
            ReportedState::Starting | ReportedState::Exited | ReportedState::Failed => return false,
        };
        state == self.state
            && reason.is_empty()
            && metadata.is_empty()
            && *generation == Some(self.generation)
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
            url: Some("http://a".into()),
        };
        let same = ReportedSession {
            name: "web".parse().unwrap(),
            state: ReportedState::Running,
            generation: Some(2),
            reason: String::new(),
            url: Some("http://a".to_owned()),
            metadata: String::new(),
        };
        assert!(summary.matches(&same));
        let changes: [fn(&mut ReportedSession); 7] = [
            |report| report.state = ReportedState::Hibernated,
            |report| report.state = ReportedState::Failed,
            |report| report.generation = Some(1),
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
