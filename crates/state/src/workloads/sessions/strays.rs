//! Stops programs that an agent reports but should not have, when it connects or later.

use regent_types::{AgentId, CommandId};

use super::reported::{ReportedSession, ReportedStart, ReportedState};
use super::{lifecycle, placement};
use crate::core::commands::{self, NewCommand};
use crate::limits::MAX_QUEUE;
use crate::record::{Action, Session, SessionState};
use crate::state::State;
use crate::txn::Txn;
use crate::workloads::homes;

/// Stops a live program that an agent reports while it is connected, unless the agent should have a session of that name.
/// Returns true if the program is such a stray.
pub(super) fn stop_if_stray(txn: &mut Txn<'_>, agent: &AgentId, report: &ReportedSession) -> bool {
    let is_live = matches!(report.state, ReportedState::Running | ReportedState::Hibernated);
    let is_expected = txn.state().session(&report.name).is_some_and(|session| {
        session.agent.as_ref() == Some(agent)
            && !session.state.is_final()
            && !session.state.is_restoring()
            && !is_foreign(session, report)
    });
    let is_stray = is_live && !is_expected && matches!(report.start, ReportedStart::Id(_));
    if is_stray {
        let seed = commands::derived_id(txn);
        stop_stray(txn, agent, report, &mut Ids::new(seed));
    }
    is_stray
}

/// Stops a session that the agent reports but should not have: it has ended, is unknown, or belongs to another agent.
/// The stop deletes no home. Does nothing if it is already queued, or if only the log of an ended session remains.
pub(super) fn stop_stray(txn: &mut Txn<'_>, agent: &AgentId, report: &ReportedSession, ids: &mut Ids) {
    let runs = match report.state {
        ReportedState::Starting | ReportedState::Running | ReportedState::Hibernated => true,
        ReportedState::Exited | ReportedState::Failed => false,
    };
    let state = txn.state();
    let session = state
        .session(&report.name)
        .filter(|session| !is_foreign(session, report))
        .cloned();
    if let Some(session) = &session {
        if can_keep_running(state, session, agent, report) {
            let mut session = session.with_details(report.url.as_deref(), None);
            session.agent = Some(agent.clone());
            return lifecycle::running(txn, session, "", report.waits_for.as_deref());
        }
        if !runs && !session.is_deleted {
            let is_lost_here = matches!(session.state, SessionState::Lost { command: None, .. })
                && session.agent.as_ref() == Some(agent);
            if let Some(exit) = report.exit
                && is_lost_here
                && session.options.runs_once()
                && report.start.is_last_of(session)
            {
                lifecycle::exited_while_lost(txn, Session::clone(session), exit, &report.reason);
            }
            return;
        }
    }

    // The seed is a placeholder. The command takes an id only if it is queued.
    let mut stop = NewCommand::new(
        ids.seed.clone(),
        agent.clone(),
        Some(report.name.clone()),
        Action::StopSession,
    );
    stop.start = session.map_or_default(|session| session.start());
    match report.start {
        ReportedStart::Id(id) => stop.start = id,
        ReportedStart::Generation(number) => stop.generation = number,
        ReportedStart::Current => {}
    }
    let is_queued = state.commands_named(&report.name).any(|command| {
        let is_stop = command.agent == *agent && command.action == Action::StopSession;
        is_stop && command.start >= stop.start && !command.state.is_final()
    });
    // If the queue is full, the session is stopped after a later connect.
    if !is_queued && state.queued(agent) < MAX_QUEUE {
        stop.id = ids.next(txn);
        commands::queue(txn, stop);
        homes::defer_removals(txn, agent, &report.name);
    }
}

/// Returns true if a session that has left an agent, and has found no other one, can take back the program that still runs there.
fn can_keep_running(state: &State, session: &Session, agent: &AgentId, report: &ReportedSession) -> bool {
    let waits_after_leaving = session.is_queued() && session.restarted;
    if !waits_after_leaving || session.options.is_exclusive() {
        return false;
    }
    let runs_last_start = report.state == ReportedState::Running && report.start.is_last_of(session);
    let has_command = state.head_of_line(agent, Some(&report.name)).is_some();
    let has_files = state
        .saves_of_session(session)
        .is_none_or(|saves| saves.is_ready_on(agent) && !saves.is_final());
    runs_last_start && has_files && !has_command && placement::fits(state, session, agent)
}

/// Returns true if the report is about another session of the same name.
pub(super) fn is_foreign(session: &Session, report: &ReportedSession) -> bool {
    matches!(report.start, ReportedStart::Id(id) if id.session != session.id)
}

/// Generates ids for commands that reconciliation creates: the seed with a number. Falls back to a derived id if that
/// is too long or in use.
#[derive(Debug)]
pub(super) struct Ids {
    seed: CommandId,
    next: u32,
}

impl Ids {
    pub(super) fn new(seed: CommandId) -> Self {
        Self { seed, next: 0 }
    }

    pub(super) fn next(&mut self, txn: &mut Txn<'_>) -> CommandId {
        let id = CommandId::new(format!("{}-{}", self.seed, self.next)).ok();
        self.next += 1;
        id.filter(|id| txn.state().command(id).is_none())
            .unwrap_or_else(|| commands::derived_id(txn))
    }
}
