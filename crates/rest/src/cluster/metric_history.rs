//! Serves `/cluster/history`: metrics of the last hour.

use axum::extract::State;
use axum::response::Response;
use regent_node::api::error::Result;
use regent_node::api::openapi::ReadProblems;
use regent_node::api::query::{Consistency, NoQuery, Read};
use regent_node::request::ReadRequest;
use regent_state::Permission;
use regent_types::cluster::MetricHistory;

/// Get metrics of the last hour
///
/// Returns samples that the node which answers has taken every ten seconds since it started. `GET /metrics` has all
/// current values. Requires the role operator.
#[utoipa::path(get, path = "/api/v1/cluster/history", tag = "cluster", operation_id = "getMetricHistory",
    responses((status = 200, description = "The samples", body = MetricHistory), ReadProblems))]
pub(crate) async fn get(
    State(history): State<regent_node::metric_history::MetricHistory>,
    request: ReadRequest,
    _: NoQuery,
) -> Result<Response> {
    let read = Read {
        consistency: Consistency::Stale,
        min_index: None,
    };
    let snapshot = request.view(read).await?;
    snapshot.authorize(Permission::ReadMetricHistory)?;
    let samples = history.samples();
    Ok(snapshot.json(&MetricHistory { samples }))
}
