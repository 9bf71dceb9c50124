//! The code flow for the console (OIDC Core, with PKCE) and the device flow for the command line (RFC 8628).
//!
//! The browser that begins a code flow keeps the PKCE verifier. `state` and `nonce` are hashes of it, so any node can
//! check them, and no other browser can finish the flow.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use regent_types::problem::quoted;
use regent_types::provider::{DeviceLogin, DeviceLoginPending, FinishOidcLogin, OidcLogin};
use serde_json::Value;
use sha2::{Digest as _, Sha256};

use super::provider::{Discovery, Provider, refused, send};
use crate::api::error::{ApiError, Result};

/// Time for a user to log in at the provider.
const FLOW_TIMEOUT_MS: u64 = 600_000;
/// Time by which the node that began a flow may be ahead of the node that ends it.
const CLOCK_SKEW_MS: u64 = 60_000;
/// Scopes besides `openid`. Providers refuse unknown scopes, so only those in the discovery document are requested.
const SCOPES: [&str; 3] = ["profile", "email", "groups"];
/// Seconds between two polls if the provider names no interval, as in RFC 8628.
const POLL_INTERVAL_SECONDS: u64 = 5;
/// Time between two polls after the provider has asked to slow down.
const SLOW_POLL_INTERVAL_MS: u64 = 15_000;

/// Returns the login page of the provider, and the secret for the browser. `now` is the cluster time.
pub(crate) async fn begin(provider: &Provider, origin: &str, now: u64) -> Result<OidcLogin> {
    let (client_id, discovery) = (client_id(provider)?, discover(provider).await?);
    let url = provider.endpoint(&discovery.authorization_endpoint);
    let mut url = url.map_err(|reason| provider.unreachable(&reason))?;
    let verifier = format!("{now}.{}", URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>()));
    url.query_pairs_mut().extend_pairs([
        ("response_type", "code"),
        ("client_id", client_id),
        ("redirect_uri", &callback(provider, origin)),
        ("scope", &scope(&discovery)),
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
pub(crate) async fn finish(provider: &Provider, flow: &FinishOidcLogin, now: u64) -> Result<Value> {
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
    let discovery = discover(provider).await?;
    let answer = post(provider, &discovery, &discovery.token_endpoint, &form).await?;
    let claims = id_token(provider, &answer).await?;
    if claims["nonce"] != derive("nonce", provider, &flow.verifier) {
        return Err(refused("the ID token belongs to another sign-in"));
    }
    Ok(claims)
}

/// Asks the provider for the codes of a device flow.
pub(crate) async fn begin_device(provider: &Provider) -> Result<DeviceLogin> {
    let (client_id, discovery) = (client_id(provider)?, discover(provider).await?);
    let Some(endpoint) = &discovery.device_authorization_endpoint else {
        return Err(ApiError::field(
            "provider",
            "does not offer the device flow; use the console",
        ));
    };
    let form = [("client_id", client_id), ("scope", &scope(&discovery))];
    let answer = post(provider, &discovery, endpoint, &form).await?;
    check_error(provider, &answer)?;
    let text = |name: &str| {
        answer[name]
            .as_str()
            .map(|text| text.replace(char::is_control, ""))
    };
    let url = |name: &str| provider.endpoint(answer[name].as_str()?).ok().map(String::from);
    let login = || {
        Some(DeviceLogin {
            device_code: text("device_code")?,
            user_code: text("user_code")?,
            // Google uses the name of an early draft.
            verification_uri: url("verification_uri").or_else(|| url("verification_url"))?,
            verification_uri_complete: url("verification_uri_complete"),
            interval_ms: answer["interval"]
                .as_u64()
                .unwrap_or(POLL_INTERVAL_SECONDS)
                .max(1)
                .checked_mul(1_000)?,
            expires_in_ms: answer["expires_in"].as_u64()?.checked_mul(1_000)?,
        })
    };
    login().ok_or_else(|| provider.unreachable("its device authorization response is incomplete"))
}

/// State of a device flow.
pub(crate) enum DevicePoll {
    Pending(DeviceLoginPending),
    /// The claims of the ID token.
    Confirmed(Value),
}

/// Asks the provider whether the user has confirmed the code.
pub(crate) async fn poll_device(provider: &Provider, device_code: &str) -> Result<DevicePoll> {
    let form = [
        ("grant_type", "urn:ietf:params:oauth:grant-type:device_code"),
        ("device_code", device_code),
    ];
    let discovery = discover(provider).await?;
    let answer = post(provider, &discovery, &discovery.token_endpoint, &form).await?;
    let interval_ms = match answer["error"].as_str() {
        Some("authorization_pending") => None,
        Some("slow_down") => Some(SLOW_POLL_INTERVAL_MS),
        _ => return id_token(provider, &answer).await.map(DevicePoll::Confirmed),
    };
    Ok(DevicePoll::Pending(DeviceLoginPending { interval_ms }))
}

/// Returns the verified claims of the ID token in a response of the token endpoint.
async fn id_token(provider: &Provider, answer: &Value) -> Result<Value> {
    check_error(provider, answer)?;
    let client_id = client_id(provider)?;
    let jwt = answer["id_token"].as_str();
    let jwt = jwt.ok_or_else(|| provider.unreachable("its response contains no ID token"))?;
    let claims = provider.verify(jwt, &[client_id.to_owned()]).await?;
    if claims.get("azp").is_some_and(|party| party != client_id) {
        return Err(refused("the ID token belongs to another client"));
    }
    Ok(claims)
}

fn check_error(provider: &Provider, answer: &Value) -> Result<()> {
    match answer["error"].as_str() {
        Some(error) => Err(refused(format!(
            "provider {} refused the sign-in: {}",
            provider.name,
            quoted(error)
        ))),
        None => Ok(()),
    }
}

/// Sends a form with the credentials of the client.
async fn post(
    provider: &Provider,
    discovery: &Discovery,
    endpoint: &str,
    form: &[(&str, &str)],
) -> Result<Value> {
    let unreachable = |reason: String| provider.unreachable(&reason);
    let mut request = provider
        .http
        .post(provider.endpoint(endpoint).map_err(unreachable)?);
    let (client_id, mut form) = (client_id(provider)?, form.to_vec());
    let methods = &discovery.token_endpoint_auth_methods_supported;
    let takes_basic = methods.is_empty() || methods.iter().any(|method| method == "client_secret_basic");
    match provider.spec.client_secret.as_deref() {
        Some(secret) if takes_basic => {
            let encode = |text: &str| form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>();
            request = request.basic_auth(encode(client_id), Some(encode(secret)));
        }
        secret => {
            form.retain(|(name, _)| *name != "client_id");
            form.push(("client_id", client_id));
            form.extend(secret.map(|secret| ("client_secret", secret)));
        }
    }
    let body = form_urlencoded::Serializer::new(String::new())
        .extend_pairs(form)
        .finish();
    let request = request.header("content-type", "application/x-www-form-urlencoded");
    send(request.body(body)).await.map_err(unreachable)
}

fn client_id(provider: &Provider) -> Result<&str> {
    let client_id = provider.spec.client_id.as_deref();
    client_id.ok_or_else(|| ApiError::field("provider", "has no clientId, so it accepts only JWTs"))
}

async fn discover(provider: &Provider) -> Result<std::sync::Arc<Discovery>> {
    provider
        .discovery()
        .await
        .map_err(|reason| provider.unreachable(&reason))
}

fn scope(discovery: &Discovery) -> String {
    let supported = |scope: &&str| discovery.scopes_supported.iter().any(|known| known == scope);
    let scopes = std::iter::once("openid").chain(SCOPES.into_iter().filter(supported));
    scopes.collect::<Vec<_>>().join(" ")
}

/// Returns the redirect URI. Each provider has its own, so that one cannot obtain the codes of another (RFC 9700, 4.4).
fn callback(provider: &Provider, origin: &str) -> String {
    format!("{origin}/console/callback/{}", provider.name)
}

fn derive(purpose: &str, provider: &Provider, verifier: &str) -> String {
    URL_SAFE_NO_PAD.encode(Sha256::digest(format!("{purpose} {} {verifier}", provider.name)))
}
