//! TLS between nodes, with certificates of the cluster's CA on both sides.
//!
//! The certificate contains the node id of the peer. The handshake of the peer protocol compares it with the
//! node id that the peer claims. Peers without a node certificate are rejected.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use async_trait::async_trait;
use regent_tls::{Credentials, PEER_HOST};
use regent_types::NodeId;
use tokio::io::{AsyncRead, AsyncWrite, Join};
use tokio_rustls::rustls::CommonState;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::{Port, Sockets, Stream, Tcp};

/// TCP with mutual TLS.
#[derive(Debug, Clone)]
pub struct Tls(Arc<Credentials>);

impl Tls {
    /// Uses the certificate and CA in `credentials`. Each new connection uses their current version.
    pub fn new(credentials: Arc<Credentials>) -> Self {
        Self(credentials)
    }
}

#[async_trait]
impl Sockets for Tls {
    async fn connect(&self, address: &str) -> io::Result<Stream> {
        let stream = join(Tcp.connect(address).await?);
        let name = ServerName::try_from(PEER_HOST).expect("the name is a valid DNS name");
        let tls = TlsConnector::from(self.0.peer_client())
            .connect(name, stream)
            .await?;
        let node = certified_node(tls.get_ref().1)?;
        Ok(split(tls, node))
    }

    async fn bind(&self, address: SocketAddr) -> io::Result<Box<dyn Port>> {
        Tcp.bind(address).await
    }

    async fn receive(&self, accepted: Stream) -> io::Result<Stream> {
        let tls = TlsAcceptor::from(self.0.peer_server())
            .accept(join(accepted))
            .await?;
        let node = certified_node(tls.get_ref().1)?;
        Ok(split(tls, node))
    }
}

/// Returns the node id in the peer's certificate.
fn certified_node(connection: &CommonState) -> io::Result<NodeId> {
    Credentials::node_of(connection.peer_certificates())
        .map_err(|error| io::Error::new(io::ErrorKind::PermissionDenied, error))
}

fn join(stream: Stream) -> Join<Box<dyn AsyncRead + Send + Unpin>, Box<dyn AsyncWrite + Send + Unpin>> {
    tokio::io::join(stream.reader, stream.writer)
}

/// Both halves share the TLS state behind a lock, which is held for one record at a time.
fn split(stream: impl AsyncRead + AsyncWrite + Send + 'static, node: NodeId) -> Stream {
    let (reader, writer) = tokio::io::split(stream);
    Stream {
        reader: Box::new(reader),
        writer: Box::new(writer),
        certified_node: Some(node),
    }
}

#[cfg(test)]
mod tests;
