//! Admits clients to sessions. Every stream passes through [`admit`].
//!
//! Invariant: no client reaches a session before its access is in the replicated log. If the entry cannot be written, the
//! access is refused.

use regent_node::api::Api;
use regent_node::api::error::{ApiError, Result};
use regent_node::auth::caller::AuthenticatedCaller;
use regent_state::operation::SessionAccess;
use regent_state::record::Session;
use regent_state::{Caller, Idempotency, Operation, Outcome, Permission, Request};
use regent_types::template::ManifestPort;
use regent_types::{Code, SessionName};

use crate::Streams;
use crate::relay::clients::{Activity, StreamClient};
use crate::relay::listed_ports;

/// Registers a client and audits its access. Each program has an event of its own. Other accesses share one for some minutes.
pub(super) async fn admit(
    streams: &Streams,
    caller: &AuthenticatedCaller,
    session: &Session,
    access: SessionAccess,
) -> Result<StreamClient> {
    admit_as(streams, caller, session, access, Activity::Use).await
}

/// Like [`admit`], for a client that may be passive.
pub(super) async fn admit_as(
    streams: &Streams,
    caller: &AuthenticatedCaller,
    session: &Session,
    access: SessionAccess,
    activity: Activity,
) -> Result<StreamClient> {
    let is_guest = is_guest(&streams.api, caller, session);
    let client = streams
        .clients
        .register(caller, session, access.clone(), is_guest, activity)?;
    let audit = || async {
        record(&streams.api, caller, &session.name, access.clone(), None).await?;
        tracing::info!(
            by = %caller.principal,
            token = %caller.token,
            session = %session.name,
            access = ?access.describe(),
            "session accessed"
        );
        Ok::<_, ApiError>(())
    };
    if let SessionAccess::Program(_) = access {
        audit().await?;
    } else {
        let recent = streams.clients.recent();
        let audited = recent.entry(caller.principal.to_string(), session, access.describe());
        audited.get_or_try_init(audit).await?;
    }
    Ok(client)
}

/// Keeps guests, and owners of locked sessions, from ports that the template does not list, such as that of a debugger.
pub(super) fn check_port(
    api: &Api,
    caller: &AuthenticatedCaller,
    session: &Session,
    port: u16,
) -> Result<()> {
    if caller.may(&api.node().view().state, Permission::ExecInSession(session))
        || ManifestPort::find(&listed_ports::all(session), Some(port)).is_some()
    {
        return Ok(());
    }
    let why = if is_guest(api, caller, session) {
        "not shared: guests"
    } else {
        "closed: with `allowExec: false`, users"
    };
    Err(ApiError::new(
        Code::Forbidden,
        format!("port {port} is {why} can open only the ports that the template lists"),
    ))
}

fn is_guest(api: &Api, caller: &AuthenticatedCaller, session: &Session) -> bool {
    !caller.may(&api.node().view().state, Permission::UseSession(session))
}

/// Writes an access to the log, which checks the permission in the latest state. Returns false if `key` was used before.
pub(super) async fn record(
    api: &Api,
    caller: &AuthenticatedCaller,
    name: &SessionName,
    access: SessionAccess,
    key: Option<[u8; 16]>,
) -> Result<bool> {
    let name = name.clone();
    let request = Request {
        caller: Caller::Token(caller.token.clone()),
        idempotency: key.map(|key| Idempotency { key, body: key }),
        operation: Operation::AccessSession { name, access },
    };
    let recorded = api.propose(request).await?;
    match recorded.applied {
        Ok(outcome) => Ok(!matches!(outcome, Outcome::Replayed(_))),
        Err(rejection) => Err(ApiError::from(rejection).at(recorded.revision)),
    }
}
