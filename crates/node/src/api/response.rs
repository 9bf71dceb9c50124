//! Creates successful responses. Each contains the revision of its state in `X-Regent-Index`.

use axum::body::Body;
use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use regent_types::{Principal, Revision, json_text};
use serde::Serialize;

use super::allowance;
use super::error::{ApiError, Result, set_index};

/// Sets the headers of a streamed response. The first one disables the buffering of nginx, which would delay
/// events.
pub fn stream(response: &mut Response, revision: Revision) {
    response.headers_mut().insert(
        HeaderName::from_static("x-accel-buffering"),
        HeaderValue::from_static("no"),
    );
    set_index(response, revision);
}

/// Creates a JSON response.
pub fn json<T: Serialize>(status: StatusCode, revision: Revision, body: &T) -> Response {
    let mut response = json_without_revision(status, body);
    set_index(&mut response, revision);
    response
}

/// Creates a JSON response that does not describe the replicated state.
pub fn json_without_revision<T: Serialize>(status: StatusCode, body: &T) -> Response {
    respond(status, serialize(body).map(Bytes::from))
}

/// Creates the response to a read, or refuses it if the caller has too many bytes of others unread.
pub(crate) fn read<T: Serialize>(caller: &Principal, revision: Revision, body: &T) -> Response {
    let body = serialize(body).and_then(|text| allowance::unread_body(caller, text));
    let mut response = respond(StatusCode::OK, body);
    set_index(&mut response, revision);
    response
}

fn serialize(body: &impl Serialize) -> Result<String> {
    json_text::to_string(body).map_err(|error| {
        tracing::error!(%error, "failed to serialize a response");
        ApiError::internal("failed to serialize the response")
    })
}

fn respond(status: StatusCode, body: Result<Bytes>) -> Response {
    let mut response = match body {
        Ok(body) => Body::from(body).into_response(),
        Err(error) => return error.into_response(),
    };
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

/// Creates a response with one record.
pub fn record<T: Serialize>(status: StatusCode, revision: Revision, changed: Revision, body: &T) -> Response {
    with_tag(json(status, revision, body), changed)
}

/// Sets the `ETag` of a record, which is the revision of its last change.
pub(crate) fn with_tag(mut response: Response, changed: Revision) -> Response {
    if let Ok(tag) = HeaderValue::from_str(&format!("\"{changed}\"")) {
        response.headers_mut().insert(header::ETAG, tag);
    }
    response
}

/// Creates an empty response with status 204.
pub fn no_content(revision: Revision) -> Response {
    let mut response = StatusCode::NO_CONTENT.into_response();
    set_index(&mut response, revision);
    response
}
