//! Allows pages of other members to use the API (CORS), so that the console continues if its node fails.
//!
//! Pages of all other origins are refused by their browsers. The API accepts no cookies, so a page can only use it with an
//! API token.

use axum::extract::Request;
use axum::http::{HeaderName, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use regent_node::api::Api;

use super::policy::origin;

/// Headers that the console may send, and those that it may read.
const REQUEST_HEADERS: &str = "authorization, content-type, idempotency-key, if-match, last-event-id";
const RESPONSE_HEADERS: &str = "etag, retry-after, x-regent-index, x-regent-skipped, x-request-id";
/// Seconds for which browsers remember the answer. Browsers limit it to two hours.
const MAX_AGE: &str = "7200";

/// Passes the request to `next`, and adds the headers for pages of members.
pub(crate) async fn allow_other_members<F: Future<Output = Response>>(
    api: &Api,
    request: Request,
    next: impl FnOnce(Request) -> F,
) -> Response {
    let Some(page) = member_page(api, &request) else {
        return next(request).await;
    };
    let is_preflight = request.method() == Method::OPTIONS
        && request
            .headers()
            .contains_key(header::ACCESS_CONTROL_REQUEST_METHOD);
    let mut response = if is_preflight {
        StatusCode::NO_CONTENT.into_response()
    } else {
        next(request).await
    };
    let headers = response.headers_mut();
    let mut set = |name: HeaderName, value| headers.insert(name, HeaderValue::from_static(value));
    if is_preflight {
        set(
            header::ACCESS_CONTROL_ALLOW_METHODS,
            "GET, POST, PUT, PATCH, DELETE",
        );
        set(header::ACCESS_CONTROL_ALLOW_HEADERS, REQUEST_HEADERS);
        set(header::ACCESS_CONTROL_MAX_AGE, MAX_AGE);
    }
    set(header::ACCESS_CONTROL_EXPOSE_HEADERS, RESPONSE_HEADERS);
    headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, page);
    headers.append(header::VARY, HeaderValue::from_static("origin"));
    response
}

/// Returns the origin of the page that sent this request to the API, if it is a member.
fn member_page(api: &Api, request: &Request) -> Option<HeaderValue> {
    let page = request.headers().get(header::ORIGIN)?;
    if !request.uri().path().starts_with("/api/") {
        return None;
    }
    is_member(api, page.to_str().ok()?).then(|| page.clone())
}

/// Returns true if this is the origin of a member.
pub(crate) fn is_member(api: &Api, page: &str) -> bool {
    let members = api.node().status().members;
    members.iter().any(|member| origin(&member.http) == Some(page))
}
