//! Applies command outcomes to the session that is waiting for them.
//!
//! A session waits for at most one command: one for its current agent, start and state ([`waiting_session`]).
//! Outcomes of all other commands are stale and do not change it.

use std::borrow::Cow;
use std::sync::Arc;

use arcstr::ArcStr;
use regent_types::frame::Exclusive;
use regent_types::session::SessionState as StateKind;

use super::lifecycle::{self, EndCause, update};
use super::requests::wrong_state;
use super::{exclusive, queue, sleep};
use crate::core::commands::{self, NewCommand, derived_id, was_sent};
use crate::limits::{SEND_TIMEOUT_MS, SESSION_MARGIN_MS, cut};
use crate::outcome::Rejection;
use crate::record::{Action, Command, Deadline, Files, HomeState, Note, Payload, Session, SessionState};
use crate::state::State;
use crate::txn::Txn;
use crate::workloads::homes::{self, claim};

/// Returns the session that is waiting for this command.
pub(crate) fn waiting_session(state: &State, command: &Command) -> Option<Arc<Session>> {
    let session = state.session_of(command)?;
    if session.agent.as_ref() != Some(&command.agent) {
        return None;
    }
    let is_current = session.start() == command.start;
    let waits = match (&command.action, &session.state) {
        (
            Action::StartSession,
            SessionState::Pending { .. } | SessionState::Starting { .. } | SessionState::Waking { .. },
        )
        | (Action::HibernateSession, SessionState::Hibernating { .. })
        | (Action::WakeSession, SessionState::Waking { .. }) => is_current,
        (
            Action::StopSession,
            SessionState::Terminating { command: stop, .. } | SessionState::Moving { command: stop, .. },
        ) => *stop == command.id,
        (
            Action::StartSession
            | Action::HibernateSession
            | Action::WakeSession
            | Action::StopSession
            | Action::Custom(_)
            | Action::RemoveHome,
            _,
        ) => false,
    };
    waits.then(|| session.clone())
}

/// Returns true if another run of the command is still useful.
pub(crate) fn is_wanted(state: &State, command: &Command) -> bool {
    match command.action {
        Action::StartSession | Action::HibernateSession | Action::WakeSession => {
            waiting_session(state, command).is_some()
        }
        Action::StopSession | Action::RemoveHome | Action::Custom(_) => true,
    }
}

/// Handles a command that is being sent and may take up to `ms`.
pub(crate) fn sent(txn: &mut Txn<'_>, command: &Command, ms: u64) {
    let Some(session) = waiting_session(txn.state(), command) else {
        return;
    };
    let deadline = Some(txn.now().after(ms).after(SESSION_MARGIN_MS));
    if matches!(session.state, SessionState::Pending { .. }) {
        let mut session = Session::clone(&session);
        claim::advance(txn, &mut session, Files::Requested(command.agent.clone()));
        lifecycle::starting(txn, session, deadline);
    } else {
        update(txn, &session, |session| session.state.set_deadline(deadline));
    }
}

/// Assumes that all queued starts have created their homes. The cluster from before a restore may have completed them.
pub(crate) fn assume_started(txn: &mut Txn<'_>) {
    let state = txn.state();
    let open = state.agents().keys().flat_map(|agent| state.queue(agent));
    let starts = open.filter(|command| command.action == Action::StartSession);
    for session in starts
        .filter_map(|start| waiting_session(state, start))
        .collect::<Vec<_>>()
    {
        let mut session = Session::clone(&session);
        lifecycle::confirm_home(txn, &mut session);
        update(txn, &session, |_| {});
    }
}

/// Handles the success of a command. The other arguments are those that the agent reported with it.
pub(crate) fn completed(
    txn: &mut Txn<'_>,
    command: &Command,
    url: Option<&str>,
    metadata: Option<&str>,
    waits_for: Option<&str>,
    home_bytes: Option<u64>,
) {
    // The stop has deleted an empty home, as if it had been told to.
    let mut command = Cow::Borrowed(command);
    if let (&Payload::MeasureHome(id), Some(0)) = (&command.payload, home_bytes) {
        command.to_mut().payload = Payload::RemoveHome(id);
    }
    let command = &*command;

    let has_ended_copy = command.action == Action::StopSession && confirm_stop(txn, command);
    advance(txn, command, url, metadata, waits_for);
    if let Payload::RemoveHome(id) = command.payload {
        homes::removed_by(txn, id, &command.agent);
    }
    if let (&Payload::MeasureHome(id), Some(bytes)) = (&command.payload, home_bytes) {
        homes::discarded::measured(txn, id, bytes);
    }
    if has_ended_copy {
        exclusive::release_if_unused(txn, &command.agent);
    }
}

/// Records the end of an exclusive session's program after a stop command. Returns false if the command does not prove it.
fn confirm_stop(txn: &mut Txn<'_>, command: &Command) -> bool {
    let Some(session) = txn.state().session_of(command) else {
        return false;
    };
    let covers_last_start = session.start() <= command.start;
    let ran_there = session
        .host_grant()
        .is_some_and(|grant| grant.agent == command.agent);
    if !covers_last_start || !ran_there {
        return false;
    }
    // The stop of a stray copy does not end a start that is queued behind it.
    let open_start = queue::open_command(txn.state(), session, &Action::StartSession);
    if open_start.is_some_and(|start| start.agent == command.agent) {
        return false;
    }

    let mut session = Session::clone(session);
    let is_confirmed = exclusive::confirm_end(txn.state(), &mut session);
    if is_confirmed {
        update(txn, &session, |_| {});
    }
    is_confirmed
}

/// Moves the session that waits for a completed command to its next state.
fn advance(
    txn: &mut Txn<'_>,
    command: &Command,
    url: Option<&str>,
    metadata: Option<&str>,
    waits_for: Option<&str>,
) {
    let Some(session) = waiting_session(txn.state(), command) else {
        return;
    };
    match command.action {
        Action::StartSession | Action::WakeSession => {
            let reason = if session.restarted { &*session.reason } else { "" };
            lifecycle::running(txn, session.with_details(url, metadata), reason, waits_for);
        }
        Action::HibernateSession => {
            sleep::confirm(txn, session.with_details(url, metadata), &session.reason);
        }
        Action::StopSession if matches!(session.state, SessionState::Moving { .. }) => {
            lifecycle::stopped_for_move(txn, &session);
        }
        Action::StopSession => {
            let cause = EndCause::Stopped(Some(command));
            lifecycle::end(txn, Session::clone(&session), cause, &session.reason);
        }
        Action::Custom(_) | Action::RemoveHome => {}
    }
}

/// Handles a command that was not acknowledged and is sent again at `not_before`.
pub(crate) fn resending(txn: &mut Txn<'_>, command: &Command, not_before: Deadline) {
    let Some(session) = waiting_session(txn.state(), command) else {
        return;
    };
    update(txn, &session, |session| {
        session
            .state
            .set_deadline(Some(not_before.after(SEND_TIMEOUT_MS)));
    });
}

/// Handles a command that waits for a condition, and runs again at `not_before`.
pub(crate) fn waiting(txn: &mut Txn<'_>, command: &Command, condition: &str, not_before: Deadline) {
    let Some(session) = waiting_session(txn.state(), command) else {
        return;
    };
    update(txn, &session, |session| {
        session
            .state
            .set_deadline(Some(not_before.after(SEND_TIMEOUT_MS)));
        session.note = Some(Box::new(Note::Waiting(cut(condition.to_owned()))));
        // Any other reason is an earlier report of progress, which the note replaces.
        if !session.restarted {
            session.reason = ArcStr::new();
        }
    });
}

/// Handles a failed run of a command that is retried at `not_before`.
pub(crate) fn retrying(txn: &mut Txn<'_>, command: &Command, error: &str, not_before: Deadline) {
    let Some(session) = waiting_session(txn.state(), command) else {
        return;
    };
    let note = Box::new(Note::Retrying {
        action: command.action.clone(),
        error: cut(error.to_owned()),
        run: command.run,
    });
    update(txn, &session, |session| {
        session
            .state
            .set_deadline(Some(not_before.after(SEND_TIMEOUT_MS)));
        session.note = Some(note);
    });
}

/// Handles the final failure of a command.
pub(crate) fn failed(txn: &mut Txn<'_>, command: &Command, error: &str) {
    let Some(session) = waiting_session(txn.state(), command) else {
        return cleanup_failed(txn, command, error);
    };
    let what = match command.action {
        Action::StartSession => "start",
        Action::HibernateSession => "hibernating",
        Action::WakeSession => "waking",
        // A stop command does not fail while its session waits for it: it is retried until it succeeds.
        Action::StopSession | Action::RemoveHome | Action::Custom(_) => return,
    };
    lifecycle::revert(txn, &session, &format!("{what} failed: {error}"));
    let is_replaced =
        (txn.state().session_of(command)).is_some_and(|current| current.generation > command.generation);
    // The end of an exclusive session queues its own stop, and so does a failed wake.
    let may_run = was_sent(command) && !session.options.is_exclusive();
    if is_plain_start(command, &session) && may_run && !is_replaced {
        // Ends what may still run on the agent. The session does not wait for it.
        let id = derived_id(txn);
        let agent = command.agent.clone();
        commands::queue(txn, NewCommand::stop(txn, id, agent, &session));
    }
}

/// Checks whether a command that was not acknowledged yet may be cancelled.
pub(crate) fn may_cancel(state: &State, command: &Command) -> Result<(), Rejection> {
    let Some(session) = waiting_session(state, command) else {
        return Ok(());
    };
    let id = &command.id;
    let name = &session.name;
    let is_final_stop = matches!(session.state, SessionState::Terminating { previous, .. } if previous.is_none() || was_sent(command));
    if is_final_stop || matches!(session.state, SessionState::Moving { .. }) {
        return Err(Rejection::WrongState(format!(
            "command {id} cannot be cancelled: session {name} is already being stopped"
        )));
    }
    if session.generation > 1 && is_plain_start(command, &session) {
        return Err(Rejection::WrongState(format!(
            "command {id} cannot be cancelled: session {name} is restarting; delete the session instead"
        )));
    }
    if was_sent(command) && !is_plain_start(command, &session) {
        return Err(Rejection::WrongState(format!(
            "command {id} was already sent and cannot be cancelled, because session {name} needs its outcome"
        )));
    }
    Ok(())
}

/// Handles the cancellation of a command that [`may_cancel`] has allowed.
pub(crate) fn cancelled(txn: &mut Txn<'_>, command: &Command) {
    let Some(session) = waiting_session(txn.state(), command) else {
        return;
    };
    if !is_plain_start(command, &session) {
        let is_start = command.action == Action::StartSession;
        lifecycle::revert(txn, &session, if is_start { "waking cancelled" } else { "" });
    } else if was_sent(command) {
        let id = derived_id(txn);
        lifecycle::terminate(txn, &session, command.agent.clone(), id, "start cancelled");
    } else {
        lifecycle::end(
            txn,
            Session::clone(&session),
            EndCause::Stopped(None),
            "start cancelled",
        );
    }
}

/// Returns true if the command starts a session that has no hibernated state to return to.
fn is_plain_start(command: &Command, session: &Session) -> bool {
    command.action == Action::StartSession && session.state.kind() != StateKind::Waking
}

/// Checks whether an operator may run a command again that failed, expired or was cancelled. It must still fit the
/// state of its session.
pub(crate) fn may_retry(state: &State, command: &Command) -> Result<(), Rejection> {
    if let Payload::RemoveHome(id) = command.payload
        && state
            .home(&id)
            .is_none_or(|home| home.state != HomeState::Deleting)
    {
        return Err(Rejection::WrongState(format!(
            "the home of command {} is not being deleted",
            command.id
        )));
    }
    let Some(session) = state.session_of(command) else {
        return match command.action {
            Action::Custom(_) | Action::StopSession | Action::RemoveHome => Ok(()),
            Action::StartSession | Action::HibernateSession | Action::WakeSession => Err(
                Rejection::WrongState(format!("the session of command {} no longer exists", command.id)),
            ),
        };
    };
    let is_current = session.agent.as_ref() == Some(&command.agent) && session.start() == command.start;
    match (&command.action, &session.state) {
        (Action::Custom(_) | Action::RemoveHome, _) => Ok(()),
        (Action::StopSession, state) if state.is_final() => Ok(()),
        (Action::StopSession, _) => Err(wrong_state(session, "delete the session instead")),
        (Action::HibernateSession, SessionState::Running { is_ready: true, .. }) if is_current => Ok(()),
        (Action::StartSession, _) => Err(wrong_state(
            session,
            "a start cannot be retried; restart the session instead",
        )),
        (Action::WakeSession, SessionState::Hibernated { .. }) => Err(wrong_state(
            session,
            "a wake needs room; wake the session instead",
        )),
        (Action::HibernateSession | Action::WakeSession, _) => {
            Err(wrong_state(session, "the command no longer applies"))
        }
    }
}

/// Handles the new run of a command that [`may_retry`] has allowed.
pub(crate) fn rerun(txn: &mut Txn<'_>, command: &Command) {
    let Some(session) = txn.state().session_of(command).cloned() else {
        return;
    };
    if let (Action::HibernateSession, &SessionState::Running { since, .. }) =
        (&command.action, &session.state)
    {
        lifecycle::hibernating(txn, &session, since, "");
    }
}

/// Tells the owner of an ended session that its agent failed to remove what remained of it.
fn cleanup_failed(txn: &mut Txn<'_>, command: &Command, error: &str) {
    let session = txn.state().session_of(command).cloned();
    if let (Action::StopSession, Some(session)) = (&command.action, session)
        && session.state.is_final()
        && session.agent.as_ref() == Some(&command.agent)
        && !matches!(session.note.as_deref(), Some(Note::CleanupFailed { .. }))
    {
        let note = Box::new(Note::CleanupFailed {
            agent: command.agent.clone(),
            error: cut(error.to_owned()),
        });
        update(txn, &session, |session| {
            session.note = Some(note);
        });
    }
}

impl State {
    /// Returns the condition for the start command of an exclusive session. An outdated command gets a token of no lease.
    pub fn exclusive_start(&self, command: &Command) -> Exclusive {
        let session = waiting_session(self, command);
        let lease = self.host_lease(&command.agent);
        let grant = session.as_ref().and_then(|session| session.host_grant());
        let grant = grant.filter(|grant| lease.is_some_and(|lease| lease.is_held_under(grant.token)));
        Exclusive {
            host_token: grant.map_or_default(|grant| grant.token),
        }
    }
}
