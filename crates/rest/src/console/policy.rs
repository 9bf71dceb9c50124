//! The Content Security Policy of the console: scripts and styles from this node only, requests to members only.

use axum::http::HeaderValue;

/// Fixed part. Images from `data:` URLs are pictures of remote desktops.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; base-uri 'none'; \
    form-action 'none'; frame-ancestors 'none'; connect-src 'self'";

/// Returns the policy for a cluster with these URLs of its members.
pub(super) fn header<'a>(members: impl Iterator<Item = &'a str>) -> HeaderValue {
    let mut policy = POLICY.to_owned();
    for origin in members.filter_map(origin) {
        // A policy treats `http:` and `ws:` as different schemes.
        let socket = origin.replacen("http", "ws", 1);
        policy.extend([" ", origin, " ", &socket]);
    }
    HeaderValue::from_str(&policy).unwrap_or(HeaderValue::from_static(POLICY))
}

/// Returns the origin of a URL, or `None` if a policy cannot contain it, such as one with an IPv6 address.
pub(super) fn origin(url: &str) -> Option<&str> {
    let (scheme, rest) = url.split_once("://")?;
    let host = rest.split('/').next()?;
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b':');
    (matches!(scheme, "http" | "https") && !host.is_empty() && host.bytes().all(is_plain))
        .then(|| &url[..scheme.len() + "://".len() + host.len()])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_limited_to_members() {
        let members = ["http://10.0.0.1:8000", "https://node-2.example/regent/"];
        let policy = header(members.into_iter());
        let allowed = "connect-src 'self' http://10.0.0.1:8000 ws://10.0.0.1:8000 https://node-2.example wss://node-2.example";
        assert!(policy.to_str().unwrap().ends_with(allowed), "{policy:?}");
    }

    #[test]
    fn addresses_cannot_add_directives() {
        for bad in [
            "http://a;script-src",
            "http://a,b",
            "http://*",
            "ftp://a",
            "http://",
            "http://[::1]:8000",
        ] {
            assert_eq!(origin(bad), None, "{bad}");
        }
    }
}
