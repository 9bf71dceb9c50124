//! Serves `/cluster/machines`, through which nodes and the machines of `regent join` enter the cluster. The caller authenticates with a join token.

use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::{Request, StatusCode};
use axum::response::Response;
use regent_node::api::error::{ApiError, Result};
use regent_node::api::openapi::WriteProblems;
use regent_node::api::query::NoQuery;
use regent_node::api::{Api, body, response};
use regent_node::auth::caller::bearer_token;
use regent_node::cluster::wall_now;
use regent_node::ids;
use regent_node::leader::node_info;
use regent_node::membership::join::folder_name;
use regent_node::replica::View;
use regent_node::request::Committed;
use regent_state::operation::{JoinMachine, NewNode};
use regent_state::{Operation, Rejection, record};
use regent_types::cluster::{JoinResponse, JoinedMember};
use regent_types::{Code, NodeId, machine as api};

/// Maximum length of a node address, in bytes.
const MAX_ADDRESS: usize = 300;
/// Minimum length of the token that a machine chooses for its agent.
const MIN_AGENT_TOKEN_CHARS: usize = 32;
/// Timeout of the connection to each port of a new node. Clients wait 6 s for a node.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Check a new machine
///
/// Fails if `POST /cluster/machines` would refuse the token or the machine. Otherwise this node connects to the ports of the new
/// node. Changes nothing.
#[utoipa::path(post, path = "/api/v1/cluster/machines/check", tag = "cluster", operation_id = "checkMachine",
    request_body = api::JoinMachine,
    responses((status = 200, description = "The findings of this node", body = api::JoinCheck), WriteProblems))]
pub(crate) async fn check(_: NoQuery, State(api): State<Api>, request: Request<Body>) -> Result<Response> {
    let operation = checked_operation(&api, request).await?;
    let mut unreachable = Vec::new();
    if let Some(node) = &operation.node {
        for port in [node.peer.as_str(), node.http.trim_start_matches("https://")] {
            if let Err(error) = regent_dial::connect(port, PROBE_TIMEOUT).await {
                unreachable.push(format!("{port} ({error})"));
            }
        }
    }
    let mut reachable = api.node().status().members;
    reachable.retain(|member| member.reachable);
    let view = api.node().view();
    let stores = reachable
        .iter()
        .filter_map(|member| view.state.member(&member.id)?.store.as_ref());
    let body = api::JoinCheck {
        version: node_info::version(),
        time: wall_now(),
        peer: api.options().advertise_peer.clone(),
        members: reachable.iter().map(|member| member.http.clone()).collect(),
        stores: stores.map(|store| store.id.clone()).collect(),
        unreachable,
    };
    Ok(response::json(StatusCode::OK, view.revision, &body))
}

/// Add a machine
///
/// Uses up the join token, which is the bearer token. Adds a node, the token of an agent, or both, and removes the machine that it
/// replaces. A node becomes a voter once it has caught up. The same machine can repeat the request; with a node, that needs a new join token after ten minutes.
#[utoipa::path(post, path = "/api/v1/cluster/machines", tag = "cluster", operation_id = "joinMachine",
    request_body = api::JoinMachine,
    responses((status = 201, description = "The machine. For a node, the response contains the keys of the cluster", body = api::JoinedMachine), WriteProblems))]
pub(crate) async fn join(_: NoQuery, State(api): State<Api>, request: Request<Body>) -> Result<Response> {
    let operation = checked_operation(&api, request).await?;
    let proposed = api
        .propose_own(Operation::JoinMachine(Box::new(operation.clone())))
        .await?;
    let done = Committed::from_proposal(proposed)
        .map_err(|(rejection, revision)| explain(rejection).at(revision))?;

    let view = api.read().await?;
    let removed = || ApiError::new(Code::WrongState, "the machine was removed again");
    let joined = view.state.joined_machine(&operation).ok_or_else(removed)?;
    let mut node = None;
    if let Some(member) = joined.member {
        node = Some(api::JoinedNode {
            id: member.id,
            admission: admission(&api, &view, member)?,
        });
    }
    tracing::info!(
        name = joined.name.map(tracing::field::display),
        member = joined.member.map(|member| member.id.0),
        "machine joined the cluster"
    );
    let members = view.state.members().values().filter(|member| member.is_live());
    let body = api::JoinedMachine {
        name: joined.name.cloned(),
        urls: members.map(|member| member.http.clone()).collect(),
        node,
    };
    Ok(response::json(StatusCode::CREATED, done.revision, &body))
}

/// Parses the request, and fails unless the log would accept it.
async fn checked_operation(api: &Api, request: Request<Body>) -> Result<JoinMachine> {
    let token = ids::secret_hash(&bearer_token(request.headers())?);
    let operation = parse(
        token,
        body::read_anonymous(&api.options().trusted_proxies, request).await?,
    )?;
    let view = api.read().await?;
    view.state
        .check_join(&operation, api.node().cluster_now())
        .map_err(explain)?;
    require_complete_table(api, &view)?;

    if let Some(name) = &operation.replaces
        && let Some(dead) = view.state.member_named(name)
        && api
            .node()
            .status()
            .members
            .iter()
            .any(|member| member.id == dead.id && member.reachable)
    {
        let detail =
            format!("machine {name} still answers; run `regent leave` there, and join without --replace");
        return Err(ApiError::new(Code::WrongState, detail));
    }
    Ok(operation)
}

fn parse(token: [u8; 32], body: api::JoinMachine) -> Result<JoinMachine> {
    if body.node.is_none() && body.agent_token.is_none() {
        return Err(ApiError::field(
            "agentToken",
            "is required for a machine without a node",
        ));
    }
    if body.name.is_none() && (body.agent_token.is_some() || body.replaces.is_some()) {
        return Err(ApiError::field("name", "is required with agentToken or replaces"));
    }
    if body
        .agent_token
        .as_ref()
        .is_some_and(|secret| secret.len() < MIN_AGENT_TOKEN_CHARS)
    {
        return Err(ApiError::field(
            "agentToken",
            format!("must have at least {MIN_AGENT_TOKEN_CHARS} characters"),
        ));
    }
    let node = match body.node {
        Some(node) => Some(NewNode {
            id: node.id.map(node_id).transpose()?,
            incarnation: incarnation(&node.incarnation)?,
            peer: address("peer", &node.peer)?,
            http: address("http", &node.http)?,
        }),
        None => None,
    };
    Ok(JoinMachine {
        token,
        name: body.name,
        node,
        agent_token: body
            .agent_token
            .map(|secret| (ids::token_id(), ids::secret_hash(&secret))),
        replaces: body.replaces,
    })
}

fn explain(rejection: Rejection) -> ApiError {
    if rejection == Rejection::Unauthenticated {
        let detail =
            "this join token was used or has expired; create another one with `regent cluster add` on a node";
        return ApiError::new(Code::Unauthenticated, detail);
    }
    rejection.into()
}

/// Fails in the first second of a cluster, when the response to a new node would lack members.
fn require_complete_table(api: &Api, view: &View) -> Result<()> {
    let status = api.node().status();
    if let Some(unknown) = status
        .members
        .iter()
        .find(|member| view.state.member(&member.id).is_none())
    {
        let detail = format!("node {} is not in the member table yet; try again", unknown.id);
        return Err(ApiError::new(Code::NoLeader, detail));
    }
    Ok(())
}

/// Returns everything that a new member needs for its first start, including the keys.
fn admission(api: &Api, view: &View, member: &record::Member) -> Result<JoinResponse> {
    let known = view.state.members().values().filter(|member| member.is_live());
    let members = known.map(|member| JoinedMember {
        id: member.id,
        incarnation: folder_name::write(member.incarnation),
        peer: member.peer.clone(),
        http: member.http.clone(),
    });
    let cluster_id = view.state.cluster_id().cloned();
    Ok(JoinResponse {
        cluster_id: cluster_id
            .ok_or_else(|| ApiError::new(Code::NoLeader, "the cluster is not initialised yet"))?,
        revision: member.changed,
        members: members.collect(),
        cluster_secret: String::from_utf8_lossy(&api.options().secret).into_owned(),
        // The log may have a rotation that this node has not followed yet. That one does not wait for the new member.
        keyring: api
            .options()
            .keyring()
            .map(|own| view.state.keyring().unwrap_or(&own).clone()),
    })
}

fn node_id(id: NodeId) -> Result<NodeId> {
    if id.0 == 0 {
        return Err(ApiError::field("node.id", "must be at least 1"));
    }
    Ok(id)
}

fn incarnation(text: &str) -> Result<[u8; 16]> {
    folder_name::read(text).ok_or_else(|| {
        ApiError::field(
            "incarnation",
            "must be the name of the data directory, which has 32 hexadecimal digits",
        )
    })
}

fn address(field: &str, text: &str) -> Result<String> {
    let is_printable =
        !text.is_empty() && text.len() <= MAX_ADDRESS && text.bytes().all(|byte| byte.is_ascii_graphic());
    let is_well_formed = match field {
        "http" => text.starts_with("http://") || text.starts_with("https://"),
        _ => text
            .rsplit_once(':')
            .is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok()),
    };
    if is_printable && is_well_formed {
        return Ok(text.to_owned());
    }
    let message = match field {
        "http" => "must be the base URL of the node's REST API, such as https://10.0.0.4:8000",
        _ => "must be the HOST:PORT of the node's peer port, such as 10.0.0.4:7000",
    };
    Err(ApiError::field(field, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_addresses_are_rejected() {
        for good in ["10.0.0.1:7000", "[::1]:7000", "node-4.example:1"] {
            assert!(address("peer", good).is_ok(), "{good}");
        }
        for bad in ["", "10.0.0.1", ":7000", "a:b", "a b:1", "a:70000"] {
            assert!(address("peer", bad).is_err(), "{bad}");
        }
        assert!(address("http", "https://10.0.0.1:8000").is_ok());
        assert!(address("http", "10.0.0.1:8000").is_err());
    }
}
