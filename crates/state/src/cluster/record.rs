//! Records about the cluster as a whole. Each of these tables has at most one row.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use regent_types::{ClusterId, HomeId, Revision, StoreId};

pub use super::recovery_key::RecoveryKey;
use crate::store::optional::optional_fields;
use crate::store::record::Record;
use crate::time::{Correct, Correction, Deadline, Timestamp};

/// Identity of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    /// Unique id. A restore creates a new one.
    pub id: ClusterId,
    /// Highest feature level that operations may use.
    pub feature_level: u32,
    /// Created with the first store, and kept by each restore.
    pub recovery_key: Option<RecoveryKey>,
    /// True once an admin has asked for that key.
    pub is_key_fetched: bool,
    /// Optional fields.
    pub optional: ClusterFields,
}

optional_fields! {
    /// Optional fields of [`Cluster`].
    ClusterFields {}
}

impl Record for Cluster {
    type Key = ();

    fn key(&self) {}

    fn subject(&self) -> String {
        self.id.to_string()
    }
}

impl Correct for Cluster {}

/// Origin of a restored or recovered cluster. Only the latest restore is recorded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restored {
    /// Id of the new cluster.
    pub cluster: ClusterId,
    /// Ids of its former clusters, newest first. Agents of a former cluster may connect to the new one.
    pub from: Vec<ClusterId>,
    /// Time of the restore.
    pub at: Timestamp,
    /// Revision of the restore. All revisions of former clusters are lower.
    pub revision: Revision,
    /// Last revision of the state from which it was restored.
    pub state_revision: Revision,
    /// No lease is granted before this time. `None` if the operator confirmed that the old cluster is dead.
    pub no_lease_before: Option<Deadline>,
    /// Last state whose homes the restored one includes. Only later manifests are adopted.
    pub base: StateVersion,
    /// Stores that may have newer saves than the state, each with its last known place. Homes wait for them.
    pub awaited_stores: BTreeMap<StoreId, String>,
    /// Stores that were read or given up.
    pub finished_stores: BTreeSet<StoreId>,
    /// Homes from before the restore that were deleted since. No manifest brings them back.
    pub deleted_homes: BTreeSet<HomeId>,
    /// Optional fields.
    pub optional: RestoredFields,
}

optional_fields! {
    /// Optional fields of [`Restored`].
    RestoredFields {}
}

impl Record for Restored {
    type Key = ();

    fn key(&self) {}

    fn subject(&self) -> String {
        self.cluster.to_string()
    }
}

impl Correct for Restored {
    fn correct(&mut self, correction: Correction) {
        self.at.correct(correction);
        self.no_lease_before.correct(correction);
        self.optional.correct(correction);
    }
}

/// The state of a cluster at one revision. A restored cluster has higher revisions than all earlier ones.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names and types say everything")]
pub struct StateVersion {
    pub cluster: ClusterId,
    pub revision: Revision,
}

optional_fields! {
    /// Optional fields of the header of a snapshot.
    HeaderFields {}
}
