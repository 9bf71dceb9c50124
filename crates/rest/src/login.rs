//! Serves `/auth`: login with a password, and logout.

use std::time::Instant;

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, Request};
use axum::response::Response;
use regent_node::api::error::{ApiError, Result, find};
use regent_node::api::openapi::{LoginProblems, ReadProblems, WriteProblems};
use regent_node::api::query::{NoQuery, Query, Read};
use regent_node::api::{Api, body, response};
use regent_node::auth::caller::{bearer_token, require_initialised};
use regent_node::auth::login_limiter::LOGIN_LIMITER;
use regent_node::auth::{passwords, renewal_secret};
use regent_node::ids;
use regent_node::request::authenticate::ClientAddress;
use regent_node::request::{Committed, ReadRequest, WriteRequest};
use regent_state::operation::CreateToken;
use regent_state::record::{self, JoinScope, RenewalKey, Subject};
use regent_state::{Operation, Rejection};
use regent_types::{Code, UserName, auth as api};

use crate::users;

/// Lifetime of a login token: one day.
pub(super) const LOGIN_TTL_MS: u64 = 86_400_000;
/// Maximum length of a password in characters. Longer ones cannot have been set.
const MAX_PASSWORD_CHARS: usize = 256;

/// Log in
///
/// Returns an API token that is valid for one day. Answers 401 if the user name or the password is wrong, and
/// 429 after too many failures or logins.
#[utoipa::path(post, path = "/api/v1/auth/login", tag = "auth", operation_id = "logIn",
    request_body = api::Login, security(()),
    responses((status = 200, description = "The login succeeded", body = api::LoginResponse), LoginProblems))]
pub(super) async fn login(
    _: NoQuery,
    State(api): State<Api>,
    ClientAddress(address): ClientAddress,
    request: Request<Body>,
) -> Result<Response> {
    let body: api::Login = body::read_anonymous(&api.options().trusted_proxies, request).await?;
    let attempt = LOGIN_LIMITER.begin(&body.username, address, Instant::now())?;
    let read = api.read().await.map_err(ApiError::from);
    let view = match read.and_then(|view| require_initialised(&view.state).map(|()| view)) {
        Ok(view) => view,
        // An unavailable cluster does not count as a failed login.
        Err(failure) => {
            attempt.discard();
            return Err(failure);
        }
    };
    let name = UserName::new(&body.username).ok();
    let hash = name
        .as_ref()
        .and_then(|name| view.state.user(name)?.password_hash.clone());
    let known = body.password.chars().count() <= MAX_PASSWORD_CHARS;
    let (Some(name), Some(hash), true) = (
        name,
        hash.clone(),
        known && passwords::verify(address, body.password, hash).await?,
    ) else {
        return Err(wrong_credentials());
    };
    // A refusal counts as a failure, so that a loop soon causes no more hashes.
    LOGIN_LIMITER.admit(ids::secret_hash(&hash), Instant::now())?;
    attempt.discard();
    let (secret, token_hash) = ids::secret();
    let renewal_key = body.renewable.then(|| RenewalKey(ids::random()));
    let operation = CreateToken {
        id: ids::token_id(),
        hash: token_hash,
        subject: Subject::User(name.clone()),
        description: "login".to_owned(),
        ttl_ms: Some(LOGIN_TTL_MS),
        // Evaluating the operation fails if the password was changed since it was verified.
        login: Some(hash),
        is_permanent: false,
        renewal_key,
    };
    let done = match Committed::from_proposal(api.propose_own(Operation::CreateToken(operation)).await?) {
        Ok(done) => done,
        Err((Rejection::NotFound { .. } | Rejection::Unauthenticated | Rejection::WrongState(_), _)) => {
            return Err(wrong_credentials());
        }
        Err((rejection, revision)) => return Err(ApiError::from(rejection).at(revision)),
    };
    let token = done.record::<record::ApiToken>()?;
    let seen = api.node().view();
    let user = seen.state.user(&name).ok_or_else(wrong_credentials)?;
    let body = api::LoginResponse {
        token: secret,
        expires_at: token
            .expires_at
            .unwrap_or(token.created_at.plus(LOGIN_TTL_MS))
            .into(),
        user: users::view(user),
        renewal_secret: renewal_key.map(|key| renewal_secret::seal(key, "")),
    };
    Ok(done.json(&body))
}

/// Returns the same error for every reason, so that callers cannot find out which users exist.
fn wrong_credentials() -> ApiError {
    ApiError::new(Code::Unauthenticated, "wrong user name or password")
}

/// Log in with a link
///
/// Exchanges a join token with the scope `console`, sent as the bearer token, for a login of an admin that is valid for one day.
/// It works once.
#[utoipa::path(post, path = "/api/v1/auth/link", tag = "auth", operation_id = "logInWithLink",
    responses((status = 200, description = "The login succeeded", body = api::LoginResponse), WriteProblems))]
pub(super) async fn redeem_link(_: NoQuery, State(api): State<Api>, headers: HeaderMap) -> Result<Response> {
    let invalid = || {
        let detail = "this link was used or has expired; `regent cluster console-link` prints another one";
        ApiError::new(Code::Unauthenticated, detail)
    };
    let link = ids::secret_hash(&bearer_token(&headers)?);
    // Anonymous callers must not be able to fill the log.
    let view = api.read().await?;
    let Some((_, JoinScope::Console)) = view.state.join_token(&link, api.node().cluster_now()) else {
        return Err(invalid());
    };
    let (secret, hash) = ids::secret();
    let operation = Operation::RedeemLink {
        link,
        id: ids::token_id(),
        hash,
        ttl_ms: LOGIN_TTL_MS,
    };
    let done = Committed::from_proposal(api.propose_own(operation).await?).map_err(|_| invalid())?;
    let token = done.record::<record::ApiToken>()?;
    let Subject::User(name) = &token.subject else {
        return Err(done.unexpected());
    };
    let body = api::LoginResponse {
        token: secret,
        expires_at: token.created_at.plus(LOGIN_TTL_MS).into(),
        user: users::view(view.state.user(name).ok_or_else(invalid)?),
        renewal_secret: None,
    };
    Ok(done.json(&body))
}

/// Log out
///
/// Revokes the token of this request. Also accepts an expired login that could still be renewed.
#[utoipa::path(post, path = "/api/v1/auth/logout", tag = "auth", operation_id = "logOut",
    responses((status = 204, description = "The token is revoked"), WriteProblems))]
pub(super) async fn logout(
    _: NoQuery,
    State(api): State<Api>,
    headers: HeaderMap,
    request: Result<WriteRequest>,
) -> Result<Response> {
    let request = match request {
        Err(error) if error.code() == Code::Unauthenticated => {
            let hash = ids::secret_hash(&bearer_token(&headers)?);
            let token = api.node().view().state.token_by_hash(&hash).cloned();
            let expired = token.filter(|token| token.renewal_key.is_some()).ok_or(error)?;
            let id = expired.id.clone();
            let proposed = api.propose_own(Operation::DeleteToken { id }).await?;
            let done = Committed::from_proposal(proposed).map_err(|(rejection, _)| rejection)?;
            return Ok(response::no_content(done.revision));
        }
        request => request?,
    };
    let id = request.caller.token.clone();
    let done = request.propose(Operation::DeleteToken { id }).await?;
    Ok(response::no_content(done.revision))
}

/// Get the authenticated user
///
/// Returns the owner of the token in this request.
#[utoipa::path(get, path = "/api/v1/auth/me", tag = "auth", operation_id = "getCurrentUser",
    params(Read),
    responses((status = 200, description = "The user", body = api::User), ReadProblems))]
pub(super) async fn me(request: ReadRequest, Query(read): Query<Read>) -> Result<Response> {
    let snapshot = request.view(read).await?;
    let name = snapshot.caller.user()?;
    let user = find::<record::User>(snapshot.state(), name)?;
    Ok(snapshot.record(user.changed, &users::view_with_disk(snapshot.state(), user)))
}
