//! Runs real nodes in the test process, and an agent that is only a WebSocket.
//!
//! Nodes keep their log in memory and listen on free ports. Every wait is for a condition, with one generous
//! timeout that only a failing test reaches.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::ops::Deref;
use std::time::Duration;

use futures::{SinkExt, StreamExt};
use regent_harness::wire::Api;
use regent_harness::{WAIT_TIMEOUT, eventually, eventually_matches, timeouts};
use regent_server::{Options, Server};
use regent_types::NodeId;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::tungstenite::{Error, Message};
use tokio_tungstenite::{MaybeTlsStream, WebSocketStream, connect_async};

pub(crate) const TOKEN: &str = "regent_the_first_token_of_this_test";

/// A running node. It dereferences to its REST API with the token of the admin.
pub(crate) struct Node {
    pub(crate) server: Option<Server>,
    pub(crate) http: String,
    api: Api,
    _data: tempfile::TempDir,
}

impl Deref for Node {
    type Target = Api;

    fn deref(&self) -> &Api {
        &self.api
    }
}

/// Settings of the nodes in a test.
#[derive(Clone, Copy)]
pub(crate) struct NodeSettings {
    pub(crate) election_timeout: Duration,
    pub(crate) heartbeat: Duration,
    pub(crate) stale_after: Duration,
}

impl Default for NodeSettings {
    fn default() -> Self {
        Self {
            election_timeout: timeouts::ELECTION_TIMEOUT,
            heartbeat: Duration::from_secs(1),
            stale_after: Duration::from_secs(20),
        }
    }
}

impl Node {
    /// Starts a cluster of one node with the default settings, and waits until it is ready.
    pub(crate) async fn start() -> Self {
        Self::start_with(|_| {}).await
    }

    pub(crate) async fn start_with(change: impl FnOnce(&mut Options)) -> Self {
        let node = Self::launch(change).await;
        node.wait_until_ready().await;
        node
    }

    /// Starts a cluster of one node and waits until it is ready.
    pub(crate) async fn single(settings: NodeSettings) -> Self {
        Self::cluster(1, settings).await.remove(0)
    }

    /// Starts a cluster of `size` nodes and waits until all are ready.
    pub(crate) async fn cluster(size: u64, settings: NodeSettings) -> Vec<Self> {
        let listeners: Vec<TcpListener> = (0..size)
            .map(|_| TcpListener::bind("127.0.0.1:0").unwrap())
            .collect();
        let members: BTreeMap<NodeId, String> = listeners
            .iter()
            .zip(1..)
            .map(|(listener, id)| (NodeId(id), listener.local_addr().unwrap().to_string()))
            .collect();
        let mut nodes = Vec::new();
        for (listener, id) in listeners.into_iter().zip(1..) {
            let node = Self::launch(|options| {
                options.node = NodeId(id);
                options.members = members.clone();
                options.election_timeout = settings.election_timeout;
                options.heartbeat = settings.heartbeat;
                options.stale_after = settings.stale_after;
                options.session_domain = Some("apps.test".parse().unwrap());
                options.bootstrap_token.take_if(|_| id != 1);
                options.peer_listener = Some(listener);
            });
            nodes.push(node.await);
        }
        for node in &nodes {
            node.wait_until_ready().await;
            // Rules differ between the levels, and a new cluster rises only after a moment.
            let has_last_level = |cluster: &Value| cluster["featureLevel"] == regent_state::supported_level();
            node.until("cluster", "the last level", has_last_level).await;
        }
        nodes
    }

    async fn launch(change: impl FnOnce(&mut Options)) -> Self {
        let data = tempfile::tempdir().unwrap();
        let mut options = Options::single(data.path().to_owned(), b"a secret of sixteen bytes".to_vec());
        options.memory = Some(regent_server::MemoryDisk::default());
        options.dev = true;
        options.election_timeout = timeouts::ELECTION_TIMEOUT;
        options.bootstrap_token = Some(TOKEN.to_owned());
        change(&mut options);
        let server = Server::start(options).await.unwrap();
        let http = server.http_addr().to_string();
        Self {
            server: Some(server),
            api: Api::new(&format!("http://{http}"), TOKEN),
            http,
            _data: data,
        }
    }

    async fn wait_until_ready(&self) {
        let anonymous = self.with_token("");
        eventually("the node is ready", async || {
            (anonymous.get("/readyz").await.status == 200).then_some(())
        })
        .await;
    }

    /// Reads a record until it matches.
    pub(crate) async fn until(&self, path: &str, what: &str, matches: impl Fn(&Value) -> bool) -> Value {
        let read = async || self.get(path).await.body;
        eventually_matches(&format!("{path}: {what}"), read, matches).await
    }

    pub(crate) async fn register(&self, agent: &str) -> Value {
        let capacity = json!({"maxSessions": 100, "cpu": "64 cores", "memory": "256Gi"});
        let body = json!({"agentId": agent, "platform": "process", "capacity": capacity, "capabilities": {"runs": ["command", "image"]}});
        let response = self.post("agents/register", body).await;
        assert!(response.status < 300, "{}", response.text);
        response.body
    }

    pub(crate) async fn create_session(&self) -> String {
        self.create_session_with(json!({})).await
    }

    pub(crate) async fn create_session_with(&self, fields: Value) -> String {
        let mut body = json!({"template": "demo"});
        body.as_object_mut()
            .unwrap()
            .extend(fields.as_object().unwrap().clone());
        let session = self.post("sessions", body).await.ok(202);
        session["name"].as_str().unwrap().to_owned()
    }

    /// Connects an agent and completes the `hello` handshake.
    pub(crate) async fn agent(&self, id: &str) -> Agent {
        self.agent_with(id, json!([])).await
    }

    pub(crate) async fn agent_with(&self, id: &str, sessions: Value) -> Agent {
        let mut agent = self.dial(id, TOKEN).await.unwrap();
        agent
            .send(
                "hello",
                json!({"protocol": 3, "runtimeId": format!("runtime of {id}"), "sessions": sessions}),
            )
            .await;
        agent.welcome = agent.expect("welcome").await;
        agent
    }

    /// Registers and connects an agent without a `hello`, as StreamSpace does. Returns once it is online.
    pub(crate) async fn idle_agent(&self, id: &str) -> IdleAgent {
        let capacity = json!({ "maxSessions": 10, "cpu": "8", "memory": "16Gi" });
        let body = json!({ "agentId": id, "platform": "process", "region": "here", "capacity": capacity });
        let token = self.api.agent(body).await;
        let mut agent = self.dial(id, &token).await.unwrap();
        agent
            .send("heartbeat", json!({ "status": "online", "activeSessions": 0 }))
            .await;
        let task = tokio::spawn(async move { while let Some(Ok(_)) = agent.socket.next().await {} });
        self.until(&format!("agents/{id}"), "online", |agent| {
            agent["status"] == "online"
        })
        .await;
        IdleAgent(task)
    }

    /// Opens an agent's socket without sending a frame, or returns the status and body of the error.
    pub(crate) async fn dial(&self, id: &str, token: &str) -> Result<Agent, (u16, Value)> {
        let url = format!("ws://{}/api/v1/agents/connect?agent_id={id}", self.http);
        let mut request = url.into_client_request().unwrap();
        if !token.is_empty() {
            request
                .headers_mut()
                .insert("X-Agent-API-Key", token.parse().unwrap());
        }
        match connect_async(request).await {
            Ok((socket, _)) => Ok(Agent {
                socket,
                welcome: Value::Null,
            }),
            Err(Error::Http(response)) => {
                let body = response.body().as_deref().unwrap_or_default();
                Err((
                    response.status().as_u16(),
                    serde_json::from_slice(body).unwrap_or(Value::Null),
                ))
            }
            Err(other) => panic!("{other}"),
        }
    }

    /// Sends heartbeats until the node reports one later than `before`. Returns its time.
    pub(crate) async fn heartbeat_until_seen(
        &self,
        agent: &mut Agent,
        id: &str,
        frame: &str,
        before: &Value,
    ) -> Value {
        eventually("a later heartbeat in the agent's record", async || {
            agent.send_text(frame.to_owned()).await;
            let last_heartbeat = self.get(&format!("agents/{id}")).await.ok(200)["lastHeartbeat"].clone();
            (last_heartbeat.is_string() && last_heartbeat != *before).then_some(last_heartbeat)
        })
        .await
    }

    pub(crate) async fn stop(&mut self) {
        self.server.take().unwrap().shutdown().await;
    }
}

/// An agent that stays connected and ignores all commands.
pub(crate) struct IdleAgent(JoinHandle<()>);

impl Drop for IdleAgent {
    fn drop(&mut self) {
        self.0.abort();
    }
}

pub(crate) struct Agent {
    socket: WebSocketStream<MaybeTlsStream<TcpStream>>,
    pub(crate) welcome: Value,
}

/// Close frame of a connection.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Closed {
    pub(crate) code: u16,
    pub(crate) reason: String,
}

impl Agent {
    pub(crate) async fn send(&mut self, kind: &str, payload: Value) {
        self.send_text(
            json!({"type": kind, "timestamp": "2026-01-01T00:00:00Z", "payload": payload}).to_string(),
        )
        .await;
    }

    pub(crate) async fn send_text(&mut self, text: String) {
        self.socket.send(Message::text(text)).await.unwrap();
    }

    pub(crate) async fn send_binary(&mut self, bytes: Vec<u8>) {
        self.socket.send(Message::binary(bytes)).await.unwrap();
    }

    /// Returns the next text frame, or the reason why the connection ended.
    pub(crate) async fn next(&mut self) -> Result<Value, Closed> {
        let next = async {
            loop {
                match self.socket.next().await {
                    Some(Ok(Message::Text(text))) => {
                        return Ok(serde_json::from_str(&text).unwrap_or_else(|e| panic!("{e}: {text}")));
                    }
                    Some(Ok(Message::Close(frame))) => {
                        return Err(frame.map_or(
                            Closed {
                                code: 0,
                                reason: String::new(),
                            },
                            |frame| Closed {
                                code: frame.code.into(),
                                reason: frame.reason.to_string(),
                            },
                        ));
                    }
                    Some(Ok(_)) => {}
                    Some(Err(error)) => {
                        return Err(Closed {
                            code: 0,
                            reason: error.to_string(),
                        });
                    }
                    None => {
                        return Err(Closed {
                            code: 0,
                            reason: "the stream ended".to_owned(),
                        });
                    }
                }
            }
        };
        tokio::time::timeout(WAIT_TIMEOUT, next)
            .await
            .expect("a frame or an end")
    }

    /// Returns the payload of the next frame, which must have this type. Skips pings.
    pub(crate) async fn expect(&mut self, kind: &str) -> Value {
        loop {
            let mut frame = self
                .next()
                .await
                .unwrap_or_else(|closed| panic!("{kind} expected: {closed:?}"));
            if frame["type"] == "ping" && kind != "ping" {
                continue;
            }
            assert_eq!(frame["type"], kind, "{frame}");
            return frame["payload"].take();
        }
    }

    /// Reads until the connection ends, and returns the reason.
    pub(crate) async fn closed(&mut self) -> Closed {
        loop {
            if let Err(closed) = self.next().await {
                return closed;
            }
        }
    }

    /// Acknowledges and completes the next command, and returns it.
    pub(crate) async fn work(&mut self, result: Value) -> Value {
        let command = self.expect("command").await;
        let id = json!({"commandId": command["commandId"], "run": command["run"]});
        self.send("ack", id.clone()).await;
        let mut done = id;
        done["result"] = result;
        self.send("complete", done).await;
        command
    }

    pub(crate) async fn close(mut self) {
        self.socket.close(None).await.unwrap();
        while let Some(Ok(_)) = self.socket.next().await {}
    }
}
