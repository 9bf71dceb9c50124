//! Client of the REST API that sends plain HTTP over the simulated network.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::{Method, Request};
use hyper_util::rt::TokioIo;
use regent_raft::Sockets;
use serde_json::Value;
use std::sync::Arc;
use tokio::time::timeout;

use super::context::ClientContext;
use crate::cluster::{HTTP, TOKEN};
use crate::network::{Host, address};

/// Timeout of a connection attempt.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(700);
/// Default timeout of a call. Shorter than the 10 s deadline of a node, because the node may be down.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(4);

/// Response of a node.
#[derive(Debug, Clone)]
pub struct ApiResponse {
    /// HTTP status.
    pub status: u16,
    /// `ETag` header.
    pub etag: Option<String>,
    /// Body; null if it is not JSON.
    pub body: Value,
}

impl ApiResponse {
    /// Returns the error code of a problem document, or an empty string.
    pub fn code(&self) -> &str {
        self.body["code"].as_str().unwrap_or_default()
    }
}

/// Result of a call.
#[derive(Debug, Clone)]
pub enum CallResult {
    /// The call was executed.
    Done(ApiResponse),
    /// The call was not executed.
    Rejected(ApiResponse),
    /// The request was not sent.
    NotSent,
    /// The call may have been executed.
    Unknown,
}

/// Request to the REST API.
#[derive(Debug, Clone)]
pub struct ApiRequest {
    /// HTTP method.
    pub method: Method,
    /// Path and query, relative to `/api/v1`.
    pub path: String,
    /// Additional headers. Without `authorization`, the request has the token of the administrator.
    pub headers: Vec<(&'static str, String)>,
    /// Body; null for an empty one.
    pub body: Value,
}

impl ApiRequest {
    /// Creates a request without additional headers.
    pub fn new(method: Method, path: impl Into<String>, body: Value) -> Self {
        Self {
            method,
            path: path.into(),
            headers: Vec::new(),
            body,
        }
    }

    /// Adds a header.
    #[must_use]
    pub fn with(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.headers.push((name, value.into()));
        self
    }
}

/// HTTP client with at most one open connection.
pub struct Client {
    context: ClientContext,
    sockets: Arc<dyn Sockets>,
    name: String,
    connection: Option<(Host, SendRequest<Full<Bytes>>)>,
}

impl Client {
    /// Creates a client on a machine.
    pub fn new(context: ClientContext, host: Host, name: String) -> Self {
        let sockets = context.network.sockets(host);
        Self {
            context,
            sockets,
            name,
            connection: None,
        }
    }

    /// Sends a request to a node and waits for the response.
    pub async fn call(&mut self, node: Host, request: ApiRequest) -> CallResult {
        self.call_with_timeout(node, request, RESPONSE_TIMEOUT).await
    }

    /// Like [`Client::call`], with another timeout.
    pub async fn call_with_timeout(
        &mut self,
        node: Host,
        request: ApiRequest,
        limit: Duration,
    ) -> CallResult {
        let what = format!("{} {}", request.method, request.path);
        let outcome = self.send(node, request, limit).await;
        let result = match &outcome {
            CallResult::Done(response) | CallResult::Rejected(response) => {
                format!("{} {}", response.status, response.code())
            }
            CallResult::NotSent => "not sent".to_owned(),
            CallResult::Unknown => "unknown".to_owned(),
        };
        let kind = match &outcome {
            CallResult::Done(_) => "done",
            CallResult::Rejected(_) => "refused",
            CallResult::NotSent => "not sent",
            CallResult::Unknown => "unknown",
        };
        let now = self.context.now();
        *self.context.history().results.entry(kind).or_default() += 1;
        let name = &self.name;
        self.context
            .trace
            .note(now, format_args!("{name} {what} at {node}: {result}"));
        outcome
    }

    /// Opens a stream at a node, on a separate connection. Returns the status and the body, or `None` if the node
    /// does not respond.
    pub async fn open(&mut self, node: Host, request: ApiRequest) -> Option<(u16, Incoming)> {
        let what = format!("{} {}", request.method, request.path);
        let opened = async {
            let mut connection = self.connect(node).await?;
            let sent = timeout(
                RESPONSE_TIMEOUT,
                connection.send_request(build_request(node, request)),
            );
            let response = sent.await.ok()?.ok()?;
            Some((response.status().as_u16(), response.into_body()))
        };
        let opened = opened.await;
        let result = match &opened {
            Some((status, _)) => status.to_string(),
            None => "no response".to_owned(),
        };
        let (now, name) = (self.context.now(), &self.name);
        self.context
            .trace
            .note(now, format_args!("{name} {what} at {node}: {result}"));
        opened
    }

    async fn send(&mut self, node: Host, request: ApiRequest, limit: Duration) -> CallResult {
        let Some(mut connection) = self.connect(node).await else {
            return CallResult::NotSent;
        };
        let request = build_request(node, request);
        let response = timeout(limit, async {
            let response = connection.send_request(request).await?;
            let status = response.status().as_u16();
            let etag = response.headers().get("etag");
            let etag = etag.and_then(|etag| etag.to_str().ok()).map(str::to_owned);
            let body = response.into_body().collect().await?.to_bytes();
            Ok::<_, hyper::Error>(ApiResponse {
                status,
                etag,
                body: serde_json::from_slice(&body).unwrap_or(Value::Null),
            })
        });
        let Ok(Ok(response)) = response.await else {
            return CallResult::Unknown;
        };
        self.connection = Some((node, connection));
        match response.status {
            200..300 => CallResult::Done(response),
            // The API guarantees that these calls were not executed.
            400..500 | 503 => CallResult::Rejected(response),
            504 => CallResult::Unknown,
            _ => {
                let now = self.context.now();
                let message = format!("{now}: {} got {response:?}", self.name);
                self.context.history().unexpected.push(message);
                CallResult::Unknown
            }
        }
    }

    async fn connect(&mut self, node: Host) -> Option<SendRequest<Full<Bytes>>> {
        if let Some((to, connection)) = self.connection.take()
            && to == node
            && connection.is_ready()
        {
            return Some(connection);
        }
        let to = address(node, HTTP).to_string();
        let stream = timeout(CONNECT_TIMEOUT, self.sockets.connect(&to))
            .await
            .ok()?
            .ok()?;
        let stream = TokioIo::new(tokio::io::join(stream.reader, stream.writer));
        let (connection, driver) = handshake(stream).await.ok()?;
        tokio::spawn(driver);
        Some(connection)
    }
}

fn build_request(node: Host, call: ApiRequest) -> Request<Full<Bytes>> {
    let mut request = Request::builder()
        .method(call.method)
        .uri(format!("/api/v1{}", call.path))
        .header("host", address(node, HTTP).to_string());
    if call.headers.iter().all(|(name, _)| *name != "authorization") {
        request = request.header("authorization", format!("Bearer {TOKEN}"));
    }
    for (name, value) in call.headers {
        request = request.header(name, value);
    }
    let body = if call.body.is_null() {
        Bytes::new()
    } else {
        request = request.header("content-type", "application/json");
        Bytes::from(call.body.to_string())
    };
    request.body(Full::new(body)).expect("all headers are valid")
}
