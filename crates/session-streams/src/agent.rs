//! Accepts the connections that agents open for streams.
//!
//! The stream id names the node that waits. If an agent behind a load balancer reaches another node, that node relays the
//! connection over the peer port.

use axum::extract::{Request, State};
use axum::response::Response;
use hyper_util::rt::TokioIo;
use regent_node::api::error::{ApiError, Result};
use regent_node::api::openapi::ReadProblems;
use regent_node::api::query::{Name, Query};
use regent_node::auth::caller::AuthenticatedCaller;
use regent_node::leader::protocol::encode;
use regent_raft::CallError;
use regent_state::Permission;
use regent_types::stream::StreamId;
use regent_types::{AgentId, Code, Problem};
use serde::Deserialize;
use tracing::Instrument as _;
use utoipa::IntoParams;

use crate::upgrade::upgrade;
use crate::{Streams, spawn};

/// Query of `GET /agents/streams/{id}`.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct ConnectStream {
    /// Agent id.
    agent_id: AgentId,
}

/// Connect a stream
///
/// An agent opens this WebSocket in response to the frame `stream_open`; docs/reference/agent-protocol.md describes its messages.
#[utoipa::path(get, path = "/api/v1/agents/streams/{id}", tag = "agents", operation_id = "connectStream",
    security(("token" = []), ("agent" = [])),
    params(("id" = String, Path, description = "Stream id from `stream_open`"), ConnectStream),
    responses((status = 101, description = "Switched to WebSocket"), ReadProblems))]
pub async fn connect(
    State(streams): State<Streams>,
    caller: AuthenticatedCaller,
    Name(id): Name<StreamId>,
    Query(ConnectStream { agent_id: agent }): Query<ConnectStream>,
    request: Request,
) -> Result<Response> {
    caller.authorize(&streams.node().view().state, Permission::ConnectAgent(&agent))?;
    if id.node == streams.api.id() {
        let (response, upgraded) = upgrade(request)?;
        let claimed = streams.broker.waiting().claim(id.secret, &agent);
        let arrived = claimed.map_err(|problem| *problem)?;
        spawn(async move {
            // An error means that the agent has closed the connection.
            if let Ok(connection) = upgraded.await {
                let _ = arrived.send(Box::new(TokioIo::new(connection)));
            }
        });
        return Ok(response);
    }
    let header = encode(&(id.secret, &agent));
    let peer = streams
        .node()
        .open_stream(id.node, header)
        .await
        .map_err(|error| match error {
            // The other node refuses with a problem document.
            CallError::Refused(problem) => match serde_json::from_str::<Problem>(&problem) {
                Ok(problem) => problem.into(),
                Err(_) => ApiError::new(Code::NotServing, problem),
            },
            CallError::UnknownNode(_) => ApiError::new(Code::StreamNotFound, "no node has this stream id"),
            error => ApiError::new(Code::NotServing, error.to_string()),
        })?;
    let (response, upgraded) = upgrade(request)?;
    let stopping = streams.api.stopping().clone();
    let relay = async move {
        let Ok(connection) = upgraded.await else { return };
        let peer = tokio::io::join(peer.reader, peer.writer);
        let copied = regent_stream::relay(peer, TokioIo::new(connection));
        let result = tokio::select! {
            result = copied => result,
            () = stopping.cancelled() => return,
        };
        if let Err(error) = result {
            tracing::debug!(%error, "relayed stream broke");
        }
    };
    spawn(relay.instrument(tracing::debug_span!("relay", %agent, node = %id.node)));
    Ok(response)
}
