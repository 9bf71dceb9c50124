//! Status of the cluster and its members, for the API and for operators.

use std::time::Duration;

use regent_types::{ClusterId, NodeId, Revision};
use serde::{Deserialize, Serialize};

use crate::log::SyncTimes;
use crate::time::log_clock::WrongClock;

/// Status of the cluster as seen by one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterStatus {
    /// Id of the cluster; `None` until the cluster is formed.
    pub cluster_id: Option<ClusterId>,
    /// The node that reports this status.
    pub node: NodeId,
    /// The leader known to this node.
    pub leader: Option<NodeId>,
    /// Current Raft term.
    pub term: u64,
    /// Revision of the last operation applied on this node.
    pub revision: Revision,
    /// All members, ordered by id.
    pub members: Vec<MemberStatus>,
    /// Health of the reporting node.
    pub health: Health,
    /// The leader's wall clock minus cluster time, in milliseconds.
    pub clock_offset_ms: i64,
    /// Time for which the current sync of the reporting node has been running; zero if none runs.
    pub running_sync: Duration,
    /// Problems that need an operator.
    pub alarms: Vec<Alarm>,
}

/// Status of one member as seen by the reporting node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberStatus {
    /// Id of the member.
    pub id: NodeId,
    /// Raft role that the member last reported.
    pub role: Role,
    /// True if the member is a voter, even while it is unreachable.
    pub voter: bool,
    /// Base address of the member's HTTP API.
    pub http: String,
    /// Address of the member's peer transport.
    pub peer: String,
    /// Revision that the member has last reported; zero without a report.
    pub revision: Revision,
    /// State digest at the member's latest checkpoint, as `INDEX:DIGEST`; the digest is hexadecimal.
    pub digest: Option<String>,
    /// True if the reporting node is connected to the member, and has recent contact with it.
    pub reachable: bool,
    /// Error of the last handshake with the member, if an operator must fix it. An example is another peer protocol.
    pub handshake_error: Option<String>,
    /// Error of the last attempt to connect to the member, unless it is connected.
    pub connection_error: Option<String>,
    /// Milliseconds since the last contact; 0 for the reporting node, `None` if there was none.
    pub lag_ms: Option<u64>,
}

/// Raft role of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// Not started, or not reported yet.
    Unknown,
    /// Receives the log, but does not vote.
    Learner,
    /// Receives the log and votes.
    Follower,
    /// Runs for leader.
    Candidate,
    /// Accepts writes and replicates the log.
    Leader,
}

impl Role {
    /// Returns the name used by the API and in metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::Learner => "learner",
            Self::Follower => "follower",
            Self::Candidate => "candidate",
            Self::Leader => "leader",
        }
    }
}

/// Health of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Health {
    /// The cluster is not formed yet or has no leader. The text names what the node is waiting for.
    Starting(String),
    /// Serves reads and writes.
    Serving,
    /// No quorum is reachable. Only stale reads are served.
    NoQuorum,
    /// A quorum is reachable, but no leader, and no election starts. Only stale reads are served.
    NoLeader,
    /// A sync does not complete. The node serves requests only if the others cannot do without it.
    HungDisk,
    /// The node's state differs from the majority's. It serves no requests.
    Diverged,
    /// The node is shutting down.
    Stopping,
    /// The log store or openraft failed for this reason. The process must exit.
    Failed(String),
}

/// A problem that needs an operator.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Alarm {
    /// The wall clock of a member differs from the majority's, or from cluster time if there is no majority.
    /// The leader detects this, and all nodes report the leader's result.
    #[error("the clock of node {node} is off by {offset_ms} ms")]
    Clock {
        /// The member with the wrong clock.
        node: NodeId,
        /// The member's wall clock minus the correct time, in milliseconds.
        offset_ms: i64,
    },
    /// Members have different states, and no majority agrees on one of them.
    #[error("the nodes have different states at log index {index}, and none has a majority")]
    DigestSplit {
        /// Log index of the latest checkpoint that differs.
        index: u64,
    },
    /// A member's state differs from the majority's.
    #[error("the state of node {node} differs from the majority's at log index {index}")]
    Diverged {
        /// The diverged member.
        node: NodeId,
        /// Log index of the latest checkpoint that differs.
        index: u64,
    },
    /// A sync of a member does not complete.
    #[error("the disk of node {node} hangs: a sync has been running for {} s", running.as_secs())]
    HungDisk {
        /// The member with the hung disk.
        node: NodeId,
        /// Time since the sync started.
        running: Duration,
    },
    /// The latest sync of a member is too slow for the election timeout.
    #[error("a disk sync of node {node} took {} ms, and the limit is {} ms", sync.as_millis(), limit.as_millis())]
    SlowDisk {
        /// The member with the slow disk.
        node: NodeId,
        /// Duration of the sync.
        sync: Duration,
        /// Longest sync that the election timeout supports.
        limit: Duration,
    },
    /// The network between the reporting node and a member is too slow for the election timeout.
    #[error("the round trip to node {node} takes {} ms, and the limit is {} ms", round_trip.as_millis(), limit.as_millis())]
    SlowNetwork {
        /// The distant member.
        node: NodeId,
        /// Shortest of the latest round trips.
        round_trip: Duration,
        /// Longest round trip that the election timeout supports.
        limit: Duration,
    },
}

impl Alarm {
    /// Returns true if both alarms report the same problem, possibly with different measurements.
    pub(crate) fn is_same_problem(&self, other: &Self) -> bool {
        std::mem::discriminant(self) == std::mem::discriminant(other) && self.node() == other.node()
    }

    /// Returns the member that has the problem, if it is known.
    pub fn node(&self) -> Option<NodeId> {
        match self {
            Self::DigestSplit { .. } => None,
            Self::Clock { node, .. }
            | Self::Diverged { node, .. }
            | Self::HungDisk { node, .. }
            | Self::SlowDisk { node, .. }
            | Self::SlowNetwork { node, .. } => Some(*node),
        }
    }
}

impl From<WrongClock> for Alarm {
    fn from(wrong: WrongClock) -> Self {
        Self::Clock {
            node: NodeId(wrong.node),
            offset_ms: wrong.offset_ms,
        }
    }
}

/// Status that members exchange periodically. It is not written to the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) role: Role,
    pub(crate) http: String,
    /// Current address of the peer port. A member with a wrong one in the log receives no entries, so it cannot correct that there.
    pub(crate) peer: String,
    /// The same for the other members, from their last reports. If all have moved, a node needs the address of only one.
    pub(crate) other_peers: Vec<(NodeId, String)>,
    pub(crate) revision: Revision,
    /// This node's estimate of log time, in milliseconds.
    pub(crate) log_now: u64,
    /// Wall clock in milliseconds since the Unix epoch.
    pub(crate) wall_ms: u64,
    /// Wall clock minus cluster time, in milliseconds.
    pub(crate) clock_offset_ms: i64,
    /// Wrong clocks found by this node while it leads; empty on other nodes.
    pub(crate) wrong_clocks: Vec<WrongClock>,
    pub(crate) checkpoints: crate::health::digest::Checkpoints,
    pub(crate) syncs: SyncTimes,
}
