//! Serves `/identity-providers`. Requires the role admin.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use regent_node::api::error::{ApiError, Result, find};
use regent_node::api::openapi::{ReadProblems, WriteProblems};
use regent_node::api::query::{Name, NoQuery, Query, Read};
use regent_node::api::{response, validate};
use regent_node::request::{ReadRequest, WriteRequest};
use regent_sign_in::Providers;
use regent_sign_in::claims::{self, MAX_CLAIM_BYTES, members, rule_hash};
use regent_sign_in::jwt::{Keys, unverified};
use regent_sign_in::oidc::{self, DevicePoll};
use regent_sign_in::provider::{secure_url, settings};
use regent_state::operation::{LinkAccounts, LinkedUsers};
use regent_state::record::{self, ClientSecret};
use regent_state::{Operation, Outcome, Permission};
use regent_tls::Trust;
use regent_types::{ProviderName, Revision, provider as api};
use serde_json::Value;

use crate::users;

/// Maximum size of the settings of a provider in bytes, as JSON.
const MAX_SETTINGS_BYTES: usize = 64 << 10;

/// List identity providers
///
/// Requires the role admin.
#[utoipa::path(get, path = "/api/v1/identity-providers", tag = "auth", operation_id = "listIdentityProviders",
    params(Read),
    responses((status = 200, description = "All providers", body = api::IdentityProviderList), ReadProblems))]
pub(super) async fn list(request: ReadRequest, Query(read): Query<Read>) -> Result<Response> {
    let snapshot = request.view(read).await?;
    snapshot.authorize(Permission::ManageProviders)?;
    let providers = snapshot.state().providers().values().map(|record| view(record));
    let body = api::IdentityProviderList {
        providers: providers.collect::<Result<_>>()?,
    };
    Ok(snapshot.json(&body))
}

/// Get an identity provider
///
/// Requires the role admin.
#[utoipa::path(get, path = "/api/v1/identity-providers/{name}", tag = "auth", operation_id = "getIdentityProvider",
    params(("name" = ProviderName, Path, description = "Name of the provider"), Read),
    responses((status = 200, description = "The provider", body = api::IdentityProvider), ReadProblems))]
pub(super) async fn get(
    Name(name): Name<ProviderName>,
    request: ReadRequest,
    Query(read): Query<Read>,
) -> Result<Response> {
    let snapshot = request.view(read).await?;
    snapshot.authorize(Permission::ManageProviders)?;
    let record = find::<record::IdentityProvider>(snapshot.state(), &name)?;
    Ok(snapshot.json(&view(record)?))
}

/// Create or replace an identity provider
///
/// New rules apply from the next sign-in of each user. Revokes the tokens of users whose rule was changed or removed, and
/// of all if `issuer`, `audiences`, `clientId`, `groupsClaim` or `trustEmail` changes. Answers 412 if `revision` is outdated.
/// Requires the role admin.
#[utoipa::path(put, path = "/api/v1/identity-providers/{name}", tag = "auth", operation_id = "applyIdentityProvider",
    request_body = api::ProviderSpec,
    params(("name" = ProviderName, Path, description = "Name of the provider")),
    responses((status = 200, description = "The provider", body = api::IdentityProvider), WriteProblems))]
pub(super) async fn put(
    Name(name): Name<ProviderName>,
    _: NoQuery,
    request: WriteRequest,
) -> Result<Response> {
    request.authorize(Permission::ManageProviders)?;
    let mut spec: api::ProviderSpec = request.json()?;
    let based_on = spec.revision.take();
    check(&spec)?;
    let client_secret = spec.client_secret.take().map(ClientSecret);
    let rules = (0..spec.rules.len())
        .map(|index| rule_hash(&spec, index))
        .collect();
    let device_client_secret = spec.device_client_secret.take().map(ClientSecret);
    let record = record::IdentityProvider {
        name,
        settings: serde_json::json!(spec).to_string(),
        issuer: spec.issuer,
        client_secret,
        changed: based_on.unwrap_or(Revision(0)),
        device_client_secret,
        rules,
    };
    let done = request.propose(Operation::PutProvider(record)).await?;
    let body = view(done.record::<record::IdentityProvider>()?)?;
    Ok(done.json(&body))
}

/// Delete an identity provider
///
/// Revokes all tokens of its users. The users and their sessions stay. Requires the role admin.
#[utoipa::path(delete, path = "/api/v1/identity-providers/{name}", tag = "auth", operation_id = "deleteIdentityProvider",
    params(("name" = ProviderName, Path, description = "Name of the provider")),
    responses((status = 204, description = "The provider was deleted"), WriteProblems))]
pub(super) async fn delete(
    Name(name): Name<ProviderName>,
    _: NoQuery,
    request: WriteRequest,
) -> Result<Response> {
    let done = request.propose(Operation::DeleteProvider { name }).await?;
    Ok(response::no_content(done.revision))
}

/// Test an identity provider
///
/// Returns the result that a sign-in would have. Creates neither a user nor a token. Requires the role admin.
#[utoipa::path(post, path = "/api/v1/identity-providers/{name}/test", tag = "auth", operation_id = "testIdentityProvider",
    request_body = api::TestProvider,
    params(("name" = ProviderName, Path, description = "Name of the provider")),
    responses((status = 200, description = "The result, also a refusal", body = api::ProviderTest),
        (status = 202, description = "The user has not answered yet", body = api::DeviceLoginPending), WriteProblems))]
pub(super) async fn test_provider(
    State(providers): State<Arc<Providers>>,
    Name(name): Name<ProviderName>,
    _: NoQuery,
    request: WriteRequest,
) -> Result<Response> {
    let api = &request.api;
    let view = request.api.read().await?;
    let state = &view.state;
    let now = api.node().cluster_now();
    request
        .caller
        .revalidate(state, now)?
        .authorize(state, Permission::ManageProviders)?;
    let provider = providers.get(state, find::<record::IdentityProvider>(state, &name)?)?;
    let spec = &provider.spec;
    let mut shown = Value::Null;
    let verified = match request.json()? {
        api::TestProvider::Jwt(jwt) => {
            shown = unverified(jwt.trim());
            provider.verify(jwt.trim(), &spec.audiences).await
        }
        api::TestProvider::Callback(flow) => oidc::finish(&provider, &flow, now).await,
        api::TestProvider::DeviceCode(code) => match oidc::poll_device(&provider, &code).await {
            Ok(DevicePoll::Pending(pending)) => {
                return Ok(response::json(StatusCode::ACCEPTED, view.revision, &pending));
            }
            Ok(DevicePoll::Confirmed(grant)) => Ok(grant.claims),
            // No result yet: the client begins again without that scope, as in a real sign-in.
            Err(error) if error.problem().extra.contains_key(api::OFFLINE_ACCESS_DENIED) => {
                return Err(error);
            }
            Err(error) => Err(error),
        },
    };
    let user = verified.and_then(|claims| {
        shown = claims;
        Ok(claims::account(state, &provider, &shown)?.user(state)?)
    });
    let body = api::ProviderTest {
        missing_claims: claims::missing(spec, &shown)
            .into_iter()
            .map(str::to_owned)
            .collect(),
        rule: claims::matching_rule(spec, &shown),
        user: user.as_ref().ok().map(users::view),
        refusal: user.err().map(|error| error.problem().detail.clone()),
        claims: serde_json::from_value(shown).unwrap_or_default(),
    };
    Ok(response::json(StatusCode::OK, view.revision, &body))
}

/// Link users to accounts
///
/// The users keep their names, homes, sessions and quotas. Their tokens are revoked, and the next sign-in sets their role and
/// groups. Answers 409 and links no user if two would have the same account. Requires the role admin.
#[utoipa::path(post, path = "/api/v1/identity-providers/{name}/link", tag = "auth", operation_id = "linkAccounts",
    request_body = api::LinkAccounts,
    params(("name" = ProviderName, Path, description = "Provider of the new accounts")),
    responses((status = 200, description = "The users are linked", body = api::LinkedAccounts), WriteProblems))]
pub(super) async fn link_accounts(
    Name(provider): Name<ProviderName>,
    _: NoQuery,
    request: WriteRequest,
) -> Result<Response> {
    request.authorize(Permission::ManageProviders)?;
    let body: api::LinkAccounts = request.json()?;
    if body.subject.as_ref().is_some_and(|subject| {
        body.by_name || body.user.is_none() || !(1..=MAX_CLAIM_BYTES).contains(&subject.len())
    }) {
        return Err(ApiError::field(
            "subject",
            format!("must have 1 to {MAX_CLAIM_BYTES} bytes, needs `user` and excludes `byName`"),
        ));
    }
    let users = match (body.user, body.from) {
        (Some(user), None) => LinkedUsers::One(user),
        (None, Some(from)) => LinkedUsers::AllOf(from),
        _ => return Err(ApiError::field("user", "or `from` is required, but not both")),
    };
    let subject = body.subject.or(body.by_name.then(String::new));
    let done = request
        .propose(Operation::LinkAccounts(LinkAccounts {
            provider,
            users,
            subject,
        }))
        .await?;
    let Outcome::Count(linked) = done.outcome else {
        return Err(done.unexpected());
    };
    Ok(done.json(&api::LinkedAccounts { linked }))
}

pub(super) fn view(record: &record::IdentityProvider) -> Result<api::IdentityProvider> {
    let mut spec = settings(record)?;
    spec.revision = Some(record.changed);
    Ok(api::IdentityProvider {
        name: record.name.clone(),
        spec,
        has_client_secret: record.client_secret.is_some(),
        has_device_client_secret: record.device_client_secret.is_some(),
    })
}

fn check(spec: &api::ProviderSpec) -> Result<()> {
    let require = |holds: bool, field: &str, message: &str| {
        holds.then_some(()).ok_or_else(|| ApiError::field(field, message))
    };
    let json = serde_json::json!(spec);
    let fits = regent_types::json_text::check(&json.to_string(), MAX_SETTINGS_BYTES).is_ok();
    require(
        fits,
        "body",
        &format!("must have at most {MAX_SETTINGS_BYTES} bytes, and little nesting"),
    )?;
    validate::word("issuer", &spec.issuer)?;
    require(!spec.issuer.is_empty(), "issuer", "must not be empty")?;
    require(!spec.user_claim.is_empty(), "userClaim", "must not be empty")?;
    let has_client = spec.client_id.is_some();
    require(
        has_client || !spec.audiences.is_empty(),
        "audiences",
        "must not be empty without a clientId",
    )?;
    require(
        has_client || spec.client_secret.is_none(),
        "clientSecret",
        "needs a clientId",
    )?;
    let has_device = spec.device_client_id.is_some();
    require(has_client || !has_device, "deviceClientId", "needs a clientId")?;
    require(
        has_device || spec.device_client_secret.is_none(),
        "deviceClientSecret",
        "needs a deviceClientId",
    )?;
    require(
        spec.keys.is_none() || spec.jwks_url.is_none(),
        "keys",
        "cannot be combined with jwksUrl",
    )?;
    if has_client || spec.keys.is_none() && spec.jwks_url.is_none() {
        secure_url(&spec.issuer).map_err(|message| ApiError::field("issuer", message))?;
    }
    if let Some(url) = &spec.jwks_url {
        secure_url(url).map_err(|message| ApiError::field("jwksUrl", message))?;
    }
    if let Some(keys) = &spec.keys {
        Keys::parse(keys).map_err(|message| ApiError::field("keys", message))?;
        let is_public = |key: &Value| key.get("d").is_none() && key.get("k").is_none();
        require(
            keys["keys"].as_array().into_iter().flatten().all(is_public),
            "keys",
            "must be public keys",
        )?;
    }
    if let Some(pem) = &spec.ca {
        Trust::from_pem(pem).map_err(|error| ApiError::field("ca", error.to_string()))?;
    }
    for (n, rule) in spec.rules.iter().enumerate() {
        let field = format!("rules[{n}].claims");
        let is_any = |value: &Value| {
            value
                .as_str()
                .is_some_and(|text| !text.is_empty() && text.trim_matches('*').is_empty())
        };
        require(
            !rule
                .claims
                .values()
                .all(|wanted| members(wanted).iter().any(is_any)),
            &field,
            "must name a claim with another value than `*`, or the rule would admit every account",
        )?;
        let is_scalar = |value: &Value| value.is_string() || value.is_number() || value.is_boolean();
        require(
            rule.claims.values().flat_map(members).all(is_scalar),
            &field,
            "must have texts, numbers, booleans or lists of them as values",
        )?;
        validate::quota(&format!("rules[{n}].quota."), &rule.quota.unwrap_or_default())?;
        validate::role(rule.role)
            .map_err(|_| ApiError::field(format!("rules[{n}].role"), "must be user, operator or admin"))?;
    }
    Ok(())
}
