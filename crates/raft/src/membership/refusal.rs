//! Reasons why a node rejects a connection to or from a peer.

use regent_types::{NodeId, Revision};
use serde::{Deserialize, Serialize};

use super::manifest::Incarnation;

/// Reason for rejecting a peer. It is sent to the peer, whose operator usually has to act on it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub(crate) enum Refusal {
    #[error(
        "incompatible peer protocol: the peer uses version {theirs}, this node uses {ours}; upgrade the older node"
    )]
    Protocol { theirs: u8, ours: u8 },
    #[error("the cluster secrets differ: start all nodes with the same secret")]
    Secret,
    #[error("expected node {wanted} at this address, but node {found} answered: check the peer addresses")]
    WrongNode { wanted: NodeId, found: NodeId },
    #[error(
        "node {here} was started with the members {ours}, but node {there} with {theirs}: start both with the \
         same list"
    )]
    Members {
        here: NodeId,
        ours: String,
        there: NodeId,
        theirs: String,
    },
    #[error("the two nodes belong to different clusters: {theirs} and {ours}")]
    Cluster { theirs: String, ours: String },
    /// The peer uses a new data folder under the id of an existing member.
    #[error(
        "the data of node {node} is gone: cluster {cluster} expects data folder {known}, but the node uses {given}. A \
         node that lost its votes must not return under its old id. Mount the folder again, or start this machine \
         with an empty folder under a node id that was never used, and add it to the cluster"
    )]
    DataLost {
        node: NodeId,
        cluster: String,
        known: Incarnation,
        given: Incarnation,
    },
    #[error("the cluster is not formed yet")]
    ClusterNotFormed,
    #[error("node {node} is not a member of cluster {cluster} at revision {at}")]
    NotAMember {
        node: NodeId,
        cluster: String,
        at: Revision,
    },
    #[error(
        "expected a certificate of node {claimed}, but the peer has one of node {certified}: start each node with its \
         own certificate and key"
    )]
    Certificate { claimed: NodeId, certified: NodeId },
}

impl Refusal {
    /// Returns true if a later attempt can succeed without operator action.
    pub(crate) fn is_temporary(&self) -> bool {
        matches!(self, Self::ClusterNotFormed)
    }

    /// Returns true if node `me`, which joined at revision `joined`, can never become a member again and must
    /// stop. A peer that has not applied the admission of this node yet cannot decide this.
    pub(crate) fn is_permanent_for(&self, me: NodeId, joined: Revision) -> bool {
        match self {
            Self::DataLost { node, .. } => *node == me,
            Self::NotAMember { node, at, .. } => *node == me && *at >= joined,
            Self::Protocol { .. }
            | Self::Secret
            | Self::WrongNode { .. }
            | Self::Members { .. }
            | Self::Cluster { .. }
            | Self::ClusterNotFormed
            | Self::Certificate { .. } => false,
        }
    }
}
