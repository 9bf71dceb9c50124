//! Moves saved homes between agents, and starts the sessions that wait for them.
//!
//! [`next_step`] is the only rule, for drains, lost machines, reverts and repairs alike. It reads only the current state. The
//! result of a job applies it in the same entry, and the leader's timer applies it after all other changes.
//!
//! Invariant: a home changes its agent only while no session uses it, or while its session waits for it.

use std::sync::Arc;

use regent_types::{AgentId, HomeId};

use super::lifecycle::{self, StartCause};
use super::placement::{self, Demand};
use crate::commands;
use crate::homes::claim::Claim;
use crate::homes::saves::{SavedHome, moves, snapshots};
use crate::limits::MOVE_BACKOFF_MS;
use crate::outcome::{Applied, Outcome};
use crate::policy::Permission;
use crate::record::{HomeState, MovePhase, Save, Session, SessionState};
use crate::state::State;
use crate::store::txn::Txn;

/// More steps than can follow each other without a job in between.
const MAX_STEPS: usize = 8;

pub(crate) enum Step {
    Revert,
    /// Frees the disk space of a home in the trash.
    DropFolder,
    /// Continues from an earlier save, because the current one is lost.
    Substitute(Save),
    /// Chooses another target, or none.
    Aim(Option<AgentId>),
    HandOver(AgentId),
    /// Starts the session on the writer. Contains the error that ends its move.
    Start(Arc<Session>, Option<String>),
    /// Places the session again, because its files cannot arrive for this reason.
    Place(Arc<Session>, String),
}

/// Applies all steps that a home can take now.
pub(crate) fn review(txn: &mut Txn<'_>, id: HomeId) -> Applied {
    txn.authorize(Permission::ActAsCluster)?;
    settle(txn, id);
    Ok(Outcome::Done)
}

pub(crate) fn settle(txn: &mut Txn<'_>, id: HomeId) {
    for _ in 0..MAX_STEPS {
        let Some(home) = txn.state().saved_home(id) else {
            return;
        };
        match next_step(txn.state(), &home) {
            None => return,
            Some(Step::Revert) => snapshots::revert(txn, &home.saves),
            Some(Step::Substitute(save)) => moves::use_substitute(txn, &home, save),
            Some(Step::DropFolder) => moves::drop_folder(txn, &home.saves),
            Some(Step::Aim(agent)) => moves::aim(txn, &home.saves, agent.as_ref()),
            Some(Step::HandOver(agent)) => moves::hand_over(txn, &home, &agent),
            Some(Step::Place(session, reason)) => lifecycle::move_away(txn, &session, &reason),
            Some(Step::Start(session, error)) => {
                let writer = home.saves.writer.clone();
                let command = commands::derived_id(txn);
                let reason = error.map_or(session.reason.to_string(), |error| {
                    moves::postpone(txn, &home.saves, MOVE_BACKOFF_MS);
                    format!("started with its unchanged files on agent {writer}, because {error}")
                });
                lifecycle::start_generation(
                    txn,
                    Session::clone(&session),
                    writer,
                    command,
                    StartCause::Restarted(&reason),
                );
            }
        }
    }
}

/// Returns the step that a home can take without waiting for an agent.
pub(crate) fn next_step(state: &State, home: &SavedHome) -> Option<Step> {
    let saves = &home.saves;
    let writer = &saves.writer;
    if state.is_waiting_for_stores(saves.id) {
        return None;
    }
    let waiting = home.session.as_ref().and_then(|session| match session.state {
        SessionState::Restoring { is_move } => Some((session, is_move)),
        _ => None,
    });
    let is_free = waiting.is_some() || home.session.is_none();
    if saves.requests.revert_to.is_some() && saves.is_final() && is_free {
        return Some(Step::Revert);
    }
    if home.record.is_trashed() && moves::can_drop_folder(state, saves) {
        return Some(Step::DropFolder);
    }
    if let Some((session, is_move)) = waiting {
        // Only for a session that waits. Until then, the lost store may still return.
        if saves.transfer.is_restoring()
            && let Some(save) = moves::substitute(state, saves)
        {
            return Some(Step::Substitute(save.clone()));
        }
        let error = saves.obstacle().cloned();
        let can_return = || {
            let is_drained = state
                .agent(writer)
                .is_some_and(|agent| agent.is_draining() && agent.is_online());
            let is_fenced = state.host_lease(writer).is_some_and(|lease| lease.is_revoked());
            (is_move && is_drained && !is_fenced) || placement::fits(state, session, writer)
        };
        if saves.is_ready_on(writer)
            && (session.agent.as_ref() == Some(writer) || (error.is_some() && can_return()))
        {
            return Some(Step::Start(session.clone(), error));
        }
        if saves.history.latest.is_none() && saves.is_final() {
            return Some(Step::Place(
                session.clone(),
                "its files were lost before their first save".to_owned(),
            ));
        }
        if let Some(error) = error
            && saves.transfer.failed_targets.last() == session.agent.as_ref()
            && next_agent(state, session).is_some_and(|next| session.agent != Some(next))
        {
            return Some(Step::Place(session.clone(), error));
        }
    }
    let wanted = wanted_target(state, home);
    if wanted.as_ref() != saves.target().map(|target| &target.agent) {
        return Some(Step::Aim(wanted));
    }
    match &saves.transfer.phase {
        MovePhase::Restored(target) if is_free && saves.is_final() => {
            Some(Step::HandOver(target.agent.clone()))
        }
        MovePhase::Idle | MovePhase::Restoring { .. } | MovePhase::Restored(_) => None,
    }
}

fn wanted_target(state: &State, home: &SavedHome) -> Option<AgentId> {
    let saves = &home.saves;
    let drained = state.agent(&saves.writer).filter(|agent| agent.is_draining());
    match &home.session {
        _ if !saves.is_enabled() || state.is_only_in_stores(&home.record) => None,
        Some(session) if session.state.is_restoring() => session.agent.clone(),
        // The drain chooses the first target, so that it moves only a few sessions at a time.
        Some(session) => {
            let must_move = drained?.drain_deadline().is_some() || session.options.is_movable();
            if !must_move || saves.target().is_none() || session.state.is_ending() {
                return None;
            }
            next_agent(state, session)
        }
        None => {
            let must_move = drained.is_some() || saves.is_abandoned || !saves.writer_has_files();
            (must_move && saves.is_final() && saves.history.latest.is_some())
                .then(|| placement::choose_for_home(state, home))?
        }
    }
}

fn next_agent(state: &State, session: &Session) -> Option<AgentId> {
    placement::choose(state, &Demand::moving(session, &Claim::of(state, session))).ok()
}

impl State {
    /// Returns the saved homes that still need an agent which is being drained. A home that no other agent can take only
    /// needs its last save.
    pub fn homes_to_drain(&self, agent: &AgentId) -> impl Iterator<Item = SavedHome> {
        self.saved_homes_on(agent).filter(move |home| {
            let saves = &home.saves;
            let stays = || saves.is_enabled() && (!saves.is_final() || wanted_target(self, home).is_some());
            saves.writer != *agent || self.is_job_due(home, agent) || stays()
        })
    }

    /// Returns the number of homes that only this agent has, and that no drain saves.
    pub fn unsaved_homes(&self, agent: &AgentId) -> usize {
        let recorded = self
            .homes_of_agent(agent)
            .filter(|home| home.storage.is_none() && home.state != HomeState::Deleting)
            .filter(|home| self.saves_of(home).is_none_or(|saves| !saves.is_enabled()));
        let unrecorded = self
            .sessions_of_agent(agent)
            .filter(|session| session.home.unrecorded_on() == Some(agent));
        recorded.count() + unrecorded.count()
    }
}
