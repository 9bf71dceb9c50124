//! The cluster manifest and the identity record, which every node stores in its data folder.
//!
//! The manifest names the cluster and its initial members with the ids of their data folders. All initial
//! members store it before openraft starts for the first time. A node that joins later stores a manifest with
//! the members at that time.

use std::collections::BTreeMap;
use std::fmt;

use regent_types::NodeId;
use serde::{Deserialize, Serialize};

use crate::codec;
use crate::config::Member;

/// Version of the stored [`IdentityRecord`].
const RECORD_VERSION: u8 = 1;
/// Start of the identity record. Builds before the first release lack it; their other records had the version 1, too.
const MAGIC: &[u8] = b"RGNT";

/// Random id of a data folder, created when the folder is first used.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[debug("{self}")]
pub(crate) struct Incarnation(pub(crate) [u8; 16]);

impl Incarnation {
    pub(crate) fn random() -> Self {
        Self(rand::random())
    }
}

impl fmt::Display for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The first four bytes are enough to tell data folders apart in messages.
        f.write_str(&hex::encode(&self.0[..4]))
    }
}

/// A member in the cluster manifest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ManifestMember {
    pub(crate) incarnation: Incarnation,
    pub(crate) member: Member,
}

/// Id and initial members of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClusterManifest {
    pub(crate) cluster: String,
    pub(crate) members: BTreeMap<u64, ManifestMember>,
}

/// Identity of a node, sent to a peer while the cluster is formed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct IdentityReply {
    pub(crate) incarnation: Incarnation,
    pub(crate) member: Member,
    /// `None` if the node does not belong to a cluster yet.
    pub(crate) manifest: Option<ClusterManifest>,
}

/// Identity of a node, stored durably in its data folder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct IdentityRecord {
    pub(crate) node: u64,
    pub(crate) incarnation: Incarnation,
    pub(crate) manifest: Option<ClusterManifest>,
    /// Revision at which an existing cluster admitted the node; `None` for initial members.
    pub(crate) joined: Option<u64>,
}

impl IdentityRecord {
    /// Creates the record of a new data folder.
    pub(crate) fn new(node: NodeId) -> Self {
        Self {
            node: node.0,
            incarnation: Incarnation::random(),
            manifest: None,
            joined: None,
        }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        [MAGIC, &codec::encode(RECORD_VERSION, self)].concat()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, codec::CodecError> {
        let bytes = bytes.strip_prefix(MAGIC).ok_or(codec::CodecError::Unreleased)?;
        codec::decode(RECORD_VERSION, bytes)
    }
}

/// Returns a new cluster id: 16 random hexadecimal digits.
pub(crate) fn new_cluster_id() -> String {
    format!("{:016x}", rand::random::<u64>())
}
