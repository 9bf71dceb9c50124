//! Serves `/cluster/members`, which removes a node.
//!
//! The request changes the member table in the state; `membership` then updates the Raft configuration.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use regent_node::api::error::{ApiError, Result};
use regent_node::api::openapi::WriteProblems;
use regent_node::api::query::{Name, Query};
use regent_node::api::response;
use regent_node::cluster::REQUEST_DEADLINE;
use regent_node::request::WriteRequest;
use regent_state::{Operation, Permission, record};
use regent_types::cluster::Cluster;
use regent_types::{Code, NodeId};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::cluster_status;
use crate::status::Monitor;

/// Query of `DELETE /cluster/members/{id}`.
#[derive(Debug, serde::Deserialize, utoipa::IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct Removal {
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
pub(crate) async fn remove(
    State(monitor): State<Arc<Monitor>>,
    Name(id): Name<NodeId>,
    Query(Removal { force }): Query<Removal>,
    request: WriteRequest,
) -> Result<Response> {
    request.authorize(Permission::RemoveMember)?;
    let api = &request.api;
    let table = api.read().await?;
    let status = api.node().status();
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
    let view = api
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
        &cluster_status(&monitor, &view),
    ))
}

/// Returns a member as stored in the member table.
pub(crate) fn view(record: &record::Member) -> Value {
    json!({
        "id": record.id,
        "peer": record.peer,
        "http": record.http,
        "removed": !record.is_live(),
    })
}
