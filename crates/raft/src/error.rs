//! Errors of this crate's public API.
//!
//! For a failed write, callers need to know one thing: can it still take effect? [`ProposeError::is_unknown`]
//! is the only place that decides this. The HTTP API answers such a write with 504, and a write that is safe
//! to retry with 503.

use std::path::PathBuf;

use regent_types::NodeId;

/// Reason why a write was not acknowledged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// No leader was found before the deadline. The write has no effect.
    #[error("no leader elected; reachable nodes: {}", list(reachable))]
    NoLeader {
        /// Members that this node can reach, including itself.
        reachable: Vec<NodeId>,
    },
    /// No quorum is reachable. The write has no effect.
    #[error("no quorum; reachable nodes: {}", list(reachable))]
    NoQuorum {
        /// Members that this node can reach, including itself.
        reachable: Vec<NodeId>,
    },
    /// Too many proposals are in flight, or this one has waited too long behind others. The write has no effect.
    #[error("the cluster has more writes than it can commit; retry later")]
    Busy,
    /// The encoded operation exceeds the size limit. The write has no effect.
    #[error("the operation is too large: {size} bytes encoded, the maximum is {limit}")]
    TooLarge {
        /// Size of the encoded operation in bytes.
        size: usize,
        /// Size limit in bytes.
        limit: usize,
    },
    /// The operation or its changes need a higher feature level than the cluster has. The write has no effect.
    #[error("this needs a newer version on all nodes; upgrade all nodes first{}", awaited(.0))]
    NeedsUpgrade(
        /// Members that run an older version or do not answer, if the caller has found them out.
        Vec<NodeId>,
    ),
    /// A rule has panicked in the operation with this name. The write has no effect.
    #[error(
        "the operation {0} has failed because of a bug in Regent, and has changed nothing; the log of the leader has the details"
    )]
    Panicked(String),
    /// The write was sent, but no response arrived. It may have been applied, may be applied later, or may be
    /// lost.
    #[error("the outcome of the write is unknown")]
    OutcomeUnknown,
    /// This node is stopping, has failed, has a hung disk, or has diverged from the majority. The write has no effect.
    #[error("this node does not serve requests: {0}")]
    Stopped(String),
}

impl ProposeError {
    /// Returns true if the write may have taken effect or may still do so. After any other error it never
    /// takes effect.
    pub fn is_unknown(&self) -> bool {
        matches!(self, Self::OutcomeUnknown)
    }

    /// Returns true if retrying the same call later may succeed without operator action.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::NoLeader { .. } | Self::NoQuorum { .. } | Self::Busy | Self::Stopped(_) => true,
            Self::TooLarge { .. } | Self::NeedsUpgrade(_) | Self::Panicked(_) | Self::OutcomeUnknown => false,
        }
    }
}

/// Reason why a linearizable read failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// No leader was found before the deadline. For `confirm`: this node is not the leader.
    #[error("no leader elected; reachable nodes: {}", list(reachable))]
    NoLeader {
        /// Members that this node can reach, including itself.
        reachable: Vec<NodeId>,
    },
    /// No quorum is reachable.
    #[error("no quorum; reachable nodes: {}", list(reachable))]
    NoQuorum {
        /// Members that this node can reach, including itself.
        reachable: Vec<NodeId>,
    },
    /// This node did not apply the required index before the deadline, or no read-index round finished.
    #[error("the read timed out")]
    Timeout,
    /// Too many reads are waiting.
    #[error("too many reads in flight; retry later")]
    Busy,
    /// This node is stopping, has failed, has a hung disk, or has diverged from the majority.
    #[error("this node does not serve requests: {0}")]
    Stopped(String),
}

/// Reason why this node accepts neither writes nor linearizable reads. The lists contain the reachable members.
pub(crate) enum Unavailable {
    Stopped(String),
    NoQuorum(Vec<NodeId>),
    NoLeader(Vec<NodeId>),
}

impl From<Unavailable> for ProposeError {
    fn from(reason: Unavailable) -> Self {
        match reason {
            Unavailable::Stopped(why) => Self::Stopped(why),
            Unavailable::NoQuorum(reachable) => Self::NoQuorum { reachable },
            Unavailable::NoLeader(reachable) => Self::NoLeader { reachable },
        }
    }
}

impl From<Unavailable> for ReadError {
    fn from(reason: Unavailable) -> Self {
        match reason {
            Unavailable::Stopped(why) => Self::Stopped(why),
            Unavailable::NoQuorum(reachable) => Self::NoQuorum { reachable },
            Unavailable::NoLeader(reachable) => Self::NoLeader { reachable },
        }
    }
}

/// Reason why a call to another node failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The node is not a known member.
    #[error("node {0} is not a member")]
    UnknownNode(NodeId),
    /// No connection to the node. The call was not sent.
    #[error("node {0} is not reachable")]
    Unreachable(NodeId),
    /// The call was sent, but the connection broke or the deadline passed before a response arrived.
    #[error("no response from node {0}")]
    NoAnswer(NodeId),
    /// The other node has too many calls in flight.
    #[error("the other node has too many calls in flight; retry later")]
    Busy,
    /// The body exceeds the size limit. The call was not sent.
    #[error("the call is too large: {size} bytes, the maximum is {limit}")]
    TooLarge {
        /// Size of the body in bytes.
        size: usize,
        /// Size limit in bytes.
        limit: usize,
    },
    /// The other node rejected the call with this message.
    #[error("{0}")]
    Refused(String),
}

/// Reason why a leadership transfer failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    /// Only the leader can transfer the leadership.
    #[error("this node is not the leader")]
    NotLeader,
    /// The target is unreachable or lacks log entries; without a target, that holds for all other voters.
    #[error("the new leader must be a reachable voter with all log entries")]
    NoCandidate,
    /// The target did not become leader before the deadline.
    #[error("the leadership transfer timed out")]
    Timeout,
    /// This node is stopping or has failed.
    #[error("this node does not serve requests: {0}")]
    Stopped(String),
}

/// Reason why the Raft membership was not changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// Only the leader can change the membership.
    #[error("this node is not the leader")]
    NotLeader,
    /// The change was started, but its outcome is unknown. Check the membership later.
    #[error("the membership change was started, but not completed in time")]
    Unknown,
    /// Another change ran at the same time.
    #[error("another change of the membership is in progress; try again")]
    Concurrent,
    /// The change was not started, for this reason.
    #[error("{0}")]
    Refused(String),
}

/// Reason why a node could not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The configured members do not include this node.
    #[error("node {node} is missing in the list of members ({members}): add it with its peer address")]
    NotAMember {
        /// Id of this node.
        node: NodeId,
        /// The members as configured.
        members: String,
    },
    /// The data folder belongs to another node id.
    #[error(
        "{} belongs to node {found}, but this process was started as node {given}: start it as node {found}, \
         or use another data folder for node {given}",
        data.display()
    )]
    NodeIdChanged {
        /// The data folder.
        data: PathBuf,
        /// Node id stored in the folder.
        found: NodeId,
        /// Node id that this process was started with.
        given: NodeId,
    },
    /// The log lacks entries that the node has acknowledged.
    #[error(
        "node {0} has lost entries that it had acknowledged: its data folder is an older copy, or its disk does not keep synced \
         writes. It must not vote again. Run `regent cluster remove {0}`, and add this machine with an empty data folder and a new \
         node id (`regent cluster add`)"
    )]
    RolledBack(NodeId),
    /// The peer port could not be opened.
    #[error("cannot open the peer port")]
    Listen(#[source] std::io::Error),
    /// The log could not be opened or is damaged.
    #[error("cannot open the log")]
    Storage(#[from] crate::log::LogError),
    /// No usable snapshot exists, and the log does not contain the missing entries.
    #[error("cannot read the snapshots")]
    Snapshots(#[from] crate::snapshot::SnapshotError),
    /// Timeouts or snapshot settings are inconsistent.
    #[error("the settings are inconsistent: {0}")]
    Config(String),
    /// openraft failed to start.
    #[error("openraft failed to start: {0}")]
    Raft(String),
}

fn awaited(nodes: &[NodeId]) -> String {
    if nodes.is_empty() {
        return String::new();
    }
    format!("; these run an older version or are down: {}", list(nodes))
}

fn list(nodes: &[NodeId]) -> String {
    if nodes.is_empty() {
        return "none".to_owned();
    }
    let names: Vec<String> = nodes.iter().map(|node| format!("node {node}")).collect();
    names.join(", ")
}
