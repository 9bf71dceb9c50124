//! Use, hibernation and waking of a session with clients.

use std::sync::atomic::Ordering;

use futures::StreamExt as _;
use regent_harness::WAIT_TIMEOUT;
use serde_json::json;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;
use tokio_tungstenite::{MaybeTlsStream, WebSocketStream, connect_async};

use super::support::{Site, Wire};
use crate::harness::TOKEN;

pub(super) const PORT: &str = "ports/0";
pub(super) const EXEC: &str = "exec?command=sleep";
const FILES: &str = "files?path=a";
pub(super) const UPGRADE: &str = "Connection: upgrade\r\nUpgrade: websocket\r\n";
pub(super) const SWITCHED: &str =
    "HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n";
pub(super) const EVENTS: &str = "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\n";

type Socket = WebSocketStream<MaybeTlsStream<TcpStream>>;

/// Regression: the idle timeout froze long queries and commands.
#[tokio::test]
async fn waiting_clients_use_a_session_without_traffic() {
    let socket = async |path| {
        let site = Site::start().await;
        let _open = (connect(&site, path).await, site.accept().await);
        stays_in_use(&site).await;
    };
    let request = async |answer| {
        let site = Site::start().await;
        let _open = open_page(&site, "", answer).await;
        stays_in_use(&site).await;
    };
    tokio::join!(
        socket(PORT),
        socket(EXEC),
        request(""),
        request("HTTP/1.1 200 OK\r\n\r\n")
    );
}

#[tokio::test]
async fn silent_streams_of_a_page_do_not_use_a_session() {
    let site = Site::start().await;
    let streams = [
        open_page(&site, UPGRADE, SWITCHED).await,
        open_page(&site, "", EVENTS).await,
    ];
    site.node
        .patch(&site.path(), json!({"idleTimeout": "2s"}))
        .await
        .ok(200);
    site.reaches("hibernated").await;
    for (mut client, _program) in streams {
        client.closed().await;
    }
}

/// Regression: clients waited for a frozen program.
#[tokio::test]
async fn hibernation_ends_connections_with_a_reason() {
    let site = Site::start().await;
    let (mut port, mut port_program) = (connect(&site, PORT).await, site.accept().await);
    let (mut exec, mut exec_program) = (connect(&site, EXEC).await, site.accept().await);
    let (mut copy, _tar) = (download(&site).await, site.accept().await);
    let (mut request, _server) = open_page(&site, "", "").await;
    site.hibernate().await;

    let reason = format!("session {} is hibernat", site.session);
    for socket in [&mut port, &mut exec] {
        let message = next_text(socket).await;
        assert!(message.contains(&reason), "{message}");
    }
    for (client, status) in [(&mut copy, 409), (&mut request, 503)] {
        let problem = client.problem(status).await;
        assert!(problem.contains(&reason), "{problem}");
    }
    port_program.closed().await;
    exec_program.closed().await;
}

/// Regression: pages connect again by themselves, which undid every hibernation.
#[tokio::test]
async fn open_pages_do_not_wake_a_session() {
    for state in ["hibernating", "hibernated"] {
        let site = Site::start().await;
        site.faults
            .hangs_in_hibernation
            .store(state == "hibernating", Ordering::Relaxed);
        site.node
            .put(&format!("{}/hibernate", site.path()), json!(null))
            .await;
        site.reaches(state).await;
        for headers in [
            "",
            UPGRADE,
            "Sec-Fetch-Mode: cors\r\nAccept: text/html\r\n",
            &format!("{UPGRADE}Accept: text/html\r\n"),
        ] {
            let problem = site.request("GET /", headers).await.problem(503).await;
            assert!(problem.contains(state), "{headers}: {problem}");
        }
        assert_eq!(site.node.get(&site.path()).await.ok(200)["state"], state);
    }
}

#[tokio::test]
async fn navigations_and_api_tokens_wake_a_session() {
    let site = Site::start().await;
    for headers in ["Sec-Fetch-Mode: navigate\r\n", "Accept: text/html\r\n"] {
        site.hibernate().await;
        site.request("GET /", headers).await.problem(503).await;
        site.reaches("running").await;
    }
    let token = format!("Authorization: Bearer {TOKEN}\r\n");
    for (line, headers) in [("POST /", "Sec-Fetch-Mode: navigate\r\n"), ("GET /", &token)] {
        site.hibernate().await;
        let mut client = site.request(line, headers).await;
        let mut program = site.accept().await;
        program.head().await;
        program
            .send("HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n")
            .await;
        assert!(client.head().await.starts_with("HTTP/1.1 204"));
    }
    for path in [PORT, EXEC] {
        site.hibernate().await;
        connect(&site, path).await;
    }
    site.hibernate().await;
    let _client = download(&site).await;
    site.reaches("running").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn clients_learn_that_the_agent_is_offline() {
    let site = Site::start().await;
    site.agent.abort();
    site.node
        .until("agents/a", "it is offline", |agent| agent["status"] == "offline")
        .await;
    for mut client in [site.request("GET /", "").await, download(&site).await] {
        let problem = client.problem(503).await;
        assert!(problem.contains("is offline"), "{problem}");
    }
}

/// Waits for more reports of use than the start of a connection causes.
async fn stays_in_use(site: &Site) {
    let mut last = json!(null);
    for _ in 0..4 {
        let is_newer = |session: &serde_json::Value| session["status"]["lastActivity"] != last;
        last = site.node.until(&site.path(), "it is used again", is_newer).await["status"]["lastActivity"]
            .take();
    }
}

/// Sends a request of a page, and the start of an answer. Returns the connections of the client and of the program.
pub(super) async fn open_page(site: &Site, headers: &str, answer: &str) -> (Wire, Wire) {
    let mut client = site.request("GET /", headers).await;
    let mut program = site.accept().await;
    program.head().await;
    if !answer.is_empty() {
        program.send(answer).await;
        client.head().await;
    }
    (client, program)
}

pub(super) async fn connect(site: &Site, path: &str) -> Socket {
    let url = format!("ws://{}/api/v1/{}/{path}", site.node.http, site.path());
    let mut request = url.into_client_request().unwrap();
    request
        .headers_mut()
        .insert("authorization", format!("Bearer {TOKEN}").parse().unwrap());
    connect_async(request).await.unwrap().0
}

pub(super) async fn download(site: &Site) -> Wire {
    let (host, path) = (&site.node.http, site.path());
    site.send(&format!(
        "GET /api/v1/{path}/{FILES} HTTP/1.1\r\nHost: {host}\r\nAuthorization: Bearer {TOKEN}\r\n\r\n"
    ))
    .await
}

/// Returns the text of the next binary message or close frame.
pub(super) async fn next_text(socket: &mut Socket) -> String {
    loop {
        let message = timeout(WAIT_TIMEOUT, socket.next()).await.expect("a message");
        let message = message.unwrap().unwrap();
        if matches!(message, Message::Binary(_) | Message::Close(_)) {
            return message.into_text().unwrap().to_string();
        }
    }
}
