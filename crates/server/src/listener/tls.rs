//! The HTTP port with TLS, and the port for browsers. Both serve the same requests, and share their limits.
//!
//! The host name that a client requests (SNI) selects the certificate, and whether the client needs one, too: browsers need
//! none for the pages of sessions.
//!
//! A client that sends plain HTTP gets an explanation in plain HTTP. Its request, including the token, has already crossed
//! the network unencrypted, so its user should know.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use regent_node::browser_access::BrowserEndpoint;
use regent_tls::{Credentials, HttpClientAuth, ServerConfig};
use regent_types::{Code, Problem};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::rustls::server::Acceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;

use super::accept::{Accept, Accepted, accept_tcp};

/// Covers two messages in each direction over a very slow link.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// First byte of every TLS connection.
const TLS_HANDSHAKE: u8 = 22;
/// Buffer size for reading a plain HTTP request.
const PLAIN_READ_BYTES: usize = 16 << 10;

/// TCP port that accepts TLS connections.
pub(crate) struct TlsPort {
    port: TcpListener,
    policy: HandshakePolicy,
}

/// The port at which a connection has arrived.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PortKind {
    Http,
    Browser,
}

/// Selects the TLS configuration of each connection.
#[derive(Clone)]
struct HandshakePolicy {
    credentials: Arc<Credentials>,
    browsers: BrowserEndpoint,
}

impl TlsPort {
    /// Each connection uses the certificates that are current when it is accepted.
    pub(crate) fn new(port: TcpListener, credentials: Arc<Credentials>, browsers: BrowserEndpoint) -> Self {
        let policy = HandshakePolicy {
            credentials,
            browsers,
        };
        Self { port, policy }
    }
}

impl HandshakePolicy {
    /// Returns the configuration for a client that requests this host name, and whether the client may only open sessions
    /// because it needs no certificate.
    fn config(&self, host: Option<&str>, port: PortKind) -> (Arc<ServerConfig>, bool) {
        let required = self.credentials.http_clients();
        let is_session = host
            .zip(self.browsers.session_domain())
            .is_some_and(|(host, sessions)| sessions.contains(host));
        let clients = if is_session {
            HttpClientAuth::Disabled
        } else {
            required
        };
        let config = if port == PortKind::Browser && clients == HttpClientAuth::Disabled {
            self.credentials.browser_port()
        } else {
            self.credentials.http(clients)
        };
        (config, clients != required)
    }
}

impl Accept for TlsPort {
    type Raw = (TcpStream, PortKind);

    async fn next(&mut self) -> io::Result<(Self::Raw, SocketAddr)> {
        let mut browser_port = self.policy.browsers.port();
        loop {
            let current = browser_port.borrow_and_update().clone();
            let of_browser = async { Some(accept_tcp(current.as_ref()?).await) };
            let (accepted, kind) = tokio::select! {
                accepted = accept_tcp(&self.port) => (accepted, PortKind::Http),
                Some(accepted) = of_browser => (accepted, PortKind::Browser),
                Ok(()) = browser_port.changed() => continue,
            };
            return accepted.map(|(stream, from)| ((stream, kind), from));
        }
    }

    fn handshake(
        &self,
        (raw, port): Self::Raw,
        from: SocketAddr,
    ) -> impl Future<Output = Option<Accepted>> + Send + use<> {
        let policy = self.policy.clone();
        async move {
            let (kind, reason) = match timeout(HANDSHAKE_TIMEOUT, accept_tls(&policy, raw, port)).await {
                Ok(Ok(Some((stream, sessions_only)))) => {
                    let stream = Either::Right(Either::Left(stream));
                    return Some(Accepted {
                        stream,
                        sessions_only,
                    });
                }
                Ok(Ok(None)) => ("plain", "the client uses plain HTTP".to_owned()),
                Ok(Err(error)) => (
                    "tls",
                    regent_tls::explain(&error).unwrap_or_else(|| error.to_string()),
                ),
                Err(_) => ("slow", "the handshake timed out".to_owned()),
            };
            metrics::counter!("regent_http_handshakes_failed_total", "kind" => kind).increment(1);
            tracing::debug!(%from, kind, reason, "TLS handshake failed");
            None
        }
    }
}

/// Returns the connection, and whether it may only be used for sessions. Returns `None` if the client sent plain HTTP, after
/// answering it.
async fn accept_tls(
    policy: &HandshakePolicy,
    mut raw: TcpStream,
    port: PortKind,
) -> io::Result<Option<(TlsStream<TcpStream>, bool)>> {
    let mut first = [0];
    if raw.peek(&mut first).await? == 1 && first[0] != TLS_HANDSHAKE {
        reject_plain_http(&mut raw).await?;
        return Ok(None);
    }
    let started = LazyConfigAcceptor::new(Acceptor::default(), raw).await?;
    let (config, sessions_only) = policy.config(started.client_hello().server_name(), port);
    let stream = started.into_stream(config).await?;
    Ok(Some((stream, sessions_only)))
}

async fn reject_plain_http(raw: &mut TcpStream) -> io::Result<()> {
    let problem = Problem::new(
        Code::InvalidRequest,
        "this port requires TLS: use https:// instead of http://, and the CA file of the cluster",
    );
    let body = serde_json::to_string(&problem).unwrap_or_default();
    // Closing a connection with unread data resets it, and the client would lose the response.
    let mut unread = vec![0; PLAIN_READ_BYTES];
    let _ = raw.read(&mut unread).await?;
    let response = format!(
        "HTTP/1.1 400 Bad Request\r\ncontent-type: application/problem+json\r\ncontent-length: {}\r\n\
         connection: close\r\n\r\n{body}",
        body.len()
    );
    raw.write_all(response.as_bytes()).await?;
    raw.shutdown().await?;
    // Waits until the client closes the connection. `HANDSHAKE_TIMEOUT` limits the wait.
    while raw.read(&mut unread).await? > 0 {}
    Ok(())
}
