//! Accepts agent connections over WebSocket, on any node.
//!
//! - `admission` limits how many agents join at the same time.
//! - `connection` makes the decisions of one connection without I/O; `socket` executes them.
//! - `report_queues` keeps an agent's reports in order.
//! - `quorum_watch` disconnects agents when this node loses its quorum.
//! - `orphaned_connections` ends connections that are in the state but have no socket.
//! - `duplicate_agents` rejects a second process with the same agent id.
//! - `streamspace` translates the protocol of StreamSpace v2 agents.

pub mod admission;
pub mod connection;
pub(crate) mod duplicate_agents;
#[cfg(feature = "testing")]
pub mod fuzzing;
pub mod orphaned_connections;
pub mod payload;
pub mod quorum_watch;
mod report_queues;
mod socket;
mod streamspace;

use std::net::SocketAddr;
use std::sync::Arc;

use axum::Extension;
use axum::extract::rejection::QueryRejection;
use axum::extract::ws::rejection::WebSocketUpgradeRejection;
use axum::extract::{ConnectInfo, Query, State, WebSocketUpgrade};
use axum::http::HeaderMap;
use axum::response::{IntoResponse, Response};
use regent_panics::contain;
use regent_state::Permission;
use regent_types::frame::{MAX_FRAME, PROTOCOL};
use regent_types::{AgentId, Code, Problem, ReplicaName, Revision, TokenId};
use serde::Deserialize;
use tracing::Instrument as _;
use tracing::field::Empty;

use self::admission::Admission;
use self::connection::ConnectionParams;
use crate::agents::connection_key::ConnectionKeys;
use crate::agents::registry::ConnectionRegistry;
use crate::api::Api;
use crate::api::error::ApiError;
use crate::api::openapi::ReadProblems;
use crate::auth::caller::AuthenticatedCaller as Caller;
use crate::leases::keepalive::KeepaliveBatcher;
use crate::leases::waiters::LeaseWaiters;
use crate::readiness::Readiness;

/// Initial read buffer of a connection, in bytes; it grows for larger frames. A node holds thousands of connections, and
/// most frames have a few hundred bytes.
const READ_BUFFER: usize = 4 << 10;

/// The parts of a node that the connections of agents use.
pub struct Gateway {
    pub api: Api,
    pub admission: Admission,
    pub readiness: Arc<Readiness>,
    pub registry: ConnectionRegistry,
    pub keepalives: KeepaliveBatcher,
    pub waiters: LeaseWaiters,
}

/// Query of `GET /api/v1/agents/connect`.
#[derive(Debug, Deserialize)]
pub struct ConnectQuery {
    agent_id: String,
    #[serde(default)]
    replica: String,
    #[serde(default)]
    protocol: Option<String>,
    /// Cluster that has welcomed the agent before.
    #[serde(default)]
    cluster: String,
    /// Runtime id with which the calling process has led the agent.
    #[serde(default)]
    led: Option<String>,
}

/// Connect an agent
///
/// Upgrades the request to a WebSocket; docs/reference/agent-protocol.md describes the frames. Requires the agent's own token, or
/// an admin's. Answers 429 when this node, or this agent on this node, has too many connections, or too many agents connect
/// at once: connect to another node.
#[utoipa::path(get, path = "/api/v1/agents/connect", tag = "agents", operation_id = "connectAgent",
    security(("token" = []), ("agent" = [])),
    params(("agent_id" = String, Query, description = "Agent id"),
        ("replica" = Option<String>, Query, description = "Replica name; empty for an agent without replicas"),
        ("cluster" = Option<String>, Query, description = "Id of the cluster that has welcomed the agent before. That cluster answers 410 instead of 401 if it has deleted the agent"),
        ("led" = Option<String>, Query, description = "Runtime id with which this process has led the agent. The answer is also 410 instead of 401 if the agent now has another one"),
        ("protocol" = Option<u32>, Query, description = "Protocol version, currently 3. Without it, an agent that does not send `hello` within 2 s is treated as a StreamSpace v2 agent")),
    responses((status = 101, description = "Switched to WebSocket"), ReadProblems))]
pub async fn connect(
    State(gateway): State<Arc<Gateway>>,
    query: Result<Query<ConnectQuery>, QueryRejection>,
    headers: HeaderMap,
    peer: Option<Extension<ConnectInfo<SocketAddr>>>,
    upgrade: Result<WebSocketUpgrade, WebSocketUpgradeRejection>,
) -> Result<Response, ApiError> {
    let api = &gateway.api;
    let Query(query) = query.map_err(|error| ApiError::field("agent_id", error.body_text()))?;
    let agent =
        AgentId::new(&query.agent_id).map_err(|error| ApiError::field("agent_id", error.to_string()))?;
    let replica =
        ReplicaName::new(&query.replica).map_err(|error| ApiError::field("replica", error.to_string()))?;
    let protocol: Option<u32> = match query.protocol.as_deref().map(str::parse) {
        None => None,
        Some(Ok(protocol)) => Some(protocol),
        Some(Err(_)) => {
            return Err(ApiError::field(
                "protocol",
                format!("must be a protocol version, such as {PROTOCOL}"),
            ));
        }
    };
    let (token, opened_at) = match authenticate(api, &agent, &headers).await {
        Err(error) if error.code() == Code::Unauthenticated => {
            return Err(deletion(api, &agent, &query).await.unwrap_or(error));
        }
        authenticated => authenticated?,
    };
    let upgrade = upgrade.map_err(|error| ApiError::new(Code::InvalidRequest, error.body_text()))?;
    if gateway.readiness.is_draining() {
        return Err(ApiError::new(
            Code::NotServing,
            "this node is stopping; connect to another node",
        ));
    }
    let place = gateway.admission.enter().await?;
    let Some((guard, stream_requests)) = gateway.registry.register(&agent) else {
        let detail =
            "this node, or this agent on this node, has too many connections; connect to another node";
        return Err(ApiError::busy(detail, 5));
    };
    let address =
        peer.map(|Extension(ConnectInfo(peer))| api.options().trusted_proxies.client(peer.ip(), &headers));
    let params = ConnectionParams {
        agent,
        replica,
        token,
        address: address.map_or_default(|ip| ip.to_canonical().to_string()),
        node: api.id(),
        heartbeat_ms: api.options().heartbeat_ms(),
        stale_ms: api.options().stale_ms(),
        opened_at,
        // Read after the registration, so that a rotation either comes before this or closes the connection.
        keys: ConnectionKeys::new(&api.options().signing_secret()),
        expects_hello: protocol.is_some_and(|protocol| protocol >= PROTOCOL),
    };
    let replica = Some(params.replica.as_str()).filter(|name| !name.is_empty());
    // A child of the request's span would keep that span open for the life of the connection.
    let span = tracing::info_span!(parent: None, "connection", agent = %params.agent, replica, epoch = Empty);
    let response = upgrade
        .read_buffer_size(READ_BUFFER)
        .max_message_size(MAX_FRAME)
        .max_frame_size(MAX_FRAME)
        .on_upgrade(async move |socket| {
            // An agent that causes a panic reconnects to another node. It must not stop one node after another.
            let _ =
                contain(socket::run(gateway, socket, params, guard, stream_requests, place).instrument(span))
                    .await;
        });
    Ok(response.into_response())
}

/// Checks that the token belongs to this agent or to an admin, and that the agent is registered. Returns the token and
/// the revision at which this was true.
///
/// The read is linearizable: the agent may have been registered on another node just before, and a node without a quorum
/// must not accept agents.
async fn authenticate(
    api: &Api,
    agent: &AgentId,
    headers: &HeaderMap,
) -> Result<(TokenId, Revision), ApiError> {
    let caller = Caller::authenticate(api, headers).await?;
    caller.authorize(&api.node().view().state, Permission::ConnectAgent(agent))?;
    let view = api.read().await?;
    if view.state.agent(agent).is_none() {
        return Err(ApiError::new(
            Code::AgentNotFound,
            format!("agent {agent} is not registered; register it first (POST /api/v1/agents/register)"),
        ));
    }
    Ok((caller.0.token, view.state.revision()))
}

/// Returns the error for a deleted agent if this is the cluster that it knows, and the agent is missing or was replaced by
/// another runtime. A restored cluster has another id.
async fn deletion(api: &Api, agent: &AgentId, query: &ConnectQuery) -> Option<ApiError> {
    let gone = |state: &regent_state::State| {
        state.cluster_id().filter(|id| id.as_str() == query.cluster)?;
        let problem = Problem::new(Code::Gone, format!("agent {agent} was deleted; end its programs"));
        match state.agent(agent) {
            // Fencing tokens are revisions, so a later agent with this id gets higher ones.
            None => Some(problem.with("lastToken", state.revision().0)),
            Some(current) => (*query.led.as_ref()? != current.runtime_id).then_some(problem),
        }
    };
    gone(&api.node().view().state)?;
    gone(&api.read().await.ok()?.state).map(ApiError::from)
}
