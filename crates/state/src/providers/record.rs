//! Identity providers, and the accounts that users have there.

use std::fmt;

use regent_types::{ProviderName, Revision};
use serde::{Deserialize, Serialize};

use crate::level::FIRST_LEVEL;
use crate::record::{Quota, Role};
use crate::store::optional::optional_fields;
use crate::store::record::Record;
use crate::time::{Correct, Timestamp};

/// An issuer of JWTs through which users sign in.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdentityProvider {
    /// Unique name.
    pub name: ProviderName,
    /// Value of the claim `iss`.
    pub issuer: String,
    /// All settings except the client secret, as JSON. Only servers interpret them.
    pub settings: String,
    /// OIDC client secret. Not hashed, because nodes send it to the provider.
    pub client_secret: Option<ClientSecret>,
    /// Revision of the last change.
    pub changed: Revision,
    /// Optional fields.
    pub optional: ProviderFields,
}

optional_fields! {
    /// Optional fields of [`IdentityProvider`].
    ProviderFields {
        /// Secret of the client for the device flow.
        device_client_secret: ClientSecret = FIRST_LEVEL,
        /// Hash of each rule, and of the other settings that decide which accounts it admits.
        rules: Vec<u64> = FIRST_LEVEL,
    }
}

impl Record for IdentityProvider {
    type Key = ProviderName;

    fn key(&self) -> ProviderName {
        self.name.clone()
    }

    fn subject(&self) -> String {
        self.name.to_string()
    }

    fn stamp(&mut self, _: Option<&Self>, revision: Revision, _: Timestamp) {
        self.changed = revision;
    }
}

impl Correct for IdentityProvider {}

/// A secret that `Debug` hides.
#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ClientSecret(pub String);

impl Correct for ClientSecret {}

impl fmt::Debug for ClientSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClientSecret(..)")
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
    /// Optional fields.
    pub optional: AccountFields,
}

optional_fields! {
    /// Optional fields of [`ProviderAccount`].
    AccountFields {
        /// Value of the provider's `userClaim` at the last sign-in.
        claimed_name: String = FIRST_LEVEL,
        /// Name of the person. Neither unique nor verified.
        display_name: String = FIRST_LEVEL,
        /// Quota of the rule that matched last. The user follows it while it has no other quota.
        quota: Quota = FIRST_LEVEL,
        /// [Rules](ProviderFields::rules) under which the user has got its tokens.
        rules: Vec<u64> = FIRST_LEVEL,
        /// Role of the rule that matched last.
        granted_role: Role = FIRST_LEVEL,
        /// Highest role that an admin allows.
        max_role: Role = FIRST_LEVEL,
    }
}

impl Correct for ProviderAccount {}
