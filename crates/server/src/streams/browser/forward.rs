//! Forwards HTTP requests to programs in sessions.
//!
//! Connections to a program are kept and reused by later requests. Bodies are streamed in both directions.

use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::Request;
use axum::http::uri::{Authority, PathAndQuery, Scheme};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri, Version, header};
use axum::response::Response;
use futures::future::BoxFuture;
use hyper::body::{Frame, Incoming};
use hyper::rt::Executor;
use hyper::upgrade::OnUpgrade;
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::client::legacy::{Client, Error};
use hyper_util::rt::{TokioIo, TokioTimer};
use regent_types::stream::{PortTarget, StreamTarget};
use regent_types::{Code, Problem, SessionName};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tower::Service;
use tracing::Instrument as _;

use crate::api::error::{ApiError, Result};
use crate::api::slow_reader::SlowReader;
use crate::relay::broker::{SessionStream, SessionTarget, StreamBroker};
use crate::relay::clients::StreamClient;
use crate::streams::spawn;

/// Time for which an unused connection to a program is kept. Node.js, uvicorn and Apache close it after 5 s, possibly while a
/// request that must not be repeated is on its way.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
/// Unused connections that are kept per session and port.
const MAX_IDLE: usize = 16;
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

/// Address under which the client sees the session, for the `X-Forwarded-*` headers.
pub(super) struct Origin<'a> {
    pub(super) host: &'a str,
    pub(super) scheme: &'static str,
    pub(super) client: Option<IpAddr>,
}

impl Forwarder {
    pub(super) fn new(broker: StreamBroker) -> Self {
        let client = Client::builder(ConnectionExecutor)
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .pool_max_idle_per_host(MAX_IDLE)
            .set_host(false)
            .build(SessionConnector { broker });
        Self { client }
    }

    /// Forwards a request and returns the response. Ends both when the client must end.
    pub(super) async fn forward(
        &self,
        mut request: Request,
        target: &SessionTarget,
        origin: &Origin<'_>,
        client: StreamClient,
    ) -> Result<Response> {
        if let Some(slow_reader) = request.extensions().get::<SlowReader>() {
            slow_reader.allow();
        }
        let client = Arc::new(client);
        let upgraded =
            upgrade_protocol(request.headers()).map(|protocol| (protocol, hyper::upgrade::on(&mut request)));
        let (mut parts, body) = request.into_parts();
        remove_hop_by_hop(&mut parts.headers);
        set_host(&mut parts.headers, origin);
        if let Some((protocol, _)) = &upgraded {
            parts
                .headers
                .insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
            parts.headers.insert(header::UPGRADE, protocol.clone());
        }
        parts.uri = address(target, &parts.uri)?;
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
                (Err(error), Some(repeated)) if !error.is_connect() => self.client.request(repeated).await,
                (answer, _) => answer,
            }
        };
        let mut response = tokio::select! {
            answer = answer => answer.map_err(|error| failure(&error))?,
            error = client.ended() => return Err(error),
        };

        if is_endless(&response) {
            client.stop_waiting();
        }
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            let Some((protocol, near)) = upgraded else {
                return Err(ApiError::new(
                    Code::PortUnreachable,
                    "the session switched the protocol unasked",
                ));
            };
            let far = hyper::upgrade::on(&mut response);
            spawn(join(near, far, client).in_current_span());
            let mut response = response.map(|_| Body::empty());
            remove_hop_by_hop(response.headers_mut());
            response
                .headers_mut()
                .insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
            response.headers_mut().insert(header::UPGRADE, protocol);
            return Ok(response);
        }
        remove_hop_by_hop(response.headers_mut());
        Ok(response.map(|body: Incoming| Body::new(TrackedBody::new(body, client))))
    }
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

/// Returns the protocol that the client wants to switch to.
fn upgrade_protocol(headers: &HeaderMap) -> Option<HeaderValue> {
    let connection = headers.get(header::CONNECTION)?.to_str().ok()?;
    let wants_upgrade = connection
        .split(',')
        .any(|option| option.trim().eq_ignore_ascii_case("upgrade"));
    headers.get(header::UPGRADE).filter(|_| wants_upgrade).cloned()
}

fn remove_hop_by_hop(headers: &mut HeaderMap) {
    if headers.contains_key(header::TRANSFER_ENCODING) {
        headers.remove(header::CONTENT_LENGTH); // invalid (RFC 9112, section 6.3)
    }
    let named: Vec<HeaderName> = headers
        .get_all(header::CONNECTION)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .filter_map(|name| name.trim().parse().ok())
        .collect();
    for name in named.iter().chain(&HOP_BY_HOP) {
        headers.remove(name);
    }
}

fn set_host(headers: &mut HeaderMap, origin: &Origin<'_>) {
    if let Ok(host) = HeaderValue::from_str(origin.host) {
        headers.insert(header::HOST, host); // also replaces further ones
    }
    let client = origin.client.map(|client| client.to_string()).unwrap_or_default();
    let values = [
        ("x-forwarded-for", client.as_str()),
        ("x-real-ip", client.as_str()),
        ("x-forwarded-host", origin.host),
        ("x-forwarded-proto", origin.scheme),
    ];
    for (name, value) in values {
        match HeaderValue::from_str(value) {
            Ok(value) if !value.is_empty() => headers.insert(HeaderName::from_static(name), value),
            _ => headers.remove(name),
        };
    }
}

/// Returns the error for a request that the session did not answer.
fn failure(error: &Error) -> ApiError {
    let causes = std::iter::successors(std::error::Error::source(error), |error| error.source());
    for cause in causes {
        if let Some(ConnectError(problem)) = cause.downcast_ref() {
            return problem.clone().into();
        }
    }
    ApiError::new(
        Code::PortUnreachable,
        "the program in the session closed the connection without an answer",
    )
}

/// Returns a URL whose host name identifies the target. So the client reuses connections only for the same target.
fn address(target: &SessionTarget, uri: &Uri) -> Result<Uri> {
    let StreamTarget::Port(PortTarget(port)) = target.target else {
        return Err(ApiError::internal("only ports are forwarded to"));
    };
    let host = format!(
        "{}.{}.{}.{}",
        target.session,
        target.created_at,
        target.generation,
        port.unwrap_or(0)
    );
    let authority = Authority::try_from(host).map_err(|error| ApiError::internal(error.to_string()))?;
    let path = uri
        .path_and_query()
        .cloned()
        .unwrap_or_else(|| PathAndQuery::from_static("/"));
    Uri::builder()
        .scheme(Scheme::HTTP)
        .authority(authority)
        .path_and_query(path)
        .build()
        .map_err(|error| ApiError::field("path", error.to_string()))
}

/// Returns the target of a URL made by [`address`].
fn target(uri: &Uri) -> Option<SessionTarget> {
    let mut parts = uri.host()?.split('.');
    let session = SessionName::new(parts.next()?).ok()?;
    let mut number = || parts.next()?.parse::<u64>().ok();
    Some(SessionTarget {
        session,
        created_at: number()?,
        generation: number()?,
        target: StreamTarget::Port(PortTarget(
            Some(u16::try_from(number()?).ok()?).filter(|port| *port > 0),
        )),
    })
}

/// Runs the connections of the HTTP client.
#[derive(Clone, Copy)]
struct ConnectionExecutor;

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for ConnectionExecutor {
    fn execute(&self, connection: F) {
        spawn(connection);
    }
}

/// Connects the HTTP client to sessions.
#[derive(Clone)]
struct SessionConnector {
    broker: StreamBroker,
}

/// Reason why a session could not be connected.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct ConnectError(Problem);

impl Service<Uri> for SessionConnector {
    type Response = TokioIo<SessionConnection>;
    type Error = ConnectError;
    type Future = BoxFuture<'static, Result<Self::Response, ConnectError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), ConnectError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let broker = self.broker.clone();
        Box::pin(async move {
            let target = target(&uri).expect("the client only requests URLs made by `address`");
            let stream = broker.open(&target).await.map_err(ConnectError)?;
            Ok(TokioIo::new(SessionConnection(stream)))
        })
    }
}

/// Stream to a session, as a connection of the HTTP client.
struct SessionConnection(SessionStream);

impl Connection for SessionConnection {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

impl AsyncRead for SessionConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buf)
    }
}

impl AsyncWrite for SessionConnection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

/// Body that records its bytes as activity, and fails once its client must end.
struct TrackedBody<B> {
    body: B,
    client: Arc<StreamClient>,
    ended: BoxFuture<'static, ApiError>,
}

impl<B> TrackedBody<B> {
    fn new(body: B, client: Arc<StreamClient>) -> Self {
        let ended = client.clone();
        Self {
            body,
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
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if let Some(Ok(frame)) = &frame {
            self.client.record_bytes(frame.data_ref().map_or(0, Bytes::len));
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
    fn targets_survive_a_round_trip() {
        let original = SessionTarget {
            session: SessionName::new("a-demo-1").unwrap(),
            created_at: 1_700_000_000_000,
            generation: 2,
            target: StreamTarget::Port(PortTarget(Some(8888))),
        };
        let uri = address(&original, &"/a?b=c".parse().unwrap()).unwrap();
        assert_eq!(uri.path_and_query().unwrap(), "/a?b=c");
        assert_eq!(target(&uri), Some(original));
    }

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
