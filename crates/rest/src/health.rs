//! Serves health checks and the version, outside `/api/v1`.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use regent_node::api::response::json_without_revision;
use regent_node::leader::node_info;
use regent_state::supported_level;
use regent_types::cluster::{Severity, Version};
use serde::Serialize;
use utoipa::ToSchema;

use crate::status::Monitor;

/// Readiness of this node.
#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct Readiness {
    /// `ready` or `not_ready`.
    status: &'static str,
    /// Reasons why the node is not ready.
    reasons: Vec<String>,
}

/// Health of this node and its cluster.
#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct Health {
    /// `ok`, `degraded` (serves requests, but needs attention) or `unavailable`.
    status: &'static str,
    /// Id of this node.
    node: u64,
    /// Id of the leader, if known.
    leader: Option<u64>,
    /// Number of members that this node can reach, including itself.
    reachable: usize,
    /// Number of members.
    members: usize,
    /// Reasons why the node does not serve requests, and problems that need attention.
    reasons: Vec<String>,
    /// Version of Regent.
    version: &'static str,
}

/// Check liveness
///
/// Succeeds while the process responds. It does not check the cluster.
#[utoipa::path(get, path = "/livez", tag = "health", operation_id = "checkLiveness",
    security(()),
    responses((status = 200, description = "The process responds", body = String, content_type = "text/plain")))]
pub(super) async fn livez() -> &'static str {
    "ok\n"
}

/// Check readiness
///
/// Succeeds if this node can write to the cluster, which it verifies with a write. Answers 503 with the reasons
/// otherwise.
#[utoipa::path(get, path = "/readyz", tag = "health", operation_id = "checkReadiness",
    security(()),
    responses((status = 200, description = "The node is ready", body = Readiness),
        (status = 503, description = "The node is not ready", body = Readiness)))]
pub(super) async fn readyz(State(monitor): State<Arc<Monitor>>) -> Response {
    let (code, status, reasons) = match monitor.readiness.prove().await {
        Ok(()) => (StatusCode::OK, "ready", Vec::new()),
        Err(reasons) => (StatusCode::SERVICE_UNAVAILABLE, "not_ready", reasons),
    };
    json_without_revision(code, &Readiness { status, reasons })
}

/// Get the health summary
///
/// Returns the health of this node and its cluster. Answers 503 if the node does not serve requests.
#[utoipa::path(get, path = "/health", tag = "health", operation_id = "getHealth",
    security(()),
    responses((status = 200, description = "The node serves requests", body = Health),
        (status = 503, description = "The node does not serve requests", body = Health)))]
pub(super) async fn health(State(monitor): State<Arc<Monitor>>) -> Response {
    let mut reasons = monitor.readiness.prove().await.err().unwrap_or_default();
    let cluster = monitor.node().status();
    let is_ready = reasons.is_empty();
    let reachable = cluster
        .members
        .iter()
        .filter(|member| member.reachable || member.id == cluster.node)
        .count();
    for member in cluster
        .members
        .iter()
        .filter(|member| !member.reachable && member.id != cluster.node)
    {
        reasons.push(format!("node {} is unreachable", member.id));
    }
    reasons.extend(cluster.alarms.iter().map(ToString::to_string));
    // This needs no token, so it has only the codes.
    let errors = monitor
        .problems
        .list(|_| true)
        .into_iter()
        .filter(|problem| problem.severity == Severity::Error);
    reasons.extend(errors.map(|problem| format!("{}; see `regent cluster status`", problem.code)));
    reasons.dedup();
    let status = match (is_ready, reasons.is_empty()) {
        (true, true) => "ok",
        (true, false) => "degraded",
        (false, _) => "unavailable",
    };
    let code = if is_ready {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    let body = Health {
        status,
        node: cluster.node.0,
        leader: cluster.leader.map(|leader| leader.0),
        reachable,
        members: cluster.members.len(),
        reasons,
        version: env!("CARGO_PKG_VERSION"),
    };
    json_without_revision(code, &body)
}

/// Get the version
///
/// Returns the version of Regent, the agent protocol and the supported feature level.
#[utoipa::path(get, path = "/version", tag = "health", operation_id = "getVersion",
    security(()),
    responses((status = 200, description = "The version", body = Version)))]
pub(super) async fn version(State(monitor): State<Arc<Monitor>>) -> Response {
    let version = Version {
        version: node_info::version(),
        protocol: regent_types::frame::PROTOCOL,
        feature_level: supported_level(),
        cluster_id: monitor.node().cluster_id(),
    };
    json_without_revision(StatusCode::OK, &version)
}
