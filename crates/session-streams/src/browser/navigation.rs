//! Tells from the `Sec-Fetch-*` headers how a browser came to request a page.

use axum::extract::Request;
use axum::http::Method;

/// Returns whether a browser requests a page. Browsers omit `Sec-Fetch-Mode` over plain HTTP outside of `localhost`, and
/// Chromium omits it in WebSocket handshakes.
pub(super) fn is_navigation(request: &Request) -> bool {
    let accepts_page = header(request, "accept").is_some_and(|accept| accept.contains("text/html"));
    request.method() == Method::GET
        && header(request, "upgrade").is_none()
        && match header(request, "sec-fetch-mode") {
            Some(mode) => mode == "navigate",
            None => accepts_page,
        }
}

/// Returns whether a page of the session navigates without a click. Many pages reload when their connection breaks.
pub(super) fn is_automatic(request: &Request) -> bool {
    is_from_own_page(request) && header(request, "sec-fetch-user").is_none()
}

/// Returns whether a page of the session loads one of its frames.
pub(super) fn is_inner_frame(request: &Request) -> bool {
    is_from_own_page(request) && header(request, "sec-fetch-dest").is_some_and(|kind| kind != "document")
}

/// Returns whether a page is known to be for a tab, or for a frame of another origin.
pub(super) fn is_outermost(request: &Request) -> bool {
    is_navigation(request) && header(request, "sec-fetch-dest").is_some() && !is_inner_frame(request)
}

fn is_from_own_page(request: &Request) -> bool {
    header(request, "sec-fetch-site") == Some("same-origin")
}

fn header<'a>(request: &'a Request, name: &str) -> Option<&'a str> {
    request.headers().get(name)?.to_str().ok()
}
