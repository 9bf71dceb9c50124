//! Network connections between nodes.
//!
//! All traffic between nodes goes through the [`Sockets`] trait. Production uses [`Tcp`] or
//! [`Tls`](tls::Tls). Simulations pass their own network and test the same code that is shipped. The two
//! halves of a [`Stream`] are boxed separately because different tasks use them. This costs one dynamic call
//! per read or write, and no lock over plain TCP.

pub(crate) mod tls;

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use async_trait::async_trait;
use regent_types::NodeId;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};

/// Timeout for opening one connection. It runs inside the handshake timeout and must leave time for TLS.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A network: opens connections and listens on ports.
#[async_trait]
pub trait Sockets: fmt::Debug + Send + Sync + 'static {
    /// Connects to `address` (`host:port`).
    async fn connect(&self, address: &str) -> io::Result<Stream>;

    /// Listens on `address`.
    async fn bind(&self, address: SocketAddr) -> io::Result<Box<dyn Port>>;

    /// Secures an accepted connection, for example with TLS. Separate from [`Port::accept`] because it waits
    /// for the other side, which must not block further connections. The caller sets the timeout.
    async fn receive(&self, accepted: Stream) -> io::Result<Stream> {
        Ok(accepted)
    }
}

/// A listening port.
#[async_trait]
pub trait Port: Send + 'static {
    /// Returns the next connection and its remote address. Cancel safe: dropping the future loses no
    /// connection.
    async fn accept(&mut self) -> io::Result<(Stream, SocketAddr)>;
}

/// The two halves of a connection. Written data is sent immediately.
#[derive(derive_more::Debug)]
#[debug("Stream(..)")]
pub struct Stream {
    /// Receives data from the other side.
    pub reader: Box<dyn AsyncRead + Send + Unpin>,
    /// Sends data to the other side.
    pub writer: Box<dyn AsyncWrite + Send + Unpin>,
    /// Node id in the peer's certificate. `None` only without TLS: a TLS peer without a node certificate is
    /// rejected.
    pub certified_node: Option<NodeId>,
}

impl Stream {
    /// Wraps a TCP connection.
    ///
    /// # Errors
    /// The connection is already closed.
    pub fn from_tcp(stream: TcpStream) -> io::Result<Self> {
        // Callers already batch their writes, so each frame is sent immediately.
        stream.set_nodelay(true)?;
        let (reader, writer) = stream.into_split();
        Ok(Self {
            reader: Box::new(reader),
            writer: Box::new(writer),
            certified_node: None,
        })
    }
}

/// Plain TCP.
#[derive(Debug, Clone, Copy, Default)]
pub struct Tcp;

#[async_trait]
impl Sockets for Tcp {
    async fn connect(&self, address: &str) -> io::Result<Stream> {
        Stream::from_tcp(regent_dial::connect(address, CONNECT_TIMEOUT).await?)
    }

    async fn bind(&self, address: SocketAddr) -> io::Result<Box<dyn Port>> {
        Ok(Box::new(TcpListener::bind(address).await?))
    }
}

#[async_trait]
impl Port for TcpListener {
    async fn accept(&mut self) -> io::Result<(Stream, SocketAddr)> {
        loop {
            let (stream, from) = TcpListener::accept(self).await?;
            // A connection that has already closed must not count as an error of the port, because the
            // listener pauses after such errors.
            if let Ok(stream) = Stream::from_tcp(stream) {
                return Ok((stream, from));
            }
        }
    }
}
