//! Connections to nodes, directly or through a proxy. API calls, agents and the export of traces use the same proxy
//! settings.

use regent_dial::{Proxies, Proxy};
use reqwest::Url;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};

use crate::Error;

/// [`regent_dial::resolve`] for reqwest.
pub(crate) struct Resolver;

impl Resolve for Resolver {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(async move {
            let addresses: Addrs = Box::new(regent_dial::resolve(name.as_str()).await?.into_iter());
            Ok(addresses)
        })
    }
}

/// Returns the proxy for a server, if there is one.
pub(crate) fn proxy_of(proxies: &Proxies, server: &Url) -> Result<Option<Proxy>, Error> {
    let uri = server
        .as_str()
        .parse()
        .map_err(|error| Error::Configuration(format!("{server} is not a valid server URL: {error}")))?;
    proxies
        .of(&uri)
        .map_err(|error| Error::Configuration(error.to_string()))
}

/// Returns proxy settings for an HTTP client that replace the defaults of reqwest. The caller must
/// [check](Proxies::check) each URL.
pub fn proxy_settings(proxies: Proxies) -> reqwest::Proxy {
    reqwest::Proxy::custom(move |url| Some(proxy_of(&proxies, url).ok()??.url().to_owned()))
}

/// Parses the URL of a server. The default scheme is `https`, except on loopback.
///
/// # Errors
/// [`Error::Configuration`] if the text is no `http` or `https` URL.
pub fn parse_server(text: &str) -> Result<Url, Error> {
    let url: Url = regent_dial::with_scheme(text)
        .parse()
        .map_err(|error| Error::Configuration(format!("{text:?} is not a valid server URL: {error}")))?;
    match url.scheme() {
        "http" | "https" if url.has_host() => Ok(url),
        other => Err(Error::Configuration(format!(
            "{text:?} is not a valid server URL: the scheme is {other}, not http or https"
        ))),
    }
}

/// Returns whether requests to a server would cross a network without encryption.
pub fn is_exposed(server: &Url) -> bool {
    server.scheme() != "https" && !regent_dial::is_on_loopback(server.as_str())
}

/// Rejects plain text on a network. A caller with its own CA expects that the server is verified.
pub(crate) fn require_private(server: &Url) -> Result<(), Error> {
    if !is_exposed(server) {
        return Ok(());
    }
    Err(Error::Configuration(format!(
        "a CA is set, but {} would get credentials in plain text: use https://",
        server.origin().ascii_serialization()
    )))
}
