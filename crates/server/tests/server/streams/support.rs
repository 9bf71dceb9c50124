//! Nodes with one session whose program is the test itself.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::BytesMut;
use regent_harness::WAIT_TIMEOUT;
use regent_stream::ByteStream;
use regent_types::Code;
use regent_types::stream::StreamReply;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;
use tokio_tungstenite::{MaybeTlsStream, connect_async_with_config};

use crate::harness::{Agent, Node, NodeSettings, TOKEN};

/// A cluster of one node, a running session and its program.
pub(crate) struct Site {
    pub(crate) node: Node,
    pub(crate) session: String,
    /// Accepts the connections that reach the session.
    program: TcpListener,
    /// `NAME=VALUE` of the cookie that gives access to the session.
    pub(crate) cookie: String,
    pub(crate) faults: Arc<Faults>,
    pub(crate) agent: JoinHandle<()>,
}

/// Faults that the agent simulates.
#[derive(Default)]
pub(crate) struct Faults {
    pub(crate) fails_to_wake: AtomicBool,
    pub(crate) hangs_in_hibernation: AtomicBool,
    /// The program exits while the next stream is opened.
    pub(crate) exits: AtomicBool,
}

impl Site {
    pub(crate) async fn start() -> Self {
        Self::start_with(json!({})).await
    }

    /// Starts a session with further fields in its request.
    pub(crate) async fn start_with(fields: Value) -> Self {
        let settings = NodeSettings {
            stale_after: Duration::from_mins(10),
            ..NodeSettings::default()
        };
        Self::start_on(Node::single(settings).await, fields).await
    }

    /// Starts a session of a template with these ports. All of them lead to the same program.
    pub(crate) async fn start_with_ports(ports: Value) -> Self {
        let settings = NodeSettings {
            stale_after: Duration::from_mins(10),
            ..NodeSettings::default()
        };
        let node = Node::single(settings).await;
        let manifest = json!({"metadata": {"name": "ports"}, "spec": {"command": ["a"], "ports": ports}});
        node.post("templates", manifest).await.ok(201);
        Self::start_on(node, json!({"template": "ports"})).await
    }

    pub(crate) async fn start_on(node: Node, fields: Value) -> Self {
        let program = TcpListener::bind("127.0.0.1:0").await.unwrap();
        node.register("a").await;
        let faults = Arc::new(Faults::default());
        let agent = start_agent(&node, &program, faults.clone()).await;
        let session = node.create_session_with(fields).await;
        node.until(&format!("sessions/{session}"), "it runs", |s| {
            s["state"] == "running"
        })
        .await;
        let mut site = Self {
            node,
            session,
            program,
            cookie: String::new(),
            faults,
            agent,
        };
        site.cookie = site.enter(TOKEN).await;
        site
    }

    /// Returns the path of the session in the API.
    pub(crate) fn path(&self) -> String {
        format!("sessions/{}", self.session)
    }

    pub(crate) async fn reaches(&self, state: &str) {
        self.node
            .until(&self.path(), state, |s| s["state"] == state)
            .await;
    }

    pub(crate) async fn hibernate(&self) {
        let path = format!("{}/hibernate", self.path());
        self.node.put(&path, json!(null)).await.ok(202);
        self.reaches("hibernated").await;
    }

    /// Replaces the agent by one that has no sessions.
    pub(crate) async fn reboot(&mut self) {
        self.agent.abort();
        self.agent = start_agent(&self.node, &self.program, self.faults.clone()).await;
    }

    /// Returns the path of a new entry link.
    pub(crate) async fn link(&self, token: &str) -> String {
        let path = format!("sessions/{}/open", self.session);
        let link = self.node.with_token(token).post(&path, json!({})).await.ok(200);
        let link = link["url"].as_str().unwrap();
        link[link.find("/.regent/").unwrap()..].to_owned()
    }

    /// Exchanges an entry link for a cookie.
    pub(crate) async fn enter(&self, token: &str) -> String {
        let line = format!("GET {}", self.link(token).await);
        let answer = self.request(&line, "").await.head().await;
        let (_, cookie) = answer
            .split_once("set-cookie: ")
            .unwrap_or_else(|| panic!("{answer}"));
        cookie.split(';').next().unwrap().to_owned()
    }

    pub(crate) fn host(&self) -> String {
        format!("{}.apps.test", self.session)
    }

    /// Sends a request to the node.
    pub(crate) async fn send(&self, request: &str) -> Wire {
        let mut wire = Wire(TcpStream::connect(&self.node.http).await.unwrap());
        wire.send(request).await;
        wire
    }

    /// Sends a request with the cookie. `headers` end with a line break.
    pub(crate) async fn request(&self, line: &str, headers: &str) -> Wire {
        let (host, cookie) = (self.host(), &self.cookie);
        self.send(&format!(
            "{line} HTTP/1.1\r\nHost: {host}\r\nCookie: {cookie}\r\n{headers}\r\n"
        ))
        .await
    }

    /// Returns the next connection to the program.
    pub(crate) async fn accept(&self) -> Wire {
        let accepted = timeout(WAIT_TIMEOUT, self.program.accept()).await;
        Wire(accepted.expect("a connection to the program").unwrap().0)
    }
}

/// A TCP connection that is read and written as text.
pub(crate) struct Wire(pub(crate) TcpStream);

impl Wire {
    pub(crate) async fn send(&mut self, text: &str) {
        self.0.write_all(text.as_bytes()).await.unwrap();
    }

    /// Reads the head of a message, with names of headers in lower case.
    pub(crate) async fn head(&mut self) -> String {
        let mut head = Vec::new();
        let read = async {
            while !head.ends_with(b"\r\n\r\n") {
                head.push(self.0.read_u8().await.unwrap());
            }
        };
        let complete = timeout(WAIT_TIMEOUT, read).await;
        let head = String::from_utf8_lossy(&head).into_owned();
        assert!(complete.is_ok(), "incomplete head: {head}");
        head
    }

    /// Reads `length` bytes.
    pub(crate) async fn body(&mut self, length: usize) -> String {
        let mut body = vec![0; length];
        let read = timeout(WAIT_TIMEOUT, self.0.read_exact(&mut body)).await;
        read.expect("a body").unwrap();
        String::from_utf8(body).unwrap()
    }

    /// Reads a response that must have this status, and returns its body.
    pub(crate) async fn problem(&mut self, status: u16) -> String {
        let head = self.head().await;
        assert!(head.starts_with(&format!("HTTP/1.1 {status}")), "{head}");
        let length = head
            .lines()
            .find_map(|line| line.strip_prefix("content-length: "));
        self.body(length.unwrap().parse().unwrap()).await
    }

    /// Reads until the other side closes the connection.
    pub(crate) async fn rest(&mut self) -> String {
        let mut rest = Vec::new();
        let read = timeout(WAIT_TIMEOUT, self.0.read_to_end(&mut rest)).await;
        // An error means that the other side has reset the connection.
        let _ = read.expect("the end of the connection");
        String::from_utf8_lossy(&rest).into_owned()
    }

    /// Waits until the other side closes the connection.
    pub(crate) async fn closed(&mut self) {
        self.rest().await;
    }
}

async fn start_agent(node: &Node, program: &TcpListener, faults: Arc<Faults>) -> JoinHandle<()> {
    let mut agent = node.dial("a", TOKEN).await.unwrap();
    let hello = json!({"protocol": 3, "features": ["streams"], "runtimeId": "r", "sessions": []});
    agent.send("hello", hello).await;
    agent.expect("welcome").await;
    let port = program.local_addr().unwrap().port();
    tokio::spawn(serve_agent(agent, port, faults))
}

/// Serves commands and streams as an agent does. All streams lead to the same port.
async fn serve_agent(mut agent: Agent, port: u16, faults: Arc<Faults>) {
    let mut refused = None;
    while let Ok(frame) = agent.next().await {
        let payload = &frame["payload"];
        match frame["type"].as_str().unwrap() {
            "command" => {
                if let Some(request) = refused.take() {
                    tokio::spawn(refuse_stream(request));
                }
                let mut done = json!({"commandId": payload["commandId"], "run": payload["run"]});
                agent.send("ack", done.clone()).await;
                if payload["action"] == "hibernate_session"
                    && faults.hangs_in_hibernation.load(Ordering::Relaxed)
                {
                    continue;
                }
                if payload["action"] == "wake_session" && faults.fails_to_wake.load(Ordering::Relaxed) {
                    done["error"] = json!("no memory");
                    agent.send("failed", done).await;
                    continue;
                }
                done["result"] = json!({"url": format!("http://127.0.0.1:{port}/")});
                agent.send("complete", done).await;
            }
            "stream_open" if faults.exits.swap(false, Ordering::Relaxed) => {
                let status = json!({"sessionId": payload["sessionId"], "generation": payload["generation"],
                    "state": "failed", "exit": {"how": "code", "value": 1}});
                agent.send("status", status).await;
                refused = Some(payload.clone());
            }
            "stream_open" if payload["target"] == "usage" => {
                tokio::spawn(report_idleness(payload.clone()));
            }
            "stream_open" => {
                tokio::spawn(open_stream(payload.clone(), port));
            }
            _ => {}
        }
    }
}

async fn open_stream(request: Value, port: u16) {
    let target = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let stream = reply(&request, &StreamReply::Opened).await;
    let _ = regent_stream::copy_to_program(stream, target).await;
}

async fn report_idleness(request: Value) {
    let mut stream = reply(&request, &StreamReply::Opened).await;
    let usage = json!({"cpuMillis": 0, "memoryBytes": 1, "processes": 1});
    // The node may have stopped.
    let _ = stream.write_all(usage.to_string().as_bytes()).await;
    let _ = stream.shutdown().await;
}

async fn refuse_stream(request: Value) {
    let (code, detail) = (Code::WrongState, "the program has exited".to_owned());
    reply(&request, &StreamReply::Failed { code, detail }).await;
}

async fn reply(request: &Value, reply: &StreamReply) -> ByteStream<MaybeTlsStream<TcpStream>> {
    let url = request["url"].as_str().unwrap().replace("http", "ws");
    let id = request["streamId"].as_str().unwrap();
    let mut dial = format!("{url}/api/v1/agents/streams/{id}?agent_id=a")
        .into_client_request()
        .unwrap();
    let token = format!("Bearer {TOKEN}").parse().unwrap();
    dial.headers_mut().insert("authorization", token);
    let (socket, _) = connect_async_with_config(dial, None, true).await.unwrap();
    // The node sends nothing before the reply, so no bytes are lost here.
    let mut stream = ByteStream::client(socket.into_inner(), BytesMut::new());
    stream.send_reply(reply).await.unwrap();
    stream
}
