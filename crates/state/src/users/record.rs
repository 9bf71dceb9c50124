//! Users, their roles and quotas.

use serde::{Deserialize, Serialize};

use regent_types::{Revision, UserId, UserName};

use crate::store::optional::optional_fields;
use crate::store::record::Record;
use crate::time::{Correct, Correction, Timestamp};
use crate::usage::Usage;

/// A user.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// Unique name.
    pub name: UserName,
    /// Unique id. Unlike the name, it is never reused after the user was deleted.
    pub id: UserId,
    /// Password hash in PHC format. `None` if the user can only authenticate with tokens.
    pub password_hash: Option<String>,
    /// Role.
    pub role: Role,
    /// Maximum of the resources that the user's sessions may use.
    pub quota: Quota,
    /// Resources that the user's sessions use.
    pub used: Usage,
    /// Time of creation.
    pub created_at: Timestamp,
    /// Revision of the last change.
    pub changed: Revision,
    /// Optional fields.
    pub optional: UserFields,
}

impl Record for User {
    type Key = UserName;

    fn key(&self) -> UserName {
        self.name.clone()
    }

    fn subject(&self) -> String {
        self.name.to_string()
    }

    fn stamp(&mut self, old: Option<&Self>, revision: Revision, _: Timestamp) {
        self.changed = revision;
        self.used = old.map(|old| old.used).unwrap_or_default();
    }
}

impl Correct for User {
    fn correct(&mut self, correction: Correction) {
        self.created_at.correct(correction);
        self.optional.correct(correction);
    }
}

optional_fields! {
    /// Optional fields of a user.
    UserFields {}
}

/// Role of a caller, in ascending order of rights.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Role {
    /// May act for its own agent id.
    Agent,
    /// May manage its own sessions and leases.
    User,
    /// May manage all sessions, agents, commands and templates.
    Operator,
    /// May do everything.
    Admin,
}

impl Role {
    /// Returns the name of the role in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Agent => "agent",
            Self::User => "user",
            Self::Operator => "operator",
            Self::Admin => "admin",
        }
    }
}

/// Maximum of the resources that a user's sessions may use. `None` means unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Quota {
    /// Number of sessions.
    pub sessions: Option<u32>,
    /// CPU in thousandths of a core.
    pub cpu: Option<u64>,
    /// Memory in bytes.
    pub memory: Option<u64>,
}
