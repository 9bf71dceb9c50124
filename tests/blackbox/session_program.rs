//! A program for sessions that serves HTTP, `WebSocket`s and TCP.
//!
//! Its sessions execute the test binary, which then runs only the ignored test [`serve`].

use std::net::Ipv4Addr;

use axum::Router;
use axum::body::Body;
use axum::extract::ws::{Message, WebSocket};
use axum::extract::{Path, Request, WebSocketUpgrade};
use axum::http::HeaderMap;
use axum::response::Response;
use axum::routing::{get, post};
use futures::StreamExt as _;
use regent_harness::content::content;
use regent_harness::{Dev, new_session, session_state};
use regent_types::session::{CreateSession, Session, SessionState};
use regent_types::template::Manifest;
use serde_json::json;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpStream};

/// Last bytes that the TCP port of the program sends, after the client has ended its direction.
pub(crate) const FAREWELL: &[u8] = b"end";

/// Template whose sessions run [`serve`].
const TEMPLATE: &str = "program";

/// Creates the template of the program.
pub(crate) async fn create_template(dev: &Dev) {
    let manifest: Manifest = serde_json::from_value(json!({
        "metadata": { "name": TEMPLATE },
        "spec": {
            "command": [std::env::current_exe().unwrap()],
            "args": ["--exact", "session_program::serve", "--ignored", "--nocapture"],
            "ports": [{ "name": "http", "containerPort": 8080 }],
            "defaultResources": { "cpu": "10m", "memory": "256Mi" }
        }
    }))
    .unwrap();
    dev.client().apply_template(&manifest).await.unwrap();
}

/// Returns a request for a session that runs the program.
pub(crate) fn request() -> CreateSession {
    new_session(TEMPLATE)
}

/// Creates the template and a session of it, and waits until the program runs.
pub(crate) async fn start(dev: &Dev) -> Session {
    create_template(dev).await;
    let client = dev.client();
    let created = client.create_session(&request()).await.unwrap();
    session_state(&client, &created.name, SessionState::Running).await
}

/// The program. It is no test, so `.config/nextest.toml` leaves it out.
#[tokio::test]
#[ignore = "program of sessions that other tests start"]
async fn serve() {
    let port = std::env::var("PORT").expect("only sessions run this program");
    // First, because the kernel could choose this port for the other listener.
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port.parse().unwrap()))
        .await
        .unwrap();
    let tcp = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let tcp_port = tcp.local_addr().unwrap().port();
    tokio::spawn(async move {
        loop {
            let (client, _) = tcp.accept().await.unwrap();
            tokio::spawn(echo_tcp(client));
        }
    });
    let router = Router::new()
        .route("/headers", get(headers))
        .route("/tcp-port", get(move || async move { tcp_port.to_string() }))
        .route("/echo", post(|request: Request| async { request.into_body() }))
        .route("/download/{bytes}", get(download))
        .route("/websocket", get(upgrade));
    axum::serve(listener, router).await.unwrap();
}

/// Returns all bytes of the client, then [`FAREWELL`].
async fn echo_tcp(mut client: TcpStream) {
    let (mut reader, mut writer) = client.split();
    // An error means that the client has disconnected.
    if tokio::io::copy(&mut reader, &mut writer).await.is_ok() {
        let _ = writer.write_all(FAREWELL).await;
    }
}

/// Returns the headers of the request, one per line.
async fn headers(headers: HeaderMap) -> String {
    let lines = headers
        .iter()
        .map(|(name, value)| format!("{name}: {}\n", value.to_str().unwrap()));
    lines.collect()
}

async fn download(Path(bytes): Path<usize>) -> Body {
    Body::from_stream(futures::stream::unfold(0, move |offset| async move {
        let chunk = content(offset, (bytes - offset).min(64 << 10));
        (!chunk.is_empty()).then(|| (Ok::<_, !>(chunk), offset + chunk.len()))
    }))
}

async fn upgrade(upgrade: WebSocketUpgrade) -> Response {
    upgrade.on_upgrade(async |mut socket: WebSocket| {
        while let Some(Ok(message)) = socket.next().await {
            if matches!(message, Message::Text(_) | Message::Binary(_)) && socket.send(message).await.is_err()
            {
                return;
            }
        }
    })
}
