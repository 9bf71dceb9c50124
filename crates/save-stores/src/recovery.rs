//! Offline operations on data directories, backups and stores, for `regent cluster restore`, `recover` and `read-store`.

pub mod admin_token;
pub mod encryption;
pub mod store;

use std::path::Path;
use std::sync::Arc;

use regent_node::ids;
use regent_node::options::MIN_TOKEN_CHARS;
pub use regent_node::replica::Backup;
use regent_node::replica::Replica;
pub use regent_raft::SnapshotError;
use regent_raft::offline::NewCluster;
pub use regent_raft::offline::{FirstMember, OfflineError, Position, RecoveryCandidate, RecoveryCandidates};
use regent_state::RestorePlan;
pub use regent_state::record::RecoveryKey;
pub use regent_state::{KeptTokens, Summary, revision_at};
use regent_types::keys::Keyring;
use regent_types::{ClusterId, Revision, TokenId};

/// Options for restoring a state into a new cluster.
#[derive(Debug, Clone)]
pub struct RestoreOptions {
    /// Current wall clock in milliseconds since the Unix epoch.
    pub at: u64,
    /// Revisions of the new cluster start above this one. Needed only after a restore with a clock that was
    /// ahead.
    pub above: Revision,
    /// API tokens that stay valid.
    pub kept_tokens: KeptTokens,
    /// True for a backup, whose accounts an admin must confirm.
    pub is_backup: bool,
    /// The operator confirms that no process acts on a lease of the old cluster. New leases can then be
    /// granted without waiting.
    pub old_cluster_is_dead: bool,
    /// Token of a new administrator: its id and the SHA-256 hash of its secret.
    pub admin_token: Option<(TokenId, [u8; 32])>,
    /// Recovery key that the operator has passed. Used if the state is from before the first store.
    pub recovery_key: Option<RecoveryKey>,
}

/// A new cluster that was created by a restore or a recovery.
#[derive(Debug, Clone)]
pub struct RestoredCluster {
    /// Id of the new cluster.
    pub cluster: ClusterId,
    /// Id of the cluster that the state comes from.
    pub former: ClusterId,
    /// First revision of the new cluster.
    pub revision: Revision,
    /// Summary of the restored state.
    pub content: Summary,
    /// The CA, if the nodes issue their own certificates. The new node needs it before it can start.
    pub keyring: Option<Keyring>,
}

/// Reason why no cluster was created.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The state cannot be restored into a new cluster.
    #[error(transparent)]
    State(#[from] regent_state::RestoreError),
    /// The folder of the new cluster cannot be written.
    #[error(transparent)]
    Folder(#[from] OfflineError),
}

/// Creates a new cluster with one member from a backup, or from the state of surviving nodes.
pub async fn restore(
    backup: &Backup,
    founder: &FirstMember,
    terms: &RestoreOptions,
) -> Result<RestoredCluster, RestoreError> {
    let cluster = NewCluster::plan(founder)?;
    let state = backup.state.restored_as(&RestorePlan {
        cluster: cluster.id.clone(),
        node: founder.node,
        incarnation: cluster.incarnation(),
        peer: founder.peer.clone(),
        http: founder.http.clone(),
        at: terms.at,
        above: terms.above,
        kept_tokens: terms.kept_tokens,
        is_backup: terms.is_backup,
        old_cluster_is_dead: terms.old_cluster_is_dead,
        admin_token: terms.admin_token.clone(),
        recovery_key: terms.recovery_key.clone(),
    })?;
    cluster.create(Arc::new(Replica(state.clone())), backup).await?;

    let restored = state.restored().expect("the state was just restored");
    Ok(RestoredCluster {
        cluster: cluster.id,
        former: restored.from[0].clone(),
        revision: restored.revision,
        content: state.summary(),
        keyring: state.keyring().cloned(),
    })
}

/// Reads the data folder of a stopped node. Temporarily copies it to `scratch`.
pub async fn inspect(data: &Path, scratch: &Path) -> Result<RecoveryCandidate, OfflineError> {
    RecoveryCandidate::inspect(data, scratch, Arc::new(Replica::default())).await
}

/// Returns an id and the hash for a token that the caller has chosen.
///
/// # Errors
/// The token is too short.
pub fn hash_token(secret: &str) -> Result<(TokenId, [u8; 32]), String> {
    if secret.trim().len() < MIN_TOKEN_CHARS {
        return Err(format!(
            "the bootstrap token must have at least {MIN_TOKEN_CHARS} characters"
        ));
    }
    Ok((ids::token_id(), ids::secret_hash(secret.trim())))
}

/// Returns the wall-clock time in milliseconds since the Unix epoch.
pub fn wall_ms() -> u64 {
    regent_raft::time::system::wall_ms()
}
