//! Authenticates requests by their API token.

use std::net::{IpAddr, SocketAddr};

use axum::extract::{ConnectInfo, FromRef, FromRequestParts};
use axum::http::HeaderMap;
use axum::http::request::Parts;
use regent_state::State;
use regent_types::{Code, TokenId};

use crate::api::Api;
use crate::api::error::{ApiError, Result};
use crate::auth::caller::{AuthenticatedCaller, bearer_token, require_initialised};
use crate::auth::login_limiter::network;
use crate::ids::secret_hash;

impl AuthenticatedCaller {
    /// Authenticates a request and applies the rate limit.
    ///
    /// The token is looked up in the state of this node. If this node does not know it, the token may have been
    /// created through another node, so it is looked up again in a linearizable state.
    pub async fn authenticate(api: &Api, headers: &HeaderMap) -> Result<Self> {
        let hash = secret_hash(&bearer_token(headers)?);
        let now = api.node().cluster_now();
        let mut found = find(&api.node().view().state, &hash, now);
        if found.is_none() {
            let view = api.read().await?;
            require_initialised(&view.state)?;
            found = find(&view.state, &hash, now);
        }
        let unknown = || {
            ApiError::new(
                Code::Unauthenticated,
                "the token is unknown, expired or revoked; log in again or create a new token",
            )
        };
        let identity = found.ok_or_else(unknown)?;
        api.request_limiter().admit(&identity.principal, identity.role)?;
        Ok(identity)
    }

    /// Returns the caller behind the id of a token, which a signed cookie contains. Applies the rate limit.
    pub async fn of_token(api: &Api, token: &TokenId) -> Result<Self> {
        let now = api.node().cluster_now();
        let mut found = api.node().view().state.identity(token, now);
        if found.is_none() {
            found = api.read().await?.state.identity(token, now);
        }
        let identity = found.ok_or_else(|| {
            ApiError::new(
                Code::Unauthenticated,
                "the access has expired or was revoked; open the session again",
            )
        })?;
        api.request_limiter().admit(&identity.principal, identity.role)?;
        Ok(Self(identity))
    }
}

fn find(state: &State, hash: &[u8; 32], now: u64) -> Option<AuthenticatedCaller> {
    let token = state.token_by_hash(hash)?;
    state.identity(&token.id, now).map(AuthenticatedCaller)
}

impl<S: Send + Sync> FromRequestParts<S> for AuthenticatedCaller
where
    Api: FromRef<S>,
{
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self> {
        let api = Api::from_ref(state);
        Self::authenticate(&api, &parts.headers).await
    }
}

/// Address by which callers without a token are limited.
pub struct ClientAddress(pub Option<IpAddr>);

impl<S: Send + Sync> FromRequestParts<S> for ClientAddress
where
    Api: FromRef<S>,
{
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self> {
        let api = Api::from_ref(state);
        let peer = parts.extensions.get::<ConnectInfo<SocketAddr>>();
        let proxies = &api.options().trusted_proxies;
        Ok(Self(peer.map(|peer| {
            network(proxies.client(peer.0.ip(), &parts.headers))
        })))
    }
}
