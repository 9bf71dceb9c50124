//! Everything that an evaluation needs besides its operation.

pub use regent_types::consensus::{Leadership, Meta};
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
