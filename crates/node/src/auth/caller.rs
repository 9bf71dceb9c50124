//! An authenticated caller and its permissions. `authentication` creates it from a request.

use std::ops::Deref;
use std::sync::Arc;

use axum::http::{HeaderMap, header};
use regent_state::record::Session;
use regent_state::{Identity, Permission, State, policy};
use regent_types::{Code, Principal, SessionName, UserName};

use crate::api::error::{ApiError, Result, find, not_serving};

/// Header in which StreamSpace agents send their token.
pub const AGENT_KEY_HEADER: &str = "x-agent-api-key";
/// Prefix of the WebSocket subprotocol that contains a token. Browsers cannot set other headers.
pub const TOKEN_PROTOCOL: &str = "regent.token.";
/// Maximum length of a token, in bytes.
const MAX_TOKEN_BYTES: usize = 512;

/// A caller with a valid token. `regent_state::policy` decides what it may do.
#[derive(Debug, Clone)]
pub struct AuthenticatedCaller(pub Identity);

impl Deref for AuthenticatedCaller {
    type Target = Identity;

    fn deref(&self) -> &Identity {
        &self.0
    }
}

impl AuthenticatedCaller {
    /// Returns true if the caller has the permission.
    pub fn may(&self, state: &State, permission: Permission<'_>) -> bool {
        policy::may(state, self, permission)
    }

    /// Answers 403 unless the caller has the permission.
    pub fn authorize(&self, state: &State, permission: Permission<'_>) -> Result<()> {
        policy::authorize(state, self, permission)
            .map_err(|rejection| ApiError::from(rejection).at(state.revision()))
    }

    /// Returns the user, or 403 for an agent.
    pub fn user(&self) -> Result<&UserName> {
        match &self.principal {
            Principal::User(name) => Ok(name),
            Principal::Agent(_) => Err(ApiError::forbidden("agents are not permitted to do this")),
        }
    }

    /// Returns a session that the caller may use.
    pub fn session<'a>(&self, state: &'a State, name: &SessionName) -> Result<&'a Arc<Session>> {
        let session = find::<Session>(state, name)?;
        self.authorize(state, Permission::UseSession(session))?;
        Ok(session)
    }

    /// Validates the token against a newer state. Returns the caller with its current role, or 401 if the token
    /// was revoked or has expired.
    pub fn revalidate(&self, state: &State, now: u64) -> Result<Self> {
        state.identity(&self.token, now).map(Self).ok_or_else(|| {
            ApiError::new(Code::Unauthenticated, "the token has expired or was revoked").at(state.revision())
        })
    }
}

/// Answers 503 before the cluster is initialised. It has no tokens or users yet, so the client must retry
/// instead of receiving 401.
pub fn require_initialised(state: &State) -> Result<()> {
    if state.cluster_id().is_none() {
        return Err(not_serving("the cluster is not initialised yet"));
    }
    Ok(())
}

/// Returns the token of a request.
pub fn bearer_token(headers: &HeaderMap) -> Result<String> {
    let missing = || {
        ApiError::new(
            Code::Unauthenticated,
            "a token is required; send it as `Authorization: Bearer TOKEN`",
        )
    };
    let given = match headers.get(header::AUTHORIZATION) {
        Some(value) => {
            let text = value.to_str().map_err(|_| missing())?;
            let (scheme, token) = text.split_once(' ').ok_or_else(missing)?;
            scheme
                .eq_ignore_ascii_case("bearer")
                .then(|| token.trim())
                .ok_or_else(missing)?
        }
        None => match headers.get(AGENT_KEY_HEADER) {
            Some(token) => token.to_str().map_err(|_| missing())?,
            None => subprotocols(headers)
                .find_map(|protocol| protocol.strip_prefix(TOKEN_PROTOCOL))
                .ok_or_else(missing)?,
        },
    };
    if regent_tls::JoinToken::has_prefix(given) {
        return Err(ApiError::new(
            Code::Unauthenticated,
            "this is a join token, which only adds a machine with `regent join`; use an API token from `regent token create`, or \
             an agent's from `regent agent token`",
        ));
    }
    if given.is_empty() || given.len() > MAX_TOKEN_BYTES {
        return Err(missing());
    }
    Ok(given.to_owned())
}

/// Returns the subprotocols that a WebSocket client offers.
pub fn subprotocols(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    let offers = headers.get_all(header::SEC_WEBSOCKET_PROTOCOL).into_iter();
    offers
        .filter_map(|offer| offer.to_str().ok())
        .flat_map(|offer| offer.split(','))
        .map(str::trim)
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    fn with(name: &'static str, value: &str) -> Result<String> {
        let mut headers = HeaderMap::new();
        headers.insert(name, HeaderValue::from_str(value).unwrap());
        bearer_token(&headers)
    }

    /// It was called unknown, expired or revoked, or missing if it was long.
    #[test]
    fn join_token_is_named_in_its_refusal() {
        for length in [100, MAX_TOKEN_BYTES] {
            let refusal = with(
                "authorization",
                &format!("Bearer regent-join-{}", "a".repeat(length)),
            )
            .unwrap_err();
            assert!(
                format!("{refusal:?}").contains("this is a join token"),
                "{refusal:?}"
            );
        }
    }

    #[test]
    fn token_is_read_from_each_header() {
        assert_eq!(with("authorization", "Bearer abc").unwrap(), "abc");
        assert_eq!(with("authorization", "bearer  abc ").unwrap(), "abc");
        assert_eq!(with("x-agent-api-key", "abc").unwrap(), "abc");
        assert_eq!(
            with("sec-websocket-protocol", "binary, regent.token.abc").unwrap(),
            "abc"
        );
        assert!(with("sec-websocket-protocol", "binary").is_err());
        for bad in ["", "Bearer", "Bearer ", "Basic YTpi", "abc"] {
            assert!(with("authorization", bad).is_err(), "{bad:?} was accepted");
        }
        assert!(bearer_token(&HeaderMap::new()).is_err());
    }
}
