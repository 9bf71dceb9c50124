//! Serves `/lease-prefixes`: reserves lease names for users and agents. Requires the role operator.

use axum::http::StatusCode;
use axum::response::Response;
use regent_node::api::error::Result;
use regent_node::api::openapi::{ReadProblems, WriteProblems};
use regent_node::api::paging::{Keys, PageQuery};
use regent_node::api::query::{Name, NoQuery, Query};
use regent_node::api::response;
use regent_node::request::{ReadRequest, WriteRequest};
use regent_state::{Operation, Permission, Record as _, record};
use regent_types::{LeaseName, Principal, lease as api};

/// List lease prefixes
///
/// Requires the role operator.
#[utoipa::path(get, path = "/api/v1/lease-prefixes", tag = "leases", operation_id = "listLeasePrefixes",
    params(PageQuery),
    responses((status = 200, description = "One page", body = api::LeasePrefixList), ReadProblems))]
pub(crate) async fn list(request: ReadRequest, Query(query): Query<PageQuery>) -> Result<Response> {
    let page = query.page("lease-prefixes")?;
    let snapshot = request.view(query.read()).await?;
    snapshot.authorize(Permission::ListLeasePrefixes)?;
    let prefixes = snapshot.state().lease_prefixes();
    let records = |keys: Keys<'_>| prefixes.range::<_, str>(keys).map(|(_, prefix)| prefix);
    let (records, total, next_cursor) = page.take(
        None,
        records,
        |prefix| prefix.name.to_string(),
        |prefix| prefix.memory(),
    );
    let body = api::LeasePrefixList {
        prefixes: records.into_iter().map(|prefix| view(prefix)).collect(),
        total,
        next_cursor,
    };
    Ok(snapshot.json(&body))
}

/// Reserve a lease prefix
///
/// Reserves all lease names that start with the prefix for the given users and agents. Operators can still
/// acquire these leases, and current holders keep theirs. Prefixes that start with `agent/` or `user/` are not
/// permitted. Requires the role operator.
#[utoipa::path(put, path = "/api/v1/lease-prefixes/{prefix}", tag = "leases", operation_id = "reserveLeasePrefix",
    request_body = api::SetLeasePrefix,
    params(("prefix" = LeaseName, Path, description = "Name prefix, with `/` encoded as `%2F`")),
    responses((status = 200, description = "The reservation", body = api::LeasePrefix), WriteProblems))]
pub(crate) async fn set(
    Name(prefix): Name<LeaseName>,
    _: NoQuery,
    request: WriteRequest,
) -> Result<Response> {
    let body: api::SetLeasePrefix = request.json()?;
    let users = body.users.into_iter().map(Principal::User);
    let agents = body.agents.into_iter().map(Principal::Agent);
    let operation = Operation::SetLeasePrefix {
        prefix,
        holders: users.chain(agents).collect(),
        readers: body.readers.into_iter().collect(),
    };
    let done = request.propose(operation).await?;
    let record = done.record::<record::LeasePrefix>()?;
    let body = view(record);
    Ok(response::record(
        StatusCode::OK,
        done.revision,
        record.changed,
        &body,
    ))
}

/// Delete a lease prefix
///
/// Any user or agent can then acquire these leases. Requires the role operator.
#[utoipa::path(delete, path = "/api/v1/lease-prefixes/{prefix}", tag = "leases", operation_id = "deleteLeasePrefix",
    params(("prefix" = LeaseName, Path, description = "Name prefix, with `/` encoded as `%2F`")),
    responses((status = 204, description = "The reservation was deleted"), WriteProblems))]
pub(crate) async fn delete(
    Name(prefix): Name<LeaseName>,
    _: NoQuery,
    request: WriteRequest,
) -> Result<Response> {
    let done = request.propose(Operation::DeleteLeasePrefix { prefix }).await?;
    Ok(response::no_content(done.revision))
}

pub(crate) fn view(record: &record::LeasePrefix) -> api::LeasePrefix {
    let mut users = Vec::new();
    let mut agents = Vec::new();
    for holder in &record.holders {
        match holder {
            Principal::User(name) => users.push(name.clone()),
            Principal::Agent(id) => agents.push(id.clone()),
        }
    }
    api::LeasePrefix {
        prefix: record.name.clone(),
        users,
        agents,
        readers: record.readers.iter().cloned().collect(),
    }
}
