//! The record of a secret.

use std::collections::BTreeMap;

use regent_types::{Revision, SecretName, UserId, UserName};
use serde::{Deserialize, Serialize};

use crate::store::record::Record;
use crate::time::{Correct, Correction, Timestamp};

/// A value that sessions get as a variable, and that no response contains.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret {
    /// Owner and name.
    pub key: SecretKey,
    /// Empty in events and results.
    pub value: SecretValue,
    /// Time of the last change.
    pub updated_at: Timestamp,
    /// Revision of the last change.
    pub changed: Revision,
}

/// Identifies a secret. Each owner has its own names.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names say everything")]
pub struct SecretKey {
    pub owner: SecretOwner,
    pub name: SecretName,
}

/// Decides which sessions can get a secret.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SecretOwner {
    /// Only templates refer to it. Operators keep it.
    Templates,
    /// Only the sessions of this user refer to it. A later user of the same name has another id.
    User(UserId, UserName),
}

/// The value of a secret. `Debug` hides it.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[debug("SecretValue(..)")]
pub struct SecretValue(pub String);

/// Names of secrets, by the variable that gets each value.
pub type SecretReferences = BTreeMap<String, SecretName>;

impl Secret {
    pub(crate) fn without_value(&self) -> Self {
        Self {
            value: SecretValue::default(),
            ..self.clone()
        }
    }
}

impl SecretOwner {
    /// Returns the key of its secret with this name.
    pub fn key(&self, name: &SecretName) -> SecretKey {
        SecretKey {
            owner: self.clone(),
            name: name.clone(),
        }
    }
}

impl Record for Secret {
    type Key = SecretKey;

    fn key(&self) -> SecretKey {
        self.key.clone()
    }

    fn subject(&self) -> String {
        match &self.key.owner {
            SecretOwner::Templates => self.key.name.to_string(),
            SecretOwner::User(_, user) => format!("{user}/{}", self.key.name),
        }
    }

    fn stamp(&mut self, _: Option<&Self>, revision: Revision, now: Timestamp) {
        self.changed = revision;
        self.updated_at = now;
    }
}

impl Correct for Secret {
    fn correct(&mut self, correction: Correction) {
        self.updated_at.correct(correction);
    }
}
