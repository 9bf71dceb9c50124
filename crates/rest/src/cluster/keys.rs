//! Serves the CA of the cluster, and begins the rotation of its keys.

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use regent_node::api::error::{ApiError, Result, not_serving};
use regent_node::api::openapi::WriteProblems;
use regent_node::api::query::NoQuery;
use regent_node::api::{Api, response};
use regent_node::request::WriteRequest;
use regent_save_stores::recovery::encryption;
use regent_state::{Operation, Permission};
use regent_tls::Authority;
use regent_types::Code;
use regent_types::keys::ClusterCa;

/// Get the CA
///
/// Returns the certificate with which clients verify the nodes. Answers 409 unless the nodes issue their own certificates. Needs
/// neither a token nor a quorum.
#[utoipa::path(get, path = "/api/v1/cluster/ca", tag = "cluster", operation_id = "getClusterCa",
    security(()),
    responses((status = 200, description = "The CA", body = ClusterCa), WriteProblems))]
pub(crate) async fn get_ca(_: NoQuery, State(api): State<Api>) -> Result<Response> {
    let Some(keyring) = api.options().keyring() else {
        return Err(ApiError::new(
            Code::WrongState,
            "the nodes of this cluster do not issue their own certificates",
        ));
    };
    let body = ClusterCa {
        certificate: keyring.ca.certificate.clone(),
        former: keyring.former.clone(),
        is_rotating: keyring.is_rotating,
    };
    Ok(response::json(StatusCode::OK, api.node().view().revision, &body))
}

/// Rotate the keys
///
/// Replaces the CA if the cluster has its key, extends the recovery key, and orders another certificate for browsers. Fetch the
/// recovery key again afterwards. Answers 409 if a member is unreachable. Requires the role admin.
#[utoipa::path(post, path = "/api/v1/cluster/rotate-keys", tag = "cluster", operation_id = "rotateKeys",
    responses((status = 204, description = "The rotation has begun. `GET /cluster/ca` shows its end"), WriteProblems))]
pub(crate) async fn rotate(_: NoQuery, request: WriteRequest) -> Result<Response> {
    request.authorize(Permission::ManageCluster)?;
    let api = &request.api;
    let view = api.read().await?;
    if api.options().keyring().is_some() && view.state.keyring().is_none() {
        return Err(not_serving(
            "the cluster is still storing its first keys; try again",
        ));
    }
    for member in api.node().status().members {
        let id = member.id;
        // Raft would still send it the entry with the new keys.
        if view.state.member(&id).is_some_and(|member| !member.is_live()) {
            return Err(not_serving(
                "a removed node is still leaving the cluster; try again",
            ));
        }
        if !member.reachable {
            let detail = format!(
                "node {id} is unreachable, and would get the new keys when it returns; start, replace or remove it first"
            );
            return Err(ApiError::new(Code::WrongState, detail));
        }
    }
    let keyring = view.state.keyring().map(Authority::rotate).transpose();
    let operation = Operation::RotateKeys {
        keyring: keyring.map_err(|error| ApiError::internal(error.to_string()))?,
        recovery_part: encryption::new_key().first,
    };
    Ok(response::no_content(request.propose(operation).await?.revision))
}
