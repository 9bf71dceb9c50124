//! Detects requests that pages of other origins send with the user's cookie.
//!
//! Pages of other sessions are not trusted. Browsers treat them as the same site, so `SameSite` does not keep the cookie
//! from their requests.

use axum::http::{HeaderMap, Method};

/// Origin of the page that sends a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Sender {
    /// The session itself, on any of its ports.
    SameSession,
    OtherSession,
    /// A page outside of the session domain.
    Outside,
}

/// Returns whether the request must be refused. `sender_of` classifies an origin or URL.
///
/// Browsers omit `Origin` for links and embedded resources, and describe those in the `Sec-Fetch-*` headers. They send these
/// headers only over HTTPS and to `localhost`.
pub(super) fn is_foreign(method: &Method, headers: &HeaderMap, sender_of: impl Fn(&str) -> Sender) -> bool {
    let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let sender = |name: &str| header(name).map(&sender_of);
    let is_from_elsewhere = matches!(header("sec-fetch-site"), Some("same-site" | "cross-site"));
    if method == Method::GET && header("sec-fetch-mode") == Some("navigate") {
        let is_frame = matches!(
            header("sec-fetch-dest"),
            Some("iframe" | "frame" | "embed" | "object" | "fencedframe")
        );
        // Links may come from anywhere. In a frame, another session could trick the user into clicks.
        return is_frame
            && is_from_elsewhere
            && matches!(sender("referer"), None | Some(Sender::OtherSession));
    }
    // Forms of pages with `Referrer-Policy: no-referrer` have the origin `null`.
    header("sec-fetch-site") != Some("same-origin")
        && sender("origin").map_or(is_from_elsewhere, |sender| sender != Sender::SameSession)
}

#[cfg(test)]
mod tests {
    use axum::http::{HeaderName, HeaderValue};

    use super::*;

    fn sender_of(host: &str) -> Sender {
        match host.split('/').nth(2).unwrap_or_default() {
            "own" => Sender::SameSession,
            "other" => Sender::OtherSession,
            _ => Sender::Outside,
        }
    }

    fn is_foreign_with(method: &Method, sent: &[(&'static str, &'static str)]) -> bool {
        let headers = sent
            .iter()
            .map(|&(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)));
        is_foreign(method, &headers.collect(), sender_of)
    }

    #[test]
    fn only_pages_of_the_session_may_send_requests() {
        for (origin, is_refused) in [
            ("https://own", false),
            ("https://other", true),
            ("https://portal", true),
            ("null", true),
        ] {
            for method in [Method::GET, Method::POST] {
                let sent = [("origin", origin), ("sec-fetch-mode", "cors")];
                assert_eq!(is_foreign_with(&method, &sent), is_refused, "{origin}");
            }
        }
        let image = |site| [("sec-fetch-site", site), ("sec-fetch-mode", "no-cors")];
        assert!(is_foreign_with(&Method::GET, &image("same-site")));
        assert!(!is_foreign_with(&Method::GET, &image("same-origin")));
        assert!(!is_foreign_with(&Method::GET, &[]), "a program such as curl");
        let without_referrer = [("origin", "null"), ("sec-fetch-site", "same-origin")];
        assert!(!is_foreign_with(&Method::POST, &without_referrer));
    }

    #[test]
    fn links_are_allowed_but_not_frames_in_other_sessions() {
        let navigation = |destination, referer| {
            [
                ("sec-fetch-mode", "navigate"),
                ("sec-fetch-site", "same-site"),
                ("sec-fetch-dest", destination),
                ("referer", referer),
            ]
        };
        assert!(!is_foreign_with(
            &Method::GET,
            &navigation("document", "https://other/a")
        ));
        for (referer, is_refused) in [
            ("https://own/a", false),
            ("https://portal/", false),
            ("https://other/", true),
        ] {
            let frame = navigation("iframe", referer);
            assert_eq!(is_foreign_with(&Method::GET, &frame), is_refused, "{referer}");
        }
        let hidden = &navigation("iframe", "")[..3];
        assert!(is_foreign_with(&Method::GET, hidden), "without a referrer");
        let form = [
            ("sec-fetch-mode", "navigate"),
            ("sec-fetch-site", "same-site"),
            ("origin", "https://other"),
        ];
        assert!(is_foreign_with(&Method::POST, &form));
    }
}
