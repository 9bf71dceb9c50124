//! Moves saved homes between agents, and starts the sessions that wait for them.
//!
//! [`next_step`] moves homes for drains, lost machines, reverts and repairs alike. It reads only the current state, and
//! [`settle`] applies its steps until the home has to wait for an agent. That happens in the entry that reports the result of a
//! job. After all other changes, the leader's timer proposes a [`review`].
//!
//! The *writer* is the agent that has the home, and the *target* is about to get it. A move usually takes three steps:
//!
//! 1. [`Step::SetTarget`]: the target begins to restore the saves of the writer.
//! 2. [`Step::HandOver`]: the target has the final save, and becomes the writer.
//! 3. [`Step::Start`]: the session, which has waited in the state `Restoring`, starts on the new writer.
//!
//! A home follows its session, and `hosts` decides when a session leaves an agent. So `hosts` chooses the first target in a drain.
//! If a target goes offline, nothing happens here until its host timeout ends, and `hosts` places the waiting session again.
//!
//! Invariant: a home changes its agent only while no session uses it, or while its session waits for it or sleeps without an agent.

use std::sync::Arc;

use regent_types::{AgentId, HomeId};

use super::lifecycle::{self, StartCause};
use super::placement::{self, Demand};
use crate::core::commands;
use crate::limits::MOVE_BACKOFF_MS;
use crate::outcome::{Applied, Outcome};
use crate::policy::Permission;
use crate::record::{HomeState, MovePhase, Save, Saves, Session, SessionState};
use crate::state::State;
use crate::txn::Txn;
use crate::workloads::homes::claim::Claim;
use crate::workloads::homes::saves::{SavedHome, moves, snapshots};

/// Bound of the loop in [`settle`]. A home takes fewer steps than this before it has to wait for a job.
const MAX_STEPS: usize = 8;

/// Change of a home or its session that needs no work by an agent first.
pub(crate) enum Step {
    /// Goes back to the save that a user has requested.
    Revert,
    /// Frees the disk space of a home in the trash.
    DropFolder,
    /// Continues from an earlier save, because the current one is lost.
    Substitute(Save),
    /// Drops the saves of a home, because no store has ever had their files.
    ForgetSaves,
    /// Chooses another target. `None` cancels the move.
    SetTarget(Option<AgentId>),
    /// Makes the target the writer.
    HandOver(AgentId),
    /// Starts the session on the writer. An `error` ends its move.
    Start {
        session: Arc<Session>,
        error: Option<String>,
    },
    /// Places the session again, because its files cannot arrive.
    Place { session: Arc<Session>, reason: String },
}

/// Runs [`settle`] for the leader's timer.
pub(crate) fn review(txn: &mut Txn<'_>, id: HomeId) -> Applied {
    txn.authorize(Permission::ActAsCluster)?;
    settle(txn, id);
    Ok(Outcome::Done)
}

/// Applies all steps that a home can take now.
pub(crate) fn settle(txn: &mut Txn<'_>, id: HomeId) {
    for _ in 0..MAX_STEPS {
        let Some(home) = txn.state().saved_home(id) else {
            return;
        };
        match next_step(txn.state(), &home) {
            None => return,
            Some(Step::Revert) => snapshots::revert(txn, &home.saves),
            Some(Step::Substitute(save)) => moves::use_substitute(txn, &home, save),
            Some(Step::ForgetSaves) => moves::forget_saves(txn, &home.saves),
            Some(Step::DropFolder) => moves::drop_folder(txn, &home.saves),
            Some(Step::SetTarget(agent)) => moves::aim(txn, &home.saves, agent.as_ref()),
            Some(Step::HandOver(agent)) => moves::hand_over(txn, &home, &agent),
            Some(Step::Place { session, reason }) => lifecycle::move_away(txn, &session, &reason),
            Some(Step::Start { session, error }) => start_on_writer(txn, &home, &session, error.as_deref()),
        }
    }
}

fn start_on_writer(txn: &mut Txn<'_>, home: &SavedHome, session: &Session, error: Option<&str>) {
    let writer = home.saves.writer.clone();
    let command = commands::derived_id(txn);
    let reason = if let Some(error) = error {
        // The move has failed. The backoff keeps a drain from stopping the program again at once.
        moves::postpone(txn, &home.saves, MOVE_BACKOFF_MS);
        format!("started with its unchanged files on agent {writer}, because {error}")
    } else {
        session.reason.to_string()
    };
    lifecycle::start_generation(
        txn,
        session.clone(),
        writer,
        command,
        StartCause::Restarted(&reason),
    );
}

/// Returns the step that a home can take without waiting for an agent.
pub(crate) fn next_step(state: &State, home: &SavedHome) -> Option<Step> {
    let saves = &home.saves;
    // After a restore from a backup, a store may have newer records of the home.
    if state.is_waiting_for_stores(saves.id) {
        return None;
    }

    let waiting = home
        .session
        .as_ref()
        .filter(|session| session.state.is_restoring());
    let is_unused = waiting.is_some() || home.placed_session().is_none();
    if saves.requests.revert_to.is_some() && saves.is_final() && is_unused {
        return Some(Step::Revert);
    }
    if home.record.is_trashed() && moves::can_drop_folder(state, saves) {
        return Some(Step::DropFolder);
    }
    // The save to restore is lost. While a store with it may still return, an earlier one replaces it only for a waiting session.
    let is_awaited = waiting.is_some() && saves.transfer.is_restoring();
    if (is_awaited || moves::are_all_stores_present(state, saves))
        && let Some(save) = moves::substitute(state, saves)
    {
        return Some(Step::Substitute(save.clone()));
    }
    if moves::has_only_manifest(state, saves) {
        return Some(Step::ForgetSaves);
    }
    if let Some(session) = waiting
        && let Some(step) = step_for_waiting(state, saves, session)
    {
        return Some(step);
    }

    let wanted = wanted_target(state, home);
    if wanted.as_ref() != saves.target().map(|target| &target.agent) {
        return Some(Step::SetTarget(wanted));
    }
    match &saves.transfer.phase {
        MovePhase::Restored(target) if is_unused && saves.is_final() => {
            Some(Step::HandOver(target.agent.clone()))
        }
        MovePhase::Idle | MovePhase::Restoring { .. } | MovePhase::Restored(_) => None,
    }
}

/// Returns the step for a session that waits for its home, or `None` if the move has to continue first.
fn step_for_waiting(state: &State, saves: &Saves, session: &Arc<Session>) -> Option<Step> {
    // The session starts if the home is on its agent. After a failed move, it returns to the writer's untouched files.
    let writer = &saves.writer;
    // Only a failed job of the writer or the target is an error. An agent that is offline reports none.
    let error = saves.obstacle().cloned();
    if saves.is_ready_on(writer) {
        let has_arrived = session.agent.as_ref() == Some(writer);
        if has_arrived || (error.is_some() && can_return(state, session, writer)) {
            return Some(Step::Start {
                session: session.clone(),
                error,
            });
        }
    }

    if let Some(reason) = placement::unsaved_files_keep_waiting(state, session, saves) {
        return Some(Step::Place {
            session: session.clone(),
            reason,
        });
    }
    if saves.history.latest.is_none() && saves.is_final() {
        return Some(Step::Place {
            session: session.clone(),
            reason: "its files were lost before their first save".to_owned(),
        });
    }

    // The restore has failed on the session's agent. The session stays there unless placement finds a different agent.
    if let Some(reason) = error
        && saves.transfer.failed_targets.last() == session.agent.as_ref()
        && next_agent(state, session).is_some_and(|next| session.agent != Some(next))
    {
        return Some(Step::Place {
            session: session.clone(),
            reason,
        });
    }
    None
}

/// Returns true if a session whose home cannot follow it may start on the writer instead.
fn can_return(state: &State, session: &Session, writer: &AgentId) -> bool {
    // Placement refuses a draining agent, but a session that is moving away may go back there.
    let is_move = matches!(session.state, SessionState::Restoring { is_move: true });
    let is_draining = state
        .agent(writer)
        .is_some_and(|agent| agent.is_draining() && agent.is_online());
    let is_revoked = state.host_lease(writer).is_some_and(|lease| lease.is_revoked());
    if is_move && is_draining && !is_revoked {
        return placement::has_room(state, session, writer);
    }
    placement::fits(state, session, writer)
}

/// Returns the agent that should get a home, or `None` if the home should not move now.
fn wanted_target(state: &State, home: &SavedHome) -> Option<AgentId> {
    let saves = &home.saves;
    if !saves.is_enabled() || state.is_only_in_stores(&home.record) {
        return None;
    }
    let draining_writer = state.agent(&saves.writer).filter(|agent| agent.is_draining());

    let Some(session) = home.placed_session() else {
        let must_move = draining_writer.is_some() || saves.is_abandoned || !saves.writer_has_files();
        let has_final_save = saves.is_final() && saves.history.latest.is_some();
        if must_move && has_final_save {
            return placement::choose_for_home(state, home);
        }
        return None;
    };
    if session.state.is_restoring() {
        return session.agent.clone();
    }

    // The home is in use, so only a drain moves it.
    let writer = draining_writer?;
    let must_move = writer.drain_deadline().is_some() || session.options.is_movable();
    if !must_move || session.state.is_ending() {
        return None;
    }
    // The drain chooses the first target, so that it moves only a few sessions at a time.
    let has_begun = saves.target().is_some();
    if has_begun {
        next_agent(state, session)
    } else {
        None
    }
}

/// Returns the agent on which the session would be placed if it moved now.
fn next_agent(state: &State, session: &Session) -> Option<AgentId> {
    placement::choose(state, &Demand::moving(session, &Claim::of(state, session))).ok()
}

impl State {
    /// Returns the saved homes that still need an agent which is being drained. A home that no other agent can take only
    /// needs its last save.
    pub fn homes_to_drain(&self, agent: &AgentId) -> impl Iterator<Item = SavedHome> {
        self.saved_homes_on(agent).filter(move |home| {
            let saves = &home.saves;
            if saves.is_set_aside_on(agent) {
                return false;
            }
            let is_target_or_has_old_copy = saves.writer != *agent;
            if is_target_or_has_old_copy || self.is_job_due(home, agent) {
                return true;
            }
            saves.is_enabled() && (!saves.is_final() || wanted_target(self, home).is_some())
        })
    }

    /// Returns the number of homes of which only this agent has all files, and that no drain saves.
    pub fn unsaved_homes(&self, agent: &AgentId) -> usize {
        let recorded = self
            .homes_of_agent(agent)
            .filter(|home| {
                home.storage.is_none() && home.state != HomeState::Deleting && !home.is_discarded()
            })
            .filter(|home| self.saves_of(home).is_none_or(|saves| !saves.is_enabled()));
        let unrecorded = self
            .sessions_of_agent(agent)
            .filter(|session| session.home.unrecorded_on() == Some(agent));
        let set_aside = self
            .saved_homes_on(agent)
            .filter(|home| home.saves.is_set_aside_on(agent));
        recorded.count() + unrecorded.count() + set_aside.count()
    }
}
