//! Waits until a session runs, and wakes it if it is hibernated.

use std::sync::Arc;
use std::time::Duration;

use regent_state::operation::SessionOperation;
use regent_state::record::{Action, CommandState, Session};
use regent_state::{Caller, Operation, Request, State};
use regent_types::session::SessionState;
use regent_types::{Code, SessionName};

use crate::api::error::{ApiError, Result};
use crate::app::AppState;
use crate::auth::caller::AuthenticatedCaller;
use crate::ids;

/// Maximum time that a client waits for its session. After that it can repeat the request.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// `Retry-After` if the session does not run in time, in seconds.
const RETRY_AFTER: u64 = 5;
/// Time after a failure for which visits do not wake the session again. An open page repeats its request each second.
const WAKE_RETRY_DELAY_MS: u64 = 20_000;

/// Returns the session of a caller. Looks it up in the cluster if this node does not know it yet.
pub(crate) async fn session_of(
    app: &AppState,
    caller: &AuthenticatedCaller,
    name: &SessionName,
) -> Result<Arc<Session>> {
    let mut view = app.node().view();
    if view.state.session(name).is_none() {
        view = app.read().await?;
    }
    caller.session(&view.state, name).cloned()
}

/// Wakes the session if it is hibernated. Returns immediately, or an error if waking has just failed.
pub(crate) async fn wake(app: &AppState, caller: &AuthenticatedCaller, session: &Session) -> Result<()> {
    if session.state.kind() != SessionState::Hibernated {
        return Ok(());
    }
    let failed_at = failed_wake(&app.node().view().state, &session.name);
    if failed_at.is_some_and(|at| app.node().cluster_now() < at + WAKE_RETRY_DELAY_MS) {
        return Err(not_running(session));
    }
    let operation = Operation::WakeSession(SessionOperation {
        name: session.name.clone(),
        command: ids::command_id(),
        reason: "visited".to_owned(),
        if_match: Some(session.changed),
    });
    let request = Request {
        caller: Caller::Token(caller.token.clone()),
        idempotency: None,
        operation,
    };
    let woken = app.propose(request).await?;
    match woken.applied {
        Ok(_) => Ok(()),
        Err(rejection) => match ApiError::from(rejection) {
            // Another visit woke the session at the same time.
            error if matches!(error.code(), Code::Changed | Code::WrongState) => Ok(()),
            error => Err(error),
        },
    }
}

/// Returns the time at which the last attempt to wake a session failed, unless it was hibernated again since.
fn failed_wake(state: &State, session: &SessionName) -> Option<u64> {
    let changes = state.session_commands(session).filter(|command| {
        matches!(
            command.action,
            Action::StartSession | Action::WakeSession | Action::HibernateSession
        )
    });
    match changes.last()?.state {
        CommandState::Failed { at, .. } | CommandState::Expired { at } => Some(at.0),
        _ => None,
    }
}

/// Returns the session once it runs. Wakes it first if it is hibernated.
pub(crate) async fn wait_until_running(
    app: &AppState,
    caller: &AuthenticatedCaller,
    name: &SessionName,
) -> Result<Arc<Session>> {
    let running = async {
        let mut applied = app.node().applied();
        loop {
            applied.mark_unchanged();
            let session = session_of(app, caller, name).await?;
            match session.state.kind() {
                SessionState::Running => return Ok(session),
                _ if session.state.is_final() => return Err(ended(&session)),
                _ => wake(app, caller, &session).await?,
            }
            // An error means that the node is stopping.
            if applied.changed().await.is_err() {
                return Err(crate::api::error::not_serving(
                    "this node is stopping; use another node",
                ));
            }
        }
    };
    if let Ok(session) = tokio::time::timeout(START_TIMEOUT, running).await {
        return session;
    }
    let session = session_of(app, caller, name).await?;
    Err(not_running(&session))
}

/// Returns the error for a session that has ended.
pub(crate) fn ended(session: &Session) -> ApiError {
    ApiError::new(Code::WrongState, describe(session))
}

/// Returns the error for a session that does not run yet.
fn not_running(session: &Session) -> ApiError {
    ApiError::new(Code::AgentUnreachable, describe(session)).retry_after(RETRY_AFTER)
}

/// Returns the state of a session with its reason, for errors.
pub(super) fn describe(session: &Session) -> String {
    let (name, state) = (&session.name, session.state.as_str());
    match &*session.message() {
        "" => format!("session {name} is {state}"),
        message => format!("session {name} is {state}: {message}"),
    }
}
