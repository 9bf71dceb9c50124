//! The one secret that opens the backups of a cluster and everything in its stores (decision 0049).
//!
//! Invariant: the password of a repository follows from this key and the name of its folder, so no other record is needed.

use std::fmt;

use hkdf::Hkdf;
use regent_types::RepositoryId;
use regent_types::id::FileHash;
use serde::{Deserialize, Serialize};
use sha2::Sha256;

/// An identity of `age`, as text. `Debug` hides it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryKey(pub String);

impl RecoveryKey {
    /// Derives a key for one purpose, with HKDF-SHA256 (RFC 5869) and no salt.
    pub fn derive(&self, purpose: &str) -> [u8; 32] {
        let mut key = [0; 32];
        let expanded = Hkdf::<Sha256>::new(None, self.0.as_bytes()).expand(purpose.as_bytes(), &mut key);
        expanded.expect("HKDF yields far more than 32 bytes");
        key
    }

    /// Returns the password of a repository: 64 hexadecimal digits.
    pub fn password(&self, repository: &RepositoryId) -> String {
        let key = self.derive(&format!("password {}", repository.series()));
        FileHash::from(key).to_string()
    }
}

impl fmt::Debug for RecoveryKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("...")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// From `openssl kdf -keylen 32 -kdfopt digest:SHA256 -kdfopt key:KEY -kdfopt 'info:password 15-20' HKDF`.
    #[test]
    fn password_never_changes_between_versions() {
        let password = RecoveryKey("KEY".to_owned()).password(&"15-20-31-cluster".parse().unwrap());
        assert_eq!(
            password,
            "76414e59ca952e7f13a2453ab32c7a0dc59973ecf052ea7b5a1b511c54c215d5"
        );
    }
}
