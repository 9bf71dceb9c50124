//! Applies unsolicited reports of an agent about a session.
//!
//! Reports count only if they come from the agent's leading connection and are about the current generation. While a
//! session waits for a command, only the command's outcome changes its state; a report can add a URL and a reason.

use super::{enter, enter_with, or_default, update_details};
use crate::event::EventKind;
use crate::level::SESSION_ACCESS_LEVEL;
use crate::limits::cut;
use crate::operation::{ReportSession, ReportedSession, ReportedState};
use crate::outcome::{Applied, Outcome, Rejection};
use crate::record::{Session, SessionState};
use crate::txn::Txn;

/// Takes a report, unless it is out of date.
pub(crate) fn report(txn: &mut Txn<'_>, op: &ReportSession) -> Applied {
    txn.actor.require_node()?;
    let leads = txn
        .state()
        .agent(&op.agent)
        .and_then(|agent| agent.leading())
        .is_some_and(|c| c.epoch == op.epoch);
    if !leads {
        return Err(Rejection::Superseded);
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
    Ok(Outcome::Session(super::get(txn.state(), &op.session.name)?))
}

/// Updates the session from a report. Returns false if nothing changed.
pub(crate) fn apply_report(txn: &mut Txn<'_>, session: &Session, report: &ReportedSession) -> bool {
    if report
        .generation
        .is_some_and(|generation| generation != session.generation)
    {
        return false;
    }
    match (report.state, &session.state) {
        // Ended, or decided by the stop command, or not sent to the agent yet.
        (
            _,
            SessionState::Terminated { .. }
            | SessionState::Failed { .. }
            | SessionState::Lost { .. }
            | SessionState::Terminating { .. }
            | SessionState::Pending { .. },
        ) => false,
        (ReportedState::Exited, _) => {
            let terminated = SessionState::Terminated {
                at: txn.now(),
                command: None,
            };
            enter(
                txn,
                session,
                terminated,
                or_default(&report.reason, "exited with code 0"),
            );
            true
        }
        (ReportedState::Failed, _) => {
            let failed = SessionState::Failed { at: txn.now() };
            let reason = or_default(&report.reason, "exited with an error");
            let keeps_output = txn.state().feature_level() >= SESSION_ACCESS_LEVEL;
            enter_with(txn, session, failed, reason, |session| {
                if keeps_output {
                    update_details(session, None, Some(&report.metadata));
                }
            });
            true
        }
        (ReportedState::Running, SessionState::Hibernated { .. }) => {
            let running = SessionState::Running { since: txn.now() };
            enter_with(
                txn,
                session,
                running,
                "running according to its agent",
                |session| {
                    details(session, report);
                },
            );
            true
        }
        (ReportedState::Hibernated, SessionState::Running { .. }) => {
            let hibernated = SessionState::Hibernated { needs_restart: false };
            enter_with(
                txn,
                session,
                hibernated,
                "hibernated according to its agent",
                |session| {
                    details(session, report);
                },
            );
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
            let mut next = session.clone();
            details(&mut next, report);
            // An agent with nothing to explain sends no reason; the previous one stays.
            if !report.reason.is_empty() {
                next.reason = cut(report.reason.clone()).into();
                next.note = None;
                next.restarted = false;
            }
            let is_changed = next != *session;
            if is_changed {
                txn.put_session(EventKind::SessionUpdated, next);
            }
            is_changed
        }
    }
}

fn details(session: &mut Session, report: &ReportedSession) {
    update_details(session, report.url.as_deref(), Some(&report.metadata));
}
