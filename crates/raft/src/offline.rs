//! Operations on data folders while no node uses them: restore a backup, or recover a cluster that lost its
//! quorum.
//!
//! Both create a new data folder for a new cluster with one member (see [`new_cluster`]). The folder contains
//! a snapshot of the old cluster's state, which the caller has adapted. The new cluster has
//! its own id, so it rejects nodes of the old cluster. [`recovery`] reads the old data folders without
//! modifying them.

mod error;
mod new_cluster;
mod recovery;
#[cfg(test)]
mod tests;

pub use self::error::OfflineError;
pub use self::new_cluster::{FirstMember, NewCluster};
pub use self::recovery::{Position, RecoveryCandidate, RecoveryCandidates};
