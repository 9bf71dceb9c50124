//! Requests to hibernate a session, to wake it, and to take a hibernated one from its agent.

use std::sync::Arc;

use super::{leave_agent, method};
use crate::outcome::{Applied, Outcome};
use crate::policy::Permission;
use crate::record::{Action, AfterStop, Command, Session, SessionState, SessionTimer, Sleep};
use crate::state::State;
use crate::txn::Txn;
use crate::workloads::sessions::admission::{require_admitted, require_startable};
use crate::workloads::sessions::create::check_waiting_limits;
use crate::workloads::sessions::hosts::{self, DrainStep};
use crate::workloads::sessions::requests::{SessionOperation, find_target, queue, wrong_state};
use crate::workloads::sessions::{lifecycle, placement, quota};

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
    // A visit wakes a session too.
    if session.state.sleep() == Some(Sleep::Stopped) && !session.options.may_start_elsewhere() {
        let why =
            "it has `restart: never`, and its program has ended; `regent session restart` runs it again";
        return Err(wrong_state(&session, why));
    }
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

/// Returns the answer to a request, with its command if that was needed.
fn outcome(txn: &Txn<'_>, session: Arc<Session>, op: &SessionOperation) -> Outcome {
    let command = txn.state().command(&op.command).map(|command| command.id.clone());
    Outcome::SessionAction { session, command }
}
