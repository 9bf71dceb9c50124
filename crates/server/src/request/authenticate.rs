//! Authenticates requests by their API token.

use std::net::{IpAddr, SocketAddr};

use axum::extract::{ConnectInfo, FromRequestParts};
use axum::http::HeaderMap;
use axum::http::request::Parts;
use regent_state::State;
use regent_types::{Code, TokenId};

use crate::api::error::{ApiError, Result};
use crate::app::AppState;
use crate::auth::caller::{AuthenticatedCaller, bearer_token, require_initialised};
use crate::auth::login_limiter::network;
use crate::ids::secret_hash;

impl AuthenticatedCaller {
    /// Authenticates a request and applies the rate limit.
    ///
    /// The token is looked up in the state of this node. If this node does not know it, the token may have been
    /// created through another node, so it is looked up again in a linearizable state.
    pub(crate) async fn authenticate(app: &AppState, headers: &HeaderMap) -> Result<Self> {
        let hash = secret_hash(&bearer_token(headers)?);
        let now = app.node().cluster_now();
        let mut found = find(&app.node().view().state, &hash, now);
        if found.is_none() {
            let view = app.read().await?;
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
        app.request_limiter().admit(&identity.principal, identity.role)?;
        Ok(identity)
    }

    /// Returns the caller behind the id of a token, which a signed cookie contains. Applies the rate limit.
    pub(crate) async fn of_token(app: &AppState, token: &TokenId) -> Result<Self> {
        let now = app.node().cluster_now();
        let mut found = app.node().view().state.identity(token, now);
        if found.is_none() {
            found = app.read().await?.state.identity(token, now);
        }
        let identity = found.ok_or_else(|| {
            ApiError::new(
                Code::Unauthenticated,
                "the access has expired or was revoked; open the session again",
            )
        })?;
        app.request_limiter().admit(&identity.principal, identity.role)?;
        Ok(Self(identity))
    }
}

fn find(state: &State, hash: &[u8; 32], now: u64) -> Option<AuthenticatedCaller> {
    let token = state.token_by_hash(hash)?;
    state.identity(&token.id, now).map(AuthenticatedCaller)
}

impl FromRequestParts<AppState> for AuthenticatedCaller {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, app: &AppState) -> Result<Self> {
        Self::authenticate(app, &parts.headers).await
    }
}

/// Address by which callers without a token are limited.
pub(crate) struct ClientAddress(pub(crate) Option<IpAddr>);

impl FromRequestParts<AppState> for ClientAddress {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, app: &AppState) -> Result<Self> {
        let peer = parts.extensions.get::<ConnectInfo<SocketAddr>>();
        let proxies = &app.options().trusted_proxies;
        Ok(Self(peer.map(|peer| {
            network(proxies.client(peer.0.ip(), &parts.headers))
        })))
    }
}
