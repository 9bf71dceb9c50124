//! Proxies from the environment variables `HTTP_PROXY`, `HTTPS_PROXY`, `ALL_PROXY` and `NO_PROXY`.
//!
//! Invariant: connections to this machine never use a proxy, because it would see the caller's token.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use http::Uri;
use http::header::HeaderValue;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::proxy::matcher::Matcher;
use tokio::net::TcpStream;

/// Hosts that never use a proxy, in the format of `NO_PROXY`.
const LOOPBACK: &str = "localhost,127.0.0.0/8,::1";

/// Proxy settings, which decide whether a connection uses a proxy.
#[derive(Debug, Clone)]
pub struct Proxies {
    http: Option<String>,
    https: Option<String>,
    /// Matches every URL that `NO_PROXY` does not exclude.
    not_direct: Arc<Matcher>,
}

/// An HTTP proxy.
/// Writes the URL without user name and password.
#[derive(Clone, derive_more::Display, derive_more::Debug)]
#[display("{}", uri.to_string().trim_end_matches('/'))]
#[debug("Proxy({self})")]
pub struct Proxy {
    /// Value of the environment variable, including user name and password.
    given: String,
    uri: Uri,
    auth: Option<HeaderValue>,
}

/// The environment configures a proxy of an unsupported type.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the proxy {proxy} cannot be used for {server}: only http:// proxies are supported; change {variable}, or add the host \
     to NO_PROXY"
)]
pub struct UnsupportedProxy {
    proxy: String,
    server: String,
    variable: &'static str,
}

impl Proxies {
    /// Reads the environment variables of this process.
    pub fn from_env() -> Self {
        Self::new(|name| std::env::var(name).ok())
    }

    /// Returns the settings with which all connections are direct.
    pub fn none() -> Self {
        Self::new(|_| None)
    }

    /// Reads variables through `variable`. Accepts upper-case and lower-case names.
    pub fn new(variable: impl Fn(&str) -> Option<String>) -> Self {
        let read = |name: &str| {
            let values = [variable(name), variable(&name.to_ascii_lowercase())];
            values.into_iter().flatten().find(|value| !value.is_empty())
        };
        // In a CGI program, clients can set HTTP_PROXY through the `Proxy` request header.
        let is_cgi = variable("REQUEST_METHOD").is_some();
        let proxy = |name| {
            let given = read(name).or_else(|| read("ALL_PROXY"));
            if is_cgi { None } else { given }
        };
        let direct = format!("{},{LOOPBACK}", read("NO_PROXY").unwrap_or_default());
        Self {
            http: proxy("HTTP_PROXY"),
            https: proxy("HTTPS_PROXY"),
            not_direct: Arc::new(Matcher::builder().all("http://any").no(direct).build_lossy()),
        }
    }

    /// Fails if the proxy for a URL is unsupported. Call it before each request of reqwest, whose hook for proxies cannot fail
    /// and would connect directly.
    pub fn check(&self, url: &str) -> Result<(), UnsupportedProxy> {
        // No request is sent to an invalid URL.
        if let Ok(server) = url.parse() {
            self.of(&server)?;
        }
        Ok(())
    }

    /// Returns the proxy for an `http` or `https` URL, or `None` for a direct connection.
    pub fn of(&self, server: &Uri) -> Result<Option<Proxy>, UnsupportedProxy> {
        let (given, variable) = match server.scheme_str() {
            Some("https") => (&self.https, "HTTPS_PROXY or ALL_PROXY"),
            _ => (&self.http, "HTTP_PROXY or ALL_PROXY"),
        };
        let Some(given) = given.clone() else {
            return Ok(None);
        };
        if self.not_direct.intercept(server).is_none() {
            return Ok(None);
        }
        // A password goes to another machine in plain text only if the variable says `http://`.
        let url = if given.contains('@') {
            crate::with_scheme(&given)
        } else {
            given.clone()
        };
        let parsed = Matcher::builder().all(&url).build_lossy().intercept(server);
        match parsed.filter(|proxy| proxy.uri().scheme_str() == Some("http")) {
            Some(parsed) => Ok(Some(Proxy {
                uri: parsed.uri().clone(),
                auth: parsed.basic_auth().cloned(),
                given,
            })),
            None => Err(UnsupportedProxy {
                proxy: without_password(&given).to_owned(),
                server: server.host().unwrap_or_default().to_owned(),
                variable,
            }),
        }
    }
}

/// Removes user name and password from a URL.
fn without_password(url: &str) -> &str {
    url.rsplit_once('@').map_or(url, |(_, host)| host)
}

impl Proxy {
    /// Returns the proxy's URL including user name and password.
    pub fn url(&self) -> &str {
        &self.given
    }

    /// Opens a tunnel to `address`, given as `host:port`.
    pub async fn connect(&self, address: &str, timeout: Duration) -> io::Result<TcpStream> {
        let mut tunnel = Tunnel::new(
            self.uri.clone(),
            crate::connector(crate::resolver::Resolver, timeout),
        );
        if let Some(auth) = &self.auth {
            tunnel = tunnel.with_auth(auth.clone());
        }
        let opened = crate::open(tunnel, address).await;
        opened.map_err(|error| io::Error::new(error.kind(), format!("proxy {self}: {error}")))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    fn proxy(variables: &[(&str, &str)], server: &str) -> Result<Option<String>, UnsupportedProxy> {
        let value = |name: &str| variables.iter().find(|(key, _)| *key == name);
        let proxies = Proxies::new(|name| Some(value(name)?.1.to_owned()));
        Ok(proxies
            .of(&server.parse().unwrap())?
            .map(|proxy| proxy.to_string()))
    }

    /// Regression: `http_proxy` applied to this machine too, so the proxy received API tokens.
    #[test]
    fn loopback_never_goes_through_a_proxy() {
        let set = [
            ("http_proxy", "http://proxy:3128"),
            ("ALL_PROXY", "socks5://proxy"),
        ];
        for server in ["localhost:8000", "127.0.0.1:8000", "127.9.9.9", "[::1]:8000"] {
            for scheme in ["http", "https"] {
                assert_eq!(proxy(&set, &format!("{scheme}://{server}")), Ok(None), "{server}");
            }
        }
        let other = proxy(&set, "http://10.0.0.1:8000");
        assert_eq!(other, Ok(Some("http://proxy:3128".to_owned())));
    }

    #[test]
    fn password_of_a_remote_proxy_needs_a_scheme() {
        for (given, is_used) in [
            ("user:secret@proxy:1", false),
            ("http://user:secret@proxy:1", true),
            ("user:secret@127.0.0.1:1", true),
        ] {
            let found = proxy(&[("HTTPS_PROXY", given)], "https://cp.example");
            assert_eq!(found.is_ok(), is_used, "{given}: {found:?}");
        }
    }

    #[test]
    fn proxy_depends_on_scheme_and_no_proxy() {
        let set = [("HTTPS_PROXY", "proxy:1"), ("NO_PROXY", "10.0.0.0/8,.internal")];
        let through = Ok(Some("http://proxy:1".to_owned()));
        assert_eq!(proxy(&set, "https://cp.example"), through);
        assert_eq!(proxy(&set, "http://cp.example"), Ok(None));
        assert_eq!(proxy(&set, "https://10.1.2.3"), Ok(None));
        assert_eq!(proxy(&set, "https://cp.internal:8000"), Ok(None));
    }

    /// Regression: agents registered through the proxy, but their WebSocket connected directly.
    #[tokio::test]
    async fn connect_opens_a_tunnel_to_the_server() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://user:secret@{}", listener.local_addr().unwrap());
        let proxies = Proxies::new(|name| (name == "HTTP_PROXY").then(|| url.clone()));
        let proxy = proxies
            .of(&"http://cp.example:8000".parse().unwrap())
            .unwrap()
            .unwrap();
        let serve = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                request.push(stream.read_u8().await.unwrap());
            }
            stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
            String::from_utf8(request).unwrap()
        };
        let (opened, request) = tokio::join!(proxy.connect("cp.example:8000", Duration::from_secs(9)), serve);
        opened.unwrap();
        assert!(
            request.starts_with("CONNECT cp.example:8000 HTTP/1.1\r\n"),
            "{request}"
        );
        assert!(request.contains("Basic dXNlcjpzZWNyZXQ="), "{request}");
    }

    #[test]
    fn unsupported_proxy_error_hides_the_password() {
        for given in ["socks5://user:secret@proxy:1080", "quic://user:secret@proxy"] {
            let refused = proxy(&[("all_proxy", given)], "http://cp.example:8000").unwrap_err();
            let message = refused.to_string();
            assert!(
                message.contains("proxy") && message.contains("ALL_PROXY"),
                "{message}"
            );
            assert!(!message.contains("secret"), "{message}");
        }
    }
}
