//! Waits until a session runs, and wakes it if it is hibernated.

use std::sync::Arc;
use std::time::Duration;

use regent_node::api::Api;
use regent_node::api::error::{ApiError, Result, find, not_serving};
use regent_node::auth::caller::AuthenticatedCaller;
use regent_node::ids;
use regent_state::operation::{SessionAccess, SessionOperation};
use regent_state::record::{self, Action, CommandState, Session};
use regent_state::{Caller, Operation, Permission, Request, State};
use regent_types::next_action::{NextAction, NextRequest};
use regent_types::session::SessionState;
use regent_types::stream::PortTarget;
use regent_types::{Code, SessionName};
use tokio::time::{Instant, timeout};

use crate::Streams;
use crate::relay::broker::{SessionStream, SessionTarget};
use crate::relay::reasons::{RECONNECT_TIMEOUT, agent_offline, describe, describe_for_guest, is_open};

/// Maximum time that a client waits for its session. After that it can repeat the request.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval at which a waiting client checks its timeouts.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// `Retry-After` if the session does not run in time, in seconds.
const RETRY_AFTER: u64 = 5;
/// Time after a failure for which visits do not wake the session again. An open page repeats its request each second.
const WAKE_RETRY_DELAY_MS: u64 = 20_000;

/// Effect of a request on a session that hibernates.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum IfHibernated {
    Wake,
    /// For requests that an open page sends by itself. They would undo every hibernation.
    Refuse,
}

/// Returns a session to which the caller has this access. Asks the cluster before it refuses, because this node may lag.
pub async fn session_of(
    api: &Api,
    caller: &AuthenticatedCaller,
    name: &SessionName,
    access: &SessionAccess,
) -> Result<Arc<Session>> {
    let permitted = |state: &State| -> Result<Arc<Session>> {
        let session = find::<Session>(state, name)?;
        let caller = caller.revalidate(state, api.node().cluster_now())?;
        caller.authorize(state, access.permission(session))?;
        Ok(session.clone())
    };
    if let Ok(session) = permitted(&api.node().view().state) {
        return Ok(session);
    }
    permitted(&api.read().await?.state)
}

/// Wakes the session if it is hibernated. Returns immediately, or an error if waking has just failed.
pub(crate) async fn wake(api: &Api, caller: &AuthenticatedCaller, session: &Session) -> Result<()> {
    // A repeated wake would change nothing, and its entry in the log would make a waiting caller repeat it immediately.
    if session.state.kind() != SessionState::Hibernated || session.waits_for_room() {
        return Ok(());
    }
    let failed_at = failed_wake(&api.node().view().state, session);
    if failed_at.is_some_and(|at| api.node().cluster_now() < at + WAKE_RETRY_DELAY_MS) {
        return Err(not_running(api, caller, session));
    }
    // Guests of a shared session may wake it only by a visit.
    let is_guest = is_guest(api, caller, session);
    let operation = Operation::WakeSession(SessionOperation {
        name: session.name.clone(),
        command: ids::command_id(),
        reason: if is_guest {
            format!("visited by {}", caller.principal)
        } else {
            "visited".to_owned()
        },
        if_match: Some(session.changed),
        empty_home: false,
        id: None,
        from_save: false,
    });
    let request = Request {
        caller: if is_guest {
            Caller::Node(api.id())
        } else {
            Caller::Token(caller.token.clone())
        },
        idempotency: None,
        operation,
    };
    let woken = api.propose(request).await?;
    match woken.applied {
        Ok(_) => Ok(()),
        Err(rejection) => match ApiError::from(rejection) {
            // Another visit woke the session at the same time.
            error if error.code() == Code::Changed => Ok(()),
            // The detail names the other sessions of the owner.
            error if is_guest && error.code() == Code::QuotaExceeded => Err(ApiError::new(
                Code::QuotaExceeded,
                "the session cannot wake, because its owner's quota is used up",
            )),
            error if is_guest => Err(ApiError::new(
                error.code(),
                "the session cannot wake; ask its owner",
            )),
            error => Err(error.with_next(other_request(api, caller, &session.name))),
        },
    }
}

/// Returns the time at which the last attempt to wake a session failed, unless it was hibernated again since.
fn failed_wake(state: &State, session: &Session) -> Option<u64> {
    let changes = state.session_commands(session).filter(|command| {
        matches!(
            command.action,
            Action::StartSession | Action::WakeSession | Action::HibernateSession
        )
    });
    let last = changes.last()?;
    if last.action == Action::HibernateSession {
        return None;
    }
    match last.state {
        CommandState::Failed { at, .. } | CommandState::Expired { at } => Some(at.0),
        _ => None,
    }
}

/// Returns the session once a port of it is open, or once its program runs. Fails if it has ended or its agent is offline.
pub(super) async fn wait_until_running(
    api: &Api,
    caller: &AuthenticatedCaller,
    name: &SessionName,
    access: &SessionAccess,
    port: Option<PortTarget>,
    if_hibernated: IfHibernated,
) -> Result<Arc<Session>> {
    let deadline = Instant::now() + START_TIMEOUT;
    let mut applied = api.node().applied();
    loop {
        applied.mark_unchanged();
        let session = session_of(api, caller, name, access).await?;
        match session.state.kind() {
            _ if is_open(&session, port) => return Ok(session),
            SessionState::Hibernating | SessionState::Hibernated if if_hibernated == IfHibernated::Refuse => {
                let detail = format!(
                    "{}; load the page again to wake it",
                    describe_for(api, caller, &session)
                );
                // Pages take a status of 503 as temporary. After any other, JupyterLab gives up its kernel.
                return Err(ApiError::new(Code::SessionAsleep, detail));
            }
            _ if session.state.is_final() => return Err(ended(api, caller, &session)),
            _ if Instant::now() >= deadline => return Err(not_running(api, caller, &session)),
            _ => {}
        }
        let now = api.node().cluster_now();
        // A stopped session may be able to wake on another agent.
        if session.state.sleep() != Some(record::Sleep::Stopped)
            && let Some(offline) = agent_offline(&api.node().view().state, &session, now, RECONNECT_TIMEOUT)
        {
            let next = next_action(api, &api.node().view().state, caller, &session);
            return Err(ApiError::from(offline).with_next(next));
        }
        wake(api, caller, &session).await?;
        if let Ok(Err(_)) = timeout(CHECK_INTERVAL, applied.changed()).await {
            return Err(not_serving("this node is stopping; use another node"));
        }
    }
}

/// Opens a stream to a session. The error has the next action, if there is one.
pub(super) async fn open_stream(
    streams: &Streams,
    caller: &AuthenticatedCaller,
    target: &SessionTarget,
) -> Result<SessionStream> {
    let api = &streams.api;
    streams.broker.open(target).await.map_err(|problem| {
        let state = &api.node().view().state;
        let session = state.session(&target.session);
        ApiError::from(problem)
            .with_next(session.and_then(|session| next_action(api, state, caller, session)))
    })
}

/// Returns the error for a session that has ended.
pub fn ended(api: &Api, caller: &AuthenticatedCaller, session: &Session) -> ApiError {
    let next = next_action(api, &api.node().view().state, caller, session);
    ApiError::new(Code::WrongState, describe_for(api, caller, session)).with_next(next)
}

/// Returns the advice about a session. Guests get none, because it can tell of files.
pub fn next_action(
    api: &Api,
    state: &State,
    caller: &AuthenticatedCaller,
    session: &Session,
) -> Option<NextAction> {
    if !caller.may(state, Permission::ReadSession(session)) {
        return None;
    }
    regent_panics::catch(|| state.next_action(session, &caller.token, api.node().cluster_now())).ok()?
}

/// Returns what the caller can request instead of an action that was rejected.
pub fn other_request(api: &Api, caller: &AuthenticatedCaller, name: &SessionName) -> Option<NextAction> {
    let state = &api.node().view().state;
    let next = next_action(api, state, caller, state.session(name)?);
    next.filter(|next| next.request != NextRequest::None)
}

/// Returns the error for a session that does not run yet.
fn not_running(api: &Api, caller: &AuthenticatedCaller, session: &Session) -> ApiError {
    let code = if session.state.has_program() {
        Code::PortUnreachable
    } else {
        Code::AgentUnreachable
    };
    ApiError::new(code, describe_for(api, caller, session)).retry_after(RETRY_AFTER)
}

/// Returns the state of a session, with its reason unless the caller is a guest.
pub(super) fn describe_for(api: &Api, caller: &AuthenticatedCaller, session: &Session) -> String {
    if is_guest(api, caller, session) {
        describe_for_guest(session)
    } else {
        describe(session)
    }
}

/// Returns true if a caller who has access to a session has it only because the session is shared.
pub(super) fn is_guest(api: &Api, caller: &AuthenticatedCaller, session: &Session) -> bool {
    !caller.may(&api.node().view().state, Permission::ReadSession(session))
}
