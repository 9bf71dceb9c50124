//! Applies unsolicited reports of an agent about a session.
//!
//! Reports count only if they come from the agent's leading connection and are about the current start. While a
//! session waits for a command, only the command's outcome changes its state; a report can add a URL and a reason. A program
//! that the agent should not have is stopped. A program that has become ready stays so until it starts again, or until its
//! platform interrupts it.

use regent_types::{AgentId, Epoch};
use serde::{Deserialize, Serialize};

use super::reported::{ReportedSession, ReportedState};
use super::{lifecycle, sleep, strays};
use crate::limits::cut;
use crate::outcome::{Applied, Outcome};
use crate::policy::Permission;
use crate::record::{Note, Session, SessionState};
use crate::store::tables::EventKind;
use crate::txn::Txn;

/// Arguments of [`Operation::ReportSession`](crate::Operation::ReportSession).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names and types of most fields say everything")]
pub struct ReportSession {
    pub agent: AgentId,
    /// Epoch of the reporting connection.
    pub epoch: Epoch,
    pub session: ReportedSession,
}

/// Takes a report, unless it is out of date.
pub(crate) fn report(txn: &mut Txn<'_>, op: &ReportSession) -> Applied {
    txn.authorize(Permission::ActAsCluster)?;
    txn.state().require_led_by(&op.agent, op.epoch)?;
    if strays::stop_if_stray(txn, &op.agent, &op.session) {
        return Ok(Outcome::Done);
    }
    let Some(session) = txn
        .state()
        .session(&op.session.name)
        .filter(|session| session.agent.as_ref() == Some(&op.agent))
        .cloned()
    else {
        return Ok(Outcome::Stale);
    };
    if !apply_report(txn, &session, &op.session) {
        return Ok(Outcome::Stale);
    }
    Ok(txn.state().require::<Session>(&op.session.name)?.clone().into())
}

/// Updates the session from a report. Returns false if nothing changed.
pub(crate) fn apply_report(txn: &mut Txn<'_>, session: &Session, report: &ReportedSession) -> bool {
    if !report.start.is_last_of(session) {
        return false;
    }
    let with_details = || session.with_details(report.url.as_deref(), Some(&report.metadata));
    match (report.state, &session.state) {
        // Ended, or decided by a stop command, or about to start.
        (
            _,
            SessionState::Terminated { .. }
            | SessionState::Failed { .. }
            | SessionState::Lost { .. }
            | SessionState::Terminating { .. }
            | SessionState::Moving { .. }
            | SessionState::Restarting { .. }
            | SessionState::Restoring { .. }
            | SessionState::Pending { .. },
        ) => false,
        (ReportedState::Exited | ReportedState::Failed, _) => {
            let failed = report.state == ReportedState::Failed;
            let (session, default) = if failed {
                (with_details(), "exited with an error")
            } else {
                (session.clone(), "exited with code 0")
            };
            let reason = if report.reason.is_empty() {
                default
            } else {
                &report.reason
            };
            lifecycle::exited(txn, session, Some(report), reason);
            true
        }
        (ReportedState::Running, SessionState::Hibernated { .. }) => {
            lifecycle::running(
                txn,
                with_details(),
                "running according to its agent",
                report.waits_for.as_deref(),
            );
            true
        }
        (ReportedState::Running, SessionState::Running { is_ready: false, .. }) if report.is_ready => {
            lifecycle::running(txn, with_details(), &session.reason, None);
            true
        }
        (ReportedState::Starting, SessionState::Running { .. }) if report.waits_for.is_some() => {
            lifecycle::interrupted(
                txn,
                with_details(),
                report.waits_for.as_deref().unwrap_or_default(),
            );
            true
        }
        // Each run of a waiting command ends with its condition, so its progress adds nothing.
        (ReportedState::Starting, _) if session.waits_for_platform() => false,
        (ReportedState::Hibernated, SessionState::Running { .. }) => {
            sleep::confirm(txn, with_details(), "hibernated according to its agent");
            true
        }
        (
            ReportedState::Starting | ReportedState::Running | ReportedState::Hibernated,
            SessionState::Starting { .. }
            | SessionState::Running { .. }
            | SessionState::Hibernating { .. }
            | SessionState::Hibernated { .. }
            | SessionState::Waking { .. },
        ) => {
            let mut next = with_details();
            // An agent with nothing to explain sends no reason; the previous one stays.
            let has_reason = !report.reason.is_empty();
            let is_starting = matches!(
                session.state,
                SessionState::Starting { .. } | SessionState::Waking { .. }
            );
            let is_progress = has_reason && is_starting && report.state == ReportedState::Starting;
            if is_progress && session.restarted {
                // Users must still learn why it started again, and from which save.
                next.note = Some(Box::new(Note::NotReady(as_condition(&report.reason))));
            } else if has_reason {
                next.reason = cut(report.reason.clone()).into();
                next.note.take_if(|note| !matches!(**note, Note::NotReady(_)));
                next.restarted = false;
            }
            if let (Some(condition), SessionState::Running { is_ready: false, .. }) =
                (&report.waits_for, &session.state)
            {
                next.note = Some(Box::new(Note::NotReady(cut(condition.clone()))));
            }
            let is_changed = next != *session;
            if is_changed {
                txn.put(EventKind::SessionUpdated, next);
            }
            is_changed
        }
    }
}

/// Returns the progress of a start in words that complete "waiting for".
fn as_condition(progress: &str) -> String {
    match progress.strip_prefix("waiting for ") {
        Some(condition) => cut(condition.to_owned()),
        None => cut(format!("its agent: {progress}")),
    }
}
