//! Shares the pages of a session with users and groups.

use axum::http::StatusCode;
use axum::response::Response;
use regent_node::api::error::{ApiError, Result};
use regent_node::api::openapi::WriteProblems;
use regent_node::api::query::{Name, Query};
use regent_node::request::WriteRequest;
use regent_state::limits::MAX_GROUP_NAME;
use regent_state::operation::Guarded;
use regent_state::record::Audience;
use regent_types::{SessionName, session as api};

use super::session_reply;
use crate::unchanged::{self, Unchanged};

/// Share a session
///
/// Lets a user or the members of a group open the pages of the session, and read its state and address. They cannot start
/// programs, copy files, read logs, forward ports or change it. Requires the session's user or an operator.
#[utoipa::path(post, path = "/api/v1/sessions/{name}/share", tag = "sessions", operation_id = "shareSession",
    request_body = api::ShareSession,
    params(("name" = SessionName, Path, description = "Session name"), Unchanged),
    responses((status = 200, description = "The session", body = api::Session), WriteProblems))]
pub(crate) async fn share(
    Name(name): Name<SessionName>,
    Query(query): Query<Unchanged>,
    request: WriteRequest,
) -> Result<Response> {
    propose(name, query, &request, true).await
}

/// Stop sharing a session
///
/// Removes a user or a group from `sharedWith`. Requires the session's user or an operator.
#[utoipa::path(post, path = "/api/v1/sessions/{name}/unshare", tag = "sessions", operation_id = "unshareSession",
    request_body = api::ShareSession,
    params(("name" = SessionName, Path, description = "Session name"), Unchanged),
    responses((status = 200, description = "The session", body = api::Session), WriteProblems))]
pub(crate) async fn unshare(
    Name(name): Name<SessionName>,
    Query(query): Query<Unchanged>,
    request: WriteRequest,
) -> Result<Response> {
    propose(name, query, &request, false).await
}

async fn propose(
    name: SessionName,
    query: Unchanged,
    request: &WriteRequest,
    is_shared: bool,
) -> Result<Response> {
    let api::ShareSession { user, group } = request.json()?;
    if group.as_ref().is_some_and(|group| group.len() > MAX_GROUP_NAME) {
        return Err(ApiError::field(
            "group",
            format!("must have at most {MAX_GROUP_NAME} bytes"),
        ));
    }
    let with = Audience::new(user, group).non_empty();
    let with = with.ok_or_else(|| ApiError::field("body", "requires `user` or `group`"))?;
    let operation = Guarded::ShareSession {
        name,
        with,
        is_shared,
    };
    let done = unchanged::propose(request, operation, query.unchanged_since).await?;
    session_reply(&request.api, StatusCode::OK, &done)
}
