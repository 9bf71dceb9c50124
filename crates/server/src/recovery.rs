//! Offline operations on data directories, backups and stores, for `regent cluster restore`, `recover` and `read-store`.

pub mod admin_token;
pub mod encryption;
pub mod store;

pub use regent_raft::offline::{
    FirstMember, OfflineError, Position, RecoveryCandidate, RecoveryCandidates, RestoreOptions,
    RestoredCluster, restore,
};
pub use regent_raft::{Backup, SnapshotError};
pub use regent_state::record::RecoveryKey;
pub use regent_state::{KeptTokens, Summary, revision_at};
use regent_types::TokenId;

use crate::ids;
use crate::options::MIN_TOKEN_CHARS;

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
