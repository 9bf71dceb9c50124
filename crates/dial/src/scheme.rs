//! Completes addresses that have no scheme.
//!
//! Invariant: an address leads to plain text on a network only if it says `http://`.

use std::net::IpAddr;

use http::Uri;

/// Returns an address with its scheme. The default is `https`, except on loopback.
pub fn with_scheme(address: &str) -> String {
    if address.contains("://") {
        return address.to_owned();
    }
    let plain = format!("http://{address}");
    if is_on_loopback(&plain) {
        plain
    } else {
        format!("https://{address}")
    }
}

/// Returns whether a URL names `localhost` or a loopback address. Other names do not count, wherever they lead.
pub fn is_on_loopback(url: &str) -> bool {
    let Ok(url) = url.parse::<Uri>() else {
        return false;
    };
    let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
    host.eq_ignore_ascii_case("localhost") || host.parse().is_ok_and(|address: IpAddr| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_scheme_is_https_except_on_loopback() {
        for (address, scheme) in [
            ("node-1:8000", "https://"),
            ("10.0.0.1", "https://"),
            ("[fd00::1]:8000/path", "https://"),
            ("0.0.0.0:8000", "https://"),
            ("127.0.0.1.example.org", "https://"),
            ("localhost.example.org", "https://"),
            ("localhost:1@example.org", "https://"),
            ("example.org\\@localhost", "https://"),
            ("", "https://"),
            ("localhost", "http://"),
            ("LOCALHOST:8000", "http://"),
            ("127.9.9.9:8000/path", "http://"),
            ("[::1]:8000", "http://"),
            ("http://node-1", ""),
            ("https://localhost", ""),
        ] {
            assert_eq!(with_scheme(address), format!("{scheme}{address}"));
        }
    }
}
