//! Headers that keep credentials and links away from the code of sessions.

use axum::http::{HeaderMap, HeaderName, HeaderValue, header};
use regent_node::auth::caller::{AGENT_KEY_HEADER, TOKEN_PROTOCOL, subprotocols};

use super::{API_TOKEN_PREFIX, ENTRY_PATH};

/// Beginnings of headers in which proxies describe a client. Programs trust them, but a client can send any.
const PROXY_HEADERS: [&str; 12] = [
    "cf-connecting-ip",
    "client-ip",
    "fastly-client-ip",
    "forwarded",
    "remote-user",
    "true-client-ip",
    "x-auth-request-",
    "x-client-ip",
    "x-cluster-client-ip",
    "x-forwarded",
    "x-original-",
    "x-real-ip",
];
/// Characters after its prefix from which a word counts as an API token.
const MIN_SECRET_CHARS: usize = 24;
/// Widest scope of service workers whose folder contains [`ENTRY_PATH`].
const UNUSED_SCOPE: &str = "/.service-workers-need-a-subfolder/";

/// Removes API tokens and the headers of proxies from a request.
pub(super) fn remove_untrusted(headers: &mut HeaderMap) {
    if subprotocols(headers).any(|protocol| protocol.starts_with(TOKEN_PROTOCOL)) {
        let others = subprotocols(headers).filter(|protocol| !protocol.starts_with(TOKEN_PROTOCOL));
        match HeaderValue::from_str(&others.collect::<Vec<_>>().join(", ")) {
            Ok(others) if !others.is_empty() => headers.insert(header::SEC_WEBSOCKET_PROTOCOL, others),
            _ => headers.remove(header::SEC_WEBSOCKET_PROTOCOL),
        };
    }
    let untrusted = headers.iter().filter(|(name, value)| is_untrusted(name, value));
    for name in untrusted.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
        headers.remove(name);
    }
}

fn is_untrusted(name: &HeaderName, value: &HeaderValue) -> bool {
    // CGI and WSGI read `_` as `-`.
    let spelled = name.as_str().replace('_', "-");
    let is_secret = |rest: &str| {
        let secret = rest
            .bytes()
            .take_while(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(byte));
        secret.count() >= MIN_SECRET_CHARS
    };
    let value = String::from_utf8_lossy(value.as_bytes());
    // Cookies belong to the program, and another session could set one that looks like a token.
    let has_token = name != header::COOKIE && value.split(API_TOKEN_PREFIX).skip(1).any(is_secret);
    has_token || spelled == AGENT_KEY_HEADER || PROXY_HEADERS.iter().any(|start| spelled.starts_with(start))
}

/// Removes the headers with which a program could replace Regent's cookie, or have the browser report a failed entry link.
pub(super) fn remove_from_response(cookie_name: &str, headers: &mut HeaderMap) {
    for name in ["nel", "report-to"] {
        headers.remove(name);
    }
    let is_own = |cookie: &HeaderValue| {
        let name = cookie.as_bytes().split(|byte| *byte == b'=').next();
        name.unwrap_or_default().trim_ascii() == cookie_name.as_bytes()
    };
    let cookies = headers.get_all(header::SET_COOKIE).iter();
    let cookies: Vec<_> = cookies.filter(|cookie| !is_own(cookie)).cloned().collect();
    headers.remove(header::SET_COOKIE);
    for cookie in cookies {
        headers.append(header::SET_COOKIE, cookie);
    }
}

/// Keeps service workers away from entry links, which they could pass on instead of redeeming them.
///
/// A worker controls at most the folder of its script, unless this header says otherwise. Every response needs it, because
/// browsers may take the script from their cache.
pub(super) fn confine_service_workers(path: &str, headers: &mut HeaderMap) {
    let name = HeaderName::from_static("service-worker-allowed");
    let folder = path.trim_end_matches(|c| c != '/');
    if ENTRY_PATH.starts_with(folder) {
        headers.insert(name, HeaderValue::from_static(UNUSED_SCOPE));
    } else {
        headers.remove(name);
    }
}

/// Hides the address of an entry link from the pages of its session. After an error, the link may still be valid.
pub(super) fn hide_link(headers: &mut HeaderMap) {
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, "sandbox"),
        (header::REFERRER_POLICY, "no-referrer"),
        (header::CACHE_CONTROL, "no-store"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
}

/// Keeps a page from reading the clipboard, even if the visitor has allowed that. A paste still reaches it.
///
/// Replaces the policy of the program, because browsers ignore the whole header if any part of it is invalid.
pub(super) fn forbid_clipboard_reads(headers: &mut HeaderMap) {
    headers.insert(
        HeaderName::from_static("permissions-policy"),
        HeaderValue::from_static("clipboard-read=()"),
    );
}
