//! Connects the HTTP client to programs in sessions, with TLS if their port has `appProtocol: https`.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::http::Uri;
use axum::http::uri::{Authority, PathAndQuery, Scheme};
use futures::future::BoxFuture;
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::rt::TokioIo;
use regent_node::api::error::{ApiError, Result};
use regent_stream::{BoxedDuplex, Duplex};
use regent_types::stream::{PortTarget, StreamTarget};
use regent_types::{Code, Problem, SessionName};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::timeout;
use tower::Service;

use super::address::Origin;
use crate::relay::broker::{SessionTarget, StreamBroker};

/// Timeout of a TLS handshake. A program that speaks plain HTTP may wait for the end of a line instead of answering.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns a URL whose host name identifies the target and ends with the name for TLS. So the client reuses connections only
/// for the same target.
pub(super) fn address(target: &SessionTarget, program: Origin<'_>, uri: &Uri) -> Result<Uri> {
    let StreamTarget::Port(PortTarget(port)) = target.target else {
        return Err(ApiError::internal("only ports are forwarded to"));
    };
    let name = if program.scheme == "https" {
        program.host.split([':', '[']).next().unwrap_or_default()
    } else {
        ""
    };
    let host = format!("{}.{}.{}.{name}", target.session, target.start, port.unwrap_or(0));
    let authority = Authority::try_from(host).map_err(|error| ApiError::field("host", error.to_string()))?;
    let path = uri
        .path_and_query()
        .cloned()
        .unwrap_or_else(|| PathAndQuery::from_static("/"));
    Uri::builder()
        .scheme(program.scheme)
        .authority(authority)
        .path_and_query(path)
        .build()
        .map_err(|error| ApiError::field("path", error.to_string()))
}

/// Returns the target and the name for TLS of a URL made by [`address`].
fn target(uri: &Uri) -> Option<(SessionTarget, &str)> {
    let mut parts = uri.authority()?.as_str().splitn(4, '.');
    let session = SessionName::new(parts.next()?).ok()?;
    let target = SessionTarget {
        session,
        start: parts.next()?.parse().ok()?,
        target: StreamTarget::Port(PortTarget(
            Some(parts.next()?.parse().ok()?).filter(|port| *port > 0),
        )),
    };
    Some((target, parts.next()?))
}

/// Connects the HTTP client to sessions.
#[derive(Clone)]
pub(super) struct SessionConnector {
    pub(super) broker: StreamBroker,
}

/// Reason why a session could not be connected.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct ConnectError(pub(super) Problem);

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
            let (target, name) = target(&uri).expect("the client only requests URLs made by `address`");
            let stream = broker.open(&target).await.map_err(ConnectError)?;
            if uri.scheme() != Some(&Scheme::HTTPS) {
                return Ok(TokioIo::new(SessionConnection::new(stream)));
            }
            let reason = match timeout(HANDSHAKE_TIMEOUT, regent_tls::connect_to_program(stream, name)).await
            {
                Ok(Ok(stream)) => return Ok(TokioIo::new(SessionConnection::new(stream))),
                Ok(Err(error)) => error.to_string(),
                Err(_) => "the program does not answer the TLS handshake that `appProtocol: https` requires"
                    .to_owned(),
            };
            Err(ConnectError(Problem::new(Code::PortUnreachable, reason)))
        })
    }
}

/// Stream to a session, as a connection of the HTTP client.
pub(super) struct SessionConnection {
    stream: BoxedDuplex,
    /// A stream reports its end once. The client must see it again, or it reuses a connection that the program has closed.
    has_ended: bool,
}

impl SessionConnection {
    fn new(stream: impl Duplex + 'static) -> Self {
        Self {
            stream: Box::new(stream),
            has_ended: false,
        }
    }
}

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
        let space = buf.remaining();
        if !self.has_ended {
            match ready!(Pin::new(&mut self.stream).poll_read(cx, buf)) {
                // Many programs close TLS without `close_notify`, which browsers accept. rustls reports that with a message.
                // The error of a lost stream has none.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof && error.get_ref().is_some() => {}
                read => read?,
            }
            self.has_ended = space > 0 && buf.remaining() == space;
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for SessionConnection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_survive_a_round_trip() {
        let original = SessionTarget {
            session: SessionName::new("a-demo-1").unwrap(),
            start: "12-34".parse().unwrap(),
            target: StreamTarget::Port(PortTarget(Some(8888))),
        };
        for (scheme, host, name) in [
            ("http", "a.b:1", ""),
            ("https", "a.b:1", "a.b"),
            ("https", "[::1]", ""),
        ] {
            let uri = address(&original, Origin { scheme, host }, &"/a?b=c".parse().unwrap()).unwrap();
            assert_eq!(uri.path_and_query().unwrap(), "/a?b=c");
            assert_eq!(target(&uri), Some((original.clone(), name)));
        }
    }
}
