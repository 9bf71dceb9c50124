//! Serves `/cluster/members`: nodes that join, become voters, and leave.
//!
//! A new node authenticates with a join token instead of an API token. The requests change the member table in
//! the state; `membership` then updates the Raft configuration.

use axum::body::Body;
use axum::extract::State;
use axum::http::{Request, StatusCode};
use axum::response::Response;
use regent_raft::View;
use regent_state::operation::AdmitMember;
use regent_state::record::{self, Subject};
use regent_state::{Caller, Operation, Permission, Request as Proposal};
use regent_types::cluster::{Cluster, Join, JoinResponse, JoinedMember};
use regent_types::{Code, NodeId};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::cluster::cluster_status;
use crate::api::body;
use crate::api::error::{ApiError, Result};
use crate::api::openapi::WriteProblems;
use crate::api::query::{Name, NoQuery, Query};
use crate::api::response;
use crate::app::AppState;
use crate::auth::caller::bearer_token;
use crate::cluster::REQUEST_DEADLINE;
use crate::ids::secret_hash;
use crate::membership::join::folder_name;
use crate::request::{Committed, WriteRequest};

/// Maximum length of a node address, in bytes.
const MAX_ADDRESS: usize = 300;

/// Join the cluster
///
/// Sent by a new node, with a join token as its bearer token. The node then receives the log, and becomes a
/// voter once it has caught up. The same node can repeat the request with the same token.
#[utoipa::path(post, path = "/api/v1/cluster/members", tag = "cluster", operation_id = "joinCluster",
    request_body = Join,
    responses((status = 201, description = "The node is a member. The response contains the cluster secret", body = JoinResponse), WriteProblems))]
pub(super) async fn join(
    Query(NoQuery {}): Query<NoQuery>,
    State(app): State<AppState>,
    request: Request<Body>,
) -> Result<Response> {
    let hash = secret_hash(&bearer_token(request.headers())?);
    // Authenticates before reading the body. Whether a used token is valid for this node is decided when the
    // operation is applied.
    let view = app.read().await?;
    let is_used = view
        .state
        .members()
        .values()
        .any(|member| member.admitted_by == Some(hash));
    let is_join_token = view
        .state
        .token_by_hash(&hash)
        .is_some_and(|token| matches!(token.subject, Subject::Join(_)));
    if !is_used && !is_join_token {
        return Err(ApiError::new(
            Code::Unauthenticated,
            "a join token is required; an admin can create one with `regent cluster add`",
        ));
    }
    require_complete_table(&app, &view)?;
    let body: Join = body::read_anonymous(&app.options().trusted_proxies, request).await?;
    let operation = Operation::AdmitMember(AdmitMember {
        id: node_id(body.node_id)?,
        incarnation: incarnation(&body.incarnation)?,
        peer: address("peer", &body.peer)?,
        http: address("http", &body.http)?,
        token: Some(hash),
    });
    let proposal = Proposal {
        caller: Caller::Node(app.id()),
        idempotency: None,
        operation,
    };
    let done = Committed::from_proposal(app.propose(proposal).await?);
    let done = done.map_err(|(rejection, revision)| ApiError::from(rejection).at(revision))?;
    let member = done.record::<record::Member>()?;
    tracing::info!(member = %member.id, peer = member.peer, "node joined the cluster");
    let view = app
        .node()
        .wait_for(done.revision, Instant::now() + REQUEST_DEADLINE)
        .await?;
    Ok(response::json(
        StatusCode::CREATED,
        done.revision,
        &admission(&app, &view, member)?,
    ))
}

/// Fails in the first second of a cluster, when the response to a new node would lack members.
pub(super) fn require_complete_table(app: &AppState, view: &View) -> Result<()> {
    let status = app.node().status();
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
pub(super) fn admission(app: &AppState, view: &View, member: &record::Member) -> Result<JoinResponse> {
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
        cluster_secret: String::from_utf8_lossy(&app.options().secret).into_owned(),
        // The log may have a rotation that this node has not followed yet. That one does not wait for the new member.
        keyring: app
            .options()
            .keyring()
            .map(|own| view.state.keyring().unwrap_or(&own).clone()),
    })
}

/// Query of `DELETE /cluster/members/{id}`.
#[derive(Debug, serde::Deserialize, utoipa::IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct Removal {
    /// Removes the node immediately, even if its store has the last copy of a save.
    #[serde(default)]
    force: bool,
}

/// Remove a member
///
/// Removes the node permanently: its id cannot be used again. Answers 409 if the remaining voters would have no
/// quorum, or if its store has the last copy of a save. Requires the role admin.
#[utoipa::path(delete, path = "/api/v1/cluster/members/{id}", tag = "cluster", operation_id = "removeMember",
    params(("id" = u64, Path, description = "Node id"), Removal),
    responses((status = 200, description = "The cluster. The member leaves the Raft configuration shortly afterwards", body = Cluster),
        (status = 202, description = "Other stores are taking over its saves. Repeat the request within a minute", body = Cluster), WriteProblems))]
pub(super) async fn remove(
    Name(id): Name<NodeId>,
    Query(Removal { force }): Query<Removal>,
    request: WriteRequest,
) -> Result<Response> {
    request.authorize(Permission::RemoveMember)?;
    let app = &request.app;
    let table = app.read().await?;
    let status = app.node().status();
    // A member that is being removed does not count, although it still votes.
    let is_live = |id| table.state.member(&id).is_none_or(|member| member.is_live());
    let remaining: Vec<_> = status
        .members
        .iter()
        .filter(|member| member.voter && member.id != id && is_live(member.id))
        .collect();
    let reachable = remaining.iter().filter(|member| member.reachable).count();
    if reachable < remaining.len() / 2 + 1 {
        let message = format!(
            "without node {id}, only {reachable} of {} voters are reachable, which is no quorum: restore or add other \
             voters first; if they are permanently lost, see `regent cluster recover`",
            remaining.len()
        );
        return Err(ApiError::new(Code::WrongState, message));
    }
    let operation = if force {
        Operation::RemoveMember {
            id,
            reason: "forced".to_owned(),
        }
    } else {
        let unreachable = status.members.iter().filter(|member| !member.reachable);
        Operation::RetireMember {
            id,
            unreachable: unreachable.map(|member| member.id).collect(),
        }
    };
    let done = request.propose(operation).await?;
    let view = app
        .node()
        .wait_for(done.revision, Instant::now() + REQUEST_DEADLINE)
        .await?;
    let is_waiting = view.state.member(&id).is_some_and(|member| member.is_live());
    Ok(response::json(
        if is_waiting {
            StatusCode::ACCEPTED
        } else {
            StatusCode::OK
        },
        done.revision,
        &cluster_status(app, &view),
    ))
}

fn node_id(id: NodeId) -> Result<NodeId> {
    if id.0 == 0 {
        return Err(ApiError::field("nodeId", "must be at least 1"));
    }
    Ok(id)
}

pub(super) fn incarnation(text: &str) -> Result<[u8; 16]> {
    folder_name::read(text).ok_or_else(|| {
        ApiError::field(
            "incarnation",
            "must be the name of the data directory, which has 32 hexadecimal digits",
        )
    })
}

pub(super) fn address(field: &str, text: &str) -> Result<String> {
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

/// Returns a member as stored in the member table.
pub(super) fn view(record: &record::Member) -> Value {
    json!({
        "id": record.id,
        "peer": record.peer,
        "http": record.http,
        "removed": !record.is_live(),
    })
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
