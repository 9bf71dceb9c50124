//! Simulated agent that acknowledges and completes each command immediately, without starting a process. It sends
//! heartbeats, and connects to another node if its own fails.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, bail};
use futures_util::{SinkExt as _, StreamExt as _};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;
use tokio_tungstenite::{MaybeTlsStream, WebSocketStream};

/// Timeout for a connection and its welcome frame.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before the agent tries the next node: the mean of the first delay of the client for Rust.
const RECONNECT_DELAY: Duration = Duration::from_millis(25);
/// Number of consecutive failures after which the agent gives up.
const MAX_FAILURES: u32 = 800;

pub(crate) type Socket = WebSocketStream<MaybeTlsStream<TcpStream>>;

/// A received frame. Its payload is parsed separately.
#[derive(Deserialize)]
pub(crate) struct Frame<'a> {
    #[serde(rename = "type")]
    pub(crate) kind: &'a str,
    #[serde(borrow, default)]
    pub(crate) payload: Option<&'a serde_json::value::RawValue>,
}

#[derive(Deserialize)]
struct Command {
    #[serde(rename = "commandId")]
    id: String,
    run: u32,
    action: String,
    #[serde(default)]
    token: u64,
    #[serde(default)]
    payload: SessionPayload,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct SessionPayload {
    session_id: Option<String>,
    generation: u64,
}

/// Sessions that the agent reports as running, with the generation and token of each.
type Running = BTreeMap<String, (u64, u64)>;

/// A simulated agent. Dropping it stops the agent.
pub(crate) struct Agent {
    task: JoinHandle<anyhow::Result<()>>,
}

impl Drop for Agent {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Agent {
    /// Region in which sessions must be placed to run on this agent.
    pub(crate) const REGION: &'static str = "bench";

    pub(super) fn start(addresses: Vec<SocketAddr>, id: &str, key: String) -> Self {
        let agent = AgentTask {
            id: id.to_owned(),
            key,
            addresses,
            sessions: Mutex::default(),
        };
        Self {
            task: tokio::spawn(agent.run()),
        }
    }

    /// Returns an error if the agent has given up.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        if self.task.is_finished() {
            bail!("the simulated agent has given up");
        }
        Ok(())
    }
}

/// Connects an agent, sends the hello frame and waits for the welcome frame. Returns the heartbeat interval.
pub(crate) async fn join(
    address: SocketAddr,
    id: &str,
    key: &str,
    sessions: &[Value],
) -> anyhow::Result<(Socket, Duration)> {
    let mut request =
        format!("ws://{address}/api/v1/agents/connect?agent_id={id}&protocol=3").into_client_request()?;
    request.headers_mut().insert("X-Agent-API-Key", key.parse()?);
    let (mut socket, _) = tokio_tungstenite::connect_async_with_config(request, None, true).await?;
    let hello = json!({ "protocol": 3, "runtimeId": id, "sessions": sessions, "leases": [] });
    socket.send(frame("hello", &hello)).await?;
    loop {
        let Message::Text(text) = socket.next().await.context("the node closed the connection")?? else {
            continue;
        };
        let frame: Frame<'_> = serde_json::from_str(&text)?;
        if frame.kind == "welcome" {
            let welcome: Value = serde_json::from_str(frame.payload.context("an empty welcome")?.get())?;
            let heartbeat = welcome["heartbeatMs"].as_u64().context("no heartbeatMs")?;
            return Ok((socket, Duration::from_millis(heartbeat)));
        }
    }
}

/// Creates a frame.
pub(crate) fn frame(kind: &str, payload: &Value) -> Message {
    Message::text(format!(r#"{{"type":"{kind}","payload":{payload}}}"#))
}

struct AgentTask {
    id: String,
    key: String,
    addresses: Vec<SocketAddr>,
    sessions: Mutex<Running>,
}

impl AgentTask {
    async fn run(self) -> anyhow::Result<()> {
        let mut failures = 0;
        for address in self.addresses.iter().cycle() {
            let joined = tokio::time::timeout(CONNECT_TIMEOUT, self.join(*address)).await;
            if let Ok(Ok((socket, heartbeat))) = joined {
                failures = 0;
                // Tries the next node, whatever the reason was.
                let _ = self.handle_commands(socket, heartbeat).await;
            } else {
                failures += 1;
                if failures >= MAX_FAILURES {
                    break;
                }
            }
            tokio::time::sleep(RECONNECT_DELAY).await;
        }
        bail!("no node accepts the simulated agent")
    }

    async fn join(&self, address: SocketAddr) -> anyhow::Result<(Socket, Duration)> {
        let sessions: Vec<Value> = self
            .lock()
            .iter()
            .map(|(name, (generation, token))| {
                json!({ "sessionId": name, "state": "running", "generation": generation, "token": token })
            })
            .collect();
        join(address, &self.id, &self.key, &sessions).await
    }

    async fn handle_commands(&self, mut socket: Socket, heartbeat: Duration) -> anyhow::Result<()> {
        let mut beat = tokio::time::interval(heartbeat);
        loop {
            tokio::select! {
                _ = beat.tick() => socket.send(frame("heartbeat", &json!({}))).await?,
                message = socket.next() => {
                    let Message::Text(text) = message.context("the node closed the connection")?? else {
                        continue;
                    };
                    let frame: Frame<'_> = serde_json::from_str(&text)?;
                    if frame.kind == "command" {
                        let command = frame.payload.context("an empty command")?.get();
                        self.complete(&mut socket, serde_json::from_str(command)?).await?;
                    }
                }
            }
        }
    }

    /// Reports a command as completed.
    async fn complete(&self, socket: &mut Socket, command: Command) -> anyhow::Result<()> {
        let about = json!({ "commandId": command.id, "run": command.run });
        socket.feed(frame("ack", &about)).await?;
        let mut result = about;
        result["result"] = json!({});
        socket.send(frame("complete", &result)).await?;
        if let Some(name) = command.payload.session_id {
            let mut sessions = self.lock();
            match command.action.as_str() {
                "stop_session" => drop(sessions.remove(&name)),
                _ => drop(sessions.insert(name, (command.payload.generation, command.token))),
            }
        }
        Ok(())
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Running> {
        self.sessions.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
