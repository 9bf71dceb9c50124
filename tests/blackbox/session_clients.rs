//! Clients of sessions: a browser, requests with an API token, and `regent session port-forward`.

use std::net::SocketAddr;

use futures::channel::mpsc;
use futures::{SinkExt as _, StreamExt as _, TryStreamExt as _};
use regent_harness::content::{check_content, content};
use regent_harness::wire::{Api, HttpResponse, RawSocket, open_websocket};
use regent_harness::{Dev, WAIT_TIMEOUT, eventually, regent};
use regent_types::SessionName;
use reqwest::header::{COOKIE, HOST, SET_COOKIE};
use reqwest::{Body, Method, RequestBuilder, redirect};
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_tungstenite::tungstenite::Message;

use crate::session_program::FAREWELL;

/// Size of bodies that are sent back. Far above the buffers of all processes on the way.
const BODY_BYTES: usize = 12 << 20;

/// A browser that has opened the link to a session.
pub(crate) struct Browser {
    http: reqwest::Client,
    pub(crate) host: String,
    pub(crate) cookie: String,
}

impl Browser {
    /// Requests a link from one node and opens it at another one.
    pub(crate) async fn open(from: &Api, session: &SessionName, at: &Api) -> Self {
        let path = format!("sessions/{session}/open");
        let link = from.post(&path, json!({})).await.ok(200);
        let link = link["url"].as_str().unwrap().strip_prefix("http://").unwrap();
        let (host, path) = link.split_once('/').unwrap();
        let http = regent_harness::http_builder()
            .redirect(redirect::Policy::none())
            .read_timeout(WAIT_TIMEOUT);
        let mut browser = Self {
            http: http.build().unwrap(),
            host: host.to_owned(),
            cookie: String::new(),
        };
        let entered = browser.get(at, &format!("/{path}")).await;
        assert_eq!(
            (entered.status, entered.header("location")),
            (303, "/"),
            "{}",
            entered.text
        );
        let cookie = entered.headers[SET_COOKIE].to_str().unwrap();
        cookie.split(';').next().unwrap().clone_into(&mut browser.cookie);
        browser
    }

    /// Builds a request to the session through a node.
    pub(crate) fn request(&self, method: Method, node: &Api, path: &str) -> RequestBuilder {
        self.http
            .request(method, node.url(path))
            .header(HOST, &self.host)
            .header(COOKIE, &self.cookie)
    }

    /// Sends a GET request to the session through a node.
    pub(crate) async fn get(&self, node: &Api, path: &str) -> HttpResponse {
        node.send(self.request(Method::GET, node, path)).await
    }

    /// Opens a WebSocket to the session through a node. Returns the HTTP status if it is rejected.
    pub(crate) async fn websocket(&self, node: &Api) -> Result<RawSocket, u16> {
        let headers = [("host", self.host.as_str()), ("cookie", &self.cookie)];
        open_websocket(&node.url("/websocket"), &headers).await
    }
}

/// Sends a message and checks that it comes back.
pub(crate) async fn echo(socket: &mut RawSocket, text: &str) {
    socket.send(Message::text(text)).await.unwrap();
    let received = timeout(WAIT_TIMEOUT, socket.next())
        .await
        .expect("an answer in time");
    assert_eq!(
        received.expect("the WebSocket is open").unwrap(),
        Message::text(text)
    );
}

/// Starts `regent session port-forward` and returns its local address. It prefers this node.
pub(crate) async fn port_forward(dev: &Dev, session: &SessionName, port: u16, node: usize) -> SocketAddr {
    let nodes = dev
        .file
        .nodes
        .iter()
        .cycle()
        .skip(node)
        .take(dev.file.nodes.len());
    let urls: Vec<&str> = nodes.map(|node| node.http.as_str()).collect();
    let name = format!("forward-{port}");
    let command = [
        "env",
        &format!("REGENT_URL={}", urls.join(",")),
        &format!("REGENT_TOKEN={}", dev.file.admin_token),
        regent(),
        "session",
        "port-forward",
        session.as_str(),
        &format!(":{port}"),
    ];
    dev.spawn(&name, &command.map(str::to_owned));
    let log = dev.path().join(format!("{name}.again.log"));
    eventually("the address of the forwarded port", || async {
        let text = std::fs::read_to_string(&log).ok()?;
        text.split_once("forwarding ")?.1.split(' ').next()?.parse().ok()
    })
    .await
}

/// Sends a body of which each part follows after the previous one has come back. Nothing on the way may wait for the end of
/// a body, or hold all of it.
pub(crate) async fn exchange(request: RequestBuilder) {
    let (mut parts, body) = mpsc::channel(1);
    parts
        .send(Ok::<_, std::io::Error>(content(0, 1_000)))
        .await
        .unwrap();
    let response = request.body(Body::wrap_stream(body)).send().await.unwrap();
    assert_eq!(response.status(), 200);
    let mut returned = response.bytes_stream();
    let (mut sent, mut received) = (1_000, 0);
    while received < BODY_BYTES {
        let part = returned
            .try_next()
            .await
            .unwrap()
            .expect("the whole body comes back");
        check_content(received, &part);
        received += part.len();
        if received == sent && sent < BODY_BYTES {
            let next = content(sent, BODY_BYTES - sent);
            sent += next.len();
            parts.send(Ok(next)).await.unwrap();
        }
    }
    drop(parts);
    assert_eq!(returned.try_next().await.unwrap(), None);
}

/// Sends bytes, ends this direction, and receives the rest of the other one.
pub(crate) async fn half_close(address: SocketAddr) {
    let (mut reader, mut writer) = TcpStream::connect(address).await.unwrap().into_split();
    let send = async {
        let mut sent = 0;
        while sent < BODY_BYTES {
            let part = content(sent, BODY_BYTES - sent);
            writer.write_all(part).await.unwrap();
            sent += part.len();
        }
        writer.shutdown().await.unwrap();
    };
    let mut received = Vec::new();
    let receive = timeout(WAIT_TIMEOUT, reader.read_to_end(&mut received));
    let ((), read) = tokio::join!(send, receive);
    read.expect("the other side ends in time").unwrap();
    let (body, rest) = received.split_at(BODY_BYTES);
    check_content(0, body);
    assert_eq!(rest, FAREWELL);
}
