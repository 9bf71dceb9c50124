//! Serves the sign-in through identity providers under `/auth`: with a JWT, the code flow or the device flow. Also serves the
//! renewal of logins.
//!
//! These requests need no token, so all that reach a provider or the log are limited.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use axum::RequestExt as _;
use axum::extract::{FromRef, FromRequest, Request, State};
use axum::http::StatusCode;
use axum::response::Response;
use regent_node::api::error::{ApiError, Result, find};
use regent_node::api::openapi::SignInProblems;
use regent_node::api::query::NoQuery;
use regent_node::api::{body, response};
use regent_node::auth::caller::require_initialised;
use regent_node::auth::login_limiter::LoginAttempt;
use regent_node::auth::renewal_secret;
use regent_node::ids;
use regent_node::request::Committed;
use regent_node::request::authenticate::ClientAddress;
use regent_sign_in::claims::{account, are_conclusive, sign_out};
use regent_sign_in::jwt::unverified;
use regent_sign_in::oidc::{self, DevicePoll, Grant};
use regent_sign_in::provider::{Provider, refused, settings};
use regent_state::operation::{RenewLogin, SignIn, VerifiedAccount};
use regent_state::record::{self, RenewalKey, Subject};
use regent_state::{Caller, Idempotency, Operation, Rejection};
use regent_types::auth::{self, LoginResponse};
use regent_types::{ProviderName, provider as api};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::handles::{Handles, SignInHandles};
use crate::login::LOGIN_TTL_MS;
use crate::{console, users};

/// Lifetime of a token for a JWT: one hour. A job can exchange a new JWT without a person.
const JWT_TTL_MS: u64 = 3_600_000;

/// The way in which an account has signed in.
enum Flow {
    Jwt,
    /// The key lets the sign-in finish only once.
    Code(Idempotency),
    Device {
        refresh_token: Option<String>,
    },
}

/// List the providers for a sign-in
///
/// Returns the identity providers that have a client id, from the state of this node.
#[utoipa::path(get, path = "/api/v1/auth/providers", tag = "auth", operation_id = "listSignInProviders",
    security(()),
    responses((status = 200, description = "The providers", body = api::SignInProviderList), SignInProblems))]
pub(super) async fn providers(
    _: NoQuery,
    State(sign_in): State<SignInHandles>,
    ClientAddress(address): ClientAddress,
) -> Result<Response> {
    sign_in.providers.limiter.admit_request(address, Instant::now())?;
    let view = sign_in.api.node().view();
    let providers = (view.state.providers().values())
        .filter(|record| settings(record).is_ok_and(|spec| spec.client_id.is_some()))
        .map(|record| api::SignInProvider {
            name: record.name.clone(),
        })
        .collect();
    Ok(response::json(
        StatusCode::OK,
        view.revision,
        &api::SignInProviderList { providers },
    ))
}

/// Log in with a JWT
///
/// Returns an API token that is valid for one hour. Answers 401 if no identity provider accepts the JWT, or if none of
/// its rules matches.
#[utoipa::path(post, path = "/api/v1/auth/jwt", tag = "auth", operation_id = "logInWithJwt",
    request_body = api::JwtLogin, security(()),
    responses((status = 200, description = "The login succeeded", body = LoginResponse), SignInProblems))]
pub(super) async fn jwt(_: NoQuery, request: Anonymous<api::JwtLogin>) -> Result<Response> {
    let sign_in = &request.sign_in;
    let jwt = request.body.jwt.trim();
    let work = async {
        let view = sign_in.api.read().await?;
        require_initialised(&view.state)?;
        let claimed = unverified(jwt);
        let mut error = refused("the JWT is malformed, or no identity provider has its issuer");
        let mut of_account = None;
        // Providers can share an issuer, for example with different audiences.
        for record in view.state.providers().values() {
            if claimed["iss"] != record.issuer {
                continue;
            }
            let provider = sign_in.providers.get(&view.state, record)?;
            let claims = provider.verify(jwt, &provider.spec.audiences).await;
            match claims.map(|claims| account(&view.state, &provider, &claims)) {
                Ok(Ok(account)) => return issue(sign_in, account, Flow::Jwt).await,
                Ok(Err(refusal)) => of_account = Some(refusal),
                Err(refusal) => error = refusal,
            }
        }
        Err(of_account.unwrap_or(error))
    };
    request.limited(jwt, work).await
}

/// Begin a sign-in in a browser
///
/// Returns the login page of the provider, and a secret that the browser needs when it returns.
#[utoipa::path(post, path = "/api/v1/auth/oidc", tag = "auth", operation_id = "beginOidcLogin",
    request_body = api::BeginOidcLogin, security(()),
    responses((status = 200, description = "The sign-in has begun", body = api::OidcLogin), SignInProblems))]
pub(super) async fn begin(_: NoQuery, request: Anonymous<api::BeginOidcLogin>) -> Result<Response> {
    let sign_in = &request.sign_in;
    let body = &request.body;
    request.admit()?;
    let provider = for_console(sign_in, &body.provider, &body.origin).await?;
    let login = oidc::begin(&provider, &body.origin, sign_in.api.node().cluster_now()).await?;
    Ok(response::json(
        StatusCode::OK,
        sign_in.api.node().view().revision,
        &login,
    ))
}

/// Finish a sign-in in a browser
///
/// Returns an API token that is valid for one day. Any node accepts the request, once.
#[utoipa::path(post, path = "/api/v1/auth/oidc/token", tag = "auth", operation_id = "finishOidcLogin",
    request_body = api::FinishOidcLogin, security(()),
    responses((status = 200, description = "The login succeeded", body = LoginResponse), SignInProblems))]
pub(super) async fn finish(_: NoQuery, request: Anonymous<api::FinishOidcLogin>) -> Result<Response> {
    let sign_in = &request.sign_in;
    let flow = &request.body;
    let work = async {
        let provider = for_console(sign_in, &flow.provider, &flow.origin).await?;
        let claims = oidc::finish(&provider, flow, sign_in.api.node().cluster_now()).await?;
        // The cluster rejects a known key with another body.
        let hash = ids::secret_hash(&format!("sign-in {}", flow.verifier));
        let once = Idempotency {
            key: std::array::from_fn(|n| hash[n]),
            body: rand::random(),
        };
        let account = account_of_person(sign_in, &provider, &claims).await?;
        issue(sign_in, account, Flow::Code(once)).await
    };
    request.limited(&flow.verifier, work).await
}

/// Begin a sign-in for a device
///
/// Returns a code that the user confirms in a browser.
#[utoipa::path(post, path = "/api/v1/auth/device", tag = "auth", operation_id = "beginDeviceLogin",
    request_body = api::BeginDeviceLogin, security(()),
    responses((status = 200, description = "The sign-in has begun", body = api::DeviceLogin), SignInProblems))]
pub(super) async fn begin_device(_: NoQuery, request: Anonymous<api::BeginDeviceLogin>) -> Result<Response> {
    let sign_in = &request.sign_in;
    let name = &request.body.provider;
    request.admit()?;
    let provider = by_name(sign_in, name).await?;
    // The provider stores the codes.
    sign_in.providers.limiter.admit(
        ids::secret_hash(&format!("device {:?}", request.address)),
        Instant::now(),
    )?;
    let login = oidc::begin_device(&provider, &request.body).await?;
    Ok(response::json(
        StatusCode::OK,
        sign_in.api.node().view().revision,
        &login,
    ))
}

/// Poll a sign-in for a device
///
/// Returns an API token that is valid for one day. Answers 401 if the user has denied the sign-in, or if it has expired.
/// After an error with `offlineAccessDenied`, begin again with `skipOfflineAccess`.
#[utoipa::path(post, path = "/api/v1/auth/device/token", tag = "auth", operation_id = "pollDeviceLogin",
    request_body = api::PollDeviceLogin, security(()),
    responses((status = 200, description = "The login succeeded", body = LoginResponse),
        (status = 202, description = "The user has not answered yet", body = api::DeviceLoginPending), SignInProblems))]
pub(super) async fn poll_device(_: NoQuery, request: Anonymous<api::PollDeviceLogin>) -> Result<Response> {
    let sign_in = &request.sign_in;
    let body = &request.body;
    let work = async {
        let provider = by_name(sign_in, &body.provider).await?;
        sign_in.providers.limiter.admit(
            ids::secret_hash(&format!("poll {}", body.device_code)),
            Instant::now(),
        )?;
        match oidc::poll_device(&provider, &body.device_code).await? {
            DevicePoll::Confirmed(Grant {
                claims,
                refresh_token,
            }) => {
                let account = account_of_person(sign_in, &provider, &claims).await?;
                issue(sign_in, account, Flow::Device { refresh_token }).await
            }
            DevicePoll::Pending(pending) => Ok(response::json(
                StatusCode::ACCEPTED,
                sign_in.api.node().view().revision,
                &pending,
            )),
        }
    };
    request.limited(&body.device_code, work).await
}

/// Renew a login
///
/// Makes the same API token valid for one day from now, if the user's identity provider agrees. Store the new `renewalSecret`.
/// Answers 401 if the login can no longer be renewed.
#[utoipa::path(post, path = "/api/v1/auth/renew", tag = "auth", operation_id = "renewLogin",
    request_body = auth::RenewLogin, security(()),
    responses((status = 200, description = "The login was renewed", body = LoginResponse), SignInProblems))]
pub(super) async fn renew_login(_: NoQuery, request: Anonymous<auth::RenewLogin>) -> Result<Response> {
    let work = renew(&request.sign_in, &request.body);
    request.limited(&request.body.renewal_secret, work).await
}

async fn renew(sign_in: &SignInHandles, body: &auth::RenewLogin) -> Result<Response> {
    let ended = || refused("the login has ended, or the renewal secret is wrong");
    let view = sign_in.api.read().await?;
    let state = &view.state;
    require_initialised(state)?;
    let token = state
        .token_by_hash(&ids::secret_hash(&body.token))
        .ok_or_else(ended)?;
    let key = token
        .renewal_key_at(sign_in.api.node().cluster_now())
        .ok_or_else(ended)?;
    let mut refresh_token = renewal_secret::open(key, &body.renewal_secret).ok_or_else(ended)?;
    let Subject::User(name) = &token.subject else {
        return Err(ended());
    };
    if body.stop {
        let proposed = sign_in
            .api
            .propose_own(Operation::EndRenewal(token.id.clone()))
            .await?;
        let done = Committed::from_proposal(proposed).map_err(|(rejection, _)| rejection)?;
        return login_response(sign_in, &done, body.token.clone(), "").await;
    }
    let identity = ids::secret_hash(&format!("renewal {name}"));
    sign_in.providers.limiter.admit(identity, Instant::now())?;

    let mut verified = None;
    let user = find::<record::User>(state, name)?;
    if let Some(account) = &user.account {
        let provider = by_name(sign_in, &account.provider).await?;
        let Some(grant) = oidc::refresh(&provider, &refresh_token).await? else {
            // The login keeps its expiry: providers give the same answer for a refresh token that is merely old.
            sign_in
                .api
                .propose_own(Operation::EndRenewal(token.id.clone()))
                .await?;
            return Err(refused(format!("provider {} refused the renewal", provider.name)));
        };
        let mut renewed = account_of_person(sign_in, &provider, &grant.claims).await?;
        // A refreshed ID token can have fewer claims than the first one, so that a later rule applies.
        if !are_conclusive(&provider.spec, &grant.claims) {
            if renewed.raises_role_of(user) {
                return Err(refused("the renewal lacks claims that a higher role needs"));
            }
            renewed.account.quota = account.quota;
        }
        verified = Some(renewed);
        refresh_token = grant.refresh_token.unwrap_or(refresh_token);
    }

    let operation = Operation::RenewLogin(Box::new(RenewLogin {
        token: token.id.clone(),
        verified,
        ttl_ms: LOGIN_TTL_MS,
    }));
    let done = Committed::from_proposal(sign_in.api.propose_own(operation).await?)
        .map_err(|(rejection, _)| rejection)?;
    login_response(sign_in, &done, body.token.clone(), &refresh_token).await
}

async fn by_name(sign_in: &SignInHandles, name: &ProviderName) -> Result<Arc<Provider>> {
    let view = sign_in.api.read().await?;
    require_initialised(&view.state)?;
    let record = find::<record::IdentityProvider>(&view.state, name)?;
    sign_in.providers.get(&view.state, record)
}

/// Returns the provider if it may return browsers to this origin.
async fn for_console(sign_in: &SignInHandles, name: &ProviderName, origin: &str) -> Result<Arc<Provider>> {
    let provider = by_name(sign_in, name).await?;
    let public = sign_in.api.browsers().console_url();
    let public = public.as_deref().map(|url| url.trim_end_matches('/'));
    if public == Some(origin) || console::is_member(&sign_in.api, origin) {
        return Ok(provider);
    }
    let message = "must be the URL of a member, or the --console-url of the node or the cluster; open the console there";
    Err(ApiError::field("origin", message))
}

/// Returns the account of claims that the provider has just sent. If no rule admits it, its earlier logins end.
///
/// Not for JWTs of jobs: those may be old, and a job that no rule admits can share its subject with others.
async fn account_of_person(
    sign_in: &SignInHandles,
    provider: &Provider,
    claims: &Value,
) -> Result<VerifiedAccount> {
    let view = sign_in.api.node().view();
    if let Some(refusal) = sign_out(provider, claims).filter(|refusal| refusal.user(&view.state).is_some()) {
        let request = regent_state::Request {
            caller: Caller::Node(sign_in.api.id()),
            idempotency: None,
            operation: Operation::SignOut(refusal),
        };
        Committed::from_proposal(sign_in.api.propose(request).await?).map_err(|(rejection, _)| rejection)?;
    }
    account(&view.state, provider, claims)
}

/// Creates or updates the user of a verified account, and returns its new token.
async fn issue(sign_in: &SignInHandles, verified: VerifiedAccount, flow: Flow) -> Result<Response> {
    let identity = ids::secret_hash(&format!(
        "account {} {}",
        verified.account.provider, verified.account.subject
    ));
    sign_in.providers.limiter.admit(identity, Instant::now())?;
    let mut ttl_ms = LOGIN_TTL_MS;
    let mut idempotency = None;
    let mut refresh_token = None;
    match flow {
        Flow::Jwt => ttl_ms = JWT_TTL_MS,
        Flow::Code(once) => idempotency = Some(once),
        Flow::Device { refresh_token: sent } => refresh_token = sent,
    }
    let (secret, hash) = ids::secret();
    let operation = Operation::SignIn(Box::new(SignIn {
        verified,
        token: ids::token_id(),
        hash,
        ttl_ms,
        renewal_key: refresh_token.is_some().then(|| RenewalKey(ids::random())),
    }));
    let caller = Caller::Node(sign_in.api.id());
    let proposed = sign_in
        .api
        .propose(regent_state::Request {
            caller,
            idempotency,
            operation,
        })
        .await?;
    let done = Committed::from_proposal(proposed).map_err(|(rejection, _)| match rejection {
        Rejection::WrongState(reason) => refused(reason),
        Rejection::IdempotencyKeyReused => refused("this sign-in was finished already; sign in again"),
        other => other.into(),
    })?;
    login_response(sign_in, &done, secret, &refresh_token.unwrap_or_default()).await
}

/// Answers with the token that an operation has created or renewed.
async fn login_response(
    sign_in: &SignInHandles,
    done: &Committed,
    secret: String,
    refresh_token: &str,
) -> Result<Response> {
    let token = done.record::<record::ApiToken>()?;
    let (Subject::User(name), Some(expires_at)) = (&token.subject, token.expires_at) else {
        return Err(done.unexpected());
    };
    // A follower may not have applied the new user yet.
    let seen = sign_in.api.read().await?;
    let body = LoginResponse {
        token: secret,
        expires_at: expires_at.into(),
        user: users::view(find::<record::User>(&seen.state, name)?),
        renewal_secret: token
            .renewal_key
            .map(|key| renewal_secret::seal(key, refresh_token)),
    };
    Ok(done.json(&body))
}

/// A request without a token, with its parsed body.
pub(super) struct Anonymous<T> {
    sign_in: SignInHandles,
    address: Option<IpAddr>,
    body: T,
}

impl<T: Serialize + DeserializeOwned> FromRequest<Handles> for Anonymous<T> {
    type Rejection = ApiError;

    async fn from_request(mut request: Request, handles: &Handles) -> Result<Self> {
        let sign_in = SignInHandles::from_ref(handles);
        let proxies = &sign_in.api.options().trusted_proxies;
        let ClientAddress(address) = request.extract_parts_with_state(handles).await?;
        Ok(Self {
            sign_in: sign_in.clone(),
            address,
            body: body::read_anonymous(proxies, request).await?,
        })
    }
}

impl<T> Anonymous<T> {
    /// Counts the request, or answers 429 if its address has sent too many.
    fn admit(&self) -> Result<()> {
        self.sign_in
            .providers
            .limiter
            .admit_request(self.address, Instant::now())
    }

    /// Starts an attempt with a credential, which counts like a user name. Answers 429 after too many failures.
    fn attempt(&self, credential: &str) -> Result<LoginAttempt<'_>> {
        // JWTs of one provider begin with the same text, and the limiter truncates names.
        let hash = ids::secret_hash(credential).escape_ascii().to_string();
        self.sign_in
            .providers
            .limiter
            .begin(&hash, self.address, Instant::now())
    }

    /// Runs an attempt. It counts only once it has failed, and not for another limit or an unavailable cluster.
    async fn limited<R>(&self, credential: &str, work: impl Future<Output = Result<R>>) -> Result<R> {
        self.attempt(credential)?.discard();
        self.admit()?;
        let result = work.await;
        if result
            .as_ref()
            .is_err_and(|error| !matches!(error.code().status(), 429 | 503))
        {
            self.attempt(credential)?;
        }
        result
    }
}
