//! WebSocket connections to nodes, for agents and streams.

use std::io;
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use regent_stream::ByteStream;
use reqwest::header::{AUTHORIZATION, CONTENT_LENGTH, SEC_WEBSOCKET_ACCEPT};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;
use tokio_tungstenite::tungstenite::error::ProtocolError;
use tokio_tungstenite::tungstenite::handshake::client::{Request, Response, generate_request};
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::handshake::machine::TryParse as _;
use tokio_tungstenite::tungstenite::http::StatusCode;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{self};
use tokio_tungstenite::{MaybeTlsStream, WebSocketStream};

use crate::Client;
use crate::connect::parse_server;

/// Timeout for opening a WebSocket to one node.
pub(crate) const OPEN_TIMEOUT: Duration = Duration::from_secs(3);
/// Part of [`OPEN_TIMEOUT`] for the TCP connection, shared by all addresses of the node.
const TCP_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum size of the response head, and of a body that explains a refusal.
const MAX_RESPONSE_BYTES: usize = 64 << 10;

/// Connection to a node.
type Connection = MaybeTlsStream<TcpStream>;
/// A WebSocket to a node.
pub type WebSocket = WebSocketStream<Connection>;
/// A byte stream through a node, to the port of a session or to another node.
pub type NodeStream = ByteStream<Connection>;

/// Reason why a WebSocket could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum WebSocketError {
    /// The node answered with an HTTP error.
    #[error("rejected with status {status}: {body}")]
    Refused {
        /// HTTP status.
        status: StatusCode,
        /// Response of the node, usually a problem document.
        body: String,
    },
    /// The node did not answer in time.
    #[error("timed out")]
    TimedOut,
    /// The connection failed.
    #[error("{0}")]
    Failed(#[from] tungstenite::Error),
    /// The connection ended before the response. The node may have handled the request.
    #[error("the connection was lost before the response: {0}")]
    Lost(io::Error),
    /// The URL is malformed.
    #[error("{0}")]
    Malformed(String),
}

impl From<io::Error> for WebSocketError {
    fn from(error: io::Error) -> Self {
        Self::Failed(error.into())
    }
}

impl Client {
    /// Opens a WebSocket to a path of one node, such as `/api/v1/agents/connect`, authenticated by this client's token.
    ///
    /// # Errors
    /// [`WebSocketError`] if the connection or the upgrade fails.
    pub async fn open_websocket(
        &self,
        server: &str,
        path: &str,
        config: WebSocketConfig,
    ) -> Result<WebSocket, WebSocketError> {
        self.open_websocket_within(server, path, config, OPEN_TIMEOUT)
            .await
    }

    /// Like [`Client::open_websocket`], with another timeout.
    pub(crate) async fn open_websocket_within(
        &self,
        server: &str,
        path: &str,
        config: WebSocketConfig,
        timeout: Duration,
    ) -> Result<WebSocket, WebSocketError> {
        let (connection, received) = self.upgrade(server, path, timeout).await?;
        let received = received.to_vec();
        Ok(WebSocketStream::from_partially_read(connection, received, Role::Client, Some(config)).await)
    }

    /// Like [`Client::open_websocket`], for paths that carry a byte stream.
    ///
    /// # Errors
    /// [`WebSocketError`] if the connection or the upgrade fails.
    pub async fn connect_stream(&self, server: &str, path: &str) -> Result<NodeStream, WebSocketError> {
        self.connect_stream_within(server, path, OPEN_TIMEOUT).await
    }

    /// Like [`Client::connect_stream`], for requests that the node answers late.
    pub(crate) async fn connect_stream_within(
        &self,
        server: &str,
        path: &str,
        timeout: Duration,
    ) -> Result<NodeStream, WebSocketError> {
        let (connection, received) = self.upgrade(server, path, timeout).await?;
        Ok(ByteStream::client(connection, received))
    }

    /// Connects to a node and upgrades the connection to a WebSocket. Also returns the bytes that followed the response.
    async fn upgrade(
        &self,
        server: &str,
        path: &str,
        timeout: Duration,
    ) -> Result<(Connection, BytesMut), WebSocketError> {
        let malformed =
            |error: &dyn std::fmt::Display| WebSocketError::Malformed(format!("{server}: {error}"));
        let url = parse_server(server).map_err(|error| malformed(&error))?;
        let base = url.as_str().trim_end_matches('/');
        // `http` becomes `ws`, and `https` becomes `wss`.
        let request = format!("ws{}{path}", base.strip_prefix("http").unwrap_or(base));
        let mut request = request.into_client_request().map_err(|error| malformed(&error))?;
        if let Some(token) = &self.token {
            request.headers_mut().insert(AUTHORIZATION, token.clone());
        }
        let deadline = Instant::now() + timeout;
        let connected = timeout_at(deadline, async {
            let stream = self.connect(server, TCP_CONNECT_TIMEOUT).await?;
            // Messages are small, so sending them immediately matters more than filling packets.
            stream.set_nodelay(true)?;
            Ok::<_, WebSocketError>(if url.scheme() == "https" {
                let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
                let name = ServerName::try_from(host.to_owned()).map_err(|error| malformed(&error))?;
                let tls = TlsConnector::from(self.tls()).connect(name, stream).await?;
                MaybeTlsStream::Rustls(tls)
            } else {
                MaybeTlsStream::Plain(stream)
            })
        });
        let timed_out = |_| Err(io::Error::from(io::ErrorKind::TimedOut).into());
        let mut connection = connected.await.unwrap_or_else(timed_out)?;
        let received = timeout_at(deadline, shake_hands(&mut connection, request));
        let received = received.await.unwrap_or(Err(WebSocketError::TimedOut))?;
        Ok((connection, received))
    }
}

/// Requests the upgrade to a WebSocket. Returns the bytes that followed the response.
async fn shake_hands(
    connection: &mut (impl AsyncRead + AsyncWrite + Unpin),
    request: Request,
) -> Result<BytesMut, WebSocketError> {
    let (request, key) = generate_request(request)?;
    connection.write_all(&request).await?;
    connection.flush().await?;
    let mut received = BytesMut::new();
    let (head, response) = loop {
        if received.len() > MAX_RESPONSE_BYTES {
            return Err(tungstenite::Error::from(ProtocolError::HandshakeIncomplete).into());
        }
        let read = connection.read_buf(&mut received).await;
        if read.map_err(WebSocketError::Lost)? == 0 {
            return Err(WebSocketError::Lost(io::ErrorKind::UnexpectedEof.into()));
        }
        if let Some(parsed) = Response::try_parse(&received)? {
            break parsed;
        }
    };
    received.advance(head);
    let header = |name| response.headers().get(name)?.to_str().ok();
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        let length = header(CONTENT_LENGTH).and_then(|length| length.parse().ok());
        let length = length.unwrap_or(0).min(MAX_RESPONSE_BYTES);
        while received.len() < length && connection.read_buf(&mut received).await? > 0 {}
        return Err(WebSocketError::Refused {
            status: response.status(),
            body: String::from_utf8_lossy(&received).into_owned(),
        });
    }
    if header(SEC_WEBSOCKET_ACCEPT) != Some(&derive_accept_key(key.as_bytes())) {
        return Err(tungstenite::Error::from(ProtocolError::SecWebSocketAcceptKeyMismatch).into());
    }
    Ok(received)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use tokio::io::duplex;

    use super::*;

    /// Requests a WebSocket from a node that answers with these parts. `ACCEPT` stands for the accepted key.
    async fn upgrade(parts: &[&str]) -> Result<BytesMut, WebSocketError> {
        let (mut client, mut node) = duplex(1 << 10);
        let request = "ws://node/path".into_client_request().unwrap();
        let key = request.headers()["sec-websocket-key"].as_bytes().to_owned();
        let answer = async move {
            node.read_buf(&mut BytesMut::with_capacity(1 << 10))
                .await
                .unwrap();
            for part in parts {
                let part = part.replace("ACCEPT", &derive_accept_key(&key));
                node.write_all(part.as_bytes()).await.unwrap();
                tokio::task::yield_now().await;
            }
        };
        tokio::join!(shake_hands(&mut client, request), answer).0
    }

    #[tokio::test]
    async fn bytes_after_the_response_belong_to_the_websocket() {
        let head = "HTTP/1.1 101 Switching Protocols\r\nsec-websocket-accept: ACCEPT\r\n\r\n";
        let received = upgrade(&[&head[..20], &[&head[20..], "first"].concat()]).await;
        assert_eq!(received.unwrap(), "first");
        let received = upgrade(&[&head.replace("ACCEPT", "other")]).await;
        assert!(matches!(received, Err(WebSocketError::Failed(_))), "{received:?}");
    }

    /// Otherwise, a program could be started twice.
    #[tokio::test]
    async fn lost_response_differs_from_a_failed_connection() {
        let received = upgrade(&["HTTP/1.1 101 Switching"]).await;
        assert!(matches!(received, Err(WebSocketError::Lost(_))), "{received:?}");
    }

    #[tokio::test]
    async fn refusal_is_read_completely() {
        let refused = upgrade(&["HTTP/1.1 404 Not Found\r\ncontent-length: 5\r\n\r\nwr", "ong"]).await;
        let Err(WebSocketError::Refused { status, body }) = refused else {
            panic!("{refused:?}");
        };
        assert_eq!((status.as_u16(), body.as_str()), (404, "wrong"));
    }
}
