//! Creates successful responses. Each contains the revision of its state in `X-Regent-Index`.

use axum::body::Body;
use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use regent_types::Revision;
use serde::Serialize;

use super::error::{ApiError, set_index};

/// Initial buffer size in bytes, which fits most records.
const INITIAL_CAPACITY: usize = 1_024;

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
    let mut text = Vec::with_capacity(INITIAL_CAPACITY);
    if let Err(error) = serde_json::to_writer(&mut text, body) {
        tracing::error!(%error, "failed to serialize a response");
        return ApiError::internal("failed to serialize the response").into_response();
    }
    let mut response = Body::from(text).into_response();
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

/// Creates a response with one record. Its `ETag` is the revision of its last change.
pub fn record<T: Serialize>(status: StatusCode, revision: Revision, changed: Revision, body: &T) -> Response {
    let mut response = json(status, revision, body);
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
