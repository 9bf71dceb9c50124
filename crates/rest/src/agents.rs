//! Serves `/agents`: register, read, cordon, drain and remove agents.
//!
//! Registering describes an agent. Only its connection makes it online, and registering never changes whether
//! it is cordoned.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use axum::body::Body;
use axum::extract::{FromRequest as _, RawQuery, State};
use axum::http::Request;
use axum::response::Response;
use futures::future::join_all;
use regent_node::api::error::{ApiError, Result, find};
use regent_node::api::openapi::{ReadProblems, WriteProblems};
use regent_node::api::paging::Keys;
use regent_node::api::query::{Name, NoQuery, Query, parse_with_repeated};
use regent_node::api::{Api, registration, response, validate};
use regent_node::auth::caller::AuthenticatedCaller;
use regent_node::ids;
use regent_node::record_watch::{RecordWatch, Watched};
use regent_node::request::{Committed, ReadRequest, ReadView, WriteRequest};
use regent_state::operation::{CreateToken, Guarded};
use regent_state::record::{self, AgentSelector, Scheduling, Subject};
use regent_state::{Caller, Operation, Permission, Record as _, Request as Proposal};
use regent_types::auth::{ApiToken, TOKEN_HASH_HEADER};
use regent_types::json_text::JsonText;
use regent_types::{AgentId, Cpu, Memory, Revision, Time, agent as api};
use serde::Deserialize;
use utoipa::IntoParams;

use crate::homes::save_status::is_drained;
use crate::search::Search;
use crate::unchanged;
use crate::users::{allocated, current_names};
use crate::wait::GetQuery;

regent_node::list_query! {
    /// Query of `GET /agents`, without the labels.
    pub(super) struct ListAgents {
        /// Only agents of this region.
        region: Option<String>,
        /// Only agents with this status.
        #[param(inline)]
        status: Option<api::AgentStatus>,
        /// Only agents with this scheduling state.
        #[param(inline)]
        scheduling: Option<api::SchedulingState>,
        /// Only the agents with these ids, separated by commas.
        ids: Option<String>,
        /// Only agents with this text in their id, platform or region, or in the key or value of a label.
        #[serde(default)]
        #[param(value_type = Option<String>, max_length = 256)]
        search: Search,
    }
}

/// List agents
///
/// Sorted by id. Operators see all, users those that list them as senders, and an agent's token only that agent. A page ends before `limit` if its
/// metadata have 2 MiB.
#[utoipa::path(get, path = "/api/v1/agents", tag = "agents", operation_id = "listAgents",
    params(("label" = Option<Vec<String>>, Query, nullable = false, description = "Only agents with this label, as `KEY=VALUE`. Can be repeated"), ListAgents),
    responses((status = 200, description = "One page", body = api::AgentList), ReadProblems))]
pub(super) async fn list(request: ReadRequest, RawQuery(query): RawQuery) -> Result<Response> {
    let (query, labels) = parse_with_repeated::<ListAgents>(&query.unwrap_or_default(), "label")?;
    let selector = AgentSelector {
        labels: parse_labels(&labels)?,
        region: query.region.clone(),
    };
    let ids: Option<HashSet<&str>> = query.ids.as_ref().map(|ids| ids.split(',').collect());
    let page = query.page("agents")?;
    let snapshot = request.view(query.read()).await?;
    let own = |agent: &&Arc<record::Agent>| {
        selector.matches(agent)
            && query.status.is_none_or(|wanted| wanted == status(agent))
            && query.scheduling.is_none_or(|wanted| wanted == scheduling(agent))
            && ids.as_ref().is_none_or(|ids| ids.contains(agent.id.as_str()))
            && query.search.matches(searched_texts(agent))
            && snapshot.may(Permission::ReadAgent(&agent.id))
    };
    let agents = snapshot.state().agents();
    let records = |keys: Keys<'_>| agents.range::<_, str>(keys).map(|(_, agent)| agent).filter(own);
    let (records, total, next_cursor) = page.take(
        None,
        records,
        |agent| agent.id.to_string(),
        |agent| agent.memory(),
    );
    let agents = live_views(&request, &snapshot, &records).await;
    let body = api::AgentList {
        agents,
        total,
        next_cursor,
    };
    Ok(snapshot.json(&body))
}

fn searched_texts(agent: &record::Agent) -> impl Iterator<Item = &str> {
    let labels = agent.labels.iter().chain(agent.own_labels.iter());
    let labels = labels.flat_map(|(key, value)| [key.as_str(), value]);
    [agent.id.as_str(), &agent.platform, &agent.region]
        .into_iter()
        .chain(labels)
}

fn parse_labels(pairs: &[String]) -> Result<record::Labels> {
    let mut labels = record::Labels::new();
    for pair in pairs {
        let Some((key, value)) = pair.split_once('=') else {
            return Err(ApiError::field("label", "must be KEY=VALUE"));
        };
        if labels
            .insert(key.to_owned(), value.to_owned())
            .is_some_and(|earlier| earlier != value)
        {
            return Err(ApiError::field(
                "label",
                "gives one key two values; an agent must have all labels",
            ));
        }
    }
    Ok(labels)
}

/// Get an agent
///
/// Requires the role operator, the agent's own token, or one of its senders. A sender gets neither the users that it lists, nor the addresses
/// of its replicas.
/// `wait` waits for the end of a drain.
#[utoipa::path(get, path = "/api/v1/agents/{id}", tag = "agents", operation_id = "getAgent",
    params(("id" = AgentId, Path, description = "Agent id"), GetQuery),
    responses((status = 200, description = "The agent", body = api::Agent), ReadProblems))]
pub(super) async fn get(
    request: ReadRequest,
    Name(id): Name<AgentId>,
    Query(query): Query<GetQuery>,
    State(watch): State<RecordWatch>,
) -> Result<Response> {
    let authorize = |snapshot: &ReadView| snapshot.authorize(Permission::ReadAgent(&id));
    let is_settled = |state: &regent_state::State| {
        let agent = state.agent(&id);
        agent.is_none_or(|agent| {
            !agent.is_draining() || query.is_newer(agent.changed) || is_drained(state, agent)
        })
    };
    let snapshot = query
        .view(&request, &watch, Watched::Any, &authorize, &is_settled)
        .await?;
    authorize(&snapshot)?;
    let record = find::<record::Agent>(snapshot.state(), &id)?;
    let mut body = live_views(&request, &snapshot, &[record]).await.remove(0);
    if snapshot.may(Permission::ReadAgentDetails(&id)) {
        body.lacks = snapshot.state().gaps_of(record).map(|gaps| api::Equipment {
            templates: gaps.templates.into_iter().cloned().collect(),
            folders: gaps.folders.into_iter().map(str::to_owned).collect(),
        });
    }
    Ok(snapshot.record(record.changed, &body))
}

/// Register an agent
///
/// Creates or updates the description of an agent. The agent is online only while it is connected. Platform,
/// region, labels and capacity that an operator sets take precedence: the agent cannot change them and can only
/// report a smaller capacity. Requires the role operator, or the agent's own token. Only operators can
/// reserve the agent for users and groups, and list its senders. While a connection leads the agent, its own token changes nothing here: a process
/// sends its properties in `hello`.
#[utoipa::path(post, path = "/api/v1/agents/register", tag = "agents", operation_id = "registerAgent",
    request_body = api::RegisterAgent,
    params(("Idempotency-Key" = Option<String>, Header, nullable = false, pattern = "^[!-~][ -~]{0,127}$", description = "Makes retries safe: for 24 h, the same key returns the original result")),
    responses((status = 201, description = "The agent was created", body = api::Agent),
        (status = 200, description = "The agent was updated", body = api::Agent), WriteProblems))]
pub(super) async fn register(_: NoQuery, request: WriteRequest) -> Result<Response> {
    let (body, metadata) = request.json_except::<api::RegisterAgent>("metadata")?;
    request.authorize(Permission::RegisterAgent(&body.agent_id))?;
    let operation = registration::parse(body, metadata)?;
    let done = request.propose(Operation::RegisterAgent(operation)).await?;
    agent_reply(&request, &done)
}

/// Query of `DELETE /agents/{id}`.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct DeleteAgent {
    /// Remove the agent even if it has sessions; they become `lost`, or move if they have `onHostLost: replace`.
    #[serde(default)]
    force: bool,
    /// Answer 412 if the agent or one of its live sessions has changed after this revision, such as the `X-Regent-Index` of a read.
    #[param(value_type = Option<u64>)]
    unchanged_since: Option<Revision>,
}

/// Remove an agent
///
/// Removes the agent and revokes its tokens. Answers 409 if it has active sessions, unless `force` is set.
/// Requires the role operator.
#[utoipa::path(delete, path = "/api/v1/agents/{id}", tag = "agents", operation_id = "removeAgent",
    params(("id" = AgentId, Path, description = "Agent id"), DeleteAgent),
    responses((status = 200, description = "The agent before its removal", body = api::Agent), WriteProblems))]
pub(super) async fn delete(
    Name(id): Name<AgentId>,
    Query(query): Query<DeleteAgent>,
    request: WriteRequest,
) -> Result<Response> {
    let force = query.force;
    let done = unchanged::propose(
        &request,
        Guarded::DeleteAgent { id, force },
        query.unchanged_since,
    )
    .await?;
    agent_reply(&request, &done)
}

/// Cordon an agent
///
/// Assigns no new sessions to the agent. Its existing sessions continue. Requires the role operator.
#[utoipa::path(post, path = "/api/v1/agents/{id}/cordon", tag = "agents", operation_id = "cordonAgent",
    params(("id" = AgentId, Path, description = "Agent id"),
        ("Idempotency-Key" = Option<String>, Header, nullable = false, pattern = "^[!-~][ -~]{0,127}$", description = "Makes retries safe: for 24 h, the same key returns the original result")),
    responses((status = 200, description = "The agent", body = api::Agent), WriteProblems))]
pub(super) async fn cordon(Name(id): Name<AgentId>, _: NoQuery, request: WriteRequest) -> Result<Response> {
    schedule(id, &request, Scheduling::Cordoned, None).await
}

/// Uncordon an agent
///
/// Allows new sessions on the agent again. Requires the role operator.
#[utoipa::path(post, path = "/api/v1/agents/{id}/uncordon", tag = "agents", operation_id = "uncordonAgent",
    params(("id" = AgentId, Path, description = "Agent id"),
        ("Idempotency-Key" = Option<String>, Header, nullable = false, pattern = "^[!-~][ -~]{0,127}$", description = "Makes retries safe: for 24 h, the same key returns the original result")),
    responses((status = 200, description = "The agent", body = api::Agent), WriteProblems))]
pub(super) async fn uncordon(Name(id): Name<AgentId>, _: NoQuery, request: WriteRequest) -> Result<Response> {
    schedule(id, &request, Scheduling::Eligible, None).await
}

/// Drain an agent
///
/// Assigns no new sessions to the agent. Sessions with `onHostLost: replace` move to other agents, one after another. The
/// others may end by themselves; with a deadline, they are terminated then. Answers 409 to a deadline if a session could move,
/// but all other agents lack one of its programs or shared folders. Requires the role operator.
#[utoipa::path(post, path = "/api/v1/agents/{id}/drain", tag = "agents", operation_id = "drainAgent",
    request_body(content = Option<api::DrainAgent>, description = "Optional"),
    params(("id" = AgentId, Path, description = "Agent id"),
        ("Idempotency-Key" = Option<String>, Header, nullable = false, pattern = "^[!-~][ -~]{0,127}$", description = "Makes retries safe: for 24 h, the same key returns the original result")),
    responses((status = 200, description = "The agent", body = api::Agent), WriteProblems))]
pub(super) async fn drain(Name(id): Name<AgentId>, _: NoQuery, request: WriteRequest) -> Result<Response> {
    let body: api::DrainAgent = request.json_or_default()?;
    // A deadline of zero is valid here: terminate all sessions immediately.
    let deadline = match body.deadline {
        Some(span) if span.millis() == 0 => Some(0),
        span => validate::span("deadline", span)?,
    };
    schedule(id, &request, Scheduling::Draining { deadline: None }, deadline).await
}

/// Query of [`lost`].
#[derive(Debug, Deserialize, IntoParams)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct LostQuery {
    /// Confirm that the machine is switched off, so that exclusive sessions start elsewhere at once. They run twice if it is
    /// not.
    #[serde(default)]
    powered_off: bool,
    /// Answer 412 if the agent or one of its live sessions has changed after this revision, such as the `X-Regent-Index` of a read.
    #[param(value_type = Option<u64>)]
    unchanged_since: Option<Revision>,
}

/// Declare an agent lost
///
/// Sessions with `onHostLost: replace` start on other agents at once, exclusive ones after the lease `host/{id}` has expired;
/// the others become `lost`. The agent keeps its registration and its tokens, so that it ends the old programs if it
/// returns. Answers 409 if it is online. Requires the role operator.
#[utoipa::path(post, path = "/api/v1/agents/{id}/lost", tag = "agents", operation_id = "declareAgentLost",
    params(("id" = AgentId, Path, description = "Agent id"), LostQuery,
        ("Idempotency-Key" = Option<String>, Header, nullable = false, pattern = "^[!-~][ -~]{0,127}$", description = "Makes retries safe: for 24 h, the same key returns the original result")),
    responses((status = 200, description = "The agent", body = api::Agent), WriteProblems))]
pub(super) async fn lost(
    Name(id): Name<AgentId>,
    Query(query): Query<LostQuery>,
    request: WriteRequest,
) -> Result<Response> {
    let powered_off = query.powered_off;
    let operation = Guarded::DeclareAgentLost { id, powered_off };
    let done = unchanged::propose(&request, operation, query.unchanged_since).await?;
    agent_reply(&request, &done)
}

async fn schedule(
    id: AgentId,
    request: &WriteRequest,
    scheduling: Scheduling,
    deadline_ms: Option<u64>,
) -> Result<Response> {
    let done = request
        .propose(Operation::SetScheduling {
            id,
            scheduling,
            deadline_ms,
        })
        .await?;
    agent_reply(request, &done)
}

/// Create a token for an agent
///
/// Returns a new API token for the agent. The secret cannot be retrieved again. Requires the role operator, or
/// a join token for this agent, which can be used once. Older tokens of the agent expire an hour after its first connection
/// with this one.
#[utoipa::path(post, path = "/api/v1/agents/{id}/token", tag = "agents", operation_id = "createAgentToken",
    params(("id" = AgentId, Path, description = "Agent id. The agent need not be registered yet"),
        ("X-Regent-Token-Hash" = Option<String>, Header, nullable = false, pattern = "^[0-9a-f]{64}$", description = "SHA-256 of a random secret, which then is the token. The caller has it even if the response is lost"),
        ("Idempotency-Key" = Option<String>, Header, nullable = false, pattern = "^[!-~][ -~]{0,127}$", description = "Makes retries safe for 24 h. A retry returns the same token, but without its secret")),
    responses((status = 201, description = "The token", body = ApiToken), WriteProblems))]
pub(super) async fn token(
    Name(id): Name<AgentId>,
    _: NoQuery,
    State(api): State<Api>,
    request: Request<Body>,
) -> Result<Response> {
    let (secret, hash) = if let Some(given) = request.headers().get(TOKEN_HASH_HEADER) {
        let invalid = || ApiError::field("X-Regent-Token-Hash", "must have 64 hexadecimal digits");
        let hash = ids::parse_secret_hash(given.as_bytes()).ok_or_else(invalid)?;
        (None, hash)
    } else {
        let (secret, hash) = ids::secret();
        (Some(secret), hash)
    };
    let operation = CreateToken {
        id: ids::token_id(),
        hash,
        description: format!("agent {id}"),
        subject: Subject::Agent(id),
        ttl_ms: None,
        login: None,
        is_permanent: false,
        renewal_key: None,
    };
    let token_hash = ids::secret_hash(&regent_node::auth::caller::bearer_token(request.headers())?);
    let is_join_token = |state: &regent_state::State| {
        let token = state.token_by_hash(&token_hash)?;
        Some(matches!(token.subject, Subject::Join(_)))
    };
    // If this node does not know the token, it may have been created through another node.
    let uses_join_token = match is_join_token(&api.node().view().state) {
        Some(uses_join_token) => uses_join_token,
        None => is_join_token(&api.read().await?.state) == Some(true),
    };
    if uses_join_token {
        let operation = Operation::EnrolAgent {
            join: token_hash,
            token: operation,
        };
        let proposal = Proposal {
            caller: Caller::Node(api.id()),
            idempotency: None,
            operation,
        };
        let done = Committed::from_proposal(api.propose(proposal).await?);
        let done = done.map_err(|(rejection, revision)| ApiError::from(rejection).at(revision))?;
        return crate::tokens::created_reply(&api, &done, secret);
    }
    let request = WriteRequest::from_request(request, &api).await?;
    let done = request.propose(Operation::CreateToken(operation)).await?;
    crate::tokens::created_reply(&request.api, &done, secret)
}

/// Converts agents, and adds their heartbeats and disks, which are not replicated. Omits those if their node does not answer.
async fn live_views<'a>(
    request: &ReadRequest,
    snapshot: &ReadView,
    records: &[&'a Arc<record::Agent>],
) -> Vec<api::Agent<JsonText<'a>>> {
    let mut agents: Vec<_> = records
        .iter()
        .map(|agent| view_for(&snapshot.caller, agent, snapshot.state()))
        .collect();
    if !snapshot.ask_leader || agents.is_empty() {
        return agents;
    }
    let ids: Vec<_> = agents.iter().map(|agent| agent.agent_id.clone()).collect();
    let mut connections = HashMap::<_, Vec<_>>::new();
    for agent in &agents {
        if let Some((node, epoch)) = agent.node.zip(agent.epoch) {
            connections
                .entry(node)
                .or_default()
                .push((agent.agent_id.clone(), epoch));
        }
    }
    let client = request.api.leader();
    let disks = connections
        .into_iter()
        .map(|(node, agents)| client.agent_disks(node, agents));
    let (times, disks) = tokio::join!(client.last_contact(&ids), join_all(disks));
    let times = times.inspect_err(
        |error| tracing::debug!(%error, "failed to read heartbeats from the leader; omitting them"),
    );
    let mut times = times.into_iter().flatten();
    let disks: HashMap<_, _> = disks.into_iter().flatten().collect();
    for agent in &mut agents {
        agent.last_heartbeat = times.next().flatten().map(Time);
        let disk = disks.get(&agent.agent_id);
        (agent.disk_free, agent.disk_total) = disk.copied().unzip();
    }
    agents
}

fn agent_reply(request: &WriteRequest, done: &Committed) -> Result<Response> {
    let agent = done.record::<record::Agent>()?;
    let latest = request.api.node().view();
    let body = view_for(&request.caller, agent, &latest.state);
    Ok(response::record(
        done.status(),
        done.revision,
        agent.changed,
        &body,
    ))
}

/// Converts an agent. Only operators get the progress of a drain, which names homes and their files.
fn view_for<'a>(
    caller: &AuthenticatedCaller,
    record: &'a record::Agent,
    state: &regent_state::State,
) -> api::Agent<JsonText<'a>> {
    let mut agent = view(record, state);
    if !caller.may(state, Permission::ListHomes(None)) {
        agent.drain = None;
    }
    if !caller.may(state, Permission::ReadAgentDetails(&record.id)) {
        agent.allowed_users.clear();
        agent.allowed_groups.clear();
        agent.senders = api::Senders::default();
        agent.refused_boots.clear();
        agent.problem = None;
        for replica in &mut agent.replicas {
            replica.address.clear();
            replica.boot_id = None;
        }
    }
    agent
}

/// Converts an agent. `state` provides the agent's sessions.
fn status(record: &record::Agent) -> api::AgentStatus {
    if record.is_online() {
        api::AgentStatus::Online
    } else {
        api::AgentStatus::Offline
    }
}

fn scheduling(record: &record::Agent) -> api::SchedulingState {
    match record.scheduling {
        Scheduling::Eligible => api::SchedulingState::Eligible,
        Scheduling::Cordoned => api::SchedulingState::Cordoned,
        Scheduling::Draining { .. } => api::SchedulingState::Draining,
    }
}

pub(super) fn view<'a>(record: &'a record::Agent, state: &regent_state::State) -> api::Agent<JsonText<'a>> {
    let active = state.active_sessions(&record.id);
    let leading = record.leading();
    let (allowed_users, allowed_groups) = current_names(record.allowed.as_deref(), state);
    let (users, groups) = current_names(record.senders.as_deref(), state);
    let keys = record.labels.keys().chain(record.own_labels.keys());
    let labels: record::Labels = keys
        .filter_map(|key| Some((key.clone(), record.label(key)?.clone())))
        .collect();
    let mut own_labels = labels.clone();
    if record.set_by_operator.labels {
        own_labels.retain(|key, _| !record.labels.contains_key(key));
    }
    api::Agent {
        agent_id: record.id.clone(),
        platform: record.platform.clone(),
        isolation: isolation(record),
        region: record.region.clone(),
        status: status(record),
        scheduling: scheduling(record),
        problem: record.problem().map(str::to_owned),
        capacity: api::Capacity {
            max_sessions: record.capacity.max_sessions,
            cpu: record.capacity.cpu.map(Cpu),
            memory: record.capacity.memory.map(Memory),
            gpu: record.capacity.gpu,
        },
        allocated: allocated(record.allocated),
        active_sessions: u32::try_from(active).unwrap_or(u32::MAX),
        queue: Some(queue(record, state)),
        drain: record
            .is_draining()
            .then(|| crate::homes::save_status::drain(state, record)),
        labels,
        own_labels,
        folders: record.capabilities.folders.iter().cloned().collect(),
        lacks: None,
        reserved: record.allowed.is_some(),
        allowed_users,
        allowed_groups,
        senders: api::Senders { users, groups },
        metadata: JsonText::of(if record.metadata.is_empty() {
            "{}"
        } else {
            &record.metadata
        }),
        node: leading.map(|connection| connection.node),
        epoch: leading.map(|connection| connection.epoch),
        token: record.leader.as_ref().map(|(_, token)| *token),
        last_heartbeat: None,
        disk_free: None,
        disk_total: None,
        connected_at: leading.map(|connection| connection.connected_at.into()),
        refused_boots: record.copies.iter().map(|copy| copy.boot.clone()).collect(),
        replicas: record
            .connections
            .iter()
            .map(|(name, connection)| api::AgentReplica {
                name: name.clone(),
                node: connection.node,
                token_id: connection.token.clone(),
                address: connection.address.clone(),
                boot_id: connection.boot.clone(),
                leader: record.leader.as_ref().is_some_and(|(leader, _)| leader == name),
            })
            .collect(),
    }
}

fn queue(record: &record::Agent, state: &regent_state::State) -> api::CommandQueue {
    let running = state.running_command(&record.id);
    api::CommandQueue {
        waiting: state.queued_without_session(&record.id) - usize::from(running.is_some()),
        running: running.map(|command| command.id.clone()),
    }
}

pub(super) fn isolation(record: &record::Agent) -> Option<api::Isolation> {
    record.capabilities.isolation.map(|isolation| match isolation {
        record::Isolation::None => api::Isolation::None,
        record::Isolation::Sandbox => api::Isolation::Sandbox,
        record::Isolation::Container => api::Isolation::Container,
    })
}
