//! Hashes and verifies passwords with argon2id.
//!
//! One hash takes 19 MiB of memory and tens of milliseconds of CPU time. Hashes run on blocking threads, and
//! only a few run concurrently, so that a flood of logins cannot starve the rest of the node.

use std::hash::Hash;
use std::sync::{LazyLock, OnceLock};

use argon2::password_hash::Error;
use argon2::password_hash::phc::{Output, PasswordHash, Salt};
use argon2::{ARGON2ID_IDENT, Argon2, Block, Params, Version};

use super::fair_queue::FairQueue;
use crate::api::error::{ApiError, Result};

/// Concurrent hashes: half the number of cores, so that Raft keeps the others.
static QUEUE: LazyLock<FairQueue> = LazyLock::new(|| {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    FairQueue::new((cores / 2).max(1))
});
/// Length of a salt in bytes, as recommended by RFC 9106.
const SALT_BYTES: usize = 16;
/// Address space for one hash: 32 MiB, the size from which glibc always returns memory to the system. It neither returns nor
/// reuses a smaller aligned allocation, so a node would grow with each login.
const RESERVED_BLOCKS: usize = (32 << 20) / Block::SIZE;

/// Hashes a password with the parameters recommended by OWASP (19 MiB, two passes). Returns the PHC string.
pub async fn hash(caller: impl Hash, password: String) -> Result<String> {
    QUEUE
        .run(caller, move || {
            hashed(&password)
                .map_err(|error| ApiError::internal(format!("failed to hash the password: {error}")))
        })
        .await?
}

fn hashed(password: &str) -> Result<String, Error> {
    let mut hash = PasswordHash {
        algorithm: ARGON2ID_IDENT,
        version: Some(Version::default().into()),
        params: Params::DEFAULT.try_into()?,
        salt: Some(Salt::new(&rand::random::<[u8; SALT_BYTES]>())?),
        hash: None,
    };
    hash.hash = Some(derive(password, &hash)?);
    Ok(hash.to_string())
}

/// Runs argon2id with the salt and the parameters of `hash`.
fn derive(password: &str, hash: &PasswordHash) -> Result<Output, Error> {
    let params = Params::try_from(hash)?;
    let salt = hash.salt.ok_or(Error::SaltInvalid)?;
    let mut memory = Vec::with_capacity(RESERVED_BLOCKS);
    memory.resize(params.block_count(), Block::default());

    let mut output = [0; Params::DEFAULT_OUTPUT_LEN];
    Argon2::from(params).hash_password_into_with_memory(
        password.as_bytes(),
        &salt,
        &mut output,
        &mut memory[..],
    )?;
    Ok(Output::new(&output)?)
}

/// Returns whether the password matches the hash. Without a hash (unknown user, or user without a password) it
/// takes the same time and returns false, so that the response time does not reveal which users exist.
pub async fn verify(caller: impl Hash, password: String, hash: Option<String>) -> Result<bool> {
    QUEUE
        .run(caller, move || {
            let known = hash.is_some();
            let text = hash.unwrap_or_else(|| dummy_hash().to_owned());
            // Outputs are compared in constant time.
            let matches = PasswordHash::new(&text).is_ok_and(|parsed| {
                derive(&password, &parsed).is_ok_and(|output| Some(output) == parsed.hash)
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

    #[tokio::test]
    async fn hashes_agree_with_those_of_the_library() {
        use argon2::{PasswordHasher as _, PasswordVerifier as _};

        let ours = hashed("secret").unwrap();
        let parsed = PasswordHash::new(&ours).unwrap();
        Argon2::default().verify_password(b"secret", &parsed).unwrap();

        let cheaper = Argon2::from(Params::new(64, 1, 1, None).unwrap());
        let theirs = cheaper
            .hash_password_with_salt(b"secret", &parsed.salt.unwrap())
            .unwrap()
            .to_string();
        assert!(verify((), "secret".into(), Some(theirs.clone())).await.unwrap());
        assert!(!verify((), "other".into(), Some(theirs)).await.unwrap());
    }
}
