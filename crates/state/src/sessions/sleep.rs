//! Hibernation: sessions give their room back, and get it again when they wake (decision 0055).
//!
//! | session | holds | wakes |
//! | --- | --- | --- |
//! | paused | its place, memory and GPUs | on its agent |
//! | stopped | nothing | on its agent, which has kept its container and log; or wherever its home can follow |
//! | stopped, without an agent | nothing | by a new start, preferably where its home is |
//!
//! `stopAfter`, a drain and a revert take a hibernated session from its agent with an ordinary stop. Its home then moves like one
//! without a session. An exclusive session always hibernates in that way, because only a stop proves its end.
//!
//! Invariant: a hibernated session starts only through quota and placement. A wake that finds no room leaves the session asleep, and
//! puts it into the fair queue. A program that was started outside of Regent counts again, whatever room there is.

use std::sync::Arc;

use regent_types::CommandId;

use super::admission::{require_admitted, require_startable};
use super::create::check_waiting_limits;
use super::hosts::{self, DrainStep};
use super::requests::{SessionOperation, find_target, queue, wrong_state};
use super::{lifecycle, placement, quota};
use crate::commands;
use crate::outcome::{Applied, Outcome};
use crate::policy::Permission;
use crate::record::{Action, AfterStop, Command, Isolation, Session, SessionState, SessionTimer, Sleep};
use crate::state::State;
use crate::txn::Txn;

/// Hibernates a running session, or takes a wake out of the queue.
pub(crate) fn hibernate(txn: &mut Txn<'_>, op: &SessionOperation) -> Applied {
    let session = find_target(txn, op, |session| Permission::HibernateSession(session))?;
    txn.state().require_absent::<Command>(&op.command)?;
    if let SessionState::Hibernated {
        sleep,
        is_wanted: true,
        ..
    } = session.state
    {
        let session = lifecycle::hibernated(txn, Session::clone(&session), sleep, "waking cancelled");
        return Ok(outcome(txn, session, op));
    }

    let (
        Some(agent),
        &SessionState::Running {
            since,
            is_ready: true,
        },
    ) = (session.agent.clone(), &session.state)
    else {
        return Err(wrong_state(&session, "only a running session can hibernate"));
    };
    // The idle timeout is a deadline of the session itself.
    let ends_program = session.options.is_exclusive() || method(txn.state(), &session) == Sleep::Stopped;
    if ends_program && !txn.may(Permission::ActAsCluster) {
        require_startable(txn.state(), &session, Some(&agent))?;
    }
    let session = if session.options.is_exclusive() {
        lifecycle::moving(
            txn,
            &session,
            agent,
            op.command.clone(),
            AfterStop::Sleep,
            &op.reason,
        )
    } else {
        queue(txn, &session, agent, &op.command, Action::HibernateSession);
        lifecycle::hibernating(txn, &session, since, &op.reason)
    };
    Ok(outcome(txn, session, op))
}

/// Wakes a hibernated session, or lets it wait for room.
pub(crate) fn wake(txn: &mut Txn<'_>, op: &SessionOperation) -> Applied {
    let session = find_target(txn, op, |session| Permission::WakeSession(session))?;
    let state = txn.state();
    if session.state.sleep().is_none() {
        return Err(wrong_state(&session, "only a hibernated session can wake"));
    }
    state.require_absent::<Command>(&op.command)?;
    let leaves_lost_agent = hosts::leaves_at_wake(state, &session);
    if leaves_lost_agent || session.state.sleep() == Some(Sleep::Stopped) {
        require_startable(state, &session, session.agent.as_ref())?;
    } else {
        require_admitted(state, &session, session.agent.as_ref())?;
    }
    if session.waits_for_room() {
        return Ok(outcome(txn, session, op));
    }
    quota::check_growth(state, &session)?;

    let placed = placement::choose_for_wake(state, &session);
    if (placed.is_err() || leaves_lost_agent)
        && let Some(owner) = state.owner_of(&session)
    {
        check_waiting_limits(state, owner)?;
    }
    let session = match placed {
        _ if leaves_lost_agent => {
            let session = lifecycle::wait_for_room(txn, Session::clone(&session), &op.reason);
            hosts::leave_lost_agent(txn, &session);
            txn.state().require::<Session>(&session.name)?.clone()
        }
        Ok(agent) => lifecycle::wake_on(txn, &session, agent, op.command.clone(), &op.reason),
        Err(reason) => lifecycle::wait_for_room(txn, Session::clone(&session), &reason),
    };
    Ok(outcome(txn, session, op))
}

/// Returns true if a session is hibernated, and a command to its agent would not suffice to wake it.
pub(crate) fn needs_placement(state: &State, session: &Session) -> bool {
    let Some(sleep) = session.state.sleep() else {
        return false;
    };
    let is_in_place = |agent| sleep == Sleep::Paused || lifecycle::can_resume_stopped(state, session, &agent);
    session.waits_for_room()
        || hosts::leaves_at_wake(state, session)
        || !placement::choose_for_wake(state, session).is_ok_and(is_in_place)
}

/// Takes a hibernated session from its agent. Stale unless its pause is over, or a drain needs that now.
pub(crate) fn stop(txn: &mut Txn<'_>, op: &SessionOperation) -> Applied {
    let session = find_target(txn, op, |_| Permission::ActAsCluster)?;
    txn.state().require_absent::<Command>(&op.command)?;
    let agent = session.agent.as_ref().and_then(|id| txn.state().agent(id));
    let step = agent.and_then(|agent| hosts::drain_step(txn.state(), &session, agent, txn.now().0));
    let is_drained = matches!(step, Some(DrainStep::StopHibernated));
    let is_over = SessionTimer::Stop
        .due_at(&session)
        .is_some_and(|at| at <= txn.now().0);
    if !is_drained && !is_over {
        return Ok(Outcome::Stale);
    }
    leave_agent(txn, &session, op.command.clone(), &op.reason);
    Ok(Outcome::Done)
}

/// Takes a hibernated session from its agent. A paused program first gets its grace period.
pub(super) fn leave_agent(txn: &mut Txn<'_>, session: &Session, command: CommandId, reason: &str) {
    let Some(agent) = session.agent.clone() else {
        return;
    };
    if session.state.sleep() == Some(Sleep::Paused) {
        lifecycle::moving(txn, session, agent, command, session.state.after_stop(), reason);
    } else {
        lifecycle::remove_stopped_program(txn, session);
        lifecycle::unassign(txn, session.clone(), reason);
    }
}

/// Returns the answer to a request, with its command if that was needed.
fn outcome(txn: &Txn<'_>, session: Arc<Session>, op: &SessionOperation) -> Outcome {
    let command = txn.state().command(&op.command).map(|command| command.id.clone());
    Outcome::SessionAction { session, command }
}

/// Returns the way in which its agent hibernates a session.
fn method(state: &State, session: &Session) -> Sleep {
    let agent = session.agent.as_ref().and_then(|id| state.agent(id));
    let wanted = session.manifest.needs.sleep;
    match agent {
        // Their pods cannot be frozen.
        Some(agent) if agent.runs_pods() || agent.is_streamspace() => Sleep::Stopped,
        Some(agent) if agent.capabilities.isolation == Some(Isolation::Container) => {
            wanted.unwrap_or(Sleep::Stopped)
        }
        Some(_) | None => wanted.unwrap_or(Sleep::Paused),
    }
}

/// Records that the agent of a session has hibernated it.
pub(super) fn confirm(txn: &mut Txn<'_>, session: Session, reason: &str) {
    let sleep = method(txn.state(), &session);
    match session.agent.clone() {
        // An operator has paused its container by hand.
        Some(agent) if session.options.is_exclusive() => {
            let command = commands::derived_id(txn);
            lifecycle::moving(txn, &session, agent, command, AfterStop::Sleep, reason)
        }
        Some(_) | None => lifecycle::hibernated(txn, session, sleep, reason),
    };
}
