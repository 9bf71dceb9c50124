//! Hashes and verifies passwords with argon2id.
//!
//! One hash takes 19 MiB of memory and tens of milliseconds of CPU time. Hashes run on blocking threads, and
//! only a few run concurrently, so that a flood of logins cannot starve the rest of the node.

use std::hash::Hash;
use std::sync::{LazyLock, OnceLock};

use argon2::password_hash::{PasswordHash, SaltString};
use argon2::{Argon2, PasswordHasher, PasswordVerifier};

use super::fair_queue::FairQueue;
use crate::api::error::{ApiError, Result};

/// Concurrent hashes: half the number of cores, so that Raft keeps the others.
static QUEUE: LazyLock<FairQueue> = LazyLock::new(|| {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    FairQueue::new((cores / 2).max(1))
});
/// Length of a salt in bytes, as recommended by RFC 9106.
const SALT_BYTES: usize = 16;

/// Hashes a password with the parameters recommended by OWASP (19 MiB, two passes). Returns the PHC string.
pub(crate) async fn hash(caller: impl Hash, password: String) -> Result<String> {
    QUEUE
        .run(caller, move || {
            hashed(&password)
                .map_err(|error| ApiError::internal(format!("failed to hash the password: {error}")))
        })
        .await?
}

fn hashed(password: &str) -> Result<String, argon2::password_hash::Error> {
    let salt = SaltString::encode_b64(&rand::random::<[u8; SALT_BYTES]>())?;
    Ok(Argon2::default()
        .hash_password(password.as_bytes(), &salt)?
        .to_string())
}

/// Returns whether the password matches the hash. Without a hash (unknown user, or user without a password) it
/// takes the same time and returns false, so that the response time does not reveal which users exist.
pub(crate) async fn verify(caller: impl Hash, password: String, hash: Option<String>) -> Result<bool> {
    QUEUE
        .run(caller, move || {
            let known = hash.is_some();
            let text = hash.unwrap_or_else(|| dummy_hash().to_owned());
            let matches = PasswordHash::new(&text).is_ok_and(|parsed| {
                Argon2::default()
                    .verify_password(password.as_bytes(), &parsed)
                    .is_ok()
            });
            matches && known
        })
        .await
}

fn dummy_hash() -> &'static str {
    static DUMMY_HASH: OnceLock<String> = OnceLock::new();
    DUMMY_HASH.get_or_init(|| hashed("dummy password").unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn password_matches_only_its_own_hash() {
        let hash = hash((), "correct horse".to_owned()).await.unwrap();
        assert!(hash.starts_with("$argon2id$"));
        assert!(
            verify((), "correct horse".to_owned(), Some(hash.clone()))
                .await
                .unwrap()
        );
        assert!(!verify((), "battery staple".to_owned(), Some(hash)).await.unwrap());
    }

    #[tokio::test]
    async fn verification_without_a_valid_hash_fails() {
        assert!(!verify((), "dummy password".to_owned(), None).await.unwrap());
        assert!(
            !verify((), "x".to_owned(), Some("not a hash".to_owned()))
                .await
                .unwrap()
        );
    }
}
