//! Translates between the address at which a client sees a session and the one that its program expects.
//!
//! They differ if the port has a `host`. The program then sees only that address, in all headers, so that its checks of
//! `Origin` against `Host` pass for its own pages and still fail for others. Bodies are never changed.

use std::net::IpAddr;

use axum::http::{HeaderMap, HeaderName, HeaderValue, header};
use regent_types::template::{AppProtocol, ManifestPort};

/// Scheme and host of an address.
#[derive(Clone, Copy)]
pub(super) struct Origin<'a> {
    pub(super) scheme: &'static str,
    pub(super) host: &'a str,
}

/// Addresses of one request.
pub(super) struct Addresses<'a> {
    client: Option<IpAddr>,
    public: Origin<'a>,
    /// Protocol and `Host` header of the connection to the program.
    pub(super) program: Origin<'a>,
    hides_public: bool,
}

impl<'a> Addresses<'a> {
    pub(super) fn new(client: Option<IpAddr>, public: Origin<'a>, port: Option<&'a ManifestPort>) -> Self {
        let host = port.and_then(|port| port.host.as_deref());
        let program = Origin {
            scheme: port.map_or(AppProtocol::Http, |port| port.app_protocol).as_str(),
            host: host.unwrap_or(public.host),
        };
        Self {
            client,
            public,
            program,
            hides_public: host.is_some(),
        }
    }

    /// Sets the headers of a request that name its client and its destination.
    pub(super) fn translate_request(&self, headers: &mut HeaderMap) {
        let mut shown = self.public;
        if self.hides_public {
            shown = self.program;
            replace(headers, &[header::ORIGIN, header::REFERER], self.public, shown);
        }
        let client = self.client.map_or_default(|client| client.to_string());
        let values = [
            ("host", shown.host),
            ("x-forwarded-for", client.as_str()),
            ("x-real-ip", client.as_str()),
            ("x-forwarded-host", shown.host),
            ("x-forwarded-proto", shown.scheme),
            // No web page can set a header with this prefix, so programs can tell a node from a page that reaches their port.
            ("sec-forwarded-by", "regent"),
        ];
        for (name, value) in values {
            match HeaderValue::from_str(value) {
                // Also replaces further headers of that name.
                Ok(value) if !value.is_empty() => headers.insert(HeaderName::from_static(name), value),
                _ => headers.remove(name),
            };
        }
    }

    /// Turns redirects of the program to itself into redirects to the public address.
    pub(super) fn translate_response(&self, headers: &mut HeaderMap) {
        let names = [header::LOCATION, header::CONTENT_LOCATION];
        replace(headers, &names, self.program, self.public);
    }
}

/// Replaces the origin of the URLs in these headers if it is exactly `from`.
fn replace(headers: &mut HeaderMap, names: &[HeaderName], from: Origin<'_>, to: Origin<'_>) {
    for (_, url) in headers.iter_mut().filter(|(name, _)| names.contains(name)) {
        let start = format!("{}://{}", from.scheme, from.host);
        if let Some((origin, rest)) = url.as_bytes().split_at_checked(start.len())
            && origin.eq_ignore_ascii_case(start.as_bytes())
            && matches!(rest.first(), None | Some(b'/' | b'?' | b'#'))
        {
            let replaced = [to.scheme.as_bytes(), b"://", to.host.as_bytes(), rest].concat();
            if let Ok(replaced) = HeaderValue::from_bytes(&replaced) {
                *url = replaced;
            }
        }
    }
}
