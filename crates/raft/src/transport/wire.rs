//! Messages of the peer protocol.
//!
//! Every frame starts with the version byte [`PROTOCOL`]. The handshake rejects peers with another version.
//! bincode is positional: never reorder fields, and only append enum variants.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::messages::{AppendRequest, AppendResponse, TransferRequest, VoteRequest, VoteResponse};
use crate::codec::{self, CodecError};
use crate::formats::{LogId, SnapshotMeta, Vote};
use crate::membership::manifest::{ClusterManifest, IdentityReply, Incarnation};
use crate::status::Report;

/// Version of the peer protocol; the first byte of every frame.
pub(crate) const PROTOCOL: u8 = 6;

/// Purpose of a connection. Each purpose has its own connection, so that a snapshot never delays a heartbeat
/// and a burst of proposals never delays replication.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Purpose {
    /// Forming the cluster, before openraft runs.
    Identity,
    /// Votes, heartbeats, leadership transfers and status reports.
    Control,
    /// Log replication, in order.
    Log,
    /// Transfer of one snapshot.
    Snapshot,
    /// Proposals, read-index requests and calls to the [`PeerService`](crate::PeerService).
    Work,
    /// One byte stream between the services of both nodes.
    Stream,
}

impl Purpose {
    /// Returns the name used in logs and metrics.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Identity => "identity",
            Self::Control => "control",
            Self::Log => "log",
            Self::Snapshot => "snapshot",
            Self::Work => "work",
            Self::Stream => "stream",
        }
    }

    /// Returns the maximum frame size in bytes. Senders stay well below it: the log store limits batches of
    /// entries, `propose` limits batches of proposals, [`MAX_CALL`] limits calls, and `snapshot` limits
    /// chunks.
    pub(crate) fn max_frame(self) -> usize {
        match self {
            Self::Identity | Self::Stream => 64 * 1024,
            Self::Control => 256 * 1024,
            Self::Log => 8 * 1024 * 1024,
            Self::Snapshot | Self::Work => 4 * 1024 * 1024,
        }
    }
}

/// Maximum size of a call's body and of its response, in bytes.
pub const MAX_CALL: usize = 2 * 1024 * 1024;

/// Random number that makes every handshake unique.
pub(crate) type Nonce = [u8; 32];

/// Cluster of a node, as named in the handshake.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ClusterName {
    /// The cluster is not formed yet. Contains the hash of the configured members.
    Forming([u8; 32]),
    /// The cluster id.
    Formed(String),
}

/// First frame of the client.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Hello {
    pub(crate) purpose: Purpose,
    pub(crate) cluster: ClusterName,
    pub(crate) from: u64,
    pub(crate) to: u64,
    pub(crate) incarnation: Incarnation,
    nonce: Nonce,
}

impl Hello {
    /// Creates the frame with a new nonce.
    pub(crate) fn new(
        purpose: Purpose,
        cluster: ClusterName,
        from: u64,
        to: u64,
        incarnation: Incarnation,
    ) -> Self {
        Self {
            purpose,
            cluster,
            from,
            to,
            incarnation,
            nonce: rand::random(),
        }
    }
}

/// A request on an identity, control or work connection. Responses may arrive in any order.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Checks that the connection is alive.
    Ping,
    /// Asks for the node's identity and its cluster manifest.
    Identify,
    /// Asks the node to store the cluster manifest, which the bootstrap node created.
    StoreManifest(ClusterManifest),
    /// Requests a vote.
    Vote(VoteRequest),
    /// Asks whether a vote would be granted, without changing the term.
    PreVote(VoteRequest),
    /// Sends a heartbeat.
    Append(AppendRequest),
    /// Asks the node to become leader.
    TransferLeader(TransferRequest),
    /// Sends this node's status and asks for the other node's.
    Status(Report),
    /// Forwards encoded operations to the leader, in this order.
    Propose {
        /// Remaining time until the callers' deadline, in milliseconds.
        timeout_ms: u64,
        /// The encoded operations.
        bodies: Vec<Bytes>,
    },
    /// Asks for the index that a linearizable read must wait for.
    ReadIndex {
        /// Remaining time until the callers' deadline, in milliseconds.
        timeout_ms: u64,
    },
    /// Calls the node's [`PeerService`](crate::PeerService).
    Call(Bytes),
}

/// Response to a [`Request`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Response {
    /// Response to `Ping` and `TransferLeader`, and to `StoreManifest` once the manifest is durable.
    Done,
    /// Response to `Identify`.
    Identity(IdentityReply),
    /// Response to `Vote` and `PreVote`.
    Vote(VoteResponse),
    /// Response to `Append`.
    Append(AppendResponse),
    /// Response to `Status`.
    Status(Report),
    /// Response to `Propose`, with one result per operation.
    Propose(Vec<ProposeReply>),
    /// Response to `ReadIndex`.
    ReadIndex(ReadIndexReply),
    /// Response to `Call`.
    Call(Result<Bytes, String>),
    /// The request was not processed because too many requests are in flight.
    Busy,
    /// The request failed for this reason.
    Failed(String),
}

/// Result of a forwarded proposal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ProposeReply {
    /// The leader has installed its change set.
    Done(Reply),
    /// No effect: the node is not the leader, is transferring its leadership, or has appended a void change set.
    NotLeader,
    /// No effect: the leader has no quorum.
    NoQuorum,
    /// No effect: too many proposals are in flight.
    Busy,
    /// The outcome is unknown.
    Unknown,
    /// No effect: the leader cannot decode the request, or cannot encode its changes at the feature level of the cluster.
    NeedsUpgrade,
    /// No effect: a rule has panicked in the operation with this name.
    Panicked(String),
}

/// Result of an operation, encoded for the node that received the request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Reply {
    /// Revision of its change set.
    pub(crate) revision: u64,
    /// The result, for [`crate::Rules::decode_applied`].
    pub(crate) applied: Bytes,
}

/// Result of a read-index round.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ReadIndexReply {
    /// A quorum confirmed the leader after the request arrived. Reads must wait for this log id.
    At(LogId),
    /// The node is not the leader.
    NotLeader,
    /// The leader has no quorum.
    NoQuorum,
    /// Too many reads are waiting.
    Busy,
}

/// A replication request on a log connection.
#[derive(Serialize, Deserialize)]
pub(crate) struct LogFrame {
    /// Number of the replication stream on this connection. A new stream replaces the previous one.
    pub(crate) session: u64,
    /// The log entries.
    pub(crate) request: AppendRequest,
}

/// Response to one [`LogFrame`], in the same order.
#[derive(Serialize, Deserialize)]
pub(crate) struct LogAck {
    /// Number of the stream that the request belongs to.
    pub(crate) session: u64,
    pub(crate) response: AppendResponse,
}

/// A frame sent by the sender of a snapshot.
#[derive(Serialize, Deserialize)]
pub(crate) enum SnapshotFrame {
    /// Starts the transfer.
    Begin {
        /// Vote of the leader that sends the snapshot.
        vote: Vote,
        /// Last log id and membership in the snapshot.
        meta: SnapshotMeta,
        /// Size of the snapshot in bytes.
        size: u64,
    },
    /// The next part of the snapshot.
    Chunk(Bytes),
    /// Ends the transfer.
    End {
        /// CRC-32 of the whole snapshot.
        crc: u32,
    },
}

/// Final response of the receiver of a snapshot.
#[derive(Serialize, Deserialize)]
pub(crate) enum SnapshotAck {
    /// The snapshot was installed or was not needed. Contains the receiver's vote.
    Done(Vote),
    /// The snapshot was not installed.
    Failed(String),
}

/// Encodes a frame.
pub(crate) fn encode<T: Serialize>(value: &T) -> Bytes {
    codec::encode(PROTOCOL, value).into()
}

/// Decodes a frame.
pub(crate) fn decode<T: serde::de::DeserializeOwned>(frame: &[u8]) -> Result<T, CodecError> {
    codec::decode(PROTOCOL, frame)
}
