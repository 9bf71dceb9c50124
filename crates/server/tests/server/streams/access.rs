//! Audit of accesses to sessions, their end, links and bookmarks.

use std::time::Duration;

use reqwest::Method;
use serde_json::{Value, json};

use super::hibernation::{EVENTS, EXEC, PORT, SWITCHED, UPGRADE, connect, download, next_text, open_page};
use super::support::{Site, Wire};
use crate::harness::{Node, NodeSettings, TOKEN};

const CLOSING: &str = "HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n";
const PAGE: &str = "Accept: text/html\r\n";

#[tokio::test]
async fn accesses_are_audited_without_a_write_per_request() {
    let site = Site::start().await;
    let mut events = call(&site, "events?kinds=session.accessed").await;
    events.head().await;
    for _ in 0..2 {
        open_page(&site, "", CLOSING).await;
        let _port = (connect(&site, PORT).await, site.accept().await);
        let _log = (
            call(&site, &format!("{}/logs", site.path())).await,
            site.accept().await,
        );
        let _exec = (connect(&site, EXEC).await, site.accept().await);
    }
    let _copy = (download(&site).await, site.accept().await);
    let started = "started \"sleep\"";
    for reason in [
        "opened pages",
        "connected to ports",
        "read the log",
        started,
        started,
        "read a",
    ] {
        let event = next_event(&mut events).await;
        assert_eq!(
            (&event["by"], &event["reason"]),
            (&json!("user:admin"), &json!(reason))
        );
    }
}

#[tokio::test]
async fn streams_end_with_their_session_or_agent() {
    let ends = async |deletes_agent: bool| {
        let site = Site::start().await;
        let mut exec = (connect(&site, EXEC).await, site.accept().await);
        let mut page = open_page(&site, UPGRADE, SWITCHED).await;
        let path = if deletes_agent {
            "agents/a?force=true".to_owned()
        } else {
            site.path()
        };
        let answer = site.node.delete(&path).await;
        assert!(answer.status < 300, "{answer:?}");
        assert!(next_text(&mut exec.0).await.contains("exitCode"));
        for wire in [&mut exec.1, &mut page.0, &mut page.1] {
            wire.closed().await;
        }
    };
    tokio::join!(ends(false), ends(true));
}

/// Regression: the owner got the clipboard of her guests, and they got hers.
#[tokio::test]
async fn pages_of_a_shared_session_cannot_read_clipboards() {
    let can_read_clipboard = async |site: &Site| {
        let mut page = site.request("GET /", "").await;
        let mut program = site.accept().await;
        program.head().await;
        program.send(CLOSING).await;
        !page
            .head()
            .await
            .contains("permissions-policy: clipboard-read=()")
    };
    let mut site = Site::start().await;
    let user = json!({"username": "olga", "password": "a long password", "role": "operator"});
    site.node.post("users", user).await.ok(201);
    let token = site.node.post("tokens", json!({"user": "olga"})).await.ok(201);
    assert!(can_read_clipboard(&site).await, "the owner, alone");

    site.cookie = site.enter(token["token"].as_str().unwrap()).await;
    assert!(!can_read_clipboard(&site).await, "a visitor");

    let share = format!("{}/share", site.path());
    site.node.post(&share, json!({"user": "olga"})).await.ok(200);
    site.cookie = site.enter(TOKEN).await;
    assert!(!can_read_clipboard(&site).await, "the owner, with guests");
}

#[tokio::test]
async fn pages_close_when_role_share_or_group_ends() {
    let mut site = Site::start().await;
    let user = json!({"username": "olga", "password": "a long password", "role": "operator"});
    site.node.post("users", user).await.ok(201);
    let token = site.node.post("tokens", json!({"user": "olga"})).await.ok(201);
    site.cookie = site.enter(token["token"].as_str().unwrap()).await;
    let change = async |method, path: &str, body| {
        let answer = site.node.call(method, path, body).await;
        assert!(answer.status < 300, "{answer:?}");
    };
    let (mut page, _program) = open_page(&site, UPGRADE, SWITCHED).await;
    change(Method::PUT, "users/olga/role", json!({"role": "user"})).await;
    page.closed().await;

    change(
        Method::POST,
        &format!("{}/share", site.path()),
        json!({"user": "olga"}),
    )
    .await;
    let (name, secret) = (&site.session, token["token"].as_str().unwrap());
    let unlisted =
        format!("GET / HTTP/1.1\r\nHost: {name}--9229.apps.test\r\nAuthorization: Bearer {secret}\r\n\r\n");
    assert!(
        site.send(&unlisted)
            .await
            .problem(403)
            .await
            .contains("not shared")
    );
    site.hibernate().await;
    site.request("GET /", PAGE).await.problem(503).await;
    site.reaches("running").await;
    let (mut page, _program) = open_page(&site, "", EVENTS).await;
    change(
        Method::POST,
        &format!("{}/unshare", site.path()),
        json!({"user": "olga"}),
    )
    .await;
    page.closed().await;
    site.request("GET /", "").await.problem(403).await;

    change(Method::PUT, "users/olga/groups", json!({"groups": ["staff"]})).await;
    change(
        Method::POST,
        &format!("{}/share", site.path()),
        json!({"group": "staff"}),
    )
    .await;
    let (mut page, _program) = open_page(&site, UPGRADE, SWITCHED).await;
    change(Method::PUT, "users/olga/groups", json!({"groups": []})).await;
    page.closed().await;
}

#[tokio::test]
#[ignore = "has short timeouts"]
async fn node_without_a_leader_ends_and_refuses_streams() {
    let settings = NodeSettings {
        election_timeout: regent_server::DEFAULT_ELECTION_TIMEOUT,
        stale_after: Duration::from_mins(10),
        ..NodeSettings::default()
    };
    let mut others = Node::cluster(2, settings).await;
    let site = Site::start_on(others.remove(0), json!({})).await;
    let (mut page, _program) = open_page(&site, UPGRADE, SWITCHED).await;
    let mut events = call(&site, "events").await;
    events.head().await;
    others[0].stop().await;
    // Its entry cannot be written.
    let refused = call(&site, &format!("{}/logs", site.path())).await.head().await;
    assert!(refused.starts_with("HTTP/1.0 50"), "{refused}");
    page.closed().await;
    events.closed().await;
    site.request("GET /", "").await.problem(503).await;
}

#[tokio::test]
async fn link_opens_one_port_once_and_only_own_paths() {
    let site = Site::start().await;
    let other_port = async |path: &str| {
        let (name, cookie) = (&site.session, &site.cookie);
        let request =
            format!("GET {path} HTTP/1.1\r\nHost: {name}--81.apps.test\r\nCookie: {cookie}\r\n\r\n");
        site.send(&request).await.problem(401).await;
    };
    other_port("/").await;
    for (path, expected) in [
        ("/a/b%3Fc%3Dd", "/a/b?c=d"),
        ("//evil.test", "/"),
        ("/%5Cevil.test", "/"),
        ("/%09/evil.test", "/"),
        ("https://evil.test", "/"),
    ] {
        let link = site.link(TOKEN).await;
        other_port(&link).await;
        let line = format!("GET {link}&path={path}");
        let head = site.request(&line, "").await.head().await;
        assert!(head.contains(&format!("location: {expected}\r\n")), "{head}");
        let again = site.request(&line, PAGE).await.head().await;
        assert!(
            again.starts_with("HTTP/1.1 401") && again.contains("sandbox"),
            "{again}"
        );
    }
}

#[tokio::test]
async fn visitor_without_access_is_sent_to_the_console() {
    let mut site = Site::start().await;
    let cookie = std::mem::take(&mut site.cookie);
    let head = site.request("GET /a?b=c", PAGE).await.head().await;
    let (node, name) = (&site.node.http, &site.session);
    let location = format!("location: http://{node}/console/open?session={name}&path=%2Fa%3Fb%3Dc\r\n");
    assert!(head.contains(&location), "{head}");
    site.request("GET /a", "").await.problem(401).await;
    let api = format!("GET /api/v1/auth/me HTTP/1.1\r\nHost: {node}\r\nCookie: {cookie}\r\n\r\n");
    site.send(&api).await.problem(401).await;
}

#[tokio::test]
async fn origin_must_have_the_same_scheme_and_port() {
    let site = Site::start().await;
    let host = site.host();
    for origin in [format!("http://{host}:1"), format!("https://{host}")] {
        let headers = format!("Origin: {origin}\r\n");
        site.request("POST /", &headers).await.problem(403).await;
    }
    open_page(&site, &format!("Origin: http://{host}\r\n"), CLOSING).await;
}

#[tokio::test]
async fn program_can_neither_replace_the_cookie_nor_get_reports() {
    let site = Site::start().await;
    let mut page = site.request("GET /", "").await;
    let mut program = site.accept().await;
    program.head().await;
    let headers = "NEL: {}\r\nReport-To: {}\r\nSet-Cookie: regent =x\r\nSet-Cookie: own=1\r\n";
    program
        .send(&format!("HTTP/1.1 204 No Content\r\n{headers}\r\n"))
        .await;
    let head = page.head().await.to_lowercase();
    assert!(head.contains("set-cookie: own=1"), "{head}");
    assert!(
        !["nel:", "report-to:", "cookie: regent"]
            .iter()
            .any(|name| head.contains(name)),
        "{head}"
    );
}

#[tokio::test]
async fn service_workers_cannot_cover_entry_links() {
    let site = Site::start().await;
    for (line, is_confined) in [
        ("GET /sw.js?a/b", true),
        ("GET /.regent/sw.js", true),
        ("GET /app/sw.js", false),
    ] {
        let mut client = site.request(line, "").await;
        let mut program = site.accept().await;
        program.head().await;
        program
            .send(&CLOSING.replace("Conn", "Service-Worker-Allowed: /\r\nConn"))
            .await;
        let head = client.head().await;
        assert!(!head.contains("service-worker-allowed: /\r\n"), "{head}");
        assert_eq!(head.contains("service-worker-allowed"), is_confined, "{head}");
    }
}

/// Sends a request to the API. HTTP/1.0 has no chunks.
async fn call(site: &Site, path: &str) -> Wire {
    site.send(&format!(
        "GET /api/v1/{path} HTTP/1.0\r\nAuthorization: Bearer {TOKEN}\r\n\r\n"
    ))
    .await
}

async fn next_event(events: &mut Wire) -> Value {
    let mut text = String::new();
    while !(text.contains("data: ") && text.ends_with('\n')) {
        text += &events.body(1).await;
    }
    serde_json::from_str(text.split_once("data: ").unwrap().1).unwrap()
}
