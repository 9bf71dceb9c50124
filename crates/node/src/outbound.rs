//! HTTP client for services outside of the cluster: identity providers and ACME.

use std::time::Duration;

use axum::BoxError;
use regent_dial::Proxies;
use regent_tls::{ClientConfig, Trust};
use reqwest::{RequestBuilder, Response, Url};

/// Returns a client that follows no redirects. It trusts only the CAs in the PEM text `ca`, or else those of the system.
pub fn client(ca: Option<&str>, timeout: Duration) -> Result<reqwest::Client, String> {
    let tls = match ca {
        Some(pem) => Trust::from_pem(pem),
        // Without a trust store, only services that need no HTTPS work.
        None => Trust::default().client_config().or_else(|_| Trust::none()),
    };
    let tls = tls.map_err(|error| error.to_string())?;
    let proxies = Proxies::from_env();
    let proxy = move |url: &Url| Some(proxies.of(&url.as_str().parse().ok()?).ok()??.url().to_owned());
    reqwest::Client::builder()
        .tls_backend_preconfigured(ClientConfig::clone(&tls))
        .proxy(reqwest::Proxy::custom(proxy))
        .redirect(reqwest::redirect::Policy::none())
        .timeout(timeout)
        .user_agent(concat!("regent/", env!("CARGO_PKG_VERSION")))
        .build()
        .map_err(|error| error.to_string())
}

/// Sends a request of a [`client`]. Fails if the proxy for its URL is unsupported.
pub async fn send(request: RequestBuilder) -> Result<Response, BoxError> {
    let (client, request) = request.build_split();
    let request = request?;
    Proxies::from_env().check(request.url().as_str())?;
    Ok(client.execute(request).await?)
}

/// Returns an error with its causes. Only the last of them says why a request has failed.
pub fn describe(error: &dyn std::error::Error) -> String {
    let chain = std::iter::successors(Some(error), |error| (*error).source());
    chain.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}
