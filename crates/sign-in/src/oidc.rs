//! The code flow for the console (OIDC Core, with PKCE) and the device flow for the command line (RFC 8628).
//!
//! The browser that begins a code flow keeps the PKCE verifier. `state` and `nonce` are hashes of it, so any node can
//! check them, and no other browser can finish the flow.

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use regent_node::api::error::{ApiError, Result};
use regent_types::problem::quoted;
use regent_types::provider::{
    BeginDeviceLogin, DeviceLogin, DeviceLoginPending, FinishOidcLogin, OFFLINE_ACCESS_DENIED, OidcLogin,
};
use serde_json::Value;
use sha2::{Digest as _, Sha256};

use crate::claims;
use crate::provider::{Provider, refused, send};

/// Time for a user to log in at the provider.
const FLOW_TIMEOUT_MS: u64 = 600_000;
/// Time by which the node that began a flow may be ahead of the node that ends it.
const CLOCK_SKEW_MS: u64 = 60_000;
/// Scopes besides `openid`. Providers refuse unknown scopes, so only those in the discovery document are requested.
const SCOPES: [&str; 3] = ["profile", "email", "groups"];
/// Scope that asks for a refresh token.
const OFFLINE_SCOPE: &str = "offline_access";
/// Seconds between two polls if the provider names no interval, as in RFC 8628.
const POLL_INTERVAL_SECONDS: u64 = 5;
/// Least time between two polls after the provider has asked to slow down.
const SLOW_POLL_INTERVAL_MS: u64 = 15_000;
/// Characters of a provider's error that users see. Those of Entra ID end with the ids that its support asks for.
const MAX_ERROR_CHARS: usize = 600;

/// Credentials of Regent at a provider.
#[derive(Clone, Copy)]
struct Client<'a> {
    id: &'a str,
    secret: Option<&'a str>,
}

/// Returns the login page of the provider, and the secret for the browser. `now` is the cluster time.
pub async fn begin(provider: &Provider, origin: &str, now: u64) -> Result<OidcLogin> {
    let client_id = web_client(provider)?.id;
    let discovery = discover(provider).await?;
    let url = provider.endpoint(&discovery, "authorization_endpoint");
    let mut url = url.map_err(|reason| provider.unreachable(&reason))?;
    let verifier = format!("{now}.{}", URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>()));
    url.query_pairs_mut().extend_pairs([
        ("response_type", "code"),
        ("client_id", client_id),
        ("redirect_uri", &callback(provider, origin)),
        ("scope", &scope(provider, &discovery)),
        ("state", &derive("state", provider, &verifier)),
        ("nonce", &derive("nonce", provider, &verifier)),
        (
            "code_challenge",
            &URL_SAFE_NO_PAD.encode(Sha256::digest(&verifier)),
        ),
        ("code_challenge_method", "S256"),
    ]);
    Ok(OidcLogin {
        url: url.into(),
        verifier,
    })
}

/// Redeems the code and returns the claims of the ID token. The caller must ensure that each verifier is used once.
pub async fn finish(provider: &Provider, flow: &FinishOidcLogin, now: u64) -> Result<Value> {
    if flow.state != derive("state", provider, &flow.verifier) {
        return Err(refused("this browser did not begin the sign-in; sign in again"));
    }
    let began = flow.verifier.split('.').next().and_then(|time| time.parse().ok());
    if !began.is_some_and(|began| (now.saturating_sub(FLOW_TIMEOUT_MS)..now + CLOCK_SKEW_MS).contains(&began))
    {
        return Err(refused("the sign-in has expired; sign in again"));
    }
    let form = [
        ("grant_type", "authorization_code"),
        ("code", &flow.code),
        ("redirect_uri", &callback(provider, &flow.origin)),
        ("code_verifier", &flow.verifier),
    ];
    let client = web_client(provider)?;
    let answer = post(provider, client, "token_endpoint", &form).await?;
    let claims = id_token(provider, client, &answer).await?;
    if claims["nonce"] != derive("nonce", provider, &flow.verifier) {
        return Err(refused("the ID token belongs to another sign-in"));
    }
    with_userinfo(provider, claims, &answer).await
}

/// Asks the provider for the codes of a device flow.
pub async fn begin_device(provider: &Provider, request: &BeginDeviceLogin) -> Result<DeviceLogin> {
    let client_id = device_client(provider)?.id;
    let discovery = discover(provider).await?;
    let endpoint = "device_authorization_endpoint";
    if discovery[endpoint].is_null() {
        return Err(ApiError::field(
            "provider",
            "does not offer the device flow; use the console",
        ));
    }
    let scopes = scope(provider, &discovery);
    let scopes: Vec<_> = scopes
        .split(' ')
        .filter(|scope| *scope != OFFLINE_SCOPE)
        .collect();
    let scope = scopes.join(" ");
    let is_unknown =
        provider.spec.scopes.is_none() && lists(&discovery["scopes_supported"], OFFLINE_SCOPE) == Some(false);
    let mut answer = Value::Null;
    if wants_offline_access(provider) && !request.skip_offline_access && !is_unknown {
        let offline = format!("{scope} {OFFLINE_SCOPE}");
        answer = post_for_device(
            provider,
            endpoint,
            &[("client_id", client_id), ("scope", &offline)],
        )
        .await?;
    }
    // A provider may know that scope and still deny it to this client.
    if answer["device_code"].is_null() {
        answer = post_for_device(provider, endpoint, &[("client_id", client_id), ("scope", &scope)]).await?;
    }
    check_error(provider, &answer)?;
    let text = |name: &str| {
        answer[name]
            .as_str()
            .map(|text| text.replace(char::is_control, ""))
    };
    let url = |name: &str| provider.endpoint(&answer, name).ok().map(String::from);
    let number = |name: &str| answer[name].as_u64().or_else(|| text(name)?.parse().ok());
    let login = || {
        Some(DeviceLogin {
            device_code: text("device_code")?,
            user_code: text("user_code")?,
            // Google uses the name of an early draft.
            verification_uri: url("verification_uri").or_else(|| url("verification_url"))?,
            verification_uri_complete: url("verification_uri_complete"),
            interval_ms: number("interval")
                .unwrap_or(POLL_INTERVAL_SECONDS)
                .max(1)
                .checked_mul(1_000)?,
            expires_in_ms: number("expires_in")?.checked_mul(1_000)?,
        })
    };
    login().ok_or_else(|| provider.unreachable("its device authorization response is incomplete"))
}

/// State of a device flow.
pub enum DevicePoll {
    Pending(DeviceLoginPending),
    Confirmed(Grant),
}

/// A provider's consent to a login or to its renewal.
pub struct Grant {
    pub claims: Value,
    pub refresh_token: Option<String>,
}

impl Grant {
    fn new(claims: Value, answer: &Value) -> Self {
        let refresh_token = answer["refresh_token"].as_str().filter(|token| !token.is_empty());
        Self {
            claims,
            refresh_token: refresh_token.map(str::to_owned),
        }
    }
}

/// Asks the provider whether the user has confirmed the code.
pub async fn poll_device(provider: &Provider, device_code: &str) -> Result<DevicePoll> {
    let form = [
        ("grant_type", "urn:ietf:params:oauth:grant-type:device_code"),
        ("device_code", device_code),
    ];
    let answer = post_for_device(provider, "token_endpoint", &form).await?;
    let interval_ms = match answer["error"].as_str() {
        Some("authorization_pending") => None,
        Some("slow_down") => Some(SLOW_POLL_INTERVAL_MS),
        // Keycloak checks the role `offline_access` only now.
        Some("not_allowed" | "invalid_scope") if wants_offline_access(provider) => {
            let problem = refusal(provider, &answer)?.problem().clone();
            return Err(problem.with(OFFLINE_ACCESS_DENIED, true).into());
        }
        _ => {
            let claims = id_token(provider, device_client(provider)?, &answer).await?;
            // Not an outage, after which clients would poll again with the used code.
            let claims = with_userinfo(provider, claims, &answer)
                .await
                .map_err(|error| refused(&error.problem().detail))?;
            return Ok(DevicePoll::Confirmed(Grant::new(claims, &answer)));
        }
    };
    Ok(DevicePoll::Pending(DeviceLoginPending { interval_ms }))
}

/// Redeems the refresh token of a device flow. Returns `None` if the provider no longer accepts it.
pub async fn refresh(provider: &Provider, refresh_token: &str) -> Result<Option<Grant>> {
    let form = [("grant_type", "refresh_token"), ("refresh_token", refresh_token)];
    let answer = post_for_device(provider, "token_endpoint", &form).await?;
    let claims = match answer["error"].as_str() {
        Some("invalid_grant" | "access_denied") => return Ok(None),
        // Other errors, such as an expired client secret, say nothing about the account. Their description may quote the token.
        Some(error) => {
            let error = error.replace(refresh_token, "***");
            return Err(provider.unreachable(&format!("it answered {}", quoted(&error))));
        }
        None if answer["id_token"].is_null() => only_userinfo(provider, &answer).await?,
        None => {
            let claims = id_token(provider, device_client(provider)?, &answer).await?;
            with_userinfo(provider, claims, &answer).await?
        }
    };
    Ok(Some(Grant::new(claims, &answer)))
}

/// Returns the claims for a response without an ID token, which OIDC allows after a refresh.
async fn only_userinfo(provider: &Provider, answer: &Value) -> Result<Value> {
    let spec = &provider.spec;
    let failed = |reason: String| provider.unreachable(&format!("it sent no ID token, and {reason}"));
    if spec.skip_userinfo {
        return Err(failed("skipUserinfo is set".to_owned()));
    }
    let discovery = discover(provider).await?;
    let url = provider
        .endpoint(&discovery, "userinfo_endpoint")
        .map_err(failed)?;
    let token = answer["access_token"].as_str().unwrap_or_default();
    let claims = send(provider.http.get(url).bearer_auth(token))
        .await
        .map_err(failed)?;
    // Some claims appear only in ID tokens. Their absence must neither raise nor lower the rights of the user.
    if !claims::are_conclusive(spec, &claims) {
        return Err(failed("its userinfo lacks claims that the rules need".to_owned()));
    }
    Ok(claims)
}

/// Returns the verified claims of the ID token in a response of the token endpoint.
async fn id_token(provider: &Provider, client: Client<'_>, answer: &Value) -> Result<Value> {
    check_error(provider, answer)?;
    let jwt = answer["id_token"].as_str();
    let jwt = jwt.ok_or_else(|| provider.unreachable("its response contains no ID token"))?;
    let claims = provider.verify(jwt, &[client.id.to_owned()]).await?;
    if claims.get("azp").is_some_and(|party| party != client.id) {
        return Err(refused("the ID token belongs to another client"));
    }
    Ok(claims)
}

/// Adds the claims of the userinfo endpoint, if the ID token lacks one that the settings use.
async fn with_userinfo(provider: &Provider, claims: Value, answer: &Value) -> Result<Value> {
    let discovery = discover(provider).await?;
    let endpoint = "userinfo_endpoint";
    let is_needed = !provider.spec.skip_userinfo
        && !discovery[endpoint].is_null()
        && !claims::missing(&provider.spec, &claims).is_empty();
    if !is_needed {
        return Ok(claims);
    }
    let Some(token) = answer["access_token"].as_str() else {
        return Ok(claims);
    };
    // Without these claims, another rule could match.
    let failed = |reason: String| {
        provider.unreachable(&format!(
            "{reason}; if the ID token suffices, an admin can set skipUserinfo"
        ))
    };
    let url = provider.endpoint(&discovery, endpoint).map_err(failed)?;
    let mut all = send(provider.http.get(url).bearer_auth(token))
        .await
        .map_err(failed)?;
    check_error(provider, &all)?;
    if all["sub"] != claims["sub"] {
        return Err(refused(
            "the userinfo belongs to another account than the ID token",
        ));
    }
    // A verification applies only to the address beside it.
    let has_email = !claims["email"].is_null();
    if let Some(all) = all
        .as_object_mut()
        .filter(|all| has_email && all.get("email") != claims.get("email"))
    {
        all.retain(|name, _| !claims::VERIFIED.contains(&name.as_str()));
    }
    for (name, value) in claims.as_object().into_iter().flatten() {
        if !value.is_null() && (has_email || !claims::VERIFIED.contains(&name.as_str())) {
            all[name] = value.clone();
        }
    }
    Ok(all)
}

fn check_error(provider: &Provider, answer: &Value) -> Result<()> {
    if answer["error"].is_string() {
        return Err(refusal(provider, answer)?);
    }
    Ok(())
}

/// Converts an answer with an error.
fn refusal(provider: &Provider, answer: &Value) -> Result<ApiError> {
    let error = answer["error"].as_str().unwrap_or_default();
    let mut text = answer["error_description"]
        .as_str()
        .map_or(error.to_owned(), |why| format!("{error}: {why}"));
    // Strangers can cause this error, and a provider may quote the request.
    for Client { id, secret } in [web_client(provider)?, device_client(provider)?] {
        let Some(secret) = secret else { continue };
        for sent in [
            STANDARD.encode(format!("{}:{}", encode(id), encode(secret))),
            encode(secret),
            secret.to_owned(),
        ] {
            text = text.replace(&sent, "***");
        }
    }
    let text: String = text.chars().take(MAX_ERROR_CHARS).collect();
    Ok(refused(format!(
        "provider {} refused the sign-in: {text:?}",
        provider.name
    )))
}

/// Like [`post`]. Entra ID treats the client of a device flow as public, and refuses its secret.
async fn post_for_device(provider: &Provider, endpoint: &str, form: &[(&str, &str)]) -> Result<Value> {
    let client = device_client(provider)?;
    let answer = post(provider, client, endpoint, form).await?;
    if answer["error"] != "invalid_client" || client.secret.is_none() {
        return Ok(answer);
    }
    let public = post(
        provider,
        Client {
            secret: None,
            ..client
        },
        endpoint,
        form,
    )
    .await;
    let is_refused = |answer: &Value| {
        matches!(
            answer["error"].as_str(),
            Some("invalid_client" | "invalid_request" | "unauthorized_client")
        )
    };
    Ok(public.ok().filter(|public| !is_refused(public)).unwrap_or(answer))
}

/// Sends a form with the credentials of the client to an endpoint of the discovery document.
async fn post(
    provider: &Provider,
    client: Client<'_>,
    endpoint: &str,
    form: &[(&str, &str)],
) -> Result<Value> {
    let unreachable = |reason: String| provider.unreachable(&reason);
    let discovery = discover(provider).await?;
    let mut form = form.to_vec();
    let mut request = provider
        .http
        .post(provider.endpoint(&discovery, endpoint).map_err(unreachable)?);
    let takes_basic = lists(
        &discovery["token_endpoint_auth_methods_supported"],
        "client_secret_basic",
    );
    match client.secret {
        Some(secret) if takes_basic != Some(false) => {
            request = request.basic_auth(encode(client.id), Some(encode(secret)));
        }
        secret => {
            form.retain(|(name, _)| *name != "client_id");
            form.push(("client_id", client.id));
            form.extend(secret.map(|secret| ("client_secret", secret)));
        }
    }
    let body = form_urlencoded::Serializer::new(String::new())
        .extend_pairs(form)
        .finish();
    let request = request.header("content-type", "application/x-www-form-urlencoded");
    send(request.body(body)).await.map_err(unreachable)
}

/// Encodes a credential. Some providers do not decode it, and secrets often contain `~`, which needs no encoding.
fn encode(text: &str) -> String {
    form_urlencoded::byte_serialize(text.as_bytes())
        .collect::<String>()
        .replace("%7E", "~")
}

fn web_client(provider: &Provider) -> Result<Client<'_>> {
    let id = provider.spec.client_id.as_deref();
    let secret = provider.spec.client_secret.as_deref();
    let id = id.ok_or_else(|| ApiError::field("provider", "has no clientId, so it accepts only JWTs"))?;
    Ok(Client { id, secret })
}

fn device_client(provider: &Provider) -> Result<Client<'_>> {
    let secret = provider.spec.device_client_secret.as_deref();
    let id = provider.spec.device_client_id.as_deref();
    id.map_or_else(|| web_client(provider), |id| Ok(Client { id, secret }))
}

async fn discover(provider: &Provider) -> Result<std::sync::Arc<Value>> {
    provider
        .discovery()
        .await
        .map_err(|reason| provider.unreachable(&reason))
}

fn scope(provider: &Provider, discovery: &Value) -> String {
    let is_known = |scope: &&str| lists(&discovery["scopes_supported"], scope).unwrap_or(*scope != "groups");
    let mut scopes = vec!["openid"];
    match &provider.spec.scopes {
        Some(set) => scopes.extend(set.iter().map(String::as_str).filter(|scope| *scope != "openid")),
        None => scopes.extend(SCOPES.into_iter().filter(is_known)),
    }
    scopes.join(" ")
}

/// Returns true unless the settings of the provider have a list of scopes without `offline_access`.
fn wants_offline_access(provider: &Provider) -> bool {
    let scopes = provider.spec.scopes.as_ref();
    scopes.is_none_or(|scopes| scopes.iter().any(|scope| scope == OFFLINE_SCOPE))
}

/// Returns whether a list contains a text, or `None` if it is empty or no list.
fn lists(list: &Value, text: &str) -> Option<bool> {
    let list = list.as_array().filter(|list| !list.is_empty())?;
    Some(list.iter().any(|member| member == text))
}

/// Returns the redirect URI. Each provider has its own, so that one cannot obtain the codes of another (RFC 9700, 4.4).
fn callback(provider: &Provider, origin: &str) -> String {
    format!("{origin}/console/callback/{}", provider.name)
}

fn derive(purpose: &str, provider: &Provider, verifier: &str) -> String {
    URL_SAFE_NO_PAD.encode(Sha256::digest(format!("{purpose} {} {verifier}", provider.name)))
}
