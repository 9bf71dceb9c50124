//! Users, their roles and quotas.

use std::collections::{BTreeMap, BTreeSet};

use regent_types::{ProviderName, Revision, UserId, UserName};
use serde::{Deserialize, Serialize};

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
    /// Groups. Those from an identity provider are named `PROVIDER:GROUP`; other names contain no colon.
    pub groups: BTreeSet<String>,
    /// Maximum of the resources that the user's sessions may use.
    pub quota: Quota,
    /// Resources that the user's sessions use.
    pub used: Usage,
    /// Time of creation.
    pub created_at: Timestamp,
    /// Revision of the last change.
    pub changed: Revision,
    /// Account at an identity provider. Such a user has no password, and each sign-in sets its role and groups.
    pub account: Option<ProviderAccount>,
}

impl User {
    /// Returns the role that the user would have if no admin had lowered it.
    pub(crate) fn granted_role(&self) -> Role {
        let account = self.account.as_ref();
        account
            .and_then(|account| account.granted_role)
            .unwrap_or(self.role)
    }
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
        self.used = old.map_or_default(|old| old.used);
    }
}

impl Correct for User {
    fn correct(&mut self, correction: Correction) {
        self.created_at.correct(correction);
    }
}

/// Account of a user at an identity provider.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ProviderAccount {
    /// Provider through which the user signs in.
    pub provider: ProviderName,
    /// Value of the claim `iss`.
    pub issuer: String,
    /// Value of the claim `sub`. If it is empty, the next account that claims the same name gets the user.
    pub subject: String,
    /// Value of the provider's `userClaim` at the last sign-in.
    pub claimed_name: Option<String>,
    /// Name of the person. Neither unique nor verified.
    pub display_name: Option<String>,
    /// Quota of the rule that matched last. The user follows it while it has no other quota.
    pub quota: Option<Quota>,
    /// [Rules](crate::record::IdentityProvider::rules) under which the user has got its tokens. `None` while it is signed out.
    pub rules: Option<Vec<u64>>,
    /// Role of the rule that matched last.
    pub granted_role: Option<Role>,
    /// Highest role that an admin allows.
    pub max_role: Option<Role>,
    /// True once the claimed name has changed. Its user may have chosen that of another person.
    pub is_renamed: bool,
}

impl ProviderAccount {
    /// Returns an account that has never signed in.
    pub fn new(provider: ProviderName, issuer: String, subject: String) -> Self {
        Self {
            provider,
            issuer,
            subject,
            claimed_name: None,
            display_name: None,
            quota: None,
            rules: None,
            granted_role: None,
            max_role: None,
            is_renamed: false,
        }
    }

    /// Returns the text by which accounts are linked by name. Unicode's rules of case would admit look-alikes.
    pub(crate) fn link_name(&self) -> Option<String> {
        self.claimed_name.as_deref().map(str::to_ascii_lowercase)
    }
}

/// Role of a caller, in ascending order of rights.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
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
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct Quota {
    /// Number of sessions.
    pub sessions: Option<u32>,
    /// CPU in thousandths of a core.
    pub cpu: Option<u64>,
    /// Memory in bytes.
    pub memory: Option<u64>,
    /// Disk space in bytes.
    pub disk: Option<u64>,
    /// Number of GPUs.
    pub gpu: Option<u32>,
}

/// Users and groups that have access to a record.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Audience {
    /// Users, with their ids at the time when they were listed. `None` if there was no such user yet.
    pub users: BTreeMap<UserName, Option<UserId>>,
    /// Groups.
    pub groups: BTreeSet<String>,
}

impl Audience {
    /// Returns an audience for the arguments of an operation. Its handler adds the ids.
    pub fn new(users: impl IntoIterator<Item = UserName>, groups: impl IntoIterator<Item = String>) -> Self {
        Self {
            users: users.into_iter().map(|name| (name, None)).collect(),
            groups: groups.into_iter().collect(),
        }
    }

    /// Returns `None` if it lists no user and no group.
    pub fn non_empty(self) -> Option<Self> {
        (!self.users.is_empty() || !self.groups.is_empty()).then_some(self)
    }

    /// Returns true if it lists the user or one of the user's groups.
    pub(crate) fn contains(&self, user: &User) -> bool {
        let listed = self.users.get(&user.name);
        listed.is_some_and(|id| id.is_none_or(|id| id == user.id)) || !self.groups.is_disjoint(&user.groups)
    }
}
