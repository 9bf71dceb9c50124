//! Identity providers.

use regent_types::{ProviderName, Revision};
use serde::{Deserialize, Serialize};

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
    /// Secret of the client for the device flow.
    pub device_client_secret: Option<ClientSecret>,
    /// Hash of each rule, and of the other settings that decide which accounts it admits.
    pub rules: Vec<u64>,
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
#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize, derive_more::Debug)]
#[debug("ClientSecret(..)")]
pub struct ClientSecret(pub String);
