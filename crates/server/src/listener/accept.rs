//! Sources of HTTP connections: TCP and a simulated network. TLS is in [`tls`](super::tls).

use std::future::ready;
use std::io;
use std::net::SocketAddr;

use regent_raft::Port;
use tokio::io::{AsyncRead, AsyncWrite, Join};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;

/// An accepted connection. All sources share this type, so that the HTTP server is compiled only once.
pub(crate) type Stream = Either<TcpStream, Either<TlsStream<TcpStream>, SimulatedStream>>;
type SimulatedStream = Join<Box<dyn AsyncRead + Send + Unpin>, Box<dyn AsyncWrite + Send + Unpin>>;

/// A connection after its handshake.
pub(crate) struct Accepted {
    pub(crate) stream: Stream,
    /// The client presented no certificate, although the API requires one.
    pub(crate) sessions_only: bool,
}

impl From<Stream> for Accepted {
    fn from(stream: Stream) -> Self {
        Self {
            stream,
            sessions_only: false,
        }
    }
}

/// Source of connections.
pub(crate) trait Accept: Send {
    /// A connection before its handshake.
    type Raw: Send + 'static;

    /// Returns the next connection.
    fn next(&mut self) -> impl Future<Output = io::Result<(Self::Raw, SocketAddr)>> + Send;

    /// Completes the handshake, while other connections are accepted. Returns `None` if it fails.
    fn handshake(
        &self,
        raw: Self::Raw,
        from: SocketAddr,
    ) -> impl Future<Output = Option<Accepted>> + Send + 'static + use<Self>;
}

/// Returns the next connection of a TCP port.
pub(super) async fn accept_tcp(port: &TcpListener) -> io::Result<(TcpStream, SocketAddr)> {
    let (stream, from) = TcpListener::accept(port).await?;
    // Responses and frames are small, and clients wait for them.
    let _ = stream.set_nodelay(true);
    Ok((stream, from))
}

impl Accept for TcpListener {
    type Raw = TcpStream;

    async fn next(&mut self) -> io::Result<(TcpStream, SocketAddr)> {
        accept_tcp(self).await
    }

    fn handshake(
        &self,
        raw: TcpStream,
        _: SocketAddr,
    ) -> impl Future<Output = Option<Accepted>> + Send + use<> {
        ready(Some(Stream::Left(raw).into()))
    }
}

/// Port of a simulated network.
pub(crate) struct Simulated(pub(crate) Box<dyn Port>);

impl Accept for Simulated {
    type Raw = SimulatedStream;

    async fn next(&mut self) -> io::Result<(SimulatedStream, SocketAddr)> {
        let (stream, from) = self.0.accept().await?;
        Ok((tokio::io::join(stream.reader, stream.writer), from))
    }

    fn handshake(
        &self,
        raw: SimulatedStream,
        _: SocketAddr,
    ) -> impl Future<Output = Option<Accepted>> + Send + use<> {
        ready(Some(Stream::Right(Either::Right(raw)).into()))
    }
}
