//! Idle agents for the workload `growth`: one socket each, spread over the nodes, with heartbeats at the requested
//! interval.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use futures_util::{SinkExt as _, StreamExt as _};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;

use crate::cluster::agent::{Frame, frame};
use crate::cluster::regent::{Regent, call};
use crate::cluster::{MEMBERS, until};

/// Number of concurrent registrations and connections.
const CONCURRENCY: usize = 64;
/// Timeout of one connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// Buffer size of a socket in bytes. Small, because an agent receives little.
const BUFFER: usize = 4 << 10;

/// Connected agents without sessions.
pub(super) struct Connected {
    tasks: JoinSet<()>,
    failed: Failed,
    /// Number of online agents without and with these.
    others: u64,
    total: u64,
}

impl Connected {
    /// Connects the first `count` registered agents, and waits until they are online.
    pub(super) async fn start(regent: &Regent, count: usize) -> anyhow::Result<Self> {
        let others = online(regent).await?;
        let total = others + count as u64;
        let (tasks, failed) = connect_all(regent, count).await?;
        until("all agents", async || {
            failed.check()?;
            Ok(online(regent).await? >= total)
        })
        .await?;
        Ok(Self {
            tasks,
            failed,
            others,
            total,
        })
    }

    /// Returns a message if agents went offline.
    pub(super) async fn failure(&self, regent: &Regent) -> anyhow::Result<Option<String>> {
        self.failed.check()?;
        let offline = self.total.saturating_sub(online(regent).await?);
        Ok((offline > 0).then(|| format!("{offline} agents went offline")))
    }

    /// Closes the connections, and waits until the agents are offline.
    pub(super) async fn stop(mut self, regent: &Regent) -> anyhow::Result<()> {
        self.tasks.shutdown().await;
        until(
            "offline agents",
            async || Ok(online(regent).await? <= self.others),
        )
        .await
    }
}

fn id(number: usize) -> String {
    format!("bench-many-{number}")
}

/// Registers the agents. All of them connect with the admin's token.
pub(super) async fn register_all(regent: &Regent, count: usize) -> anyhow::Result<()> {
    let mut tasks = JoinSet::new();
    for task in 0..CONCURRENCY.min(count) {
        let mut connection = regent.connect(task % MEMBERS).await?;
        tasks.spawn(async move {
            for number in (task..count).step_by(CONCURRENCY) {
                let body = json!({ "agentId": id(number), "platform": "bench", "region": "many" });
                call(&mut connection, "POST", "/api/v1/agents/register", Some(body)).await?;
            }
            anyhow::Ok(())
        });
    }
    while let Some(task) = tasks.join_next().await {
        task??;
    }
    Ok(())
}

/// Error of the first agent that failed.
#[derive(Clone, Default)]
struct Failed(Arc<Mutex<Option<String>>>);

impl Failed {
    fn note(&self, error: &anyhow::Error) {
        let mut first = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        first.get_or_insert_with(|| format!("{error:#}"));
    }

    fn check(&self) -> anyhow::Result<()> {
        let first = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match &*first {
            None => Ok(()),
            Some(error) => bail!("an agent failed: {error}"),
        }
    }
}

async fn connect_all(regent: &Regent, count: usize) -> anyhow::Result<(JoinSet<()>, Failed)> {
    let failed = Failed::default();
    let mut agents = JoinSet::new();
    let joined = Arc::new(AtomicUsize::new(0));
    for number in 0..count {
        // Limits the number of connections that are not established yet.
        while number - joined.load(Relaxed) >= CONCURRENCY {
            failed.check()?;
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let (failed, joined) = (failed.clone(), joined.clone());
        let address = regent.members[number % MEMBERS].address;
        let token = regent.token.clone();
        agents.spawn(async move {
            let lived = async {
                let (socket, heartbeat) =
                    tokio::time::timeout(CONNECT_TIMEOUT, join(address, &id(number), &token))
                        .await
                        .context("the connection timed out")??;
                joined.fetch_add(1, Relaxed);
                send_heartbeats(socket, heartbeat, number, count).await
            };
            if let Err(error) = lived.await {
                failed.note(&error);
            }
        });
    }
    Ok((agents, failed))
}

async fn join(
    address: SocketAddr,
    id: &str,
    token: &str,
) -> anyhow::Result<(WebSocketStream<TcpStream>, Duration)> {
    let mut request =
        format!("ws://{address}/api/v1/agents/connect?agent_id={id}&protocol=3").into_client_request()?;
    request.headers_mut().insert("X-Agent-API-Key", token.parse()?);
    let config = WebSocketConfig::default()
        .read_buffer_size(BUFFER)
        .write_buffer_size(BUFFER);
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let (mut socket, _) = tokio_tungstenite::client_async_with_config(request, stream, Some(config)).await?;
    let hello = json!({ "protocol": 3, "runtimeId": id, "sessions": [], "leases": [] });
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

/// Sends heartbeats. Those of all agents are spread evenly over the interval.
async fn send_heartbeats(
    mut socket: WebSocketStream<TcpStream>,
    heartbeat: Duration,
    number: usize,
    count: usize,
) -> anyhow::Result<()> {
    ensure!(!heartbeat.is_zero(), "the heartbeat interval is zero");
    let first = tokio::time::Instant::now() + heartbeat.mul_f64(number as f64 / count as f64);
    let mut beat = tokio::time::interval_at(first, heartbeat);
    loop {
        tokio::select! {
            _ = beat.tick() => socket.send(frame("heartbeat", &json!({}))).await?,
            message = socket.next() => {
                message.context("the node closed the connection")??;
            }
        }
    }
}

/// Returns the number of online agents that the last node reports.
async fn online(regent: &Regent) -> anyhow::Result<u64> {
    let mut connection = regent.connect(MEMBERS - 1).await?;
    let answer = connection.request("GET", "/metrics", b"").await?.ok()?;
    let text = std::str::from_utf8(answer.body)?;
    let line = text
        .lines()
        .find(|line| line.starts_with("regent_agents{") && line.contains("\"online\""));
    let Some(value) = line.and_then(|line| line.rsplit(' ').next()) else {
        return Ok(0);
    };
    Ok(value.parse()?)
}
