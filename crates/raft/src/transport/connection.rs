//! A connection to one peer that sends and receives frames.

use std::io::ErrorKind;

use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use regent_types::NodeId;
use serde::{Serialize, de::DeserializeOwned};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::codec::{FramedRead, FramedWrite, LengthDelimitedCodec};

use super::wire::{decode, encode};
use crate::codec::CodecError;
use crate::membership::refusal::Refusal;
use crate::sockets::Stream;

/// Reason why a connection failed or ended.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectionError {
    /// A network error, or a frame that exceeds the size limit.
    #[error("{0}")]
    Io(#[source] std::io::Error),
    /// One side rejected the certificate of the other.
    #[error("{0}")]
    Tls(String),
    /// The first bytes are not a frame of the peer protocol.
    #[error(
        "the peer does not use the peer protocol: check that TLS is enabled on all nodes or on none, and that the \
         address is a peer port"
    )]
    Foreign,
    /// The peer closed the connection.
    #[error("the peer closed the connection")]
    Closed,
    /// The peer did not respond in time.
    #[error("the peer does not respond")]
    Silent,
    /// A frame could not be decoded.
    #[error("malformed frame: {0}")]
    Malformed(#[from] CodecError),
    /// One side rejected the other during the handshake.
    #[error("{0}")]
    Refused(#[from] Refusal),
}

impl From<std::io::Error> for ConnectionError {
    fn from(error: std::io::Error) -> Self {
        match regent_tls::explain(&error) {
            Some(why) => Self::Tls(why),
            // The process of the peer was killed, so it could not close the TLS session.
            None if error.kind() == ErrorKind::UnexpectedEof => Self::Closed,
            None => Self::Io(error),
        }
    }
}

impl ConnectionError {
    /// Returns true if no program listens at the address.
    pub(crate) fn is_closed_port(&self) -> bool {
        matches!(self, Self::Io(error) if error.kind() == ErrorKind::ConnectionRefused)
    }

    /// Returns true if an operator must fix something before a retry can succeed.
    pub(crate) fn is_fault(&self) -> bool {
        match self {
            Self::Malformed(_) | Self::Tls(_) | Self::Foreign => true,
            Self::Refused(refusal) => !refusal.is_temporary(),
            Self::Io(_) | Self::Closed | Self::Silent => false,
        }
    }
}

/// A framed connection to one peer.
pub(crate) struct Connection {
    pub(crate) peer: NodeId,
    /// Node id in the peer's certificate; `None` without TLS.
    certified_node: Option<NodeId>,
    pub(crate) reader: FramedRead<Box<dyn AsyncRead + Send + Unpin>, LengthDelimitedCodec>,
    pub(crate) writer: FramedWrite<Box<dyn AsyncWrite + Send + Unpin>, LengthDelimitedCodec>,
}

impl Connection {
    pub(crate) fn new(stream: Stream, peer: NodeId, max_frame: usize) -> Self {
        let mut link = Self {
            peer,
            certified_node: stream.certified_node,
            reader: FramedRead::new(stream.reader, LengthDelimitedCodec::new()),
            writer: FramedWrite::new(stream.writer, LengthDelimitedCodec::new()),
        };
        link.set_max_frame(max_frame);
        link
    }

    /// Rejects a peer whose certificate is for a different node id.
    pub(crate) fn check_certificate(&self) -> Result<(), Refusal> {
        match self.certified_node {
            Some(certified) if certified != self.peer => Err(Refusal::Certificate {
                claimed: self.peer,
                certified,
            }),
            Some(_) | None => Ok(()),
        }
    }

    pub(crate) fn set_max_frame(&mut self, bytes: usize) {
        self.reader.decoder_mut().set_max_frame_length(bytes);
        self.writer.encoder_mut().set_max_frame_length(bytes);
    }

    pub(crate) async fn send<T: Serialize>(&mut self, value: &T) -> Result<(), ConnectionError> {
        Ok(self.writer.send(encode(value)).await?)
    }

    pub(crate) async fn receive<T: DeserializeOwned>(&mut self) -> Result<T, ConnectionError> {
        let frame = self.reader.next().await.ok_or(ConnectionError::Closed)??;
        Ok(decode(&frame)?)
    }

    /// Receives the first frame. If the peer uses another protocol, its first bytes decode to an impossible
    /// frame length.
    pub(crate) async fn first(&mut self) -> Result<Bytes, ConnectionError> {
        match self.reader.next().await {
            Some(Ok(frame)) => Ok(frame.freeze()),
            Some(Err(error)) => Err(match ConnectionError::from(error) {
                ConnectionError::Io(error) if error.kind() == ErrorKind::InvalidData => {
                    ConnectionError::Foreign
                }
                other => other,
            }),
            None => Err(ConnectionError::Closed),
        }
    }
}
