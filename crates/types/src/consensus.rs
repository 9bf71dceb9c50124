//! The terms that consensus and the rules share, because neither depends on the other. They are not part of the API.

use serde::{Deserialize, Serialize};

use crate::NodeId;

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
    /// Log time in milliseconds, set by the leader.
    pub at: u64,
}

/// Reason why an operation has no result.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EvaluationError {
    /// A record or the result has a value that the feature level of the cluster lacks.
    #[error("the operation needs a higher feature level")]
    NeedsUpgrade,
    /// A rule has a bug. Contains the name of the operation; the panic hook has reported the details.
    #[error("a rule has panicked in the operation {0}")]
    Panicked(String),
}

/// Result of the installation of a change set. It is the same on all nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub enum Installation {
    /// The state has all changes of the set.
    Installed,
    /// The set was evaluated on another state. Nothing has changed.
    Void,
}

/// The cluster's feature level is higher than this program supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the cluster is at feature level {cluster} and this program supports levels up to {supported}: use the version that \
     its nodes run, or a later one"
)]
pub struct UnsupportedLevel {
    /// Feature level of the cluster.
    pub cluster: u32,
    /// Highest feature level that this program supports.
    pub supported: u32,
}
