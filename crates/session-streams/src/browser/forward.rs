//! Forwards HTTP requests to programs in sessions.
//!
//! Connections to a program are kept and reused by later requests. Bodies are streamed in both directions.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Version, header};
use axum::response::Response;
use futures::future::BoxFuture;
use hyper::body::{Frame, Incoming};
use hyper::rt::Executor;
use hyper::upgrade::OnUpgrade;
use hyper_util::client::legacy::{Client, Error};
use hyper_util::rt::{TokioIo, TokioTimer};
use regent_node::api::error::{ApiError, Result};
use regent_node::api::slow_reader::SlowReader;
use regent_types::Code;
use tracing::Instrument as _;

use super::address::Addresses;
use super::connector::{ConnectError, SessionConnector, address};
use super::headers::remove_untrusted;
use crate::port::describe;
use crate::relay::broker::{SessionTarget, StreamBroker};
use crate::relay::clients::StreamClient;
use crate::spawn;

/// Time for which an unused connection to a program is kept. Node.js, uvicorn and Apache close it after 5 s, possibly while a
/// request that must not be repeated is on its way.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
/// Unused connections that are kept per session and port.
const MAX_IDLE: usize = 16;
/// Maximum number of headers of a response.
const MAX_HEADERS: usize = 1_000;
/// Maximum size of the head of a response, as in Chromium.
const MAX_HEAD_BYTES: usize = 256 << 10;
/// Size from which a body counts as use even in the viewer, so that hibernation does not interrupt an upload or a download.
const TRANSFER_BYTES: usize = 1 << 20;
/// Headers that belong to one connection (RFC 9110, section 7.6.1).
const HOP_BY_HOP: [HeaderName; 7] = [
    header::CONNECTION,
    HeaderName::from_static("keep-alive"),
    HeaderName::from_static("proxy-connection"),
    header::PROXY_AUTHORIZATION,
    header::TE,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
];

/// Forwards requests to sessions over shared connections.
pub(super) struct Forwarder {
    client: Client<SessionConnector, Body>,
}

impl Forwarder {
    pub(super) fn new(broker: StreamBroker) -> Self {
        let client = Client::builder(ConnectionExecutor)
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .pool_max_idle_per_host(MAX_IDLE)
            .set_host(false)
            .http1_max_headers(MAX_HEADERS)
            .http1_max_buf_size(MAX_HEAD_BYTES)
            // Browsers accept these faults. The client gets valid headers.
            .http1_allow_obsolete_multiline_headers_in_responses(true)
            .http1_allow_spaces_after_header_name_in_responses(true)
            .http1_ignore_invalid_headers_in_responses(true)
            .build(SessionConnector { broker });
        Self { client }
    }

    /// Forwards a request and returns the response. Ends both when the client must end.
    pub(super) async fn forward(
        &self,
        mut request: Request,
        target: &SessionTarget,
        addresses: &Addresses<'_>,
        client: StreamClient,
    ) -> Result<Response> {
        if let Some(slow_reader) = request.extensions().get::<SlowReader>() {
            slow_reader.allow();
        }
        if request.method() == Method::CONNECT {
            let detail = "CONNECT is not forwarded; use `regent session port-forward`";
            return Err(ApiError::new(Code::InvalidRequest, detail));
        }
        if has_other_coding(request.headers()) {
            return Err(ApiError::field("Transfer-Encoding", "must be chunked"));
        }
        let client = Arc::new(client);
        let upgraded =
            upgrade_protocol(request.headers()).map(|protocol| (protocol, hyper::upgrade::on(&mut request)));
        let (mut parts, body) = request.into_parts();
        let wants_trailers = options(&parts.headers, &header::TE).any(|option| option == "trailers");
        remove_hop_by_hop(&mut parts.headers);
        addresses.translate_request(&mut parts.headers);
        let mut set = |name, value| parts.headers.insert(name, HeaderValue::from_static(value));
        if wants_trailers {
            set(header::TE, "trailers");
        }
        if let Some((protocol, _)) = &upgraded {
            set(header::CONNECTION, "upgrade");
            parts.headers.insert(header::UPGRADE, protocol.clone());
        }
        if !body.is_end_stream() && !parts.headers.contains_key(header::CONTENT_LENGTH) {
            // Otherwise hyper drops the body of GET and HEAD.
            let chunked = HeaderValue::from_static("chunked");
            parts.headers.insert(header::TRANSFER_ENCODING, chunked);
        }
        parts.uri = address(target, addresses.program, &parts.uri)?;
        parts.version = Version::HTTP_11;
        // The program may close a kept connection at the moment when the request is sent. Then it is safe to repeat it.
        let repeated =
            (body.is_end_stream() && parts.method.is_idempotent() && upgraded.is_none()).then(|| {
                let mut repeated = Request::new(Body::empty());
                *repeated.method_mut() = parts.method.clone();
                *repeated.uri_mut() = parts.uri.clone();
                *repeated.headers_mut() = parts.headers.clone();
                repeated
            });
        let body = Body::new(TrackedBody::new(body, client.clone()));
        let answer = async {
            match (
                self.client.request(Request::from_parts(parts, body)).await,
                repeated,
            ) {
                (Err(error), Some(repeated))
                    if !error.is_connect() && !cause(&error).is_some_and(hyper::Error::is_parse) =>
                {
                    self.client.request(repeated).await
                }
                (answer, _) => answer,
            }
        };
        let response = tokio::select! {
            biased;
            error = client.ended() => return Err(error),
            answer = answer => answer.map_err(|error| failure(&error, addresses.program.scheme))?,
        };
        let mut response = pass_on(response, upgraded, client)?;
        addresses.translate_response(response.headers_mut());
        Ok(response)
    }
}

/// Converts the response of a program for the client. `upgraded` is the protocol that the client asked for, and its connection.
fn pass_on(
    mut response: Response<Incoming>,
    upgraded: Option<(HeaderValue, OnUpgrade)>,
    client: Arc<StreamClient>,
) -> Result<Response> {
    let invalid = |what| {
        ApiError::new(
            Code::PortUnreachable,
            format!("the program in the session {what}"),
        )
    };
    if has_other_coding(response.headers()) {
        return Err(invalid("answered with a `Transfer-Encoding` other than chunked"));
    }
    if is_endless(&response) {
        client.stop_waiting();
    }
    // With HTTP/1.0, the client could not tell a broken body from a complete one.
    *response.version_mut() = Version::HTTP_11;
    let chosen = response.headers().get(header::UPGRADE).cloned();
    remove_hop_by_hop(response.headers_mut());
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        return Ok(response.map(|body| Body::new(TrackedBody::new(body, client))));
    }
    let (offered, near) = upgraded.ok_or_else(|| invalid("switched the protocol unasked"))?;
    spawn(join(near, hyper::upgrade::on(&mut response), client).in_current_span());
    let headers = response.headers_mut();
    headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(header::UPGRADE, chosen.unwrap_or(offered));
    Ok(response.map(|_| Body::empty()))
}

/// Returns whether a response opens a WebSocket or an event stream. Pages keep those open while nobody uses them.
fn is_endless(response: &Response<Incoming>) -> bool {
    let kind = response.headers().get(header::CONTENT_TYPE);
    response.status() == StatusCode::SWITCHING_PROTOCOLS
        || kind.is_some_and(|kind| kind.as_bytes().starts_with(b"text/event-stream"))
}

/// Copies bytes between both sides of an upgraded connection, such as a WebSocket.
async fn join(near: OnUpgrade, far: OnUpgrade, client: Arc<StreamClient>) {
    let Ok((near, far)) = tokio::try_join!(near, far) else {
        return;
    };
    let copied = regent_stream::copy(TokioIo::new(near), TokioIo::new(far), |_, count| {
        client.record_bytes(count);
    });
    tokio::select! {
        copied = copied => if let Err(error) = copied {
            tracing::debug!(%error, "upgraded connection to a session broke");
        },
        error = client.ended() => tracing::debug!(error = error.problem().detail, "upgraded connection ended"),
    }
}

/// Returns the protocol that the client wants to switch to. Ignores HTTP/2, whose later requests would reach the program with
/// their credentials.
fn upgrade_protocol(headers: &HeaderMap) -> Option<HeaderValue> {
    let wants_upgrade = options(headers, &header::CONNECTION).any(|option| option == "upgrade")
        && !options(headers, &header::UPGRADE).any(|protocol| protocol == "h2c");
    if !wants_upgrade {
        return None;
    }
    headers.get(header::UPGRADE).cloned()
}

/// Returns the entries of a header that is a list, in lower case.
fn options(headers: &HeaderMap, name: &HeaderName) -> impl Iterator<Item = String> {
    let lines = headers.get_all(name).into_iter();
    let entries = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b','));
    entries.map(|entry| String::from_utf8_lossy(entry.trim_ascii()).to_ascii_lowercase())
}

/// Returns whether a body has a transfer coding that hyper does not decode. Its receiver would not learn about it.
fn has_other_coding(headers: &HeaderMap) -> bool {
    options(headers, &header::TRANSFER_ENCODING).any(|coding| !matches!(&*coding, "chunked" | "identity"))
}

fn remove_hop_by_hop(headers: &mut HeaderMap) {
    if headers.contains_key(header::TRANSFER_ENCODING) {
        headers.remove(header::CONTENT_LENGTH); // invalid (RFC 9112, section 6.3)
    }
    let named = options(headers, &header::CONNECTION).filter_map(|name| name.parse().ok());
    for name in named.collect::<Vec<HeaderName>>().iter().chain(&HOP_BY_HOP) {
        headers.remove(name);
    }
}

/// Returns the error for a request that the program did not answer.
fn failure(error: &Error, scheme: &str) -> ApiError {
    if let Some(ConnectError(problem)) = cause(error) {
        return problem.clone().into();
    }
    let hint = match scheme {
        "http" => "; if it speaks HTTPS, set `appProtocol: https` for this port in the template",
        _ => "",
    };
    let detail = match (cause::<hyper::Error>(error), cause::<io::Error>(error)) {
        (Some(error), _) if error.is_user() || error.is_body_write_aborted() => {
            return ApiError::new(
                Code::InvalidRequest,
                "the body of the request is incomplete or invalid",
            );
        }
        (Some(error), _) if error.is_parse_too_large() => format!(
            "the answer of the program in the session has more than {MAX_HEADERS} headers, or more than {} KiB of them",
            MAX_HEAD_BYTES >> 10
        ),
        (Some(error), _) if error.is_parse() => {
            format!("the answer of the program in the session is not valid HTTP ({error}){hint}")
        }
        (_, Some(error)) => format!(
            "the program in the session did not answer ({}){hint}",
            describe(error)
        ),
        (Some(error), _) if !error.is_incomplete_message() => {
            format!("the program in the session closed the connection or sent bytes before the request{hint}")
        }
        _ => format!("the program in the session closed the connection without an answer{hint}"),
    };
    ApiError::new(Code::PortUnreachable, detail)
}

/// Returns the first cause of this type.
fn cause<T: std::error::Error + 'static>(error: &Error) -> Option<&T> {
    let mut causes = std::iter::successors(std::error::Error::source(error), |error| error.source());
    causes.find_map(|cause| cause.downcast_ref())
}

/// Runs the connections of the HTTP client.
#[derive(Clone, Copy)]
struct ConnectionExecutor;

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for ConnectionExecutor {
    fn execute(&self, connection: F) {
        spawn(connection);
    }
}

/// Body that records its bytes as activity, filters its trailers, and fails once its client must end.
struct TrackedBody<B> {
    body: B,
    bytes: usize,
    client: Arc<StreamClient>,
    ended: BoxFuture<'static, ApiError>,
}

impl<B> TrackedBody<B> {
    fn new(body: B, client: Arc<StreamClient>) -> Self {
        let ended = client.clone();
        Self {
            body,
            bytes: 0,
            client,
            ended: Box::pin(async move { ended.ended().await }),
        }
    }
}

impl<B> HttpBody for TrackedBody<B>
where
    B: HttpBody<Data = Bytes> + Unpin,
    B::Error: Into<axum::BoxError>,
{
    type Data = Bytes;
    type Error = axum::BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::BoxError>>> {
        if let Poll::Ready(error) = self.ended.as_mut().poll(cx) {
            return Poll::Ready(Some(Err(error.problem().detail.clone().into())));
        }
        let mut frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if let Some(Ok(frame)) = &mut frame {
            let count = frame.data_ref().map_or(0, Bytes::len);
            self.client.record_bytes(count);
            self.bytes = self.bytes.saturating_add(count);
            if self.bytes >= TRANSFER_BYTES {
                self.client.count_transfer();
            }
            if let Some(trailers) = frame.trailers_mut() {
                remove_untrusted(trailers);
            }
        }
        Poll::Ready(frame.map(|frame| frame.map_err(Into::into)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_of_the_connection_are_removed() {
        let mut headers = HeaderMap::new();
        for (name, value) in [
            ("connection", "close, x-one"),
            ("x-one", "1"),
            ("te", "trailers"),
            ("x-two", "2"),
        ] {
            headers.insert(HeaderName::from_static(name), HeaderValue::from_static(value));
        }
        remove_hop_by_hop(&mut headers);
        assert_eq!(headers.len(), 1);
        assert_eq!(headers["x-two"], "2");
    }
}
