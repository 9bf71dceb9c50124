//! Report workload: reports over an outdated agent connection must be ignored.
//!
//! This client plays an agent. It connects to one node and then to another, and completes a command over the first
//! connection. The result of a command contains the epoch of the connection that completed it.

use std::sync::Arc;
use std::time::Duration;

use futures::{SinkExt as _, StreamExt as _};
use parking_lot::Mutex;
use rand::RngExt as _;
use regent_harness::eventually;
use regent_history::fencing::{Grant, Use};
use regent_types::AgentId;
use reqwest::Method;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;
use tokio_tungstenite::{MaybeTlsStream, WebSocketStream};

use super::{CallResult, Run, send};

/// Simulated agents. There are several, so that a fault hits them in different steps.
pub(crate) const AGENTS: [&str; 6] = ["twice-1", "twice-2", "twice-3", "twice-4", "twice-5", "twice-6"];
/// Timeout of a frame. The client starts over after that.
const FRAME_TIMEOUT: Duration = Duration::from_secs(3);

/// Timeout of a read that checks whether the node is isolated. An isolated node still trusts its old leader for a
/// while.
const PROBE_TIMEOUT: Duration = Duration::from_millis(120);
/// Time within which a node closes an outdated connection. Longer than the node is isolated.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time within which a forwarded report is applied, if at all. Covers TCP retransmissions.
const REPORT_TIMEOUT: Duration = Duration::from_millis(1_500);

/// A simulated agent, with the epochs that it was granted and the reports that were accepted.
struct Agent {
    name: &'static str,
    token: String,
    known: Mutex<(Vec<Grant>, Vec<Use>)>,
}

pub(crate) struct Reports(Vec<Arc<Agent>>);

type Socket = WebSocketStream<MaybeTlsStream<TcpStream>>;

impl Reports {
    pub(crate) async fn new(run: &Arc<Run>) -> Arc<Self> {
        let client = run.cluster.client(0);
        let mut agents = Vec::new();
        for name in AGENTS {
            // The capacity prevents the cluster from placing sessions on the agent.
            let register = json!({ "agentId": name, "platform": "test", "capacity": { "maxSessions": 0 } });
            let register = serde_json::from_value(register).unwrap();
            let token = eventually("an agent of the reports", || async {
                client.register_agent(&register).await.ok()?;
                let id = AgentId::new(name).unwrap();
                client.create_agent_token(&id).await.ok()?.token
            })
            .await;
            agents.push(Arc::new(Agent {
                name,
                token,
                known: Mutex::default(),
            }));
        }
        Arc::new(Self(agents))
    }

    pub(crate) fn spawn(&self, run: &Arc<Run>, clients: &mut JoinSet<()>) {
        for (agent, number) in self.0.iter().zip(4_000..) {
            clients.spawn(agent.clone().client(run.clone(), number));
        }
    }

    /// Returns the granted epochs and the accepted reports of each agent.
    pub(crate) fn known(&self) -> Vec<(&'static str, Vec<Grant>, Vec<Use>)> {
        let known = self.0.iter().map(|agent| {
            let known = agent.known.lock();
            (agent.name, known.0.clone(), known.1.clone())
        });
        known.collect()
    }
}

impl Agent {
    async fn client(self: Arc<Self>, run: Arc<Run>, number: u64) {
        let mut random = run.random(number);
        while run.is_running() {
            let nodes = run.cluster.members();
            let at = random.random_range(0..nodes.len());
            let other = (at + random.random_range(1..nodes.len())) % nodes.len();
            let (first, second) = (nodes[at], nodes[other]);
            let hold = Duration::from_millis(random.random_range(0..4_000));
            if self
                .report_over_old_connection(&run, first, second, hold)
                .await
                .is_none()
            {
                run.pause(Duration::from_millis(100)).await;
            }
        }
    }

    /// Completes a command over an outdated connection, and records whether the cluster accepted this. Returns
    /// `None` if a node did not respond, which is normal during faults.
    async fn report_over_old_connection(
        &self,
        run: &Run,
        first: usize,
        second: usize,
        hold: Duration,
    ) -> Option<()> {
        let (mut old, old_epoch) = self.connect(run, first).await?;
        let body = json!({ "action": "note", "payload": {}, "expiresIn": "30s" });
        let path = format!("agents/{}/commands", self.name);
        let CallResult::Done { body, .. } = send(run.request(second, Method::POST, &path).json(&body)).await
        else {
            return None;
        };
        let command = body["commandId"].as_str()?.to_owned();
        let run_of_it = loop {
            let payload = frame(&mut old, "command").await?;
            if payload["commandId"] == command.as_str() {
                break payload["run"].clone();
            }
            // An unfinished command of an earlier attempt.
            acknowledge(&mut old, &payload["commandId"], &payload["run"]).await?;
            complete(&mut old, &payload["commandId"], &payload["run"], old_epoch).await?;
        };
        // Acknowledged in advance: reports about one command are processed in order, and the completion must not
        // wait for this.
        acknowledge(&mut old, &json!(command), &run_of_it).await?;
        self.wait_until_isolated(run, first, &command, hold).await;
        let (mut new, new_epoch) = self.connect(run, second).await?;
        let known = run.now();
        self.known.lock().0.push(Grant {
            to: format!("a connection to node {}", second + 1),
            token: new_epoch,
            known,
        });
        let invoked = run.now();
        let sent = complete(&mut old, &json!(command), &run_of_it, old_epoch).await;
        if sent.is_some() {
            // The first node closes the connection once it knows about the second one. A report that it forwarded
            // before that may still be in flight.
            let _ = tokio::time::timeout(CLOSE_TIMEOUT, async {
                while let Some(Ok(_)) = old.next().await {}
            })
            .await;
            if self.is_completed_by(run, second, &command, old_epoch).await {
                let mut known = self.known.lock();
                known.1.push(Use {
                    by: format!("command {command} completed over node {}", first + 1),
                    token: old_epoch,
                    invoked,
                });
            }
        }
        complete(&mut new, &json!(command), &run_of_it, new_epoch).await
    }

    /// Waits until the node stops answering, but at most for this duration. A report over an isolated node is the
    /// hardest case.
    async fn wait_until_isolated(&self, run: &Run, node: usize, command: &str, at_most: Duration) {
        let path = format!("commands/{command}");
        let isolated = async {
            while run.is_running() {
                let read = run.request(node, Method::GET, &path).timeout(PROBE_TIMEOUT);
                if !matches!(send(read).await, CallResult::Done { .. }) {
                    return;
                }
                run.pause(Duration::from_millis(50)).await;
            }
        };
        let _ = tokio::time::timeout(at_most, isolated).await;
    }

    /// Waits for a while, and returns whether the command was completed with this epoch.
    async fn is_completed_by(&self, run: &Run, node: usize, command: &str, epoch: u64) -> bool {
        let deadline = tokio::time::Instant::now() + REPORT_TIMEOUT;
        let path = format!("commands/{command}");
        while tokio::time::Instant::now() < deadline {
            if let CallResult::Done { body, .. } = send(run.request(node, Method::GET, &path)).await
                && body["result"]["by"] == epoch
            {
                return true;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        false
    }

    /// Connects the agent. Returns the socket and the epoch of the connection.
    async fn connect(&self, run: &Run, node: usize) -> Option<(Socket, u64)> {
        let url = run.cluster.url(node).replace("http://", "ws://");
        let url = format!("{url}/api/v1/agents/connect?agent_id={}&protocol=3", self.name);
        let mut request = url.into_client_request().unwrap();
        request
            .headers_mut()
            .insert("x-agent-api-key", self.token.parse().unwrap());
        let connecting = tokio_tungstenite::connect_async(request);
        let (mut socket, _) = tokio::time::timeout(FRAME_TIMEOUT, connecting).await.ok()?.ok()?;
        let hello = json!({ "type": "hello", "payload": {
            "protocol": 3, "features": [], "runtimeId": "of the reports", "sessions": [] } });
        send_frame(&mut socket, &hello).await?;
        let welcome = frame(&mut socket, "welcome").await?;
        Some((socket, welcome["epoch"].as_u64()?))
    }
}

async fn acknowledge(socket: &mut Socket, command: &Value, run: &Value) -> Option<()> {
    let ack = json!({ "type": "ack", "payload": { "commandId": command, "run": run } });
    send_frame(socket, &ack).await
}

async fn complete(socket: &mut Socket, command: &Value, run: &Value, epoch: u64) -> Option<()> {
    let complete = json!({ "type": "complete", "payload": {
        "commandId": command, "run": run, "result": { "by": epoch } } });
    send_frame(socket, &complete).await
}

async fn send_frame(socket: &mut Socket, frame: &Value) -> Option<()> {
    let sending = socket.send(Message::text(frame.to_string()));
    tokio::time::timeout(FRAME_TIMEOUT, sending).await.ok()?.ok()
}

/// Returns the payload of the next frame of this type.
async fn frame(socket: &mut Socket, kind: &str) -> Option<Value> {
    let reading = async {
        loop {
            if let Message::Text(text) = socket.next().await?.ok()? {
                let frame: Value = serde_json::from_str(&text).ok()?;
                if frame["type"] == kind {
                    return Some(frame["payload"].clone());
                }
            }
        }
    };
    tokio::time::timeout(FRAME_TIMEOUT, reading).await.ok()?
}
