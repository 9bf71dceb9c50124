//! Synchronizes sessions with their agent when it connects or disconnects.
//!
//! Commands need no reconciliation: those of an earlier connection are sent again (`State::deliverable`), and the agent
//! recognizes duplicates. Sessions that both sides know are adopted. Sessions that the agent has lost are started
//! again. Sessions that only the agent knows are stopped.

use std::collections::BTreeMap;
use std::iter;
use std::sync::Arc;

use regent_types::session::SessionState as StateKind;
use regent_types::{AgentId, CommandId, SessionName};

use super::lifecycle::{self, StartCause, update};
use super::reported::{ReportedSession, ReportedState};
use super::reports::apply_report;
use crate::commands::{self, NewCommand};
use crate::limits::{
    HIBERNATE_TIMEOUT_MS, MAX_QUEUE, SEND_TIMEOUT_MS, START_TIMEOUT_MS, STOP_TIMEOUT_MS, WAKE_TIMEOUT_MS,
};
use crate::record::{Action, Note, Session, SessionState};
use crate::store::txn::Txn;

/// Called when a connection has become the leading one. Restarts deadlines, and reconciles the sessions if the agent
/// has reported them.
pub(crate) fn agent_connected(
    txn: &mut Txn<'_>,
    agent: &AgentId,
    reports: Option<&[ReportedSession]>,
    seed: &CommandId,
) {
    let mut ids = Ids {
        seed: seed.clone(),
        next: 0,
    };
    let waiting = match reports {
        Some(reports) => apply_reports(txn, agent, reports, &mut ids),
        None => sessions_in(txn, agent, StateKind::is_transitional),
    };
    for session in waiting {
        if let Some(session) = txn.state().session(&session.name).cloned() {
            restart_deadline(txn, &session);
        }
    }
}

/// Reconciles the sessions of an agent with its reports. Returns the sessions that may wait for the agent.
fn apply_reports(
    txn: &mut Txn<'_>,
    agent: &AgentId,
    reports: &[ReportedSession],
    ids: &mut Ids,
) -> Vec<Arc<Session>> {
    let sorted: BTreeMap<_, _> = reports.iter().map(|report| (&report.name, report)).collect();
    let mut reports = sorted.into_values().peekable();
    let (mut differing, mut strays) = (Vec::new(), Vec::new());
    let state = txn.state();
    // Both sequences are sorted by name.
    for (name, summary) in state.summaries_of_agent(agent) {
        if summary.state.is_final() {
            continue;
        }
        strays.extend(iter::from_fn(|| reports.next_if(|report| report.name < *name)));
        let report = reports.next_if(|report| report.name == *name);
        if !report.is_some_and(|report| summary.matches(report)) {
            differing.extend(state.session(name).map(|session| (session.clone(), report)));
        }
    }
    let mut waiting = Vec::new();
    for (session, report) in differing {
        let report = report.filter(|report| is_current(&session, report));
        match report {
            Some(report) => adopt(txn, &session, report),
            None => recover(txn, &session, agent, ids),
        }
        if report.is_none() || session.state.is_transitional() {
            waiting.push(session);
        }
    }
    for stray in strays.into_iter().chain(reports) {
        stop_stray(txn, agent, stray, ids);
    }
    waiting
}

/// Pauses the deadlines of an agent's sessions while no connection leads it, and notes why.
pub(crate) fn agent_offline(txn: &mut Txn<'_>, agent: &AgentId) {
    for session in sessions_in(txn, agent, StateKind::is_transitional) {
        let note = lifecycle::offline_note(txn.state(), Some(agent));
        update(txn, &session, |session| {
            session.state.set_deadline(None);
            if note.is_some() {
                session.note = note;
            }
        });
    }
}

/// Generates ids for commands that reconciliation creates: the seed with a number. Falls back to a derived id if that
/// is too long or in use.
#[derive(Debug)]
struct Ids {
    seed: CommandId,
    next: u32,
}

impl Ids {
    fn next(&mut self, txn: &mut Txn<'_>) -> CommandId {
        let id = CommandId::new(format!("{}-{}", self.seed, self.next)).ok();
        self.next += 1;
        id.filter(|id| txn.state().command(id).is_none())
            .unwrap_or_else(|| commands::derived_id(txn))
    }
}

/// Returns the sessions of an agent whose state satisfies `is_wanted`.
pub(super) fn sessions_in(
    txn: &Txn<'_>,
    agent: &AgentId,
    is_wanted: fn(StateKind) -> bool,
) -> Vec<Arc<Session>> {
    let state = txn.state();
    state
        .summaries_of_agent(agent)
        .filter(|(_, summary)| is_wanted(summary.state))
        .filter_map(|(name, _)| state.session(name).cloned())
        .collect()
}

/// Returns true if the report is about the current generation of the session, or a later one.
fn is_current(session: &Session, report: &ReportedSession) -> bool {
    report
        .generation
        .is_none_or(|generation| generation >= session.generation)
}

/// Updates a session from the report. After a restore from a backup, the agent may report a later generation than the
/// state knows.
fn adopt(txn: &mut Txn<'_>, session: &Arc<Session>, report: &ReportedSession) {
    let mut session = session.clone();
    let settled = matches!(
        session.state,
        SessionState::Running { .. } | SessionState::Hibernated { .. }
    );
    if let Some(generation) = report
        .generation
        .filter(|generation| settled && *generation > session.generation)
    {
        session = update(txn, &session, |session| session.generation = generation);
    }
    apply_report(txn, &session, report);
}

/// Handles a session that its agent should have but did not report.
fn recover(txn: &mut Txn<'_>, session: &Session, agent: &AgentId, ids: &mut Ids) {
    let mut start_again = |txn: &mut Txn<'_>, cause| {
        let id = ids.next(txn);
        lifecycle::start_generation(txn, session.clone(), agent.clone(), id, cause);
    };
    match session.state {
        SessionState::Running { .. } => start_again(txn, StartCause::Missing),
        SessionState::Hibernated { needs_restart: false } => {
            lifecycle::hibernated_and_missing(txn, session.clone(), agent);
        }
        SessionState::Hibernating { .. } => {
            fail_command(txn, session, &Action::HibernateSession);
            lifecycle::hibernated_and_missing(txn, session.clone(), agent);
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
        | SessionState::Moving { .. }
        | SessionState::Hibernated { .. }
        | SessionState::Terminated { .. }
        | SessionState::Failed { .. }
        | SessionState::Lost { .. } => {}
    }
}

/// Fails the open command with this action, because the agent no longer has the session. Returns false if there is
/// none.
fn fail_command(txn: &mut Txn<'_>, session: &Session, action: &Action) -> bool {
    let Some(command) = commands::open_command(txn.state(), &session.name, action) else {
        return false;
    };
    let failure = commands::failure(txn, "the agent no longer has the session");
    commands::finish(txn, &command, failure);
    true
}

/// Stops a session that the agent reports but should not have: it has ended, is unknown, or belongs to another agent.
/// Does nothing if a stop command is already queued, or if only files remain that are still wanted.
fn stop_stray(txn: &mut Txn<'_>, agent: &AgentId, report: &ReportedSession, ids: &mut Ids) {
    let runs = match report.state {
        ReportedState::Starting | ReportedState::Running | ReportedState::Hibernated => true,
        ReportedState::Exited | ReportedState::Failed => false,
    };
    // After a restore, a session that waits for its agent must start above the generation that this agent has.
    let waiting = txn
        .state()
        .session(&report.name)
        .filter(|session| session.is_queued())
        .cloned();
    if let Some((session, generation)) = waiting.zip(report.generation)
        && generation > session.generation
        && session.host_grant().is_some_and(|grant| grant.agent == *agent)
    {
        update(txn, &session, |session| session.generation = generation);
    }
    // If the queue is full, the session is stopped after a later connect.
    let is_full = txn.state().queued(agent) >= MAX_QUEUE;
    let session = txn.state().session(&report.name);
    let files_are_wanted = session.is_some_and(|session| session.has_files() || !session.state.is_ending());
    if (!runs && files_are_wanted) || is_full || stop_is_queued(txn, agent, &report.name) {
        return;
    }
    let id = ids.next(txn);
    commands::queue(
        txn,
        NewCommand {
            id,
            agent: agent.clone(),
            session: Some(report.name.clone()),
            generation: report.generation.unwrap_or(0),
            action: Action::StopSession,
            payload: String::new(),
            expires_at: None,
        },
    );
}

fn stop_is_queued(txn: &Txn<'_>, agent: &AgentId, session: &SessionName) -> bool {
    txn.state().session_commands(session).any(|command| {
        command.agent == *agent && command.action == Action::StopSession && !command.state.is_final()
    })
}

/// Restarts the deadline of a session after its agent has reconnected.
fn restart_deadline(txn: &mut Txn<'_>, session: &Session) {
    let ms = match session.state {
        SessionState::Pending { .. } => SEND_TIMEOUT_MS,
        SessionState::Starting { .. } => START_TIMEOUT_MS,
        SessionState::Hibernating { .. } => HIBERNATE_TIMEOUT_MS,
        SessionState::Waking { .. } => WAKE_TIMEOUT_MS,
        SessionState::Terminating { .. } | SessionState::Moving { .. } => STOP_TIMEOUT_MS,
        SessionState::Running { .. }
        | SessionState::Hibernated { .. }
        | SessionState::Terminated { .. }
        | SessionState::Failed { .. }
        | SessionState::Restarting { .. }
        | SessionState::Lost { .. } => return,
    };
    let deadline = lifecycle::deadline(txn, session.agent.as_ref(), ms);
    let waited = matches!(session.note.as_deref(), Some(Note::AgentOffline { .. }));
    if session.state.deadline() != deadline || waited {
        update(txn, session, |session| {
            session.state.set_deadline(deadline);
            if waited {
                session.note = None;
            }
        });
    }
}
