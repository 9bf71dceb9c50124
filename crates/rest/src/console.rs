//! Serves the web console under `/console/`.
//!
//! The console is a static page that calls the REST API with an API token, which it keeps in the browser. If its node
//! fails, it continues on another member. `policy` restricts the page to the members of the cluster, and `cors` lets
//! them answer each other's pages.

mod cors;
mod policy;

use std::io::Read as _;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{any, get};
use regent_node::api::Api;
use regent_node::api::error::{ApiError, Result, no_route};
use regent_types::Code;

pub(super) use self::cors::{allow_other_members, is_member};
use crate::handles::Handles;

/// Path of the console.
const BASE: &str = "/console/";
/// The same from `/` or `/console`. All addresses are relative, because a proxy may serve the node below a path.
const RELATIVE_BASE: &str = "console/";
/// Page that also serves all paths that are not files, such as `/console/sessions/NAME`.
const PAGE: &str = "index.html";
/// Folder of the files with a hash of their content in their name.
const HASHED: &str = "assets/";

/// Returns the routes of the console. They are not part of the API, so the OpenAPI document does not contain them.
pub(super) fn routes() -> Router<Handles> {
    Router::new()
        .route("/", any(root))
        .route("/console", get(|| async { Redirect::permanent(RELATIVE_BASE) }))
        .route(BASE, get(file))
        .route("/console/{*path}", get(file))
}

/// Redirects browsers to the console. Other clients receive the error for unknown routes.
async fn root(request: Request) -> Response {
    let accept = request.headers().get(header::ACCEPT);
    let accepts_page = accept.is_some_and(|accept| accept.as_bytes().starts_with(b"text/html"));
    if request.method() == Method::GET && accepts_page {
        Redirect::temporary(RELATIVE_BASE).into_response()
    } else {
        no_route().await.into_response()
    }
}

async fn file(State(api): State<Api>, request: Request) -> Result<Response> {
    let files = api.options().console;
    let requested = request.uri().path().strip_prefix(BASE).unwrap_or_default();
    let find = |path: &str| files.iter().find(|(name, _)| *name == path);
    let found = find(requested).or_else(|| (!requested.starts_with(HASHED)).then(|| find(PAGE))?);
    let Some((path, content)) = found else {
        let detail = "this node has another version of the console; load the page again";
        return Err(ApiError::new(Code::RouteNotFound, detail));
    };
    let tag = tag(content);
    let is_current = request
        .headers()
        .get_all(header::IF_NONE_MATCH)
        .iter()
        .any(|known| known.to_str().is_ok_and(|known| known.contains(&tag)));
    let mut response = if is_current {
        StatusCode::NOT_MODIFIED.into_response()
    } else if *path == PAGE {
        page_for(requested, content)?.into_response()
    } else {
        body(content, request.headers())?
    };
    let members = api.node().status().members;
    let headers = response.headers_mut();
    let mut set = |name, value| headers.insert(name, value);
    set(header::CONTENT_TYPE, HeaderValue::from_static(content_type(path)));
    let caching = if path.starts_with(HASHED) {
        "public, max-age=31536000, immutable"
    } else {
        "no-cache"
    };
    set(header::CACHE_CONTROL, HeaderValue::from_static(caching));
    set(header::VARY, HeaderValue::from_static("accept-encoding"));
    set(header::REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
    // Pages of sessions keep no handle on a tab that shows the console.
    set(
        HeaderName::from_static("cross-origin-opener-policy"),
        HeaderValue::from_static("same-origin"),
    );
    if let Ok(tag) = HeaderValue::from_str(&format!("W/\"{tag}\"")) {
        set(header::ETAG, tag);
    }
    set(
        header::CONTENT_SECURITY_POLICY,
        policy::header(members.iter().map(|member| member.http.as_str())),
    );
    Ok(response)
}

/// Returns the checksum and length of the content, which are the last eight bytes of a gzip file.
fn tag(content: &[u8]) -> String {
    let trailer = content.last_chunk().copied().unwrap_or_default();
    format!("{:016x}", u64::from_be_bytes(trailer))
}

/// Returns a response with the content, compressed if the client accepts that.
fn body(content: &'static [u8], request: &HeaderMap) -> Result<Response> {
    let accepted = request.get(header::ACCEPT_ENCODING);
    if accepted.is_some_and(|accepted| accepted.to_str().is_ok_and(|accepted| accepted.contains("gzip"))) {
        let encoding = [(header::CONTENT_ENCODING, "gzip")];
        return Ok((encoding, Body::from(content)).into_response());
    }
    Ok(Body::from(unpack(content)?).into_response())
}

/// Returns the page, with its addresses relative to the requested path.
fn page_for(requested: &str, content: &[u8]) -> Result<String> {
    let up = "../".repeat(requested.matches('/').count());
    Ok(String::from_utf8_lossy(&unpack(content)?).replace("=\"./", &format!("=\"./{up}")))
}

fn unpack(content: &[u8]) -> Result<Vec<u8>> {
    let mut plain = Vec::new();
    flate2::read::GzDecoder::new(content)
        .read_to_end(&mut plain)
        .map_err(|_| ApiError::internal("the file is damaged in this build of Regent"))?;
    Ok(plain)
}

fn content_type(path: &str) -> &'static str {
    match path.rsplit_once('.').map(|(_, extension)| extension) {
        Some("html") => "text/html; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "application/octet-stream",
    }
}
