//! Delivery of the web console, and access of its pages to other members.

use reqwest::header::{
    ACCEPT, ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_REQUEST_METHOD, CACHE_CONTROL, CONTENT_ENCODING,
    CONTENT_SECURITY_POLICY, ETAG, HeaderMap, HeaderName, IF_NONE_MATCH, LOCATION, ORIGIN,
};
use reqwest::{Method, Response};

use crate::harness::Node;

/// Files of the console, compressed with gzip.
const CONSOLE: &[(&str, &[u8])] = &[("assets/a.js", PAGE), ("index.html", PAGE)];
/// The text `<script src="./assets/a.js">`.
const PAGE: &[u8] = b"\x1f\x8b\x08\x00\x00\x00\x00\x00\x02\x03\xb3\x29\x4e\x2e\xca\x2c\x28\x51\x28\x2e\x4a\xb6\x55\xd2\xd3\x4f\x2c\x2e\x4e\x2d\x29\xd6\x4f\xd4\xcb\x2a\x56\xb2\x03\x00\x8f\x26\xed\x19\x1c\x00\x00\x00";

async fn start() -> Node {
    Node::start_with(|options| options.console = CONSOLE).await
}

async fn send(node: &Node, method: Method, path: &str, headers: &[(HeaderName, &str)]) -> Response {
    let client = regent_harness::http_builder()
        .redirect(reqwest::redirect::Policy::none())
        .build()
        .unwrap();
    let mut request = client.request(method, node.url(path));
    for (name, value) in headers {
        request = request.header(name, *value);
    }
    request.send().await.unwrap()
}

fn text<'a>(headers: &'a HeaderMap, name: &HeaderName) -> &'a str {
    headers.get(name).map_or_default(|value| value.to_str().unwrap())
}

#[tokio::test]
async fn only_browsers_are_redirected_to_the_console() {
    let node = start().await;
    let accept = [(ACCEPT, "text/html,application/xhtml+xml,*/*;q=0.8")];
    let browser = send(&node, Method::GET, "/", &accept).await;
    assert_eq!(
        (browser.status().as_u16(), text(browser.headers(), &LOCATION)),
        (307, "console/")
    );
    let client = send(&node, Method::GET, "/", &[(ACCEPT, "*/*")]).await;
    assert_eq!(client.status(), 404);
    assert!(client.text().await.unwrap().contains("route_not_found"));
}

#[tokio::test]
async fn console_files_are_cached_until_they_change() {
    let node = start().await;
    let page = send(&node, Method::GET, "/console/sessions/a", &[]).await;
    let headers = page.headers().clone();
    assert_eq!(text(&headers, &CACHE_CONTROL), "no-cache");
    assert!(text(&headers, &CONTENT_SECURITY_POLICY).contains(&node.origin().replacen("http", "ws", 1)));
    assert_eq!(page.text().await.unwrap(), r#"<script src="./../assets/a.js">"#);

    let again = [(IF_NONE_MATCH, text(&headers, &ETAG))];
    assert_eq!(send(&node, Method::GET, "/console/", &again).await.status(), 304);
    let compressed = [(reqwest::header::ACCEPT_ENCODING, "gzip, br")];
    let script = send(&node, Method::GET, "/console/assets/a.js", &compressed).await;
    assert_eq!(text(script.headers(), &CONTENT_ENCODING), "gzip");
    assert!(text(script.headers(), &CACHE_CONTROL).contains("immutable"));
    // A page of another version asks for files that this node does not have.
    let missing = send(&node, Method::GET, "/console/assets/b.js", &[]).await;
    assert_eq!(missing.status(), 404);
}

#[tokio::test]
async fn only_pages_of_members_can_use_the_api() {
    let node = start().await;
    let member = node.origin();
    for (origin, allowed) in [(member, member), ("http://a.apps.test", "")] {
        let answer = send(&node, Method::GET, "/api/v1/cluster", &[(ORIGIN, origin)]).await;
        assert_eq!(text(answer.headers(), &ACCESS_CONTROL_ALLOW_ORIGIN), allowed);
        let preflight = [(ORIGIN, origin), (ACCESS_CONTROL_REQUEST_METHOD, "POST")];
        let answer = send(&node, Method::OPTIONS, "/api/v1/sessions", &preflight).await;
        assert_eq!(answer.status().is_success(), !allowed.is_empty());
    }
}
