//! Members of the cluster.

use regent_types::{AgentId, NodeId, RepositoryId, Revision, StoreId};
use serde::{Deserialize, Serialize};

use crate::record::Disk;
use crate::store::record::Record;
use crate::time::{Correct, Correction, Deadline, Timestamp};

/// A current or former member of the cluster.
///
/// Records of removed members are kept forever, so that no node id is reused. Otherwise a node that missed the removal
/// could mistake the new node's votes for those of the old one. A record has about a hundred bytes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Node id.
    pub id: NodeId,
    /// Name of its machine, if `regent init` or `regent join` has set that up. The agent of the machine has it as its id.
    pub name: Option<AgentId>,
    /// Random name of its data directory. Another directory under the same id has lost the node's votes.
    pub incarnation: [u8; 16],
    /// `host:port` of its peer transport.
    pub peer: String,
    /// Base URL of its REST API.
    pub http: String,
    /// SHA-256 of the join token with which it joined; `None` for the founding members.
    pub admitted_by: Option<[u8; 32]>,
    /// Time at which it joined.
    pub since: Timestamp,
    /// Time at which it was removed.
    pub removed_at: Option<Timestamp>,
    /// Revision of the last change.
    pub changed: Revision,
    /// Its store for homes.
    pub store: Option<Store>,
    /// Time from which other stores replace that one. Set while it is offline.
    pub store_replaced_at: Option<Deadline>,
    /// Time until which its repositories move to other stores, because an admin is removing it.
    pub leaves_until: Option<Deadline>,
}

impl Member {
    /// Returns true unless it was removed.
    pub fn is_live(&self) -> bool {
        self.removed_at.is_none()
    }
}

impl Record for Member {
    type Key = NodeId;

    fn key(&self) -> NodeId {
        self.id
    }

    fn subject(&self) -> String {
        self.id.to_string()
    }

    fn stamp(&mut self, _: Option<&Self>, revision: Revision, _: Timestamp) {
        self.changed = revision;
    }
}

impl Correct for Member {
    fn correct(&mut self, correction: Correction) {
        self.since.correct(correction);
        self.removed_at.correct(correction);
        self.store_replaced_at.correct(correction);
        self.leaves_until.correct(correction);
    }
}

/// Store of a member. Members that share one have the same id.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Store {
    /// Random id in the root of the store. An emptied store gets a new one.
    pub id: StoreId,
    /// Folder or bucket, as `restic` writes it.
    pub location: String,
    /// Boot id of the machine with the folder; `None` for a bucket.
    pub machine: Option<String>,
    /// True if it takes no more files.
    pub is_full: bool,
    /// Disk of the folder; `None` for a bucket.
    pub disk: Option<Disk>,
    /// False until the member has seen that no file is missing. The disk may be an older one after each start.
    pub is_checked: bool,
    /// Reason why the member has not been able to serve it for some time.
    pub problem: Option<String>,
    /// Reason why the member cannot read or write all manifests.
    pub manifest_error: Option<String>,
    /// Some of its repositories that the log does not know.
    pub unknown: Vec<RepositoryId>,
}

impl Store {
    /// Returns the bytes for anything but new changes. See [`Disk::spare`].
    pub fn spare(&self) -> u64 {
        if self.is_full {
            return 0;
        }
        self.disk.map_or(u64::MAX, |disk| disk.spare())
    }
}
