//! Cluster that a data folder belongs to.
//!
//! A node that was restored from an old backup, or that belongs to another cluster, must not stop this
//! agent's sessions. Invariant: a data folder changes to another cluster only if both descend from the same
//! first cluster by restores or recoveries, and the revision base never decreases. After such a change, the agent
//! rejects the old cluster, even if it is still running.

use std::io;
use std::path::{Path, PathBuf};

use regent_types::ClusterId;
use regent_types::frame::Welcome;
use serde::{Deserialize, Serialize};

use regent_linux::files;

/// Identity of the cluster that a data folder belongs to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClusterIdentity {
    /// Current cluster id.
    pub cluster_id: ClusterId,
    /// Highest revision base seen. Each restore of the cluster raises it.
    pub base: u64,
    /// Id of the first cluster in the chain of restores. `None` if it is the current one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<ClusterId>,
}

impl ClusterIdentity {
    /// Returns the id of the first cluster in the chain of restores. Sessions are labelled with it, so it
    /// must survive a restore.
    pub fn origin(&self) -> &ClusterId {
        self.origin.as_ref().unwrap_or(&self.cluster_id)
    }
}

/// Result of comparing a node's cluster with the data folder's.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ClusterCheck {
    /// The node belongs to the known cluster.
    Accepted,
    /// The node is accepted once this identity is saved.
    AcceptedIfSaved(ClusterIdentity),
    /// The node has an older revision base than this one.
    OlderBase(u64),
    /// The data folder belongs to this other cluster.
    OtherCluster(ClusterId),
}

/// Compares the cluster in a node's `welcome` with the data folder's.
pub(crate) fn check_cluster(ours: Option<&ClusterIdentity>, welcome: &Welcome) -> ClusterCheck {
    let found = ClusterIdentity {
        cluster_id: welcome.cluster_id.clone(),
        base: welcome.base,
        origin: welcome.former_cluster_ids.last().cloned(),
    };
    let Some(ours) = ours else {
        return ClusterCheck::AcceptedIfSaved(found);
    };
    let is_same = ours.cluster_id == found.cluster_id;
    // A cluster that was restored from an older backup does not know the current one, only their common origin.
    if !is_same && ours.origin() != found.origin() {
        ClusterCheck::OtherCluster(ours.cluster_id.clone())
    } else if found.base > ours.base {
        ClusterCheck::AcceptedIfSaved(ClusterIdentity {
            origin: Some(ours.origin().clone()).filter(|origin| *origin != found.cluster_id),
            ..found
        })
    } else if is_same && found.base == ours.base {
        ClusterCheck::Accepted
    } else {
        ClusterCheck::OlderBase(ours.base)
    }
}

/// Returns the path of the file that records the cluster of a data folder.
pub(crate) fn cluster_file(data: &Path) -> PathBuf {
    data.join("cluster.json")
}

/// Returns the cluster id that labels the sessions of a data folder. `None` if the agent never connected.
/// Blocks.
pub fn cluster_of(data: &Path) -> io::Result<Option<ClusterId>> {
    let membership = files::read_json::<ClusterIdentity>(&cluster_file(data))?;
    Ok(membership.map(|membership| membership.origin().clone()))
}
