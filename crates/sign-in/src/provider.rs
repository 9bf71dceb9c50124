//! One identity provider: its endpoints, its keys, and the requests to it.
//!
//! Requests use HTTPS except on loopback addresses, follow no redirects, and have limits of time and size.

use std::sync::Arc;
use std::time::Duration;

use regent_node::api::error::{ApiError, Result};
use regent_state::record::IdentityProvider;
use regent_types::problem::quoted;
use regent_types::provider::ProviderSpec;
use regent_types::{Code, ProviderName, Revision};
use reqwest::{RequestBuilder, Url};
use serde_json::Value;

use crate::cache::Cached;
use crate::jwt::{self, Keys};

/// Timeout of one request to a provider. Shorter than the time for which clients wait for a node.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a response in bytes. Fits dozens of keys with their certificates.
const MAX_RESPONSE_BYTES: usize = 256 << 10;

pub struct Provider {
    pub name: ProviderName,
    /// Revision of the record.
    pub changed: Revision,
    /// Settings, with the client secret.
    pub spec: ProviderSpec,
    pub http: reqwest::Client,
    /// Not typed, so that an odd field harms only the step that needs it.
    discovery: Cached<Value>,
    keys: Cached<Keys>,
}

impl Provider {
    pub(super) fn new(record: &IdentityProvider) -> Result<Self> {
        let mut spec = settings(record)?;
        spec.client_secret = record.client_secret.as_ref().map(|secret| secret.0.clone());
        spec.device_client_secret = record.device_client_secret.clone().map(|secret| secret.0);
        let http =
            regent_node::outbound::client(spec.ca.as_deref(), REQUEST_TIMEOUT).map_err(ApiError::internal)?;
        Ok(Self {
            name: record.name.clone(),
            changed: record.changed,
            spec,
            http,
            discovery: Cached::new(),
            keys: Cached::new(),
        })
    }

    /// Returns the claims of a JWT that this provider has signed for one of the audiences.
    pub async fn verify(&self, jwt: &str, audiences: &[String]) -> Result<Value> {
        let verify = |keys: &Keys| keys.verify(jwt, &self.spec.issuer, audiences);
        let keys = self
            .keys
            .get(|keys| !jwt::is_unknown_key(&verify(keys)), self.fetch_keys());
        let keys = keys.await.map_err(|reason| self.unreachable(&reason))?;
        let claims = verify(&keys).map_err(|error| refused(format!("the JWT is not valid: {error}")))?;
        jwt::is_for_login(jwt, &claims)
            .then_some(claims)
            .ok_or_else(|| refused("the JWT is neither an ID token nor an access token"))
    }

    /// Fetches the keys if they are old or if the last attempt has failed. Returns the error.
    pub async fn check(&self) -> Option<String> {
        let has_succeeded = self.keys.last_error().await.is_none();
        drop(self.keys.get(|_| has_succeeded, self.fetch_keys()).await);
        self.keys.last_error().await
    }

    async fn fetch_keys(&self) -> std::result::Result<Keys, String> {
        let url = match (&self.spec.keys, &self.spec.jwks_url) {
            (Some(keys), _) => return Keys::parse(keys),
            (None, Some(url)) => secure_url(url)?,
            (None, None) => self.endpoint(&*self.discovery().await?, "jwks_uri")?,
        };
        Keys::parse(&send(self.http.get(url)).await?)
    }

    pub(super) async fn discovery(&self) -> std::result::Result<Arc<Value>, String> {
        let fetch = async {
            let issuer = &self.spec.issuer;
            let url = format!(
                "{}/.well-known/openid-configuration",
                issuer.trim_end_matches('/')
            );
            let document = send(self.http.get(secure_url(&url)?)).await?;
            let found = document["issuer"].as_str().unwrap_or_default();
            if found != issuer {
                return Err(format!("{url} describes the issuer {}", quoted(found)));
            }
            Ok(document)
        };
        self.discovery.get(|_| true, fetch).await
    }

    /// Parses a URL in a response of the provider. A remote provider cannot direct requests to plain ports of the node.
    pub(super) fn endpoint(&self, response: &Value, field: &str) -> std::result::Result<Url, String> {
        let text = response[field].as_str().unwrap_or_default();
        let url = secure_url(text).ok();
        url.filter(|url| url.scheme() == "https" || self.spec.issuer.starts_with("http:"))
            .ok_or_else(|| format!("its {field} {} is not an https URL", quoted(text)))
    }

    pub(super) fn unreachable(&self, reason: &str) -> ApiError {
        ApiError::new(
            Code::ProviderUnreachable,
            format!("identity provider {}: {reason}", self.name),
        )
    }
}

/// Returns the settings of a provider, without its client secret.
pub fn settings(record: &IdentityProvider) -> Result<ProviderSpec> {
    serde_json::from_str(&record.settings)
        .map_err(|error| ApiError::internal(format!("failed to parse provider {}: {error}", record.name)))
}

/// Returns the error for a sign-in that is refused.
pub fn refused(reason: impl Into<String>) -> ApiError {
    ApiError::new(Code::Unauthenticated, reason)
}

/// Parses a URL that uses HTTPS or does not leave the machine.
pub fn secure_url(text: &str) -> std::result::Result<Url, String> {
    let is_secure = |url: &Url| match url.scheme() {
        "http" => regent_dial::is_on_loopback(url.as_str()),
        scheme => scheme == "https",
    };
    let url = Url::parse(text).ok().filter(is_secure);
    url.ok_or_else(|| "must be an https URL; http is allowed for loopback addresses only".to_owned())
}

/// Returns the JSON object of a successful response, or of an OAuth error, which has the member `error`.
pub(super) async fn send(request: RequestBuilder) -> std::result::Result<Value, String> {
    let describe = |error: reqwest::Error| regent_node::outbound::describe(&error);
    let mut response = regent_node::outbound::send(request.header("accept", "application/json"))
        .await
        .map_err(|error| regent_node::outbound::describe(&*error))?;
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(describe)? {
        body.extend_from_slice(&chunk);
        if body.len() > MAX_RESPONSE_BYTES {
            return Err(format!(
                "{} sent more than {MAX_RESPONSE_BYTES} bytes",
                response.url()
            ));
        }
    }
    let status = response.status();
    let json = serde_json::from_slice(&body).unwrap_or(Value::Null);
    if status.is_success() && json.is_object() || status.is_client_error() && json["error"].is_string() {
        return Ok(json);
    }
    Err(format!(
        "{} answered {status} without the expected JSON",
        response.url()
    ))
}
