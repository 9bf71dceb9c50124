//! Serves `/sessions`: create, read, update, delete, restart, hibernate and wake.
//!
//! A user can access only their own sessions: the response is 403 for another user's session and 404 for a
//! missing one.

pub(crate) mod custom;
pub(crate) mod sharing;
pub(crate) mod timeline;
pub(crate) mod update;
pub(crate) mod usage;
pub(crate) mod view;
pub(crate) mod wait;

use std::collections::HashMap;

use axum::extract::State as Handle;
use axum::http::StatusCode;
use axum::response::Response;
use regent_node::api::error::{ApiError, Result, find};
use regent_node::api::openapi::{ReadProblems, WriteProblems};
use regent_node::api::query::{Name, NoQuery, Query};
use regent_node::api::{Api, response, validate};
use regent_node::ids;
use regent_node::record_watch::{RecordWatch, Watched};
use regent_node::request::{Committed, ReadRequest, ReadView, WriteRequest};
use regent_session_streams::browser::entry_link;
use regent_session_streams::relay::listed_ports;
use regent_session_streams::wake::{ended, next_action, other_request, session_of};
use regent_state::operation::{CreateSession, PatchSession, SessionOperation};
use regent_state::record::{self, Choices};
use regent_state::{Operation, Outcome, Permission, RecordKind, Rejection, SessionFilter, State};
use regent_types::session::{self as api, SessionState, WhenFull};
use regent_types::{AgentId, Code, SessionId, SessionName, TemplateName, Time, UserName};
use serde::Deserialize;
use utoipa::IntoParams;

use crate::sessions::custom::Customization;
use crate::sessions::view::{for_guest, program, view, view_in, with_url};
use crate::sessions::wait::{CreateQuery, await_confirmed_end, last_change, settle};
use crate::templates::stored::{stored_on_host_lost, stored_restart};
use crate::wait::{GetQuery, Wait};

/// Attempts to create a session with a generated name and an unchanged template. One almost always suffices.
const ATTEMPTS: u32 = 4;

regent_node::list_query! {
    /// Query of `GET /sessions`.
    pub(super) struct ListSessions {
        /// Only sessions of this user. Another user's sessions require the role operator.
        user: Option<UserName>,
        /// List the sessions that others share with the caller instead, without their details.
        #[serde(default)]
        shared: bool,
        /// Only sessions in this state.
        #[param(inline)]
        state: Option<SessionState>,
        /// `true` for only the sessions that have not ended, `false` for only those that have.
        live: Option<bool>,
        /// Only sessions on this agent.
        agent: Option<AgentId>,
        /// Only sessions with this tag.
        tag: Option<String>,
    }
}

/// Query of the actions on a session.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct Target {
    /// `id` of the session. Answers 404 if a later session has its name.
    #[param(value_type = Option<u64>)]
    id: Option<SessionId>,
}

/// Query of a deletion.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct Deletion {
    /// `id` of the session. Answers 404 if a later session has its name.
    #[param(value_type = Option<u64>)]
    id: Option<SessionId>,
    /// Erase a temporary home, instead of moving it to the trash.
    #[serde(default)]
    erase: bool,
}

/// List sessions
///
/// Sorted by session name. Users see only their own sessions; operators see all. A page ends before `limit` if its metadata have 2 MiB.
#[utoipa::path(get, path = "/api/v1/sessions", tag = "sessions", operation_id = "listSessions",
    params(ListSessions),
    responses((status = 200, description = "One page", body = api::SessionList), ReadProblems))]
pub(super) async fn list(request: ReadRequest, Query(query): Query<ListSessions>) -> Result<Response> {
    let page = query.page("sessions")?;
    let snapshot = request.view(query.read()).await?;
    let (owner, guest) = match &query.user {
        _ if query.shared && query.tag.is_some() => {
            return Err(ApiError::field(
                "tag",
                "is hidden from guests; remove it or `shared`",
            ));
        }
        user if query.shared => (
            user.as_ref(),
            Some(&**find::<record::User>(
                snapshot.state(),
                snapshot.caller.user()?,
            )?),
        ),
        None if !snapshot.may(Permission::ListSessions(None)) => (Some(snapshot.caller.user()?), None),
        user => (user.as_ref(), None),
    };
    if guest.is_none() {
        snapshot.authorize(Permission::ListSessions(owner))?;
    }
    let filter = SessionFilter {
        user: owner,
        guest,
        agent: query.agent.as_ref(),
        state: query.state,
        is_live: query.live,
        tag: query.tag.as_deref(),
    };
    let state = snapshot.state();
    let (records, total, next_cursor) = page.take(
        state.count_found(&filter),
        |keys| {
            state
                .find_sessions(filter, keys)
                .filter(|session| !query.shared || snapshot.may(Permission::OpenSessionPage(session)))
        },
        |session| session.name.to_string(),
        // The list shows no manifests. It parses the metadata, which multiplies its size.
        |session| session.bytes() - session.manifest.text.len() as u64 + 8 * session.metadata.len() as u64,
    );
    let names: Vec<SessionName> = records.iter().map(|record| record.name.clone()).collect();
    let active = last_activity(&request, &snapshot, &names).await;
    let sessions = records
        .into_iter()
        .map(|record| {
            let shown = view_in(state, &snapshot.caller, record, active.get(&record.name).copied());
            let shown = with_url(&request.api, record, shown);
            if query.shared { for_guest(shown) } else { shown }
        })
        .collect();
    let body = api::SessionList {
        sessions,
        total,
        next_cursor,
    };
    Ok(snapshot.json(&body))
}

/// Get a session
///
/// Requires the session's user or an operator. Guests of a shared session see its state and address, without details.
/// For `changedAfter`, a new connection of its agent also counts as a change.
#[utoipa::path(get, path = "/api/v1/sessions/{name}", tag = "sessions", operation_id = "getSession",
    params(("name" = SessionName, Path, description = "Session name"), GetQuery),
    responses((status = 200, description = "The session", body = api::Session), ReadProblems))]
pub(super) async fn get(
    request: ReadRequest,
    Name(name): Name<SessionName>,
    Query(query): Query<GetQuery>,
    Handle(watch): Handle<RecordWatch>,
) -> Result<Response> {
    let authorize = |snapshot: &ReadView| readable(snapshot, &name).map(drop);
    let is_settled = |state: &State| {
        let session = state.session(&name);
        session.is_none_or(|session| session.state.is_final() || query.is_newer(last_change(state, session)))
    };
    let snapshot = query
        .view(&request, &watch, Watched::Any, &authorize, &is_settled)
        .await?;
    let record = readable(&snapshot, &name)?;
    let is_guest = !snapshot.may(Permission::ReadSession(record));
    let active = last_activity(&request, &snapshot, std::slice::from_ref(&name)).await;
    let shown = view_in(
        snapshot.state(),
        &snapshot.caller,
        record,
        active.get(&name).copied(),
    );
    let mut body = with_url(&request.api, record, shown);
    if is_guest {
        body = for_guest(body);
    } else {
        body.program = Some(program(snapshot.state(), &snapshot.caller, record));
        body.next = next_action(&request.api, snapshot.state(), &snapshot.caller, record);
    }
    Ok(snapshot.record(record.changed, &body))
}

/// Returns a session of which the caller is the user, an operator or a guest.
fn readable<'a>(snapshot: &'a ReadView, name: &SessionName) -> Result<&'a record::Session> {
    let record = find::<record::Session>(snapshot.state(), name)?;
    if !snapshot.may(Permission::OpenSessionPage(record)) {
        snapshot.authorize(Permission::ReadSession(record))?;
    }
    Ok(record)
}

/// Create a session
///
/// Assigns the session to an agent and queues its start. Without `wait`, the response precedes the start. If
/// no agent has room, answers 503, or queues the session with `"whenFull": "queue"`.
#[utoipa::path(post, path = "/api/v1/sessions", tag = "sessions", operation_id = "createSession",
    request_body = api::CreateSession,
    params(CreateQuery, ("Idempotency-Key" = Option<String>, Header, nullable = false, pattern = "^[!-~][ -~]{0,127}$", description = "Makes retries safe: for 24 h, the same key returns the original result")),
    responses((status = 202, description = "The new session: `pending`, or its state after `wait`", body = api::Session), WriteProblems))]
pub(super) async fn create(Query(query): Query<CreateQuery>, request: WriteRequest) -> Result<Response> {
    let wait = Wait::admit(query.wait, &request.caller)?;
    let mut body: api::CreateSession = request.json()?;
    let custom = Customization::take(&mut body)?;
    let user = match body.user {
        Some(user) => user,
        None => request.caller.user()?.clone(),
    };
    if body.home.is_some() && body.persistent_home == Some(false) {
        return Err(ApiError::field(
            "home",
            "names a persistent home; remove it or `persistentHome: false`",
        ));
    }
    validate::tags(&body.tags)?;
    validate::word("size", body.size.as_deref().unwrap_or_default())?;
    let mut operation = CreateSession {
        name: match custom.name() {
            Some(name) => name.clone(),
            None => ids::session_name(&user, &body.template),
        },
        command: ids::command_id(),
        user,
        template: body.template,
        is_named: custom.name().is_some(),
        manifest: None,
        tags: body.tags.into(),
        choices: Choices {
            persistent_home: body.persistent_home,
            home: body.home,
            size: body.size,
            resources: validate::resources("resources", &body.resources)?,
            idle_timeout: validate::span("idleTimeout", body.idle_timeout)?.map(Some),
            max_duration: validate::span("maxSessionDuration", body.max_session_duration)?,
            placement: validate::placement("placement", &body.placement)?,
            restart: body.restart.map(stored_restart),
            on_host_lost: body.on_host_lost.map(stored_on_host_lost),
            exclusive: body.exclusive,
            program: custom.own_program(),
            ..Choices::default()
        },
        queue: body.when_full.map(|choice| choice == WhenFull::Queue),
    };
    await_confirmed_end(&request.api, &operation.name).await;
    for attempt in 0..ATTEMPTS {
        operation.manifest = custom
            .manifest(&request, &operation.template, attempt > 0)
            .await?;
        let create = Operation::CreateSession(Box::new(operation.clone()));
        match request.try_propose(create).await? {
            Err((Rejection::NameTaken(_), _)) => {
                operation.name = ids::session_name(&operation.user, &operation.template);
            }
            // The template was changed at the same time.
            Err((Rejection::Changed { .. }, _)) => {}
            Err((
                Rejection::AlreadyExists {
                    noun: RecordKind::Session,
                    name,
                },
                revision,
            )) => {
                let view = request.api.node().view();
                let is_own = view
                    .state
                    .session(&operation.name)
                    .is_some_and(|other| other.user == operation.user);
                let detail = if is_own {
                    format!("session {name} exists already; choose another name, or delete it first")
                } else {
                    let own = ids::own_variant(&operation.user, &operation.name);
                    format!(
                        "session {name} belongs to another user, and names are unique across users; choose another, such as {own}"
                    )
                };
                return Err(ApiError::new(Code::SessionExists, detail).at(revision));
            }
            Err((rejection, revision)) => {
                return Err(with_installation(&request, &operation.template, rejection).at(revision));
            }
            Ok(done) => return created_reply(&request, &done, wait).await,
        }
    }
    Err(ApiError::new(
        Code::WrongState,
        "the template was changed several times, or no free name was found; try again",
    ))
}

/// Converts the rejection of a new session. Tells an operator how to install the programs of its template if an agent lacks them.
fn with_installation(request: &WriteRequest, template: &TemplateName, rejection: Rejection) -> ApiError {
    let state = &request.api.node().view().state;
    let is_unplaced = matches!(rejection, Rejection::NoAgents(_));
    let error = ApiError::from(rejection);
    match state
        .template(template)
        .and_then(|template| crate::templates::installation(state, template))
    {
        Some(advice) if is_unplaced && request.caller.may(state, Permission::ChangeTemplate) => {
            error.with_advice(&advice)
        }
        Some(_) | None => error,
    }
}

/// Returns the new session, after the wait that the request asks for.
async fn created_reply(request: &WriteRequest, done: &Committed, wait: Option<Wait>) -> Result<Response> {
    let status = StatusCode::ACCEPTED;
    let created = done.record::<record::Session>()?;
    if let Some(wait) = wait
        && let Some((view, latest)) = settle(wait, request, created, done.revision).await
    {
        let body = with_url(
            &request.api,
            &latest,
            view_in(&view.state, &request.caller, &latest, None),
        );
        let revision = view.revision.max(done.revision);
        return Ok(response::record(status, revision, latest.changed, &body));
    }
    session_reply(&request.api, status, done)
}

/// Update a session
///
/// Changes tags, idle timeout and maximum duration. Missing fields keep their value; `null` removes a limit.
#[utoipa::path(patch, path = "/api/v1/sessions/{name}", tag = "sessions", operation_id = "updateSession",
    request_body = api::PatchSession,
    params(("name" = SessionName, Path, description = "Session name"),
        ("If-Match" = Option<String>, Header, nullable = false, description = "`ETag` of an earlier response. Answers 412 if the record has changed since")),
    responses((status = 200, description = "The session", body = api::Session), WriteProblems))]
pub(super) async fn patch(
    Name(name): Name<SessionName>,
    _: NoQuery,
    request: WriteRequest,
) -> Result<Response> {
    let body: api::PatchSession = request.json()?;
    if let Some(tags) = &body.tags {
        validate::tags(tags)?;
    }
    let idle_timeout = body
        .idle_timeout
        .map(|span| validate::span("idleTimeout", span))
        .transpose()?;
    let max_duration = body
        .max_session_duration
        .map(|span| validate::span("maxSessionDuration", span))
        .transpose()?;
    let if_match = request.if_match()?;
    let operation = PatchSession {
        name,
        if_match,
        tags: body.tags.map(Into::into),
        idle_timeout,
        max_duration,
    };
    let done = request.propose(Operation::PatchSession(operation)).await?;
    session_reply(&request.api, StatusCode::OK, &done)
}

/// Delete a session
///
/// The agent stops the session asynchronously. A temporary home with files goes to the trash, unless the session has
/// `persistentHome: false`. A persistent home stays. Repeating the request returns the command of the first one.
#[utoipa::path(delete, path = "/api/v1/sessions/{name}", tag = "sessions", operation_id = "deleteSession",
    params(("name" = SessionName, Path, description = "Session name"), Deletion),
    responses((status = 202, description = "The session is terminating", body = api::SessionAction), WriteProblems))]
pub(super) async fn delete(
    name: Name<SessionName>,
    Query(Deletion { id, erase }): Query<Deletion>,
    request: WriteRequest,
) -> Result<Response> {
    let delete = |mut action: SessionOperation| {
        action.empty_home = erase;
        Operation::DeleteSession(action)
    };
    propose_action(name, Query(Target { id }), request, delete).await
}

/// Restart a session
///
/// Starts the program again, with the same name, address, settings and home. Also for sessions that have ended.
/// With `update`, it gets its current template, and possibly another size.
/// Answers 409 if the session was deleted or is changing its state, or if the agent with its files cannot run it.
#[utoipa::path(post, path = "/api/v1/sessions/{name}/restart", tag = "sessions", operation_id = "restartSession",
    request_body = Option<api::RestartSession>,
    params(("name" = SessionName, Path, description = "Session name"), Target,
        ("Idempotency-Key" = Option<String>, Header, nullable = false, pattern = "^[!-~][ -~]{0,127}$", description = "Makes retries safe: for 24 h, the same key returns the original result")),
    responses((status = 202, description = "The session is starting", body = api::SessionAction), WriteProblems))]
pub(super) async fn restart(
    name: Name<SessionName>,
    query: Query<Target>,
    request: WriteRequest,
) -> Result<Response> {
    let body: api::RestartSession = request.json_or_default()?;
    if body.empty_home && body.from_save {
        return Err(ApiError::field("fromSave", "cannot be combined with emptyHome"));
    }
    await_confirmed_end(&request.api, &name.0).await;
    if body.is_update() {
        let done = crate::sessions::update::propose(&request, action(name.0, query.0.id), body).await?;
        return action_reply(&done);
    }
    let restart = |mut action: SessionOperation| {
        action.empty_home = body.empty_home;
        action.from_save = body.from_save;
        Operation::RestartSession(action)
    };
    propose_action(name, query, request, restart).await
}

/// Hibernate a session
///
/// The agent pauses or stops the running session asynchronously. Also cancels a wake that waits for room.
#[utoipa::path(put, path = "/api/v1/sessions/{name}/hibernate", tag = "sessions", operation_id = "hibernateSession",
    params(("name" = SessionName, Path, description = "Session name"), Target),
    responses((status = 202, description = "The session is hibernating", body = api::SessionAction), WriteProblems))]
pub(super) async fn hibernate(
    name: Name<SessionName>,
    query: Query<Target>,
    request: WriteRequest,
) -> Result<Response> {
    propose_action(name, query, request, Operation::HibernateSession).await
}

/// Wake a session
///
/// The session continues asynchronously: on its own agent, or on another one if it is stopped and its home can follow. If
/// there is no room, it waits as `waking`. Answers `quota_exceeded` if it does not fit into the quota.
#[utoipa::path(put, path = "/api/v1/sessions/{name}/wake", tag = "sessions", operation_id = "wakeSession",
    params(("name" = SessionName, Path, description = "Session name"), Target),
    responses((status = 202, description = "The session is waking", body = api::SessionAction), WriteProblems))]
pub(super) async fn wake(
    name: Name<SessionName>,
    query: Query<Target>,
    request: WriteRequest,
) -> Result<Response> {
    propose_action(name, query, request, Operation::WakeSession).await
}

async fn propose_action(
    Name(name): Name<SessionName>,
    Query(Target { id }): Query<Target>,
    request: WriteRequest,
    operation: impl FnOnce(SessionOperation) -> Operation,
) -> Result<Response> {
    match request.propose(operation(action(name.clone(), id))).await {
        Ok(done) => action_reply(&done),
        Err(error) if error.problem().code == Code::WrongState => {
            Err(error.with_next(other_request(&request.api, &request.caller, &name)))
        }
        Err(error) => Err(error),
    }
}

fn action(name: SessionName, id: Option<SessionId>) -> SessionOperation {
    SessionOperation {
        name,
        command: ids::command_id(),
        reason: String::new(),
        if_match: None,
        id,
        empty_home: false,
        from_save: false,
    }
}

fn action_reply(done: &Committed) -> Result<Response> {
    let Outcome::SessionAction { session, command } = &done.outcome else {
        return Err(done.unexpected());
    };
    let body = api::SessionAction {
        name: session.name.clone(),
        id: session.id,
        command_id: command.clone(),
        message: action_message(session),
    };
    Ok(response::record(
        StatusCode::ACCEPTED,
        done.revision,
        session.changed,
        &body,
    ))
}

fn action_message(session: &record::Session) -> String {
    match &*session.message() {
        "" => format!("session is {}", session.state.as_str()),
        message => format!("session is {}: {message}", session.state.as_str()),
    }
}

/// Open a session in a browser
///
/// Returns a link to one port, valid once and for a minute. Opening it sets a cookie, which is valid as long as the API token
/// of this request, and leads to `/`, or to the path that is appended as `&path=`. Answers 409 if this node has no session domain.
#[utoipa::path(post, path = "/api/v1/sessions/{name}/open", tag = "sessions", operation_id = "openSession",
    request_body = api::OpenSession,
    params(("name" = SessionName, Path, description = "Session name")),
    responses((status = 200, description = "The link", body = api::SessionLink), WriteProblems))]
pub(super) async fn open(
    Name(name): Name<SessionName>,
    _: NoQuery,
    request: WriteRequest,
) -> Result<Response> {
    let body: api::OpenSession = request.json_or_default()?;
    let session = session_of(
        &request.api,
        &request.caller,
        &name,
        &regent_state::operation::SessionAccess::Link,
    )
    .await?;
    if session.state.is_final() {
        return Err(ended(&request.api, &request.caller, &session));
    }
    let port = body.port.map(std::num::NonZeroU16::get);
    let port = port.or_else(|| listed_ports::first_offered(&session));
    listed_ports::for_browser(&session, port)?;
    let Some((url, expires_at)) = entry_link(&request.api, &request.caller, &session, port) else {
        return Err(ApiError::new(
            Code::WrongState,
            "this node has no domain for sessions; set one with `regent cluster browser-access set`, or --session-domain",
        ));
    };
    let link = api::SessionLink {
        url,
        expires_at: Time(expires_at),
    };
    let revision = request.api.node().view().revision;
    Ok(response::json(StatusCode::OK, revision, &link))
}

/// Report session activity
///
/// Restarts the idle timeout of the session. Answers 409 if the session has ended.
#[utoipa::path(post, path = "/api/v1/sessions/{name}/heartbeat", tag = "sessions", operation_id = "reportSessionActivity",
    params(("name" = SessionName, Path, description = "Session name")),
    responses((status = 204, description = "Activity recorded"), WriteProblems))]
pub(super) async fn heartbeat(
    Name(name): Name<SessionName>,
    _: NoQuery,
    request: WriteRequest,
) -> Result<Response> {
    let mut seen = request.api.node().view();
    if seen.state.session(&name).is_none() {
        // It may have been created through another node, which this node has not applied yet.
        seen = request.api.read().await?;
    }
    let session = request.caller.session(&seen.state, &name)?;
    if session.state.is_final() {
        return Err(ApiError::new(
            Code::WrongState,
            format!("session {name} is {}", session.state.as_str()),
        ));
    }
    request.api.leader().touch(vec![name]).await?;
    Ok(response::no_content(seen.revision))
}

/// Returns the last activity of each session in Unix milliseconds, as known to the leader. The result is empty
/// if the leader cannot be reached, so that the rest of the response is still served.
async fn last_activity(
    request: &ReadRequest,
    snapshot: &ReadView,
    names: &[SessionName],
) -> HashMap<SessionName, u64> {
    if !snapshot.ask_leader || names.is_empty() {
        return HashMap::new();
    }
    match request.api.leader().last_activity(names).await {
        Ok(times) => names
            .iter()
            .cloned()
            .zip(times)
            .filter_map(|(name, at)| Some((name, at?)))
            .collect(),
        Err(error) => {
            tracing::debug!(%error, "failed to read session activity from the leader; omitting it");
            HashMap::new()
        }
    }
}

pub(super) fn session_reply(api: &Api, status: StatusCode, done: &Committed) -> Result<Response> {
    let record = done.record::<record::Session>()?;
    Ok(response::record(
        status,
        done.revision,
        record.changed,
        &with_url(api, record, view(record, None)),
    ))
}
