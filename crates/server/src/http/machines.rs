//! Serves `/cluster/machines`, for `regent join`. The caller authenticates with a join token.

use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::{Request, StatusCode};
use axum::response::Response;
use regent_state::operation::{JoinMachine, NewNode};
use regent_state::{Operation, Rejection};
use regent_types::{Code, machine as api};

use super::members::{address, admission, incarnation, require_complete_table};
use crate::api::error::{ApiError, Result};
use crate::api::openapi::WriteProblems;
use crate::api::query::{NoQuery, Query};
use crate::api::{body, response};
use crate::app::AppState;
use crate::auth::caller::bearer_token;
use crate::cluster::wall_now;
use crate::ids;
use crate::leader::node_info;
use crate::request::Committed;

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
pub(super) async fn check(
    Query(NoQuery {}): Query<NoQuery>,
    State(app): State<AppState>,
    request: Request<Body>,
) -> Result<Response> {
    let operation = checked_operation(&app, request).await?;
    let mut unreachable = Vec::new();
    if let Some(node) = &operation.node {
        for port in [node.peer.as_str(), node.http.trim_start_matches("https://")] {
            if let Err(error) = regent_dial::connect(port, PROBE_TIMEOUT).await {
                unreachable.push(format!("{port} ({error})"));
            }
        }
    }
    let reachable = app
        .node()
        .status()
        .members
        .into_iter()
        .filter(|member| member.reachable);
    let body = api::JoinCheck {
        version: node_info::version(),
        time: wall_now(),
        peer: app.options().advertise_peer.clone(),
        members: reachable.map(|member| member.http).collect(),
        unreachable,
    };
    Ok(response::json(StatusCode::OK, app.node().view().revision, &body))
}

/// Add a machine
///
/// Uses up the join token, which is the bearer token. Adds a node, the token of an agent, or both, and removes the machine that it
/// replaces. The same machine can repeat the request; with a node, that needs a new join token after ten minutes.
#[utoipa::path(post, path = "/api/v1/cluster/machines", tag = "cluster", operation_id = "joinMachine",
    request_body = api::JoinMachine,
    responses((status = 201, description = "The machine. For a node, the response contains the keys of the cluster", body = api::JoinedMachine), WriteProblems))]
pub(super) async fn join(
    Query(NoQuery {}): Query<NoQuery>,
    State(app): State<AppState>,
    request: Request<Body>,
) -> Result<Response> {
    let operation = checked_operation(&app, request).await?;
    let proposed = app
        .propose_own(Operation::JoinMachine(Box::new(operation.clone())))
        .await?;
    let done = Committed::from_proposal(proposed)
        .map_err(|(rejection, revision)| explain(rejection).at(revision))?;

    let view = app.read().await?;
    let removed = || ApiError::new(Code::WrongState, "the machine was removed again");
    let name = view.state.joined_machine(&operation).ok_or_else(removed)?;
    let mut node = None;
    // Only for a request with a node: an agent can have the name of a member, and must get no keys.
    if operation.node.is_some() {
        let member = view.state.member_named(name).ok_or_else(removed)?;
        node = Some(api::JoinedNode {
            id: member.id,
            admission: admission(&app, &view, member)?,
        });
    }
    tracing::info!(%name, "machine joined the cluster");
    let members = view.state.members().values().filter(|member| member.is_live());
    let body = api::JoinedMachine {
        name: name.clone(),
        urls: members.map(|member| member.http.clone()).collect(),
        node,
    };
    Ok(response::json(StatusCode::CREATED, done.revision, &body))
}

/// Parses the request, and fails unless the log would accept it.
async fn checked_operation(app: &AppState, request: Request<Body>) -> Result<JoinMachine> {
    let token = ids::secret_hash(&bearer_token(request.headers())?);
    let operation = parse(
        token,
        body::read_anonymous(&app.options().trusted_proxies, request).await?,
    )?;
    let view = app.read().await?;
    view.state
        .check_join(&operation, app.node().cluster_now())
        .map_err(explain)?;
    require_complete_table(app, &view)?;

    if let Some(name) = &operation.replaces
        && let Some(dead) = view.state.member_named(name)
        && app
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
