//! Synchronizes sessions with their agent when it connects or disconnects.
//!
//! Commands need no reconciliation: those of an earlier connection are sent again (`State::deliverable`), and the agent
//! recognizes duplicates. Sessions that both sides know are adopted. Sessions that the agent has lost are started
//! again, unless they run once; an exclusive one first waits for the expiry of the host lease. Sessions that only the agent knows are stopped.

use std::collections::BTreeMap;
use std::sync::Arc;

use regent_faults::Fault;
use regent_types::session::SessionState as StateKind;
use regent_types::{AgentId, CommandId};

use super::hosts::{self, sessions_in};
use super::lifecycle::{self, StartCause, update};
use super::reported::{ReportedSession, ReportedStart};
use super::reports::apply_report;
use super::strays::{Ids, is_foreign, stop_stray};
use super::{queue, sleep};
use crate::core::commands;
use crate::limits::{
    HIBERNATE_TIMEOUT_MS, SEND_TIMEOUT_MS, START_TIMEOUT_MS, STOP_TIMEOUT_MS, WAKE_TIMEOUT_MS,
};
use crate::record::{Action, AfterStop, Note, Session, SessionState};
use crate::state::State;
use crate::txn::Txn;

/// Called when a connection has become the leading one. Restarts deadlines, and reconciles the sessions if the agent
/// has reported them.
pub(crate) fn agent_connected(
    txn: &mut Txn<'_>,
    agent: &AgentId,
    reports: Option<&[ReportedSession]>,
    seed: &CommandId,
) {
    if regent_faults::seeded(Fault::PendingCommandsLost) {
        for command in txn.state().queue(agent).cloned().collect::<Vec<_>>() {
            commands::finish(txn, &command, commands::cancelled(txn, "lost"));
        }
    }

    let mut ids = Ids::new(seed.clone());
    let waiting = match reports {
        Some(_) if regent_faults::seeded(Fault::SessionsNotAdopted) => {
            apply_reports(txn, agent, &[], &mut ids)
        }
        Some(reports) => apply_reports(txn, agent, reports, &mut ids),
        None => sessions_in(txn, agent, StateKind::is_transitional),
    };
    for session in waiting {
        // Read the session again, because the reconciliation may have changed it.
        if let Some(session) = txn.state().session(&session.name).cloned() {
            restart_deadline(txn, &session);
        }
    }
}

/// Differences between the live sessions of an agent and its reports. Both lists are sorted by name.
struct Differences<'a> {
    mismatches: Vec<Mismatch<'a>>,
    /// Reports with a name that no live session of the agent has.
    strays: Vec<&'a ReportedSession>,
}

/// A live session that its agent has not reported, or that the report may change.
struct Mismatch<'a> {
    session: Arc<Session>,
    /// Report with the same name. It can be about another start, or another session.
    report: Option<&'a ReportedSession>,
}

impl Mismatch<'_> {
    /// Returns true if the agent does not find an exclusive session that should be running under its host lease.
    fn is_missing_exclusive(&self, state: &State) -> bool {
        let session = &self.session;
        let is_reported = self.report.is_some_and(|report| is_current(session, report));
        session.state.has_program() && state.copy_holds_lease(session) && !is_reported
    }
}

/// Reconciles the sessions of an agent with its reports. Returns the sessions that may wait for the agent.
fn apply_reports(
    txn: &mut Txn<'_>,
    agent: &AgentId,
    reports: &[ReportedSession],
    ids: &mut Ids,
) -> Vec<Arc<Session>> {
    let state = txn.state();
    let Differences { mismatches, strays } = compare(state, agent, reports);

    // An exclusive session that the agent does not find may still run. Only the expiry of the host lease proves its end.
    if let Some(missing) = mismatches
        .iter()
        .find(|mismatch| mismatch.is_missing_exclusive(state))
        && !regent_faults::seeded(Fault::NotFoundTrusted)
    {
        let reason = format!(
            "agent {agent} no longer finds the exclusive session {}",
            missing.session.name
        );
        hosts::revoke_lease(txn, agent, &reason);
        // The revocation has taken the exclusive sessions from the agent, so compare again.
        return apply_reports(txn, agent, reports, ids);
    }

    // Stop strays first, because the starts below may need their names or homes.
    for stray in strays {
        stop_stray(txn, agent, stray, ids);
    }
    for Mismatch { session, report } in &mismatches {
        if let Some(report) = report
            && (is_foreign(session, report) || session.state.is_restoring())
        {
            stop_stray(txn, agent, report, ids);
        }
    }

    let mut waiting = Vec::new();
    for Mismatch { session, report } in mismatches {
        let report = report.filter(|report| is_current(&session, report));
        match report {
            Some(report) => adopt(txn, &session, report, ids),
            None => recover(txn, &session, agent, ids),
        }
        if report.is_none() || session.state.is_transitional() {
            waiting.push(session);
        }
    }
    waiting
}

/// Pairs the live sessions of an agent with its reports, in one pass over both in the order of their names.
fn compare<'a>(state: &State, agent: &AgentId, reports: &'a [ReportedSession]) -> Differences<'a> {
    let sorted: BTreeMap<_, _> = reports.iter().map(|report| (&report.name, report)).collect();
    let mut reports = sorted.into_values().peekable();
    let mut mismatches = Vec::new();
    let mut strays = Vec::new();
    for (name, summary) in state.summaries_of_agent(agent) {
        if summary.state.is_final() {
            continue;
        }
        while let Some(stray) = reports.next_if(|report| report.name < *name) {
            strays.push(stray);
        }
        let report = reports.next_if(|report| report.name == *name);
        let is_unchanged = report.is_some_and(|report| summary.matches(report));
        if !is_unchanged && let Some(session) = state.session(name).cloned() {
            mismatches.push(Mismatch { session, report });
        }
    }
    strays.extend(reports);
    Differences { mismatches, strays }
}

/// Pauses the deadlines of an agent's sessions while no connection leads it, and notes why.
pub(crate) fn agent_offline(txn: &mut Txn<'_>, agent: &AgentId) {
    let waiting = sessions_in(txn, agent, StateKind::is_transitional);
    for session in waiting.into_iter().filter(|session| !session.state.has_program()) {
        let note = lifecycle::offline_note(txn.state(), Some(agent));
        update(txn, &session, |session| {
            session.state.set_deadline(None);
            if note.is_some() {
                session.note = note;
            }
        });
    }
}

/// Returns true if the report is about the last start of the session, or about a later one with the same home. An agent has
/// such a start after a restore.
fn is_current(session: &Session, report: &ReportedSession) -> bool {
    match report.start {
        ReportedStart::Id(id) if id.revision > session.started => {
            id.session == session.id && report.home == session.home.id()
        }
        ReportedStart::Generation(number) if number > session.generation => true,
        start => start.is_last_of(session),
    }
}

/// Updates a session from the report.
fn adopt(txn: &mut Txn<'_>, session: &Arc<Session>, report: &ReportedSession, ids: &mut Ids) {
    let mut session = session.clone();
    let settled = matches!(
        session.state,
        SessionState::Running { .. } | SessionState::Hibernated { .. }
    );
    // After a restore from a backup, the agent can have a later start. Record it, or the report would count as stale.
    let is_later_start = settled && !report.start.is_last_of(&session);
    if is_later_start {
        session = update(txn, &session, |session| match report.start {
            ReportedStart::Id(id) => session.started = id.revision,
            ReportedStart::Generation(number) => session.generation = number,
            ReportedStart::Current => {}
        });
    }
    apply_report(txn, &session, report);
    if is_later_start && let Some(session) = txn.state().session(&session.name).cloned() {
        replace_unknown_start(txn, &session, ids);
    }
}

/// Ends a start from after the backup. An update may have given it room or rights of which the log knows nothing.
fn replace_unknown_start(txn: &mut Txn<'_>, session: &Session, ids: &mut Ids) {
    let reason = "reset to its settings in the backup from which the cluster was restored";
    let command = ids.next(txn);
    if session.state.sleep().is_some() {
        sleep::leave_agent(txn, session, command, reason);
    } else if session.state.has_program()
        && let Some(agent) = session.agent.clone()
    {
        lifecycle::moving(txn, session, agent, command, AfterStop::Start, reason);
    }
}

/// Handles a session that its agent should have but did not report.
fn recover(txn: &mut Txn<'_>, session: &Session, agent: &AgentId, ids: &mut Ids) {
    if session.options.runs_once() && session.state.keeps_program() {
        for action in [Action::HibernateSession, Action::WakeSession] {
            fail_command(txn, session, &action);
        }
        return lifecycle::vanished(txn, session.clone(), agent);
    }

    let mut start_again = |txn: &mut Txn<'_>, cause| {
        let id = ids.next(txn);
        lifecycle::start_generation(txn, session.clone(), agent.clone(), id, cause);
    };
    match session.state {
        SessionState::Running { .. } => start_again(txn, StartCause::Missing),
        SessionState::Hibernated { .. } | SessionState::Hibernating { .. } => {
            fail_command(txn, session, &Action::HibernateSession);
            let reason = format!("agent {agent} no longer has it: waking will start it again");
            lifecycle::unassign(txn, session.clone(), &reason);
        }
        SessionState::Waking { .. } => {
            // Without a wake command, a start command is queued already.
            if fail_command(txn, session, &Action::WakeSession) {
                start_again(txn, StartCause::MissingAtWake);
            }
        }
        // Their commands are sent again, or the agent should not have them.
        SessionState::Pending { .. }
        | SessionState::Starting { .. }
        | SessionState::Terminating { .. }
        | SessionState::Restarting { .. }
        | SessionState::Restoring { .. }
        | SessionState::Moving { .. }
        | SessionState::Terminated { .. }
        | SessionState::Failed { .. }
        | SessionState::Lost { .. } => {}
    }
}

/// Fails the open command with this action, because the agent no longer has the session. Returns false if there is
/// none.
fn fail_command(txn: &mut Txn<'_>, session: &Session, action: &Action) -> bool {
    let Some(command) = queue::open_command(txn.state(), session, action) else {
        return false;
    };
    let failure = commands::failure(txn, "the agent no longer has the session");
    commands::finish(txn, &command, failure);
    true
}

/// Restarts the deadline of a session after its agent has reconnected.
fn restart_deadline(txn: &mut Txn<'_>, session: &Session) {
    let ms = match session.state {
        SessionState::Pending { .. } => Some(SEND_TIMEOUT_MS),
        SessionState::Starting { .. } => Some(START_TIMEOUT_MS),
        SessionState::Hibernating { .. } => Some(HIBERNATE_TIMEOUT_MS),
        SessionState::Waking { .. } => Some(WAKE_TIMEOUT_MS),
        SessionState::Terminating { .. } | SessionState::Moving { .. } => Some(STOP_TIMEOUT_MS),
        SessionState::Restarting { .. }
        | SessionState::Restoring { .. }
        | SessionState::Hibernated { .. } => None,
        SessionState::Running { .. }
        | SessionState::Terminated { .. }
        | SessionState::Failed { .. }
        | SessionState::Lost { .. } => return,
    };
    let deadline = ms.and_then(|ms| lifecycle::deadline(txn, session.agent.as_ref(), ms));
    let has_offline_note = matches!(session.note.as_deref(), Some(Note::AgentOffline { .. }));
    if session.state.deadline() != deadline || has_offline_note {
        update(txn, session, |session| {
            session.state.set_deadline(deadline);
            if has_offline_note {
                session.note = None;
            }
        });
    }
}
