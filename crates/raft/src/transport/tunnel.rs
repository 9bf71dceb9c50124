//! Byte streams between the services of two nodes. Each has its own connection, so it delays nothing else.
//!
//! | from | frame |
//! | --- | --- |
//! | client | header for the [`PeerService`](crate::PeerService) |
//! | server | accepted, or the reason for the refusal |
//!
//! After that, both sides send bytes without frames.

use std::io::Cursor;

use bytes::Bytes;
use futures::future::BoxFuture;
use regent_types::NodeId;
use tokio::io::AsyncReadExt as _;

use super::connection::{Connection, ConnectionError};
use super::handshake::dial;
use super::wire::Purpose;
use crate::membership::identity::NodeIdentity;
use crate::sockets::Stream;

/// Connects to a node and waits until its service accepts the stream. Returns the reason if it refuses.
pub(crate) async fn open(
    identity: &NodeIdentity,
    to: NodeId,
    addr: &str,
    header: &Bytes,
) -> Result<Result<Stream, String>, ConnectionError> {
    let mut connection = dial(identity, to, addr, Purpose::Stream).await?;
    connection.send(header).await?;
    let reply: Result<(), String> = connection.receive().await?;
    Ok(reply.map(|()| into_stream(connection)))
}

/// Passes a connection to the service of this node.
pub(crate) async fn serve(
    mut connection: Connection,
    accept: impl FnOnce(Bytes) -> Result<StreamHandler, String>,
) -> ConnectionError {
    let header = match connection.receive().await {
        Ok(header) => header,
        Err(error) => return error,
    };
    let (reply, handler) = match accept(header) {
        Ok(handler) => (Ok(()), Some(handler)),
        Err(reason) => (Err(reason), None),
    };
    if let Err(error) = connection.send(&reply).await {
        return error;
    }
    if let Some(handler) = handler {
        handler(into_stream(connection)).await;
    }
    ConnectionError::Closed
}

/// Returns the stream behind a framed connection, beginning with the bytes that were already received.
fn into_stream(connection: Connection) -> Stream {
    let received = Cursor::new(connection.reader.read_buffer().clone().freeze());
    Stream {
        certified_node: None,
        reader: Box::new(received.chain(connection.reader.into_inner())),
        writer: connection.writer.into_inner(),
    }
}

/// Serves an accepted byte stream.
pub type StreamHandler = Box<dyn FnOnce(Stream) -> BoxFuture<'static, ()> + Send>;
