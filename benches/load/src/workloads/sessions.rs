//! Time from the request for a session until its agent has the command to start it. The agent is simulated: it
//! records the arrival of each command and reports the session as running.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, bail};
use futures_util::{SinkExt as _, StreamExt as _};
use serde::Deserialize;
use serde_json::json;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio_tungstenite::tungstenite::Message;

use super::result::RowResult;
use super::settings::Settings;
use crate::cluster::agent::{Frame, Socket, frame, join};
use crate::cluster::regent::Regent;
use crate::cluster::{Cluster, MEMBERS};
use crate::http::Connection;
use crate::load::{self, Client};

/// Prefix of the regions in which the sessions are placed.
const REGION: &str = "end-to-end";

pub(super) async fn run(
    cluster: &Cluster,
    clients: usize,
    settings: &Settings,
) -> anyhow::Result<Vec<RowResult>> {
    let Cluster::Regent(regent) = cluster else {
        bail!("etcd has no sessions");
    };
    // Each row has a new agent without sessions, so its hello frame is short.
    let region = format!("{REGION}-{clients}");
    let agent = Agent::start(regent, &region).await?;
    let body = json!({ "template": "sleep", "placement": { "region": region } }).to_string();
    let mut session_clients = Vec::new();
    for number in 0..clients {
        session_clients.push(SessionClient {
            connection: regent.connect(number % MEMBERS).await?,
            body: body.clone(),
            arrivals: agent.arrivals.clone(),
        });
    }
    let seen = load::run_clients(cluster, session_clients, 1, settings.plan).await?;
    Ok(vec![RowResult::new(0, &seen)])
}

/// Sessions with a command that has arrived, or with a client that waits for it.
type Arrivals = Arc<Mutex<HashMap<String, Arrival>>>;

enum Arrival {
    Received,
    Awaited(oneshot::Sender<()>),
}

struct SessionClient {
    connection: Connection,
    body: String,
    arrivals: Arrivals,
}

#[derive(Deserialize)]
struct CreatedSession {
    name: String,
}

impl Client for SessionClient {
    async fn request(&mut self, _: u64) -> anyhow::Result<usize> {
        let answer = self
            .connection
            .request("POST", "/api/v1/sessions", self.body.as_bytes())
            .await?;
        let made: CreatedSession = serde_json::from_slice(answer.ok()?.body)?;
        let came = {
            let mut arrivals = self.arrivals.lock().unwrap_or_else(PoisonError::into_inner);
            // The command may arrive before the response.
            if let Some(Arrival::Received) = arrivals.remove(&made.name) {
                return Ok(0);
            }
            let (sender, came) = oneshot::channel();
            arrivals.insert(made.name, Arrival::Awaited(sender));
            came
        };
        came.await.context("the agent has stopped")?;
        Ok(0)
    }

    async fn reopen(&mut self) -> anyhow::Result<()> {
        self.connection.reopen().await
    }
}

struct Agent {
    arrivals: Arrivals,
    task: JoinHandle<anyhow::Result<()>>,
}

impl Drop for Agent {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Relevant fields of `command`.
#[derive(Deserialize)]
struct Command {
    #[serde(rename = "commandId")]
    id: String,
    run: u32,
    payload: SessionPayload,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct SessionPayload {
    session_id: String,
}

impl Agent {
    async fn start(regent: &Regent, region: &str) -> anyhow::Result<Self> {
        let id = format!("bench-{region}");
        let key = regent.register_agent(&id, region).await?;
        let (socket, heartbeat) = join(regent.members[0].address, &id, &key, &[]).await?;
        for member in 0..MEMBERS {
            crate::cluster::until("the agent", async || {
                let path = format!("/api/v1/agents/{id}");
                Ok(regent.call(member, "GET", &path, None).await?["status"] == "online")
            })
            .await?;
        }
        let arrivals = Arrivals::default();
        let task = tokio::spawn(handle_commands(socket, heartbeat, arrivals.clone()));
        Ok(Self { arrivals, task })
    }
}

async fn handle_commands(mut socket: Socket, heartbeat: Duration, arrivals: Arrivals) -> anyhow::Result<()> {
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
                    let command: Command = serde_json::from_str(command)?;
                    command_arrived(&arrivals, command.payload.session_id.clone());
                    complete(&mut socket, &command).await?;
                }
            }
        }
    }
}

fn command_arrived(arrivals: &Arrivals, name: String) {
    let mut arrivals = arrivals.lock().unwrap_or_else(PoisonError::into_inner);
    match arrivals.remove(&name) {
        // The client may have stopped waiting.
        Some(Arrival::Awaited(sender)) => drop(sender.send(())),
        Some(Arrival::Received) | None => drop(arrivals.insert(name, Arrival::Received)),
    }
}

async fn complete(socket: &mut Socket, command: &Command) -> anyhow::Result<()> {
    let about = json!({ "commandId": command.id, "run": command.run });
    socket.feed(frame("ack", &about)).await?;
    let mut result = about;
    result["result"] = json!({});
    Ok(socket.send(frame("complete", &result)).await?)
}
