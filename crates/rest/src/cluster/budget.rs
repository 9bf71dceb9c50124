//! Serves `/cluster/budget`: the memory that all records may take.

use axum::response::Response;
use regent_node::api::error::Result;
use regent_node::api::openapi::{ReadProblems, WriteProblems};
use regent_node::api::query::{NoQuery, Query, Read};
use regent_node::api::response;
use regent_node::request::{ReadRequest, WriteRequest};
use regent_state::{Operation, Permission};
use regent_types::Memory;
use regent_types::cluster::{Budget, SetBudget};

/// Get the budget of the records
///
/// Also returns how much of it each table uses, rounded up to mebibytes. Requires the role operator.
#[utoipa::path(get, path = "/api/v1/cluster/budget", tag = "cluster", operation_id = "getBudget",
    params(Read),
    responses((status = 200, description = "The budget and its use", body = Budget), ReadProblems))]
pub(crate) async fn get(request: ReadRequest, Query(read): Query<Read>) -> Result<Response> {
    let snapshot = request.view(read).await?;
    snapshot.authorize(Permission::ReadBudget)?;
    let state = snapshot.state();
    let tables = state.bytes_by_table().filter(|(_, bytes)| *bytes > 0);
    Ok(snapshot.json(&Budget {
        budget: Memory(state.budget()),
        used: Memory::rounded(state.bytes()),
        tables: tables
            .map(|(noun, bytes)| (noun.to_owned(), Memory::rounded(bytes)))
            .collect(),
    }))
}

/// Set the budget of the records
///
/// At the budget, requests that add to the records are refused with 403 `quota_exceeded`. Records beyond it stay. Requires the role
/// admin.
#[utoipa::path(put, path = "/api/v1/cluster/budget", tag = "cluster", operation_id = "setBudget",
    request_body = SetBudget,
    responses((status = 204, description = "The budget was set"), WriteProblems))]
pub(crate) async fn set(_: NoQuery, request: WriteRequest) -> Result<Response> {
    let body: SetBudget = request.json()?;
    let done = request.propose(Operation::SetBudget(body.budget.0)).await?;
    Ok(response::no_content(done.revision))
}
