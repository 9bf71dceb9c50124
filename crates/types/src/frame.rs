//! Frames of the agent WebSocket: one JSON object `{type, timestamp, payload}` per text message.
//!
//! Both sides ignore unknown types and fields, so that two versions can work together.
//! `docs/reference/agent-protocol.md` describes the protocol.

mod command;
mod parse;
mod report;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::agent::{Capacity, RegisterAgent};
use crate::lenient;
use crate::save::ConnectionKey;
use crate::stream::{StreamId, StreamTarget};
use crate::{ClusterId, Epoch, FencingToken, LeaseName, NodeId, ReplicaName, SessionName, StartId};

pub use crate::home::HomeReport;
pub use command::{
    CommandFrame, CommandStop, Exclusive, HOME_BYTES, RemoveHome, SessionTarget, StartSession, StopSession,
    WakeSession,
};
pub use parse::{Envelope, FrameError};
pub use report::{
    Ack, Complete, Describe, DiskReport, Exit, FailedFrame, HomeSize, Homes, Progress, SessionReport,
};

/// Version of the protocol that this crate implements.
pub const PROTOCOL: u32 = 3;
/// [`Hello::runtime_id`] of an agent that only executes custom actions.
pub const CUSTOM_RUNTIME: &str = "custom";
/// Maximum length of [`Hello::boots`]. A refused copy is forgotten after as many boots without reaching a node.
pub const MAX_BOOTS: usize = 16;
/// Maximum size of a frame in bytes, in both directions.
pub const MAX_FRAME: usize = 1 << 20;
/// WebSocket close code: a newer connection of the same replica replaced this one. The agent must not reconnect.
pub const CLOSE_SUPERSEDED: u16 = 4001;

/// Frame from the control plane to an agent.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type", content = "payload", rename_all = "snake_case")]
pub enum ServerFrame {
    /// Response to `hello`, and the first frame of a connection.
    Welcome(Welcome),
    /// Instruction to the agent.
    Command(CommandFrame),
    /// Request to stop a custom action. The command stays open until the agent reports it.
    CommandStop(CommandStop),
    /// The node could not read a frame of the agent, or does not know its type.
    Error(ErrorFrame),
    /// A newer connection of the same replica replaced this one, which is closed next.
    Superseded(Reason),
    /// The lease was granted. The holder must renew it once before acting.
    LeaseGranted(LeaseGrantedFrame),
    /// The lease expired, was released or was taken away.
    LeaseLost(LeaseLostFrame),
    /// The request for the lease was rejected.
    LeaseRefused(LeaseRefusedFrame),
    /// Another candidate holds the lease; the agent waits in the queue.
    LeaseObserved(LeaseObservedFrame),
    /// The lease was renewed.
    LeaseRenewed(LeaseRenewedFrame),
    /// Heartbeat request, answered with `pong`. Only for StreamSpace v2 agents.
    Ping(Empty),
    /// The node shuts down. Only for StreamSpace v2 agents.
    Shutdown(Reason),
    /// Open a byte stream to a session.
    StreamOpen(StreamOpenFrame),
    /// Addresses of all nodes, at first and after each change. Only for agents with [`Members::FEATURE`].
    Members(Members),
    /// Software that the templates require, after each change. Heartbeats report the missing part.
    Software(Software),
}

/// Frame from an agent to the control plane.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type", content = "payload", rename_all = "snake_case")]
pub enum AgentFrame {
    /// First frame of a connection: lists all sessions and leases of the agent.
    Hello(Hello),
    /// Periodic sign of life.
    Heartbeat(Heartbeat),
    /// Response to `ping`.
    Pong(Empty),
    /// Acknowledges a command. Sent before the agent executes it.
    Ack(Ack),
    /// Progress of a command.
    Progress(Progress),
    /// A command succeeded.
    Complete(Complete),
    /// A command failed.
    Failed(FailedFrame),
    /// The state of a session changed without a command, for example because its program exited.
    Status(SessionReport),
    /// Labels and metadata of the agent. Only those of the leading connection count.
    Describe(Describe),
    /// Homes of the agent. The leader sends all of them after `welcome`, in as many frames as it needs.
    Homes(Homes),
    /// Size of a persistent home whose session has ended.
    HomeSize(HomeSize),
    /// Requests a lease and waits for it in the queue.
    LeaseCampaign(LeaseCampaignFrame),
    /// Renews a lease.
    LeaseKeepalive(LeaseKeepaliveFrame),
    /// Releases a lease.
    LeaseRelease(LeaseReleaseFrame),
}

/// Payload without fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Empty {}

/// Payload with a human-readable reason.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Reason {
    /// Human-readable reason; may be empty.
    #[serde(default)]
    pub reason: String,
}

/// Payload of `error`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorFrame {
    /// Human-readable description of the error.
    pub detail: String,
}

/// Payload of `welcome`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Welcome {
    /// Id of the cluster. An agent accepts commands from one cluster only.
    pub cluster_id: ClusterId,
    /// Revision at which the cluster was restored, or 0. It grows with each restore. An agent rejects a lower base than
    /// the last one, because the node then runs on outdated data.
    pub base: u64,
    /// Epoch of this connection.
    pub epoch: Epoch,
    /// Fencing token of the lease `agent/{id}`; absent if another replica holds the lease.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<FencingToken>,
    /// Interval of heartbeats in milliseconds.
    pub heartbeat_ms: u64,
    /// Time without a heartbeat after which the agent is offline, in milliseconds.
    pub stale_ms: u64,
    /// Protocol version of the node.
    pub protocol: u32,
    /// Id of the node.
    pub node: NodeId,
    /// Supported optional features.
    #[serde(default)]
    pub features: Vec<String>,
    /// Ids of the clusters that this cluster was restored or recovered from, latest first. An agent of one of them
    /// accepts this cluster if its base is greater.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_cluster_ids: Vec<ClusterId>,
    /// Secret of this connection. The agent needs it to begin jobs on homes.
    #[serde(default)]
    pub key: ConnectionKey,
}

/// Payload of `members`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Members {
    /// Base URLs of their REST APIs.
    pub urls: Vec<String>,
}

impl Members {
    /// Feature in `hello` with which an agent asks for this frame.
    pub const FEATURE: &str = "members";
}

/// Payload of `software`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Software {
    /// Programs, and images that begin with `localhost/`.
    pub names: BTreeSet<String>,
}

/// Payload of `hello`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Hello {
    /// Protocol version of the agent.
    pub protocol: u32,
    /// Supported optional features.
    #[serde(default)]
    pub features: Vec<String>,
    /// Name of the replica; absent if the agent runs without replicas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica: Option<ReplicaName>,
    /// Id of the runtime: the engine id, the cluster UID, or the machine and data directory. All replicas of an agent
    /// must share the same runtime.
    #[serde(default)]
    pub runtime_id: String,
    /// Boot id of the kernel that ends the agent's exclusive sessions. Empty if the agent cannot run such sessions.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub boot_id: String,
    /// Boot ids of the kernels under which its data folder was used, the current one first; at most [`MAX_BOOTS`]. They tell a machine
    /// from its copy. Empty if the sessions run on other machines than the agent.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub boots: Vec<String>,
    /// All sessions of the agent. The control plane starts missing sessions again and stops unknown ones.
    #[serde(default)]
    pub sessions: Vec<SessionReport>,
    /// All leases of the agent.
    #[serde(default)]
    pub leases: Vec<HeldLease>,
    /// `key` of the last `welcome` that this process has received. It replaces that connection without a ping.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<ConnectionKey>,
    /// Properties of this process. They replace those of the agent if this connection leads.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub registration: Option<Box<RegisterAgent>>,
}

/// Payload of `heartbeat`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Heartbeat {
    /// Human-readable status.
    #[serde(default)]
    pub status: String,
    /// Number of running sessions.
    #[serde(default)]
    pub active_sessions: u32,
    /// New capacity of the agent; absent if it did not change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub capacity: Option<Capacity>,
    /// Reason why the agent cannot start sessions; absent if it can.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// `true` if the problem is only that little disk space is left. Sessions whose files are there can then start.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub low_on_disk: bool,
    /// Bytes that the agent needs soon, or 0. The cluster erases the oldest temporary homes in its trash for them. Present only with
    /// a new measurement of `disk`, and not while deleted files are still being removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes_wanted: Option<u64>,
    /// Ids of its shared folders, by name. Folders with different ids have different files. Absent until it has read them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub folder_ids: Option<std::collections::BTreeMap<String, String>>,
    /// `true` if its machine is shutting down. Its sessions then wait ten minutes for it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shutting_down: bool,
    /// Use of its disk, for metrics.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<DiskReport>,
    /// Names from `software` that its runtime needs and does not have; absent until it has looked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub missing: Option<BTreeSet<String>>,
}

/// Payload of `stream_open`. `stream` describes how the agent answers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StreamOpenFrame {
    /// Id of the stream.
    pub stream_id: StreamId,
    /// Session that the stream connects to.
    pub session_id: SessionName,
    /// Start of the session.
    pub start_id: StartId,
    /// Part of the session that the stream connects to.
    pub target: StreamTarget,
    /// Base URL of the node that waits for the stream. If the agent cannot reach it, any other node relays the stream.
    pub url: String,
    /// Time for which the node waits, in milliseconds.
    pub timeout_ms: u64,
    /// Settings of the requested port if it has a `command`. The agent starts that unless it runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_demand: Option<Box<crate::template::ManifestPort>>,
}

/// Key in the metadata of a session: the programs that its ports require and that it lacks, as a list.
pub const MISSING_PROGRAMS: &str = "missingPrograms";
/// Key in the metadata of a session: a value that changes whenever its program starts, also at a wake.
pub const STARTED_AT: &str = "startedAt";

/// Payload of `lease_campaign`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LeaseCampaignFrame {
    /// Name of the lease.
    pub name: LeaseName,
    /// Requested time to live in milliseconds.
    pub ttl_ms: u64,
    /// Fencing token of a lease that the agent still holds, to continue under it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<FencingToken>,
    /// Release the lease before its TTL ends if this connection is lost [default: off]. `docs/reference/leases.md` explains the
    /// risk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub release_on_disconnect: Option<ReleaseOnDisconnect>,
}

/// Early release of a lease after its connection was lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReleaseOnDisconnect {
    /// Time to wait for a reconnect before the release, in milliseconds.
    pub grace_ms: u64,
}

/// Payload of `lease_keepalive`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseKeepaliveFrame {
    /// Name of the lease.
    pub name: LeaseName,
    /// Fencing token of the lease.
    pub token: FencingToken,
    /// Sequence number, returned in `lease_renewed`.
    pub seq: u64,
}

/// Payload of `lease_release`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseReleaseFrame {
    /// Name of the lease.
    pub name: LeaseName,
    /// Fencing token of the lease.
    pub token: FencingToken,
    /// `true` if a replica has sent the outcome of the last command that it started under its agent's lease, over this connection, and
    /// starts no other. A command that is still handed out then goes back without an attempt. The node confirms with `lease_lost`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reported: bool,
}

/// A lease of an agent in `hello`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HeldLease {
    /// Name of the lease.
    pub name: LeaseName,
    /// Fencing token of the lease.
    pub token: FencingToken,
    /// As in `lease_campaign`. The setting belongs to the connection and must be repeated after a reconnect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub release_on_disconnect: Option<ReleaseOnDisconnect>,
}

/// Payload of `lease_granted`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LeaseGrantedFrame {
    /// Name of the lease.
    pub name: LeaseName,
    /// Fencing token of the lease.
    pub token: FencingToken,
    /// Time to live in milliseconds.
    pub ttl_ms: u64,
}

/// Payload of `lease_renewed`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LeaseRenewedFrame {
    /// Name of the lease.
    pub name: LeaseName,
    /// Fencing token of the lease.
    pub token: FencingToken,
    /// Time to live in milliseconds. It starts when the agent sent the keepalive with this `seq`.
    pub ttl_ms: u64,
    /// Sequence number of the keepalive.
    pub seq: u64,
}

/// Payload of `lease_lost`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseLostFrame {
    /// Name of the lease.
    pub name: LeaseName,
    /// Fencing token of the lost grant. A later grant of the same lease is not affected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<FencingToken>,
    /// Human-readable reason.
    pub reason: String,
}

/// Payload of `lease_refused`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseRefusedFrame {
    /// Name of the lease.
    pub name: LeaseName,
    /// Error code, as in error responses of the REST API.
    #[serde(deserialize_with = "lenient::or_unknown")]
    pub code: crate::Code,
    /// Human-readable description of the error.
    pub detail: String,
}

/// Payload of `lease_observed`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseObservedFrame {
    /// Name of the lease.
    pub name: LeaseName,
    /// Description of the holder.
    pub holder: String,
    /// Fencing token of the holder.
    pub token: FencingToken,
}
