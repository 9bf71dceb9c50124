//! Operations on data folders while no node uses them: restore a backup, or recover a cluster that lost its
//! quorum.
//!
//! Both create a new data folder for a new cluster with one member (see [`new_cluster`]). The folder contains
//! a snapshot of the old cluster's state, adapted by `regent_state::State::restored_as`. The new cluster has
//! its own id, so it rejects nodes of the old cluster. [`recovery`] reads the old data folders without
//! modifying them.

mod error;
mod new_cluster;
mod recovery;
#[cfg(test)]
mod tests;

pub use self::error::OfflineError;
pub use self::new_cluster::{FirstMember, RestoreOptions, RestoredCluster};
pub use self::recovery::{Position, RecoveryCandidate, RecoveryCandidates};
use crate::backup::Backup;

/// Creates a new cluster with one member from a backup.
///
/// # Errors
/// The target folder is not empty, or a file operation failed. No new folder is
/// created.
pub async fn restore(
    backup: &Backup,
    founder: &FirstMember,
    terms: &RestoreOptions,
) -> Result<RestoredCluster, OfflineError> {
    new_cluster::check_target(&founder.data)?;
    new_cluster::create(founder, terms, &backup.state, backup.meta.last_log_id, 0).await
}
