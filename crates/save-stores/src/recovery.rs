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
use regent_raft::offline::NewCluster;
pub use regent_raft::offline::{FirstMember, OfflineError, Position, RecoveryCandidate, RecoveryCandidates};
pub use regent_raft::{LogError, SnapshotError};
use regent_state::Successor;
pub use regent_state::record::RecoveryKey;
pub use regent_state::{KeptTokens, RestoreOptions, Summary, revision_at};
use regent_types::keys::Keyring;
use regent_types::{ClusterId, Revision, TokenId};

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
    let successor = Successor {
        cluster: cluster.id.clone(),
        node: founder.node,
        incarnation: cluster.incarnation(),
        peer: founder.peer.clone(),
        http: founder.http.clone(),
    };
    let state = backup.state.restored_as(&successor, terms)?;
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
