//! Sessions whose machine is lost, drained or unhealthy.
//!
//! A session leaves a lost agent without a stop command. If the agent returns, it reports the old copy, which is then
//! stopped like any other session that it should not have (`strays`). An exclusive session first waits for the end of that
//! copy (`exclusive`).
//!
//! | event | entry | effect |
//! | --- | --- | --- |
//! | The host timeout of an offline agent ends. | [`timed_out`] | Sessions move if they may. The others keep waiting. |
//! | An agent is declared lost or deleted. | [`give_up`] | Sessions move if they may. The others end as lost. |
//! | The host lease of an agent ends. | [`unassign_exclusive`], [`place_exclusive`] | Its exclusive sessions have ended, and start again. |
//! | An owner stops waiting for an offline agent. | [`continue_from_save`] | The session moves with its last save. |
//! | An agent is drained. | [`drain_step`], [`begin_move`] | Programs are stopped before their sessions move. |
//! | A start fails on an unhealthy agent. | [`leave_unhealthy`] | The session is placed again. |
//! | An agent does not find a home. | [`replace_home`] | The session gets its last save, or an empty home. |
//!
//! A session is *movable* if it has `onHostLost: replace` or is exclusive. With `restore`, it leaves a lost machine if it has a
//! recent save. With `wait`, it stays until a person decides, and so does one that may still write to a shared folder.
//! A hibernated session that leaves its agent stays asleep. A paused one would lose its memory, so it leaves as late as possible:
//! at its wake ([`leaves_at_wake`]), or at the deadline of a drain. A session that could not start again stays (`admission`).
//!
//! This file decides for one session. `drain` in `timers.rs` limits how many sessions of an agent move at a time.

use std::sync::Arc;

use regent_types::session::SessionState as StateKind;
use regent_types::{AgentId, Revision};

use super::admission::require_startable;
use super::exclusive::PreviousAgent;
use super::lifecycle::{self, EndCause, StartCause};
use super::loss_policy::{
    gives_up_changes, is_restored_automatically, may_be_restored, may_move_without_stop, may_write_to_folder,
    restorable_home,
};
use super::placement::{self, Demand};
use super::queue;
use super::requests::{self, SessionOperation, wrong_state};
use crate::core::commands::{self, NewCommand};
use crate::core::leases;
use crate::outcome::{Applied, Outcome, Rejection, check_revision};
use crate::policy::Permission;
use crate::record::{
    Action, AfterStop, Agent, Command, CommandState, Lease, Payload, Saves, Session, SessionState, Sleep,
};
use crate::state::State;
use crate::store::tables::EventKind;
use crate::txn::{Turn, Txn};
use crate::workloads::homes::claim::{self, Claim};
use crate::workloads::homes::saves::{SavedHome, moves};

/// Number of agents from which a majority of offline ones pauses replacements.
const MIN_AGENTS_FOR_PAUSE: usize = 3;

impl State {
    /// Returns true if more than half of at least three agents are offline. The control plane or its network is then the
    /// likelier fault, so no session is replaced automatically. Agents that were given up, have never connected or run no sessions do not count.
    pub fn replacement_is_paused(&self) -> bool {
        let counted = || {
            self.agents()
                .values()
                .filter(|agent| !agent.is_lost && agent.runs_sessions())
        };
        let all = counted().count();
        let offline = counted().filter(|agent| !agent.is_online()).count();
        all >= MIN_AGENTS_FOR_PAUSE && offline * 2 > all
    }
}

/// Moves the sessions of an agent whose host timeout is over, unless they wait for it. Stale if the agent has changed since
/// `changed`.
pub(crate) fn timed_out(txn: &mut Txn<'_>, id: &AgentId, changed: Revision) -> Applied {
    txn.authorize(Permission::ActAsCluster)?;
    let agent = txn.state().require::<Agent>(id)?;
    let is_due = agent.host_lost_at().is_some_and(|at| at <= txn.now());
    if agent.changed != changed || !is_due || txn.state().replacement_is_paused() {
        return Ok(Outcome::Stale);
    }

    let reason = format!("agent {id} has been offline for its host timeout");
    let mut turn = Turn::new(txn);
    restore_elsewhere(txn, id, &reason, &mut turn, |state, session| {
        is_restored_automatically(state, session) && !outwaits_host_timeout(state, session)
    });

    // Homes stop waiting for a final save if their sessions do. A session that was moving is on another agent already.
    let state = txn.state().clone();
    moves::abandon(txn, id, &mut turn, |home| {
        let Some(session) = &home.session else {
            return false;
        };
        // A sleeper can wait for the machine until its wake.
        let can_wait = session.sleeps_without_agent() && !session.options.is_movable();
        gives_up_changes(&state, session)
            && !can_wait
            && !outwaits_host_timeout(&state, session)
            && !session.state.is_ending()
            && !may_write_to_folder(session)
    });
    for session in sessions_in(txn, id, |state| !state.is_final()) {
        let state = txn.state();
        let can_start_elsewhere = never_started(state, &session)
            && !may_write_to_folder(&session)
            && has_room_elsewhere(state, &session);
        let should_move = may_move_without_stop(state, &session) || can_start_elsewhere;
        // An exclusive session stays while its host lease lasts: a machine that still renews the lease is not lost.
        if should_move
            && state.lease_of_copy(&session).is_none()
            && !outwaits_host_timeout(state, &session)
            && turn.take()
        {
            fail_commands_of(txn, &session, &reason);
            lifecycle::move_away(txn, &session, &reason);
        }
    }

    if turn.is_over() {
        // The timer fires again for a new revision of the agent.
        let agent = Agent::clone(txn.state().require(id)?);
        txn.put_without_event(agent);
        return Ok(Outcome::Unfinished);
    }
    let agent = mark_lost(txn, id);
    place_exclusive(txn, id, PreviousAgent::MayLeave);
    agent
}

/// Returns true if a session keeps its program on a lost agent, whatever its policy is. That agent may still return.
pub(super) fn outwaits_host_timeout(state: &State, session: &Session) -> bool {
    let is_paused = session.state.sleep() == Some(Sleep::Paused) && !session.waits_for_room();
    is_paused || could_not_start_again(state, session)
}

fn could_not_start_again(state: &State, session: &Session) -> bool {
    session.state.keeps_program() && state.start_refusal(session, None).is_some()
}

/// Returns true if a session is paused on an agent whose host timeout is over, and its policy moves it from there.
pub(super) fn leaves_at_wake(state: &State, session: &Session) -> bool {
    let agent = session.agent.as_ref().and_then(|id| state.agent(id));
    let is_lost = agent.is_some_and(|agent| agent.is_lost && !agent.is_online());
    is_lost
        && session.state.sleep() == Some(Sleep::Paused)
        && (is_restored_automatically(state, session) || may_move_without_stop(state, session))
}

/// Takes a session for which [`leaves_at_wake`] holds from its agent.
pub(super) fn leave_lost_agent(txn: &mut Txn<'_>, session: &Session) {
    if let Some(agent) = &session.agent {
        let reason = format!("agent {agent} has been offline for its host timeout");
        leave_with_last_save(txn, session, agent, &reason);
    }
}

/// Lets the sessions with `onHostLost: restore` leave a lost agent.
fn restore_elsewhere(
    txn: &mut Txn<'_>,
    agent: &AgentId,
    reason: &str,
    turn: &mut Turn,
    may_leave: fn(&State, &Session) -> bool,
) {
    for session in sessions_in(txn, agent, |state| !state.is_final()) {
        if !turn.is_over() && may_leave(txn.state(), &session) && turn.take() {
            leave_with_last_save(txn, &session, agent, reason);
        }
    }
}

/// Moves a session away from its offline agent, at the request of its owner.
pub(crate) fn continue_from_save(txn: &mut Txn<'_>, op: &SessionOperation) -> Applied {
    let session = requests::find_target(txn, op, |session| Permission::RestartSession(session))?;
    // An ended session gets its last save as soon as its agent counts as lost.
    if session.state.is_final() {
        return requests::restart(txn, op);
    }
    if session.options.is_exclusive() {
        return Err(wrong_state(
            &session,
            "an exclusive session moves by itself, once its old copy has certainly ended",
        ));
    }
    let home = restorable_home(txn.state(), &session)
        .ok_or_else(|| wrong_state(&session, "its home has no save"))?;
    let writer = &home.saves.writer;
    if txn.state().agent(writer).is_some_and(|agent| agent.is_online()) {
        let why =
            format!("agent {writer} has its files and is online; `regent home revert` goes back to a save");
        return Err(wrong_state(&session, &why));
    }
    require_startable(txn.state(), &session, None)?;
    leave_with_last_save(
        txn,
        &session,
        writer,
        &format!("continues from its last save, because agent {writer} is offline"),
    );
    let mut session = txn.state().require::<Session>(&session.name)?.clone();
    if session.state.kind() == StateKind::Hibernated {
        session = lifecycle::wait_for_room(txn, Session::clone(&session), &session.reason);
    }
    Ok(Outcome::SessionAction {
        session,
        command: None,
    })
}

/// Gives up the changes since the last save. A session that was being stopped ends, so that the next one can have its home.
fn leave_with_last_save(txn: &mut Txn<'_>, session: &Session, agent: &AgentId, reason: &str) {
    if let Some(home) = session.home.id() {
        moves::abandon_home(txn, agent, home);
    }
    fail_commands_of(txn, session, reason);
    if session.state.is_ending() {
        let reason =
            format!("agent {agent} is offline; a new session in its home continues from the last save");
        lifecycle::end(txn, session.clone(), EndCause::AgentLost, &reason);
    } else {
        lifecycle::move_away(txn, session, reason);
    }
}

/// Gives up an offline agent's sessions at the request of an operator. The agent stays registered. If its machine is
/// `powered_off`, exclusive sessions do not wait for the expiry of its lease.
pub(crate) fn declare_lost(txn: &mut Txn<'_>, id: &AgentId, powered_off: bool) -> Applied {
    txn.authorize(Permission::DeclareAgentLost)?;
    if txn.state().require::<Agent>(id)?.is_online() {
        return Err(Rejection::WrongState(format!(
            "agent {id} is online; drain it to move its sessions, or wait until it is offline"
        )));
    }
    if give_up_some(txn, id, "was declared lost") {
        return Ok(Outcome::Unfinished);
    }
    give_up(txn, id, "was declared lost");
    leases::revoke_of_agent(txn, id, "the agent was declared lost");
    if powered_off && let Some(lease) = txn.state().host_lease(id).cloned() {
        let why = "its machine was declared powered off";
        txn.remove::<Lease>(EventKind::LeaseForceReleased, &lease.name, why);
    }
    let agent = mark_lost(txn, id);
    place_exclusive(txn, id, PreviousAgent::MayLeave);
    agent
}

/// Revokes the lease `host/{id}`. Its sessions wait until it has expired.
pub(crate) fn revoke_lease(txn: &mut Txn<'_>, id: &AgentId, reason: &str) {
    if let Some(lease) = txn
        .state()
        .host_lease(id)
        .filter(|lease| !lease.is_revoked())
        .cloned()
    {
        txn.put_with_reason(EventKind::LeaseForceReleased, lease.revoked(), reason);
        unassign_exclusive(txn, id, reason);
        place_exclusive(txn, id, PreviousAgent::Await);
    }
}

/// Takes the exclusive sessions from an agent, except those that are being stopped. Those that have had their only run are lost.
/// Returns false if it has none.
pub(crate) fn unassign_exclusive(txn: &mut Txn<'_>, id: &AgentId, reason: &str) -> bool {
    let mut sessions = sessions_in(txn, id, |state| !state.is_final());
    sessions.retain(|session| session.options.is_exclusive() && !session.state.is_ending());
    for session in &sessions {
        let may_have_run =
            session.state.keeps_program() || matches!(session.state, SessionState::Starting { .. });
        fail_commands_of(txn, session, reason);
        if may_have_run && !session.options.may_start_elsewhere() {
            lifecycle::end(txn, Session::clone(session), EndCause::AgentLost, reason);
        } else {
            lifecycle::unassign(txn, Session::clone(session), reason);
        }
    }
    !sessions.is_empty()
}

/// Ends the exclusive sessions that an agent was stopping when its host lease ended.
pub(crate) fn complete_stops(txn: &mut Txn<'_>, id: &AgentId) {
    let mut sessions = sessions_in(txn, id, |state| state == StateKind::Terminating);
    sessions.retain(|session| session.options.is_exclusive());
    for session in sessions {
        fail_commands_of(txn, &session, "the host lease has ended, and with it the program");
        lifecycle::end(
            txn,
            Session::clone(&session),
            EndCause::Stopped(None),
            &session.reason,
        );
    }
}

/// Tries to place the waiting exclusive sessions that last ran on an agent.
pub(crate) fn place_exclusive(txn: &mut Txn<'_>, id: &AgentId, previous_agent: PreviousAgent) {
    let ran_there = |session: &&Arc<Session>| session.host_grant().is_some_and(|grant| grant.agent == *id);
    let waiting: Vec<_> = txn
        .state()
        .waiting_sessions()
        .filter(ran_there)
        .cloned()
        .collect();
    for session in waiting {
        let command = commands::derived_id(txn);
        lifecycle::place(txn, &session, command, previous_agent);
    }
}

/// Fails the open commands of an agent, moves its movable sessions and ends the others as lost. The agent must not be
/// eligible for new sessions.
pub(crate) fn give_up(txn: &mut Txn<'_>, id: &AgentId, why: &str) {
    let open = txn.state().queue(id).cloned().collect();
    fail_commands(txn, open, &format!("the agent {why}"));

    let reason = format!("agent {id} {why}");
    // The machine will not return, so a session waits for its stores, or takes an earlier save.
    restore_elsewhere(txn, id, &reason, &mut Turn::endless(), may_be_restored);
    moves::abandon(txn, id, &mut Turn::endless(), |_| true);
    revoke_lease(txn, id, &reason);
    for session in sessions_in(txn, id, |state| !state.is_final()) {
        move_or_end(txn, &session, &reason);
    }

    // Ending a session can queue the deletion of its home. Fail those commands, too: the deletions continue if the agent
    // connects again.
    let open = txn.state().queue(id).cloned().collect();
    fail_commands(txn, open, &format!("the agent {why}"));
}

/// Does a part of [`give_up`] if the agent has many sessions or homes, and returns true if so. Leaves the exclusive sessions, which
/// depend on the agent's lease.
pub(crate) fn give_up_some(txn: &mut Txn<'_>, id: &AgentId, why: &str) -> bool {
    let mut sessions = sessions_in(txn, id, |state| !state.is_final());
    sessions.retain(|session| !session.options.is_exclusive());
    let is_idle = |home: &SavedHome| {
        let session = home.session.as_ref();
        session.is_none_or(|session| session.state.is_final() || session.agent.as_ref() != Some(id))
    };
    let mut turn = Turn::new(txn);
    if !turn.fits(sessions.len()) {
        let reason = format!("agent {id} {why}");
        for session in sessions.iter().take_while(|_| turn.take()) {
            fail_commands_of(txn, session, &format!("the agent {why}"));
            if may_be_restored(txn.state(), session) {
                leave_with_last_save(txn, session, id, &reason);
                continue;
            }
            if let Some(home) = session.home.id() {
                moves::abandon_home(txn, id, home);
            }
            move_or_end(txn, session, &reason);
        }
    } else if !turn.fits(moves::awaited_from(txn.state(), id).filter(is_idle).count()) {
        moves::abandon(txn, id, &mut turn, is_idle);
    }
    turn.is_over()
}

fn move_or_end(txn: &mut Txn<'_>, session: &Session, reason: &str) {
    let is_stopped = session.state.sleep() == Some(Sleep::Stopped);
    let can_sleep_on = is_stopped && Claim::of(txn.state(), session).can_follow(txn.state());
    if can_sleep_on || may_move_without_stop(txn.state(), session) {
        lifecycle::move_away(txn, session, reason);
    } else {
        lifecycle::end(txn, session.clone(), EndCause::AgentLost, reason);
    }
}

/// Sets or clears the drain deadline of the live sessions of an agent, and prepares their homes for the drain.
pub(crate) fn announce_drain(txn: &mut Txn<'_>, agent: &Agent) {
    if agent.is_draining() {
        super::homes::record_for_drain(txn, &agent.id);
    }
    let deadline = agent.drain_deadline();
    for session in sessions_in(txn, &agent.id, |state| !state.is_final()) {
        if session.drain_deadline != deadline {
            lifecycle::update(txn, &session, |session| {
                session.drain_deadline = deadline;
            });
        }
    }
}

/// Begins to move a session from an agent that is being drained: its program ends, then it starts elsewhere. For a
/// saved home, the first call only chooses the target, so that most files are copied while the program runs.
pub(crate) fn begin_move(txn: &mut Txn<'_>, op: &SessionOperation) -> Applied {
    txn.authorize(Permission::ActAsCluster)?;
    let session = txn.state().require::<Session>(&op.name)?.clone();
    check_revision(session.changed, op.if_match)?;
    txn.state().require_absent::<Command>(&op.command)?;

    let cannot_move = || wrong_state(&session, "it cannot move now");
    let Some(agent) = session
        .agent
        .as_ref()
        .and_then(|id| txn.state().agent(id))
        .cloned()
    else {
        return Err(cannot_move());
    };
    match drain_step(txn.state(), &session, &agent, txn.now().0) {
        Some(DrainStep::Prefetch(saves, target)) => {
            moves::aim(txn, &saves, Some(&target));
            Ok(session.into())
        }
        Some(DrainStep::Move) => Ok(lifecycle::moving(
            txn,
            &session,
            agent.id.clone(),
            op.command.clone(),
            AfterStop::Start,
            &op.reason,
        )
        .into()),
        Some(DrainStep::End | DrainStep::StopHibernated) | None => Err(cannot_move()),
    }
}

/// Next action of a drain on a session.
pub(crate) enum DrainStep {
    /// Copies its home to this agent.
    Prefetch(Arc<Saves>, AgentId),
    /// Stops its program, and then places it again.
    Move,
    /// Ends it, because the deadline has passed, and it runs once or its files cannot follow it.
    End,
    /// Takes it from the agent. It stays asleep, and its home moves if it is saved.
    StopHibernated,
}

/// Returns the action that a drain can take at `now`. If a save or restore fails, the session runs on, also after the
/// deadline.
pub(crate) fn drain_step(state: &State, session: &Session, agent: &Agent, now: u64) -> Option<DrainStep> {
    if !agent.is_draining() || session.state.is_ending() || could_not_start_again(state, session) {
        return None;
    }
    let is_past_deadline = agent.drain_deadline().is_some_and(|at| at.0 <= now);
    if let Some(sleep) = session.state.sleep() {
        if sleep == Sleep::Paused && !session.options.may_start_elsewhere() {
            return is_past_deadline.then_some(DrainStep::End);
        }
        let has_time = agent.drain_deadline().is_some_and(|at| now < at.0);
        let stays_paused = sleep == Sleep::Paused && has_time && !session.waits_for_room();
        return (!stays_paused).then_some(DrainStep::StopHibernated);
    }
    // The session is falling asleep, or is already leaving.
    if session.state.after_stop() != AfterStop::Start {
        return None;
    }

    if !session.options.may_start_elsewhere() && !session.state.is_restoring() {
        return is_past_deadline.then_some(DrainStep::End);
    }
    let is_movable = session.options.is_movable() || session.state.is_restoring();
    if !is_movable && !is_past_deadline {
        return None;
    }

    // At the deadline, even a session that is not movable moves, but only if its files can follow.
    let home = Claim::of(state, session);
    let saves = home.saves(state);
    if saves.is_none() && !is_movable {
        return Some(DrainStep::End);
    }

    // An open command or a revert finishes first. A saved home also needs its agent online, for the final save.
    if !session.state.is_settled() {
        return None;
    }
    if let Some(saves) = &saves
        && (!agent.is_online() || saves.requests.revert_to.is_some())
    {
        return None;
    }

    // If no agent can take the session, it runs until the deadline, and then waits for room.
    let Ok(target) = placement::choose(state, &Demand::moving(session, &home)) else {
        return is_past_deadline.then_some(DrainStep::Move);
    };
    let Some(saves) = saves else {
        return Some(DrainStep::Move);
    };

    // The program runs on until the target has most files. A session that waits for its files has no program to keep running.
    if saves.target().is_none() {
        return Some(DrainStep::Prefetch(saves, target));
    }
    if session.state.is_restoring() {
        return Some(DrainStep::Move);
    }
    let is_backoff_over = saves.transfer.retry_at.is_none_or(|at| at.0 <= now);
    (saves.is_prefetched() && is_backoff_over).then_some(DrainStep::Move)
}

/// Returns the session that waits for this start, if its agent cannot start any session. Only the agent's own health check
/// counts as evidence, because a template or a user can also make starts fail.
pub(crate) fn blocked_by_machine(state: &State, command: &Command) -> Option<Arc<Session>> {
    let agent = state.agent(&command.agent)?;
    if !agent.is_broken() || command.action != Action::StartSession {
        return None;
    }
    super::commands::waiting_session(state, command)
}

/// Places a session again after its start has failed on an unhealthy agent. That does not count as a failure of the session.
/// The session waits if its files are on that agent.
pub(crate) fn leave_unhealthy(txn: &mut Txn<'_>, session: &Session, agent: &AgentId) {
    let id = commands::derived_id(txn);
    let reason = format!("agent {agent} cannot start sessions");
    let has_files = Claim::of(txn.state(), session)
        .place()
        .is_some_and(|place| place.is_binding);
    if has_files || session.options.is_exclusive() {
        // An earlier start may still use the files. An exclusive session keeps its agent's lease until the stop has completed.
        lifecycle::moving(txn, session, agent.clone(), id, AfterStop::Start, &reason);
    } else {
        commands::queue(txn, NewCommand::stop(txn, id, agent.clone(), session));
        lifecycle::move_away(txn, session, &reason);
    }
}

/// Returns the session that waits for this start or wake, if [`replace_home`] may be applied to it: its home has a save, or the
/// session would also leave its files behind on a lost machine.
pub(crate) fn may_replace_home(state: &State, command: &Command) -> Option<Arc<Session>> {
    let session = super::commands::waiting_session(state, command)?;
    let may_leave = session.options.is_movable() && !session.options.has_persistent_home();
    let can_go_on = may_leave || restorable_home(state, &session).is_some();
    let uses_home = matches!(command.payload, Payload::UseHome(_)) || command.action == Action::WakeSession;
    (can_go_on && uses_home).then_some(session)
}

/// Starts a session after its agent has not found its home: from the last save, or else with a new home. The previous one is then
/// left behind, not deleted.
pub(crate) fn replace_home(txn: &mut Txn<'_>, session: &Session, agent: &AgentId) {
    let mut session = session.clone();
    let id = commands::derived_id(txn);
    if let Some(home) = restorable_home(txn.state(), &session) {
        moves::lose_files(txn, &home);
        let reason = format!("restored, because agent {agent} no longer had its current files");
        lifecycle::start_generation(txn, session, agent.clone(), id, StartCause::Restarted(&reason));
        return;
    }
    claim::take(txn, &mut session, Claim::New);
    let reason = format!("started with an empty home, because agent {agent} no longer has its files");
    lifecycle::start_generation(txn, session, agent.clone(), id, StartCause::Restarted(&reason));
}

/// Returns true if an agent could take the session now. The caller ensures that its current agent is not eligible.
fn has_room_elsewhere(state: &State, session: &Session) -> bool {
    placement::choose(state, &Demand::moving(session, &Claim::of(state, session))).is_ok()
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

/// Returns true if the agent has not acknowledged the first start of the session on it.
fn never_started(state: &State, session: &Session) -> bool {
    let start = queue::open_command(state, session, &Action::StartSession);
    let is_unanswered = |start: Arc<Command>| {
        start.run == 1
            && start.acknowledged_at.is_none()
            && !matches!(start.state, CommandState::Acknowledged { .. })
    };
    let has_no_files = Claim::of(state, session)
        .place()
        .is_none_or(|place| !place.is_binding);
    has_no_files && !session.state.is_ending() && start.is_some_and(is_unanswered)
}

/// Fails the open commands that a session has on its agent.
fn fail_commands_of(txn: &mut Txn<'_>, session: &Session, error: &str) {
    let open = txn.state().session_commands(session);
    let open =
        open.filter(|command| Some(&command.agent) == session.agent.as_ref() && !command.state.is_final());
    fail_commands(txn, open.cloned().collect(), error);
}

fn fail_commands(txn: &mut Txn<'_>, open: Vec<Arc<Command>>, error: &str) {
    for command in open {
        commands::abort(txn, &command, error);
    }
}

fn mark_lost(txn: &mut Txn<'_>, id: &AgentId) -> Applied {
    let mut agent = Agent::clone(txn.state().require(id)?);
    agent.is_lost = true;
    Ok(txn.put(EventKind::AgentUpdated, agent).into())
}
