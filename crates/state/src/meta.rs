//! Everything that an evaluation needs besides its operation.

use regent_types::{NodeId, TokenId};
use serde::{Deserialize, Serialize};

/// Caller of an operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Caller {
    /// A user or agent, authenticated by an API token.
    Token(TokenId),
    /// A node of the cluster: a gateway, a reconciler, or the bootstrap. Never set from external input.
    Node(NodeId),
}

/// Idempotency key of a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Idempotency {
    /// Hash of principal, route and the caller's key.
    pub key: [u8; 16],
    /// Hash of the body. The same key with another body is rejected.
    pub body: [u8; 16],
}

/// Identifies one leadership of the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Leadership {
    /// Raft term.
    pub term: u64,
    /// Leader of that term.
    pub node: NodeId,
}

/// Circumstances of an evaluation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Meta {
    /// Leadership that evaluates the operation.
    pub leadership: Leadership,
    /// Log time in milliseconds, set by the leader; see [`crate::State::log_time`].
    pub at: u64,
}
