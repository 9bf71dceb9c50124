//! Verifies the JWTs of identity providers, and talks OIDC to them (docs/decisions/0039).
//!
//! - `jwt` checks signatures and standard claims; `claims` turns claims into a user.
//! - `provider` sends the requests to one provider; `cache` keeps its keys and endpoints.
//! - `oidc` has the code flow and the device flow.
//!
//! A node keeps nothing about a sign-in between two requests, so each step can use another node.

#![allow(
    missing_docs,
    reason = "only the crates of a node use this one, and most names say everything"
)]

mod cache;
pub mod claims;
pub mod jwt;
pub mod oidc;
pub mod provider;

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use regent_state::State;
use regent_state::record::IdentityProvider;
use regent_types::ProviderName;

use crate::provider::Provider;
use regent_node::api::error::Result;
use regent_node::auth::login_limiter::LoginLimiter;

/// The providers that this node has used, with their connections and caches.
#[derive(Default)]
pub struct Providers {
    known: Mutex<BTreeMap<ProviderName, Arc<Provider>>>,
    /// Counts apart from password logins, so that failing jobs or a provider that is down do not lock out an admin.
    pub limiter: LoginLimiter,
}

impl Providers {
    /// Returns the provider of a record. A changed record starts with empty caches.
    pub fn get(&self, state: &State, record: &IdentityProvider) -> Result<Arc<Provider>> {
        let mut known = self.known.lock();
        if let Some(provider) = known.get(&record.name)
            && provider.changed >= record.changed
        {
            return Ok(provider.clone());
        }
        known.retain(|name, _| state.provider(name).is_some());
        let provider = Arc::new(Provider::new(record)?);
        known.insert(record.name.clone(), provider.clone());
        Ok(provider)
    }
}
