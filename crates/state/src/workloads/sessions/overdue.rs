//! Handles transitional states that exceeded their deadline, as reported by the leader's reconciler.
//!
//! Commands have deadlines of their own, which end earlier. So this covers only commands that were never sent or that
//! are queued behind another one, and sessions without a command.

use std::sync::Arc;

use regent_types::{CommandId, Revision, SessionName};

use super::commands::{failed, waiting_session};
use super::lifecycle::{deadline, moving, revert, terminate, update};
use crate::core::commands;
use crate::limits::STOP_TIMEOUT_MS;
use crate::outcome::{Applied, Outcome};
use crate::policy::Permission;
use crate::record::{Command, Note, Session, SessionState, Timestamp};
use crate::state::State;
use crate::txn::Txn;

/// Fails the transition, or extends the deadline of a session that is being stopped. Changes nothing if the session has
/// changed since `changed` or its agent is offline.
pub(crate) fn overdue(
    txn: &mut Txn<'_>,
    name: &SessionName,
    changed: Revision,
    command: &CommandId,
) -> Applied {
    txn.authorize(Permission::ActAsCluster)?;
    let Some(session) = txn
        .state()
        .session(name)
        .filter(|s| s.changed == changed && is_due(txn.state(), s, txn.now()))
        .cloned()
    else {
        return Ok(Outcome::Stale);
    };
    txn.state().require_absent::<Command>(command)?;
    let open = awaited_command(txn.state(), &session);
    match (&session.state, open) {
        (SessionState::Terminating { .. } | SessionState::Moving { .. }, Some(stop)) => {
            extend_stop(txn, &session, &stop);
        }
        (SessionState::Terminating { .. }, None) => {
            // The stop command failed without the session, for example in a restore: queue another one.
            if let Some(agent) = session.agent.clone() {
                terminate(txn, &session, agent, command.clone(), &session.reason);
            }
        }
        (SessionState::Moving { then, .. }, None) => {
            if let Some(agent) = session.agent.clone() {
                moving(txn, &session, agent, command.clone(), *then, &session.reason);
            }
        }
        (SessionState::Pending { .. } | SessionState::Starting { .. }, open) => {
            time_out(txn, &session, open, "starting");
        }
        (SessionState::Hibernating { .. }, open) => time_out(txn, &session, open, "hibernating"),
        (SessionState::Waking { .. }, open) => time_out(txn, &session, open, "waking"),
        // These states have no deadline.
        (
            SessionState::Running { .. }
            | SessionState::Hibernated { .. }
            | SessionState::Restarting { .. }
            | SessionState::Restoring { .. }
            | SessionState::Terminated { .. }
            | SessionState::Failed { .. }
            | SessionState::Lost { .. },
            _,
        ) => {}
    }
    Ok(txn.state().require::<Session>(name)?.clone().into())
}

/// Undoes a transition, by failing its command if there is one.
fn time_out(txn: &mut Txn<'_>, session: &Session, open: Option<Arc<Command>>, transition: &str) {
    let Some(open) = open else {
        return revert(txn, session, &format!("{transition} timed out"));
    };
    let error = if commands::was_sent(&open) {
        format!("{} timed out", session.state.as_str())
    } else {
        format!("its agent did not receive {} in time", open.action)
    };
    let failure = commands::failure(txn, &error);
    let open = commands::finish(txn, &open, failure);
    failed(txn, &open, &error);
}

/// Returns true if the session's deadline has passed and its agent is online.
pub(crate) fn is_due(state: &State, session: &Session, now: Timestamp) -> bool {
    session.state.deadline().is_some_and(|at| at <= now)
        && session
            .agent
            .as_ref()
            .and_then(|id| state.agent(id))
            .is_some_and(|agent| agent.is_online())
}

/// Returns the open command that the session is waiting for.
fn awaited_command(state: &State, session: &Session) -> Option<Arc<Command>> {
    state
        .session_commands(session)
        .filter(|command| !command.state.is_final() && waiting_session(state, command).is_some())
        .last()
        .cloned()
}

/// Extends the deadline of a session that is being stopped, and notes what delays the stop command. Only the command's
/// own retries can give up.
fn extend_stop(txn: &mut Txn<'_>, session: &Session, stop: &Command) {
    let blocking = txn
        .state()
        .head_of_line(&stop.agent, stop.session.as_ref())
        .filter(|head| head.id != stop.id);
    let note = match blocking {
        Some(head) => Note::StopBlocked {
            by: format!("{} ({})", head.action, head.state.as_str()),
        },
        None => Note::StopDelayed,
    };
    let deadline = deadline(txn, session.agent.as_ref(), STOP_TIMEOUT_MS);
    update(txn, session, |session| {
        session.state.set_deadline(deadline);
        session.note = Some(Box::new(note));
    });
}
