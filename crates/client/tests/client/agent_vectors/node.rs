//! The scripted node of `clients/vectors/agent.json`, on its four addresses.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use axum::Router;
use axum::extract::State;
use axum::extract::ws::{Message, WebSocket, WebSocketUpgrade};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use serde_json::{Value, json};
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinSet;

pub(super) const CLUSTER_ID: &str = "00000000000000aa";
const OTHER_CLUSTER_ID: &str = "00000000000000bb";

pub(super) struct Node {
    pub(super) urls: BTreeMap<&'static str, String>,
    pub(super) links: mpsc::UnboundedReceiver<Link>,
    pub(super) shared: Arc<Shared>,
    _listeners: JoinSet<()>,
}

pub(super) struct Shared {
    pub(super) ttl_ms: u64,
    pub(super) renews: watch::Sender<bool>,
    pub(super) refuses: AtomicBool,
    pub(super) silent_was_asked: Notify,
    /// Requests that the agent must never make.
    pub(super) violations: Mutex<Vec<String>>,
    links: mpsc::UnboundedSender<Link>,
}

/// A connection of the agent. Its channels close with it.
pub(super) struct Link {
    pub(super) address: &'static str,
    pub(super) outgoing: mpsc::UnboundedSender<Message>,
    pub(super) frames: mpsc::UnboundedReceiver<Value>,
    pub(super) keepalives: watch::Receiver<()>,
    pub(super) pongs: watch::Receiver<()>,
}

type Address = State<(&'static str, Arc<Shared>)>;

impl Node {
    pub(super) async fn start(ttl_ms: u64) -> Self {
        let (sender, links) = mpsc::unbounded_channel();
        let shared = Arc::new(Shared {
            ttl_ms,
            renews: watch::Sender::new(true),
            refuses: AtomicBool::new(false),
            silent_was_asked: Notify::new(),
            violations: Mutex::default(),
            links: sender,
        });
        let mut urls = BTreeMap::new();
        let mut listeners = JoinSet::new();
        for address in ["given", "member", "stranger", "silent"] {
            let app = Router::new()
                .route("/version", get(version))
                .route("/api/v1/agents/connect", get(connect))
                .with_state((address, shared.clone()));
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            urls.insert(address, format!("http://{}", listener.local_addr().unwrap()));
            let listener =
                axum::serve::ListenerExt::tap_io(listener, |stream| stream.set_nodelay(true).unwrap());
            listeners.spawn(async move { axum::serve(listener, app).await.unwrap() });
        }
        Self {
            urls,
            links,
            shared,
            _listeners: listeners,
        }
    }
}

async fn version(State((address, shared)): Address, headers: HeaderMap) -> String {
    if headers.contains_key("authorization") {
        shared
            .violations
            .lock()
            .unwrap()
            .push(format!("{address} got the token"));
    }
    if address == "silent" {
        shared.silent_was_asked.notify_one();
        std::future::pending::<()>().await;
    }
    let cluster = if address == "stranger" {
        OTHER_CLUSTER_ID
    } else {
        CLUSTER_ID
    };
    json!({ "version": "0.1.0", "protocol": 3, "featureLevel": 1, "clusterId": cluster }).to_string()
}

async fn connect(State((address, shared)): Address, upgrade: WebSocketUpgrade) -> Response {
    if !["given", "member"].contains(&address) {
        shared
            .violations
            .lock()
            .unwrap()
            .push(format!("{address} got a connection"));
    }
    if address == "given" && shared.refuses.load(Ordering::SeqCst) {
        return StatusCode::SERVICE_UNAVAILABLE.into_response();
    }
    upgrade.on_upgrade(async move |socket| _ = serve(socket, address, &shared).await)
}

async fn serve(mut socket: WebSocket, address: &'static str, shared: &Shared) -> Option<!> {
    let (outgoing, mut to_send) = mpsc::unbounded_channel();
    let (received, frames) = mpsc::unbounded_channel();
    let (keepalive, keepalives) = watch::channel(());
    let (pong, pongs) = watch::channel(());
    let link = Link {
        address,
        outgoing,
        frames,
        keepalives,
        pongs,
    };
    shared.links.send(link).ok()?;
    let mut renews = shared.renews.subscribe();
    let mut held = Vec::new();
    loop {
        tokio::select! {
            // A renewal precedes the frames of later steps.
            biased;
            _ = renews.changed() => {}
            message = to_send.recv() => socket.send(message?).await.ok()?,
            message = socket.recv() => match message?.ok()? {
                Message::Text(text) => {
                    let frame: Value = serde_json::from_str(&text).unwrap();
                    if frame["type"] == "lease_keepalive" {
                        held.push(frame["payload"].clone());
                        keepalive.send_replace(());
                    } else if frame["type"] != "heartbeat" {
                        received.send(frame).ok()?;
                    }
                }
                Message::Pong(_) => pong.send_replace(()),
                Message::Close(_) => return None,
                Message::Ping(_) | Message::Binary(_) => {}
            },
        }
        if *renews.borrow() {
            for mut renewal in held.drain(..) {
                renewal["ttlMs"] = shared.ttl_ms.into();
                let frame = json!({ "type": "lease_renewed", "payload": renewal });
                socket.send(Message::text(frame.to_string())).await.ok()?;
            }
        }
    }
}
