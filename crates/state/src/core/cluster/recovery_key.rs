//! The one secret that opens the backups of a cluster and everything in its stores (decision 0049).
//!
//! Each rotation appends a *part*. The newest part encrypts everything new, and the others still open what they have encrypted.
//! As text, the key is an identity file of `age`, with a comment before each later part:
//!
//! ```text
//! AGE-SECRET-KEY-PQ-1...
//! # since revision 5120
//! AGE-SECRET-KEY-PQ-1...
//! ```
//!
//! Invariant: the password of a repository follows from this key and the name of its folder, so no other record is needed.

use hkdf::Hkdf;
use regent_types::id::FileHash;
use regent_types::{RepositoryId, Revision};
use serde::{Deserialize, Serialize};
use sha2::Sha256;

/// Beginning of the line before a later part.
const SINCE: &str = "# since revision ";

/// A recovery key. `Debug` hides it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryKey {
    /// The part that was created with the keyring or the first store.
    pub first: KeyPart,
    /// The revision and the part of each rotation, oldest first.
    pub later: Vec<(Revision, KeyPart)>,
}

/// An identity of `age`, as text. `Debug` hides it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[debug("...")]
pub struct KeyPart(pub String);

impl RecoveryKey {
    /// Returns a key that was never rotated.
    pub fn new(identity: String) -> Self {
        Self {
            first: KeyPart(identity),
            later: Vec::new(),
        }
    }

    /// Parses the output of [`RecoveryKey::to_text`], without checking the identities. Line breaks may have become spaces, as in
    /// the password field of a password manager.
    pub fn from_text(text: &str) -> Option<Self> {
        let mut parts = text.split(SINCE);
        let mut key = Self::new(parts.next()?.trim().to_ascii_uppercase());
        for part in parts {
            let (revision, identity) = part.split_at(part.find(|c: char| !c.is_ascii_digit())?);
            key.later.push((
                revision.parse().ok()?,
                KeyPart(identity.trim().to_ascii_uppercase()),
            ));
        }
        Some(key)
    }

    /// Returns the text that an operator keeps.
    pub fn to_text(&self) -> String {
        let mut lines = vec![self.first.0.clone()];
        for (revision, part) in &self.later {
            lines.push(format!("{SINCE}{revision}"));
            lines.push(part.0.clone());
        }
        lines.join("\n")
    }

    /// Returns all parts, newest first.
    pub fn parts(&self) -> impl Iterator<Item = &KeyPart> {
        self.later.iter().rev().map(|(_, part)| part).chain([&self.first])
    }

    /// Returns the part that encrypts new data.
    pub fn newest(&self) -> &KeyPart {
        self.later.last().map_or(&self.first, |(_, part)| part)
    }

    /// Returns true if this is the other key, or the result of its rotations.
    pub fn includes(&self, other: &Self) -> bool {
        self.first == other.first && self.later.starts_with(&other.later)
    }

    /// Returns the password of a repository: 64 hexadecimal digits.
    pub fn password(&self, repository: &RepositoryId) -> String {
        let key = self
            .part_of(repository)
            .derive(&format!("password {}", repository.series()));
        FileHash::from(key).to_string()
    }

    /// Returns the part that was the newest when the series of a repository began.
    pub(crate) fn part_of(&self, repository: &RepositoryId) -> &KeyPart {
        let began = repository
            .series()
            .rsplit('-')
            .next()
            .and_then(|first| first.parse().ok());
        let began: Revision = began.unwrap_or_default();
        let rotation = self.later.iter().rfind(|(since, _)| *since <= began);
        rotation.map_or(&self.first, |(_, part)| part)
    }
}

impl KeyPart {
    /// Derives a key for one purpose, with HKDF-SHA256 (RFC 5869) and no salt.
    pub fn derive(&self, purpose: &str) -> [u8; 32] {
        let mut key = [0; 32];
        let expanded = Hkdf::<Sha256>::new(None, self.0.as_bytes()).expand(purpose.as_bytes(), &mut key);
        expanded.expect("HKDF yields far more than 32 bytes");
        key
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// From `openssl kdf -keylen 32 -kdfopt digest:SHA256 -kdfopt key:KEY -kdfopt 'info:password 15-20' HKDF`.
    #[test]
    fn password_never_changes_between_versions() {
        let password = RecoveryKey::new("KEY".to_owned()).password(&"15-20-31-cluster".parse().unwrap());
        assert_eq!(
            password,
            "76414e59ca952e7f13a2453ab32c7a0dc59973ecf052ea7b5a1b511c54c215d5"
        );
    }

    #[test]
    fn rotation_changes_only_the_passwords_of_later_series() {
        let old = RecoveryKey::new("OLD".to_owned());
        let new = RecoveryKey::from_text("OLD # since revision 30 NEW").unwrap();
        assert_eq!(RecoveryKey::from_text(&new.to_text()).unwrap(), new);
        assert!(new.includes(&old) && !old.includes(&new));

        let earlier = "15-20-20-cluster".parse().unwrap();
        let later = "15-31-31-cluster".parse().unwrap();
        assert_eq!(new.password(&earlier), old.password(&earlier));
        assert_ne!(new.password(&later), old.password(&later));
    }
}
