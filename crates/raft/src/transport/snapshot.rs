//! Snapshot transfer: one connection, chunks in order, one response at the end.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::Snapshot;
use openraft::error::{NetworkError, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::SnapshotResponse;
use regent_types::NodeId;
use tokio::time::timeout;

use super::connection::{Connection, ConnectionError};
use super::handshake::dial;
use super::wire::{Purpose, SnapshotAck, SnapshotFrame};
use crate::config::{LeaderId, Membership, SnapshotMeta, TypeConfig, Vote};
use crate::machine::Raft;
use crate::membership::identity::NodeIdentity;
use crate::offload::Offload;
use crate::snapshot::{IncomingSnapshot, SnapshotFile};
use crate::state::State;

/// Size of one chunk in bytes. Both sides buffer one chunk.
const CHUNK_BYTES: usize = 512 * 1024;

/// Timeout of one chunk. The receiver writes it to disk, which may include a sync.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(20);

type Error = StreamingError<TypeConfig>;

/// Sends `snapshot` and waits until the peer has installed it.
pub(crate) async fn send(
    identity: &NodeIdentity,
    to: NodeId,
    addr: &str,
    vote: Vote,
    snapshot: Snapshot<LeaderId, Membership, SnapshotFile>,
    option: RPCOption,
) -> Result<SnapshotResponse<TypeConfig>, Error> {
    let network = |error: ConnectionError| Error::Network(NetworkError::from_string(error));
    let mut connection = dial(identity, to, addr, Purpose::Snapshot)
        .await
        .map_err(|error| Error::Unreachable(Unreachable::from_string(error)))?;
    // Reported as a network error because openraft stops the leader after a storage error. The file may
    // simply have been replaced by a newer snapshot.
    let storage = |error: std::io::Error| {
        Error::Network(NetworkError::from_string(format!(
            "cannot read the snapshot: {error}"
        )))
    };
    let (mut file, size) = snapshot.snapshot.open().await.map_err(storage)?;
    tracing::info!(peer = %to, size, last = ?snapshot.meta.last_log_id, "sending snapshot");
    send_frame(
        &mut connection,
        &SnapshotFrame::Begin {
            vote: vote.into(),
            meta: snapshot.meta.into(),
            size,
        },
    )
    .await
    .map_err(network)?;

    let mut crc = crc32fast::Hasher::new();
    let mut left = size;
    while left > 0 {
        let want = CHUNK_BYTES.min(usize::try_from(left).unwrap_or(CHUNK_BYTES));
        let bytes = Bytes::from(file.read(want).await.map_err(storage)?);
        crc.update(&bytes);
        send_frame(&mut connection, &SnapshotFrame::Chunk(bytes))
            .await
            .map_err(network)?;
        left -= want as u64;
    }
    send_frame(&mut connection, &SnapshotFrame::End { crc: crc.finalize() })
        .await
        .map_err(network)?;

    // Installing a large state takes time, so use the timeout of the whole transfer.
    match timeout(option.soft_ttl(), connection.receive::<SnapshotAck>()).await {
        Ok(Ok(SnapshotAck::Done(vote))) => Ok(SnapshotResponse::new(vote.into())),
        Ok(Ok(SnapshotAck::Failed(why))) => Err(Error::Network(NetworkError::from_string(why))),
        Ok(Err(error)) => Err(network(error)),
        Err(_) => Err(network(ConnectionError::Silent)),
    }
}

async fn send_frame(connection: &mut Connection, frame: &SnapshotFrame) -> Result<(), ConnectionError> {
    timeout(CHUNK_TIMEOUT, connection.send(frame))
        .await
        .map_err(|_| ConnectionError::Silent)?
}

/// Receives a snapshot into `folder` and lets openraft install it.
pub(crate) async fn receive(
    mut connection: Connection,
    raft: &Raft,
    folder: &Path,
    offload: Offload,
    like: Arc<dyn State>,
) -> ConnectionError {
    let ack = match receive_file(&mut connection, raft, folder, offload, like).await {
        Ok(vote) => SnapshotAck::Done(vote.into()),
        Err(ReceiveError::Connection(error)) => return error,
        Err(ReceiveError::Local(why)) => {
            tracing::warn!(peer = %connection.peer, %why, "failed to install snapshot; the leader will retry");
            SnapshotAck::Failed(why)
        }
    };
    match connection.send(&ack).await {
        Ok(()) => ConnectionError::Closed,
        Err(error) => error,
    }
}

enum ReceiveError {
    Connection(ConnectionError),
    Local(String),
}

impl From<ConnectionError> for ReceiveError {
    fn from(error: ConnectionError) -> Self {
        Self::Connection(error)
    }
}

impl From<std::io::Error> for ReceiveError {
    fn from(error: std::io::Error) -> Self {
        Self::Local(error.to_string())
    }
}

async fn receive_file(
    connection: &mut Connection,
    raft: &Raft,
    folder: &Path,
    offload: Offload,
    like: Arc<dyn State>,
) -> Result<Vote, ReceiveError> {
    let SnapshotFrame::Begin { vote, meta, size } = receive_frame(connection).await? else {
        return Err(ReceiveError::Local(
            "the transfer does not start with the snapshot's metadata".to_owned(),
        ));
    };
    let meta = SnapshotMeta::from(meta);
    tracing::info!(peer = %connection.peer, size, last = ?meta.last_log_id, "receiving snapshot");
    let mut incoming = IncomingSnapshot::create(folder, offload).await?;
    let mut crc = crc32fast::Hasher::new();
    let mut left = size;
    loop {
        match receive_frame(connection).await? {
            SnapshotFrame::Begin { .. } => {
                return Err(ReceiveError::Local("the transfer was started twice".to_owned()));
            }
            SnapshotFrame::Chunk(bytes) => {
                left = left
                    .checked_sub(bytes.len() as u64)
                    .ok_or_else(|| ReceiveError::Local("the snapshot is larger than announced".to_owned()))?;
                crc.update(&bytes);
                incoming.write(bytes).await?;
            }
            SnapshotFrame::End { crc: theirs } if left == 0 && theirs == crc.clone().finalize() => break,
            SnapshotFrame::End { .. } => {
                return Err(ReceiveError::Local(
                    "the received snapshot is incomplete or damaged".to_owned(),
                ));
            }
        }
    }
    let file = incoming.finish(like).await?;
    let snapshot = Snapshot { meta, snapshot: file };
    let response = raft
        .install_full_snapshot(vote.into(), snapshot)
        .await
        .map_err(|error| ReceiveError::Local(error.to_string()))?;
    Ok(response.vote)
}

async fn receive_frame(connection: &mut Connection) -> Result<SnapshotFrame, ConnectionError> {
    timeout(CHUNK_TIMEOUT, connection.receive())
        .await
        .map_err(|_| ConnectionError::Silent)?
}
