//! Handles the commands that operators and senders address to a session.
//!
//! Invariant: a command that acts on a session follows the same rules as a request to that session.

use std::sync::Arc;

use regent_types::{AgentId, SessionName};

use super::requests::{self, SessionOperation};
use super::sleep::requests as sleep;
use crate::core::commands::NewCommand;
use crate::core::commands::requests::CreateCommand;
use crate::outcome::{Applied, Outcome, Rejection};
use crate::policy::Permission;
use crate::record::{Action, Session, SessionState};
use crate::state::State;
use crate::txn::Txn;

/// Stops, hibernates or wakes a session, and returns the command for that.
pub(crate) fn request(txn: &mut Txn<'_>, op: &CreateCommand) -> Applied {
    if op.expires_ms.is_some() {
        return Err(Rejection::invalid(
            "expiresMs",
            format!("{} cannot expire; remove the field", op.action),
        ));
    }
    let Some(name) = &op.session else {
        return Err(Rejection::invalid(
            "sessionId",
            format!("is required for {}", op.action),
        ));
    };
    let session = require_session_on(txn.state(), name, &op.agent)?;
    // This comes before any change, because the answer must be a command of this agent.
    if op.action != Action::StopSession && sleep::needs_placement(txn.state(), &session) {
        return Err(Rejection::WrongState(format!(
            "session {name} cannot continue on its agent now; wake the session instead"
        )));
    }
    let operation = SessionOperation {
        name: name.clone(),
        command: op.id.clone(),
        reason: String::new(),
        if_match: None,
        empty_home: false,
        id: None,
        from_save: false,
    };
    let outcome = match op.action {
        Action::StopSession => requests::end(txn, &operation)?,
        Action::HibernateSession => sleep::hibernate(txn, &operation)?,
        Action::WakeSession => sleep::wake(txn, &operation)?,
        Action::StartSession | Action::RemoveHome | Action::Custom(_) => {
            unreachable!("these are no actions on a session")
        }
    };
    match outcome {
        Outcome::SessionAction { session, command } => {
            match command.and_then(|id| txn.state().command(&id).cloned()) {
                Some(command) => Ok(command.into()),
                // The session exited without a stop command, or that was pruned.
                None => Err(Rejection::WrongState(format!(
                    "session {} is {}: no command is needed",
                    session.name,
                    session.state.as_str()
                ))),
            }
        }
        other => Ok(other),
    }
}

/// Ties a custom command to the current start of a session.
pub(crate) fn address(txn: &Txn<'_>, name: &SessionName, new: &mut NewCommand) -> Result<(), Rejection> {
    txn.authorize(Permission::UseSession(txn.state().require::<Session>(name)?))?;
    let session = require_session_on(txn.state(), name, &new.agent)?;
    if session.state.is_final() {
        return Err(Rejection::WrongState(format!(
            "session {name} is {}",
            session.state.as_str()
        )));
    }
    new.start = session.start();
    new.generation = session.generation;
    Ok(())
}

fn require_session_on(state: &State, name: &SessionName, agent: &AgentId) -> Result<Arc<Session>, Rejection> {
    let session = state.require::<Session>(name)?;
    match &session.agent {
        Some(current) if current == agent => Ok(session.clone()),
        Some(current) => Err(Rejection::WrongState(format!(
            "session {name} is on agent {current}, not on {agent}"
        ))),
        None => {
            debug_assert!(matches!(session.state, SessionState::Pending { .. }) || session.state.is_final());
            Err(Rejection::WrongState(format!("session {name} has no agent yet")))
        }
    }
}
