//! Host names of sessions.

use std::fmt;
use std::str::FromStr;

use regent_types::SessionName;

/// Domain under which every session has a host name: `NAME.DOMAIN`, or `NAME--PORT.DOMAIN` for another port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionDomain {
    scheme: Option<&'static str>,
    domain: String,
    port: Option<u16>,
}

impl FromStr for SessionDomain {
    type Err = String;

    /// Parses a domain such as `apps.example.org`, or a URL if users connect through a proxy:
    /// `https://apps.example.org:8443`.
    fn from_str(text: &str) -> Result<Self, String> {
        let (scheme, host) = match text.split_once("://") {
            Some(("http", host)) => (Some("http"), host),
            Some(("https", host)) => (Some("https"), host),
            Some((scheme, _)) => return Err(format!("{scheme} is not supported; use http or https")),
            None => (None, text),
        };
        let host = host.strip_suffix('/').unwrap_or(host);
        let (domain, port) = match host.split_once(':') {
            Some((domain, port)) => {
                let port = port.parse().map_err(|_| format!("{port:?} is not a port"))?;
                (domain, Some(port))
            }
            None => (host, None),
        };
        let is_label = |label: &str| SessionName::new(label).is_ok();
        let domain = domain.to_ascii_lowercase();
        if !domain.split('.').all(is_label) {
            return Err(format!("{domain:?} is not a domain, such as apps.example.org"));
        }
        Ok(Self { scheme, domain, port })
    }
}

impl fmt::Display for SessionDomain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", self.scheme(), self.domain)?;
        match self.port {
            Some(port) => write!(f, ":{port}"),
            None => Ok(()),
        }
    }
}

impl SessionDomain {
    /// Completes a domain without a scheme with those of this node's HTTP port.
    pub fn set_defaults(&mut self, scheme: &'static str, port: u16) {
        if self.scheme.is_none() {
            self.scheme = Some(scheme);
            self.port.get_or_insert(port);
        }
    }

    /// Returns `http` or `https`.
    pub fn scheme(&self) -> &'static str {
        self.scheme.unwrap_or("http")
    }

    /// Returns the address of a session for users.
    pub fn url(&self, session: &SessionName, port: Option<u16>) -> String {
        let port_label = port.map_or_default(|port| format!("--{port}"));
        let port = self.port.map_or_default(|port| format!(":{port}"));
        format!("{}://{session}{port_label}.{}{port}/", self.scheme(), self.domain)
    }

    /// Returns the name that a certificate for all sessions contains.
    pub(crate) fn wildcard(&self) -> String {
        format!("*.{}", self.domain)
    }

    /// Returns whether this is the host name of a session.
    pub fn contains(&self, host: &str) -> bool {
        self.label(host).is_some()
    }

    /// Returns whether a page with this scheme and host came from Regent, by its scheme and port. `requested` is the host of
    /// the current request, because each node may have a port of its own.
    pub fn serves(&self, scheme: &str, host: &str, requested: &str) -> bool {
        let default = if self.scheme() == "https" { 443 } else { 80 };
        let port_of = |host: &str| host.split_once(':').map_or(Ok(default), |(_, port)| port.parse());
        let is_own = |port| port == self.port.unwrap_or(default) || Ok(port) == port_of(requested);
        scheme == self.scheme() && port_of(host).is_ok_and(is_own)
    }

    /// Returns the label of a host name under this domain, in lower case. Ignores the port, which a proxy may change.
    pub fn label(&self, host: &str) -> Option<String> {
        let host = host.split(':').next()?.to_ascii_lowercase();
        let label = host.strip_suffix(&self.domain)?.strip_suffix('.')?;
        (!label.contains('.')).then(|| label.to_owned())
    }
}

/// Splits a label into session and port. A session whose own name ends like a port takes precedence.
pub fn split_port(label: &str, exists: impl Fn(&SessionName) -> bool) -> Option<(SessionName, Option<u16>)> {
    let whole = SessionName::new(label).ok();
    if let Some(name) = whole.clone().filter(exists) {
        return Some((name, None));
    }
    let with_port = label.rsplit_once("--").and_then(|(name, port)| {
        let port = port.parse().ok().filter(|port| *port > 0)?;
        Some((SessionName::new(name).ok()?, Some(port)))
    });
    with_port.or_else(|| whole.map(|name| (name, None)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_contain_session_and_port() {
        let name = SessionName::new("a-demo-1").unwrap();
        let url = |domain: &str, port| {
            let mut domain: SessionDomain = domain.parse().unwrap();
            domain.set_defaults("http", 8000);
            domain.url(&name, port)
        };
        assert_eq!(url("localhost", None), "http://a-demo-1.localhost:8000/");
        assert_eq!(
            url("apps.example.org:90", Some(8888)),
            "http://a-demo-1--8888.apps.example.org:90/"
        );
        assert_eq!(
            url("https://Apps.example.org/", None),
            "https://a-demo-1.apps.example.org/"
        );
        for bad in ["", "a b", "ftp://a", "a:b", "*.example.org", "a/b"] {
            assert!(bad.parse::<SessionDomain>().is_err(), "{bad:?} was accepted");
        }
    }

    #[test]
    fn host_names_identify_session_and_port() {
        let domain: SessionDomain = "apps.example.org".parse().unwrap();
        assert_eq!(domain.label("A-1.apps.example.org:8000").as_deref(), Some("a-1"));
        for other in [
            "apps.example.org",
            "a.b.apps.example.org",
            "a.example.org",
            "xapps.example.org",
        ] {
            assert_eq!(domain.label(other), None, "{other}");
        }
        let split = |label: &str, existing: &str| {
            let (name, port) = split_port(label, |name| name.as_str() == existing).unwrap();
            (name.to_string(), port)
        };
        assert_eq!(split("a", "a"), ("a".to_owned(), None));
        assert_eq!(split("a--80", "a"), ("a".to_owned(), Some(80)));
        assert_eq!(split("a--80", "a--80"), ("a--80".to_owned(), None));
        assert_eq!(split("a--b", "a"), ("a--b".to_owned(), None));
    }
}
