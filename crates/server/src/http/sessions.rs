//! Serves `/sessions`: create, read, update, delete, restart, hibernate and wake.
//!
//! A user can access only their own sessions: the response is 403 for another user's session and 404 for a
//! missing one.

use std::collections::HashMap;

use axum::http::StatusCode;
use axum::response::Response;
use regent_state::operation::{CreateSession, PatchFields, PatchSession, RequestFields, SessionOperation};
use regent_state::record::{self, Choices};
use regent_state::{
    ENDED_RETENTION_MS, Operation, Outcome, Permission, RecordKind, Rejection, SessionFilter, State,
};
use regent_types::duration::HumanDuration;
use regent_types::session::{self as api, SessionState, WhenFull};
use regent_types::template::{AppProtocol, Manifest, ManifestPort};
use regent_types::{AgentId, Code, Cpu, Memory, Revision, SessionId, SessionName, Time, UserName};
use serde::Deserialize;
use serde_json::Value;
use utoipa::IntoParams;

use super::custom_session::Customization;
use super::session_wait::{CreateQuery, Wait, await_confirmed_end};
use super::stored_json;
use super::templates::{stored_on_host_lost, stored_restart};
use super::users::names;
use crate::api::error::{ApiError, Result, find};
use crate::api::openapi::{ReadProblems, WriteProblems};
use crate::api::paging::Page;
use crate::api::query::{Consistency, Name, NoQuery, Query, Read};
use crate::api::{response, validate};
use crate::app::AppState;
use crate::auth::caller::AuthenticatedCaller;
use crate::ids;
use crate::request::{Committed, ReadRequest, ReadView, WriteRequest};
use crate::streams::browser::entry_link;
use crate::streams::listed_ports;
use crate::streams::wake::{ended, session_of};

/// Attempts to create a session with a generated name and an unchanged template. One almost always suffices.
const ATTEMPTS: u32 = 4;

/// Query of `GET /sessions`.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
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
    /// Maximum number of records per page: 1 to 1000 [default: 100].
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<usize>,
    /// `nextCursor` of the previous page.
    cursor: Option<String>,
    /// `linearizable` (default) sees every write acknowledged before the request. `stale` reads the state of this node,
    /// even without a quorum.
    #[serde(default)]
    #[param(inline)]
    consistency: Consistency,
    /// Minimum revision to read, such as the `X-Regent-Index` of an earlier response.
    #[param(value_type = Option<u64>)]
    min_index: Option<Revision>,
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

/// List sessions
///
/// Sorted by session name. Users see only their own sessions; operators see all.
#[utoipa::path(get, path = "/api/v1/sessions", tag = "sessions", operation_id = "listSessions",
    params(ListSessions),
    responses((status = 200, description = "One page", body = api::SessionList), ReadProblems))]
pub(super) async fn list(request: ReadRequest, Query(query): Query<ListSessions>) -> Result<Response> {
    let page = Page::new("sessions", query.limit, query.cursor.as_deref())?;
    let snapshot = request
        .view(Read {
            consistency: query.consistency,
            min_index: query.min_index,
        })
        .await?;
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
    let (records, total, next_cursor) = page.take_counted(
        state.count_found(&filter),
        |keys| {
            state
                .find_sessions(filter, keys)
                .filter(|session| !query.shared || snapshot.may(Permission::OpenSessionPage(session)))
        },
        |session| session.name.to_string(),
    );
    let names: Vec<SessionName> = records.iter().map(|record| record.name.clone()).collect();
    let active = last_activity(&request, &snapshot, &names).await;
    let sessions = records
        .into_iter()
        .map(|record| {
            let shown = view_in(state, &snapshot.caller, record, active.get(&record.name).copied());
            let shown = with_url(request.app(), record, shown);
            if query.shared { for_guest(shown) } else { shown }
        })
        .collect();
    let body = api::SessionList {
        sessions,
        total,
        next_cursor,
    };
    Ok(response::json(StatusCode::OK, snapshot.revision(), &body))
}

/// Get a session
///
/// Requires the session's user or an operator. Guests of a shared session see its state and address, without details.
#[utoipa::path(get, path = "/api/v1/sessions/{name}", tag = "sessions", operation_id = "getSession",
    params(("name" = SessionName, Path, description = "Session name"), Read),
    responses((status = 200, description = "The session", body = api::Session), ReadProblems))]
pub(super) async fn get(
    request: ReadRequest,
    Name(name): Name<SessionName>,
    Query(read): Query<Read>,
) -> Result<Response> {
    let snapshot = request.view(read).await?;
    let record = find::<record::Session>(snapshot.state(), &name)?;
    let is_guest =
        !snapshot.may(Permission::ReadSession(record)) && snapshot.may(Permission::OpenSessionPage(record));
    if !is_guest {
        snapshot.authorize(Permission::ReadSession(record))?;
    }
    let active = last_activity(&request, &snapshot, std::slice::from_ref(&name)).await;
    let shown = view_in(
        snapshot.state(),
        &snapshot.caller,
        record,
        active.get(&name).copied(),
    );
    let mut body = with_url(request.app(), record, shown);
    if is_guest {
        body = for_guest(body);
    } else {
        body.program = Some(program(record));
    }
    Ok(response::record(
        StatusCode::OK,
        snapshot.revision(),
        record.changed,
        &body,
    ))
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
    let wait = query.admit(&request.caller)?;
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
    await_confirmed_end(&request.app, &operation.name).await;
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
                let view = request.app.node().view();
                let is_own = view
                    .state
                    .session(&operation.name)
                    .is_some_and(|other| other.user == operation.user);
                let advice = if is_own {
                    ", or delete it first"
                } else {
                    ", because names are unique across users"
                };
                let detail = format!("session {name} exists already; choose another name{advice}");
                return Err(ApiError::new(Code::SessionExists, detail).at(revision));
            }
            Err((rejection, revision)) => return Err(ApiError::from(rejection).at(revision)),
            Ok(done) => return created_reply(&request, &done, wait).await,
        }
    }
    Err(ApiError::new(
        Code::WrongState,
        "the template was changed several times, or no free name was found; try again",
    ))
}

/// Returns the new session, after the wait that the request asks for.
async fn created_reply(request: &WriteRequest, done: &Committed, wait: Option<Wait>) -> Result<Response> {
    let status = StatusCode::ACCEPTED;
    let created = done.record::<record::Session>()?;
    if let Some(wait) = wait
        && let Some((view, latest)) = wait.settle(request, created, done.revision).await
    {
        let body = with_url(
            &request.app,
            &latest,
            view_in(&view.state, &request.caller, &latest, None),
        );
        let revision = view.revision.max(done.revision);
        return Ok(response::record(status, revision, latest.changed, &body));
    }
    session_reply(&request.app, status, done)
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
    Query(NoQuery {}): Query<NoQuery>,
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
        optional: PatchFields {},
    };
    let done = request.propose(Operation::PatchSession(operation)).await?;
    session_reply(&request.app, StatusCode::OK, &done)
}

/// Delete a session
///
/// The agent stops the session asynchronously and deletes its temporary home, also if the session has ended. A
/// persistent home stays. Repeating the request returns the command of the first one.
#[utoipa::path(delete, path = "/api/v1/sessions/{name}", tag = "sessions", operation_id = "deleteSession",
    params(("name" = SessionName, Path, description = "Session name"), Target),
    responses((status = 202, description = "The session is terminating", body = api::SessionAction), WriteProblems))]
pub(super) async fn delete(
    name: Name<SessionName>,
    query: Query<Target>,
    request: WriteRequest,
) -> Result<Response> {
    propose_action(name, query, request, Operation::DeleteSession).await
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
    await_confirmed_end(&request.app, &name.0).await;
    if body.is_update() {
        let done = super::session_update::propose(&request, action(name.0, query.0.id), body).await?;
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
    action_reply(&request.propose(operation(action(name, id))).await?)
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
        optional: RequestFields::default(),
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
    Query(NoQuery {}): Query<NoQuery>,
    request: WriteRequest,
) -> Result<Response> {
    let body: api::OpenSession = request.json_or_default()?;
    let session = session_of(
        &request.app,
        &request.caller,
        &name,
        &regent_state::operation::SessionAccess::Link,
    )
    .await?;
    if session.state.is_final() {
        return Err(ended(&request.app, &session));
    }
    let port = body.port.map(std::num::NonZeroU16::get);
    listed_ports::for_browser(&session, port)?;
    let Some((url, expires_at)) = entry_link(&request.app, &request.caller, &session, port) else {
        return Err(ApiError::new(
            Code::WrongState,
            "this node has no domain for sessions; start it with --session-domain",
        ));
    };
    let link = api::SessionLink {
        url,
        expires_at: Time(expires_at),
    };
    let revision = request.app.node().view().revision;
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
    Query(NoQuery {}): Query<NoQuery>,
    request: WriteRequest,
) -> Result<Response> {
    let mut seen = request.app.node().view();
    if seen.state.session(&name).is_none() {
        // It may have been created through another node, which this node has not applied yet.
        seen = request.app.read().await?;
    }
    let session = request.caller.session(&seen.state, &name)?;
    if session.state.is_final() {
        return Err(ApiError::new(
            Code::WrongState,
            format!("session {name} is {}", session.state.as_str()),
        ));
    }
    request.app.leader().touch(vec![name]).await?;
    Ok(response::no_content(seen.revision))
}

/// Adds the ports, and the address for browsers, which depends on the domain of this node.
fn with_url(app: &AppState, record: &record::Session, mut shown: api::Session) -> api::Session {
    let serves = record.url.is_some()
        || matches!(
            record.state.kind(),
            SessionState::Hibernating | SessionState::Hibernated | SessionState::Waking
        );
    let ports = listed_ports::all(record);
    let has_pages =
        ManifestPort::find(&ports, None).is_some_and(|main| main.app_protocol != AppProtocol::Tcp);
    let ports = ports.into_iter().map(|port| api::SessionPort {
        name: port.name,
        container_port: port.container_port,
        protocol: port.protocol,
        app_protocol: port.app_protocol,
    });
    shown.ports = ports.collect();
    let domain = app.browsers().session_domain();
    shown.status.url = if serves && has_pages && !record.state.is_final() {
        domain.map(|domain| domain.url(&record.name, None))
    } else {
        None
    };
    shown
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
    match request.app().leader().last_activity(names).await {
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

pub(super) fn session_reply(app: &AppState, status: StatusCode, done: &Committed) -> Result<Response> {
    let record = done.record::<record::Session>()?;
    Ok(response::record(
        status,
        done.revision,
        record.changed,
        &with_url(app, record, view(record, None)),
    ))
}

/// Converts a session, without its address for browsers. `last_activity` is in Unix milliseconds.
pub(super) fn view(record: &record::Session, last_activity: Option<u64>) -> api::Session {
    let state = record.state.kind();
    let history = record.history();
    let (users, groups) = names(record.options.shared_with.as_ref());
    let files_left_at = if record.has_temporary_files() {
        record.state.ended_at()
    } else {
        None
    };
    api::Session {
        name: record.name.clone(),
        id: record.id,
        user: record.user.clone(),
        template: record.template.clone(),
        state,
        reason: record.message().into_owned(),
        agent_id: record.agent.clone(),
        agent_offline: false,
        program_runs: record.state.has_program(),
        isolation: None,
        sleep: record.state.sleep().map(|sleep| match sleep {
            record::Sleep::Paused => api::Sleep::Paused,
            record::Sleep::Stopped => api::Sleep::Stopped,
        }),
        outdated: false,
        size: record.options.size.clone(),
        folders: folders(&record.options),
        resources: resources(&record.options),
        persistent_home: record.options.has_persistent_home(),
        home: record.options.home.clone(),
        deleted: record.is_deleted,
        drain_deadline: if record.state.is_ending() {
            None
        } else {
            record.drain_deadline.map(Time::from)
        },
        idle_timeout: record.options.idle_timeout.map(HumanDuration),
        stop_after: record.options.stop_after.map(HumanDuration),
        max_session_duration: record.options.max_duration.map(HumanDuration),
        tags: record.tags.to_vec(),
        created_at: record.created_at.into(),
        updated_at: record.updated_at.into(),
        status: api::SessionStatus {
            phase: state.phase().to_owned(),
            url: None,
            message: record.message().into_owned(),
            last_activity: last_activity.map(Time),
        },
        ports: Vec::new(),
        metadata: session_metadata(record),
        generation: record.generation.into(),
        restart: match record.options.restart {
            None | Some(record::RestartPolicy::Never) => api::RestartPolicy::Never,
            Some(record::RestartPolicy::OnFailure) => api::RestartPolicy::OnFailure,
            Some(record::RestartPolicy::Always) => api::RestartPolicy::Always,
        },
        restarts: history.restarts,
        on_host_lost: if record.options.is_movable() {
            api::HostLostPolicy::Replace
        } else if record.options.on_host_lost == Some(record::HostLostPolicy::Restore) {
            api::HostLostPolicy::Restore
        } else {
            api::HostLostPolicy::Wait
        },
        exclusive: record.options.is_exclusive(),
        files_kept_until: files_left_at.map(|at| Time(at.0.saturating_add(ENDED_RETENTION_MS))),
        saved_at: None,
        save_status: None,
        exit: history.exit.map(exit),
        last_output: None,
        shared_with: api::SharedWith { users, groups },
        program: None,
    }
}

fn resources(options: &record::SessionOptions) -> api::Resources {
    api::Resources {
        memory: Some(Memory(options.memory)),
        cpu: Some(Cpu(options.cpu)),
        cpu_request: (options.cpu_request != options.cpu).then_some(Cpu(options.cpu_request)),
        disk: options.disk.map(Memory),
        gpu: (options.gpu > 0).then_some(options.gpu.into()),
    }
}

fn folders(options: &record::SessionOptions) -> Vec<api::SessionFolder> {
    let folder = |name: &String| api::SessionFolder {
        name: name.clone(),
        writable: options.writable_folders.contains(name),
    };
    options.placement.folders.iter().map(folder).collect()
}

/// Removes the texts of the owner, the program and the agent, which guests of a shared session do not need.
fn for_guest(mut shown: api::Session) -> api::Session {
    shown.status.message.clear();
    api::Session {
        reason: String::new(),
        tags: Vec::new(),
        metadata: stored_json::object(""),
        home: None,
        last_output: None,
        shared_with: api::SharedWith::default(),
        ..shown
    }
}

/// Converts a session with what its agent's record adds: the deadline of a drain, and that its state may be outdated.
fn view_in(
    state: &State,
    caller: &AuthenticatedCaller,
    record: &record::Session,
    last_activity: Option<u64>,
) -> api::Session {
    let mut shown = view(record, last_activity);
    shown.outdated = state.is_outdated(record);
    if let Some(output) = record.history().last_output
        && caller.may(state, Permission::UseSession(record))
    {
        shown.last_output = Some(output.to_string());
    }
    if let Some(reason) = state.waiting_reason(record) {
        shown.status.message.clone_from(&reason);
        shown.reason = reason;
    }
    let agent = record.agent.as_ref().and_then(|id| state.agent(id));
    shown.agent_offline = !record.state.is_final() && agent.is_some_and(|agent| !agent.is_online());
    shown.isolation = agent.and_then(|agent| super::agents::isolation(agent));
    // The reason of a session in another state already mentions the agent.
    let is_settled = matches!(
        record.state,
        record::SessionState::Running { .. } | record::SessionState::Hibernated { .. }
    );
    let offline = agent
        .filter(|agent| is_settled && !agent.is_online())
        .map(|agent| {
            let since = Time::from(agent.offline_since);
            format!(
                "agent {} has been offline since {since}; this is the last known state",
                agent.id
            )
        });
    shown.files_kept_until = shown
        .files_kept_until
        .and(state.kept_until(record).map(Time::from));
    if shown.persistent_home
        && let Some(home) = record.home.id().and_then(|id| state.home(&id))
        && home.user_id == Some(record.user_id)
    {
        shown.home = Some(home.name.clone());
    }
    let deadline = agent.and_then(|agent| agent.drain_deadline());
    shown.drain_deadline = if record.state.is_ending() {
        None
    } else {
        deadline.map(Time::from)
    };
    let saves = state.saves_of_session(record).filter(|saves| saves.is_enabled());
    shown.saved_at = saves
        .as_ref()
        .and_then(|saves| Some(saves.restore_point()?.at.into()));
    let files = if record.state.is_ending() {
        None
    } else {
        saves
            .as_ref()
            .and_then(|saves| super::save_status::note(state, saves))
    };
    shown.save_status.clone_from(&files);
    if record.state.is_restoring() && record.note.is_none() && files.is_some() {
        // It is the reason for the start that follows.
        shown.reason.clear();
    }
    let files = files.filter(|note| !shown.reason.contains(note));
    let waits_for_offline_agent = match (&saves, record.state.sleep()) {
        // With its last save, a stopped session needs nothing of its machine.
        (Some(saves), Some(record::Sleep::Stopped)) => {
            !saves.is_final()
                && state
                    .agent(&saves.writer)
                    .is_some_and(|writer| !writer.is_online())
        }
        _ => shown.agent_offline,
    };
    let can_continue = waits_for_offline_agent && !shown.exclusive && shown.saved_at.is_some();
    let advice = can_continue.then(|| {
        format!(
            "`regent session restart {} --from-save` stops waiting, and uses its last save",
            record.name
        )
    });
    let drain = shown.drain_deadline.map(|at| {
        let fate = if record.options.is_movable() {
            "moves by"
        } else if saves.is_some() {
            "moves with its home, or ends at"
        } else {
            "ends at"
        };
        format!("its agent is being drained: the session {fate} {at}")
    });
    for note in offline.into_iter().chain(drain).chain(files).chain(advice) {
        shown.reason = match &*shown.reason {
            "" => note,
            reason => format!("{reason}; {note}"),
        };
        shown.status.message.clone_from(&shown.reason);
    }
    shown
}

fn exit(exit: record::Exit) -> api::SessionExit {
    let mut shown = api::SessionExit::default();
    match exit {
        record::Exit::Code(code) => shown.code = Some(code),
        record::Exit::Signal(signal) => shown.signal = Some(signal),
        record::Exit::OutOfMemory => shown.out_of_memory = true,
        record::Exit::Unhealthy => shown.unhealthy = true,
        record::Exit::OutOfDisk => shown.out_of_disk = true,
        record::Exit::Fenced => shown.fenced = true,
        record::Exit::Removed | record::Exit::Unknown => {}
    }
    shown
}

/// Returns the metadata from the agent, with the address of the session inside its runtime.
fn session_metadata(record: &record::Session) -> Value {
    let mut metadata = stored_json::object(&record.metadata);
    if let (Some(metadata), Some(address)) = (metadata.as_object_mut(), &record.url) {
        metadata.insert("address".to_owned(), address.as_str().into());
    }
    metadata
}

/// Returns the program of a session, with the changes of its creator and without the variables of its template.
fn program(record: &record::Session) -> api::SessionProgram {
    // Validated when the template was created.
    let manifest = serde_json::from_str::<Manifest>(&record.manifest.text);
    let spec = manifest.map(|manifest| manifest.spec).unwrap_or_default();
    let own = &record.options.chosen.program.env;
    api::SessionProgram {
        image: spec.base_image,
        command: spec.command,
        args: spec.args,
        health_check: spec.health_check,
        env: spec
            .env
            .into_iter()
            .filter(|variable| {
                own.contains(&variable.name) || spec.parameters.iter().any(|it| it.name == variable.name)
            })
            .map(|variable| (variable.name, variable.value))
            .collect(),
    }
}
