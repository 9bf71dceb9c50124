//! One term of a replica: it campaigns for the agent's lease, leads, and ends when the lease is lost.
//!
//! A term outlives its connections. Each term has a new replica name, so it never meets a lease, a candidate or a connection of
//! an earlier one. `docs/reference/agent-protocol.md` describes the frames; `_agent.py` of the Python client makes the same steps.
//!
//! Invariant: a handler starts, and its outcome is sent, only while the [`LeaseGuard`] is valid. A guard that has lapsed ends the
//! term, because a handler may have seen that, and given up.

use std::time::Duration;

use futures::{SinkExt as _, StreamExt as _};
use regent_dial::Backoff;
use regent_types::agent::RegisterAgent;
use regent_types::frame::{
    Ack, AgentFrame, CommandFrame, Heartbeat, HeldLease, Hello, LeaseCampaignFrame, LeaseKeepaliveFrame,
    PROTOCOL, ServerFrame, Welcome,
};
use regent_types::save::ConnectionKey;
use regent_types::{AgentId, Code, FencingToken, LeaseName, Problem, Time};
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::{Bytes, Message};

use super::runs::{Handlers, Runs};
use crate::clock::boot_ms;
use crate::guard::{KEEPALIVES_PER_TTL, LeaseGuard};
use crate::retries::{INITIAL_BACKOFF, MAX_BACKOFF};
use crate::websocket::OPEN_TIMEOUT;
use crate::{Client, Error, WebSocket, WebSocketError};

/// The cluster refuses a replica whose runtime id differs from that of running sessions, or of other replicas.
const RUNTIME_ID: &str = "custom";
/// Timeout for the answer to `hello`, in milliseconds. Equals the node's deadline for a write.
const WELCOME_TIMEOUT_MS: u64 = 10_000;
/// A replica leaves a node that does not answer a ping within this part of the TTL. More than half of the TTL then remains.
const PING_TIMEOUT_PART: u64 = 4;

/// Settings that all terms of a process share.
pub(super) struct Settings {
    pub(super) client: Client,
    pub(super) id: AgentId,
    pub(super) ttl: Duration,
}

/// Reason for the end of a connection.
enum End {
    /// The term continues on another node.
    Disconnected(String),
    /// The term is over.
    LeaseLost(String),
    /// A retry cannot succeed.
    Fatal(Error),
}

/// State of one connection.
struct Connection {
    socket: WebSocket,
    /// Whether a `hello` is unanswered. The node reads nothing else meanwhile.
    awaits_welcome: bool,
    /// Time by which the node must send something.
    answer_deadline: Option<u64>,
    heartbeat_interval: u64,
    next_heartbeat: u64,
    /// Command that waits for the first renewal of the lease.
    waiting: Option<CommandFrame>,
}

pub(super) struct Term<'a> {
    settings: &'a Settings,
    replica: String,
    /// Token of the lease, from its grant on.
    token: Option<FencingToken>,
    guard: LeaseGuard,
    /// Secret of the last connection, with which the next one replaces it. `None` before the first `welcome`.
    key: Option<ConnectionKey>,
    runs: Runs<'a>,
    backoff: Backoff,
}

impl<'a> Term<'a> {
    pub(super) fn new(settings: &'a Settings, handlers: &'a Handlers) -> Self {
        Self {
            settings,
            replica: format!("{}-{:08x}", std::process::id(), rand::random::<u32>()),
            token: None,
            guard: LeaseGuard::new(u64::try_from(settings.ttl.as_millis()).unwrap_or(u64::MAX)),
            key: None,
            runs: Runs::new(handlers),
            backoff: Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF),
        }
    }

    /// Connects to one node after the other until the lease is lost.
    pub(super) async fn run(mut self) -> Result<(), Error> {
        let client = &self.settings.client;
        let agent = &self.settings.id;
        loop {
            let server = client.preferred();
            let Err(end) = self.serve(server).await;
            client.prefer(server + 1);
            match end {
                End::Disconnected(reason) => {
                    let node = client.server_name(server);
                    tracing::warn!(%agent, node, reason, "no connection to the node; trying the next one");
                }
                End::LeaseLost(reason) => {
                    tracing::warn!(%agent, reason, "lost the lease; standing by");
                    return Ok(());
                }
                End::Fatal(error) => return Err(error),
            }
            tokio::time::sleep(self.backoff.next_delay()).await;
        }
    }

    async fn serve(&mut self, server: usize) -> Result<!, End> {
        self.check_guard()?;
        let mut connection = Connection {
            socket: self.connect(server).await?,
            awaits_welcome: false,
            answer_deadline: None,
            heartbeat_interval: self.guard.ttl_ms() / KEEPALIVES_PER_TTL,
            next_heartbeat: 0,
            waiting: None,
        };
        self.send_hello(&mut connection).await?;
        loop {
            let next_heartbeat = (!connection.awaits_welcome).then_some(connection.next_heartbeat);
            let due = next_heartbeat.into_iter().chain(connection.answer_deadline).min();
            let sleep = Duration::from_millis(due.unwrap_or_default().saturating_sub(boot_ms()));
            tokio::select! {
                // An answer that has arrived counts, even if this process was too slow to read it in time.
                biased;
                message = connection.socket.next() => match message {
                    Some(Ok(message)) => self.receive(&mut connection, message).await?,
                    Some(Err(error)) => return Err(End::Disconnected(error.to_string())),
                    None => return Err(End::Disconnected("the node closed the connection".to_owned())),
                },
                outcome = self.runs.next_outcome(), if !connection.awaits_welcome => {
                    self.check_guard()?;
                    self.send(&mut connection, &outcome).await?;
                }
                () = tokio::time::sleep(sleep) => {}
            }
            self.send_heartbeat_if_due(&mut connection).await?;
        }
    }

    async fn connect(&self, server: usize) -> Result<WebSocket, End> {
        let Settings { client, id, .. } = self.settings;
        let path = format!(
            "/api/v1/agents/connect?agent_id={id}&replica={}&protocol={PROTOCOL}",
            self.replica
        );
        let url = client.server_url(server);
        // A frozen node must leave a leader time for the next one.
        let timeout = self
            .token
            .map_or(OPEN_TIMEOUT, |_| Duration::from_millis(self.patience_ms()));
        let error = match client
            .open_websocket_within(url.as_str(), &path, WebSocketConfig::default(), timeout)
            .await
        {
            Ok(socket) => return Ok(socket),
            Err(error) => error,
        };

        let problem: Option<Problem> = match &error {
            WebSocketError::Refused { body, .. } => serde_json::from_str(body).ok(),
            _ => None,
        };
        let error = match problem {
            Some(problem) if problem.code == Code::AgentNotFound => {
                match client.register_agent(&RegisterAgent::new(id.clone())).await {
                    Ok(_) => return Box::pin(self.connect(server)).await,
                    Err(error) => error,
                }
            }
            Some(problem) => Error::Problem(Box::new(problem)),
            None => return Err(End::Disconnected(error.to_string())),
        };
        Err(classify(error))
    }

    async fn receive(&mut self, connection: &mut Connection, message: Message) -> Result<(), End> {
        self.check_guard()?;
        if !connection.awaits_welcome {
            connection.answer_deadline = None;
        }
        match message {
            Message::Text(text) => match ServerFrame::parse(&text) {
                Ok(Some(frame)) => self.handle(connection, frame).await,
                Ok(None) | Err(_) => Ok(()),
            },
            // Later, the cause may be this term's own former connection.
            Message::Close(Some(close)) if close.code == CloseCode::Policy && self.key.is_none() => {
                let refusal = format!("the cluster refuses agent {}: {}", self.settings.id, close.reason);
                Err(End::Fatal(Error::Configuration(refusal)))
            }
            Message::Close(close) => {
                let reason = close.map(|close| close.reason.to_string());
                Err(End::Disconnected(reason.unwrap_or_default()))
            }
            Message::Ping(_) | Message::Pong(_) | Message::Binary(_) | Message::Frame(_) => Ok(()),
        }
    }

    async fn handle(&mut self, connection: &mut Connection, frame: ServerFrame) -> Result<(), End> {
        match frame {
            ServerFrame::Welcome(welcome) => self.welcomed(connection, welcome).await?,
            ServerFrame::LeaseGranted(grant) if self.token.is_none() => {
                self.token = Some(grant.token);
                // First, because the cluster withdraws a grant that is not renewed soon.
                self.send_keepalive(connection).await?;
                self.send_hello(connection).await?;
            }
            ServerFrame::LeaseRenewed(renewal) if Some(renewal.token) == self.token => {
                self.guard.record_ack(renewal.seq, renewal.ttl_ms);
                self.runs.set_valid_until(self.guard.valid_until());
                self.backoff.reset();
            }
            ServerFrame::LeaseObserved(_) => self.backoff.reset(),
            ServerFrame::LeaseLost(loss) => return Err(End::LeaseLost(loss.reason)),
            ServerFrame::LeaseRefused(refusal) => {
                let problem = Problem::new(refusal.code, refusal.detail);
                return Err(classify(Error::Problem(Box::new(problem))));
            }
            ServerFrame::Command(command) if Some(command.token) == self.token => {
                connection.waiting = Some(command);
            }
            // Only agents with sessions need the others.
            _ => {}
        }

        if self.guard.is_valid(boot_ms())
            && let Some(command) = connection.waiting.take()
        {
            let ack = Ack {
                command_id: command.command_id.clone(),
                run: Some(command.run),
            };
            self.send(connection, &AgentFrame::Ack(ack)).await?;
            self.check_guard()?;
            if let Some(outcome) = self.runs.start(command) {
                self.send(connection, &outcome).await?;
            }
        }
        Ok(())
    }

    async fn welcomed(&mut self, connection: &mut Connection, welcome: Welcome) -> Result<(), End> {
        self.key = Some(welcome.key);
        connection.awaits_welcome = false;
        connection.answer_deadline = None;
        connection.heartbeat_interval = connection.heartbeat_interval.min(welcome.heartbeat_ms);
        connection.next_heartbeat = 0;
        let Some(token) = self.token else {
            let campaign = LeaseCampaignFrame {
                name: self.lease(),
                ttl_ms: self.guard.ttl_ms(),
                token: None,
                release_on_disconnect: None,
            };
            return self.send(connection, &AgentFrame::LeaseCampaign(campaign)).await;
        };
        if welcome.token != Some(token) {
            return Err(End::LeaseLost("it has expired or was revoked".to_owned()));
        }
        tracing::info!(agent = %self.settings.id, replica = self.replica, %token, "leading");
        Ok(())
    }

    async fn send_hello(&self, connection: &mut Connection) -> Result<(), End> {
        let held = self.token.map(|token| HeldLease {
            name: self.lease(),
            token,
            release_on_disconnect: None,
        });
        let hello = Hello {
            protocol: PROTOCOL,
            runtime_id: RUNTIME_ID.to_owned(),
            leases: held.into_iter().collect(),
            key: self.key.clone(),
            // Clears the capabilities of an earlier agent with this id, so that this one gets no sessions.
            registration: Some(Box::new(RegisterAgent {
                platform: RUNTIME_ID.to_owned(),
                ..RegisterAgent::new(self.settings.id.clone())
            })),
            ..Hello::default()
        };
        connection.awaits_welcome = true;
        connection.answer_deadline = Some(boot_ms() + WELCOME_TIMEOUT_MS);
        self.send(connection, &AgentFrame::Hello(hello)).await
    }

    async fn send_heartbeat_if_due(&mut self, connection: &mut Connection) -> Result<(), End> {
        self.check_guard()?;
        let now = boot_ms();
        if connection.answer_deadline.is_some_and(|deadline| now >= deadline) {
            return Err(End::Disconnected("it does not answer".to_owned()));
        }
        if connection.awaits_welcome || now < connection.next_heartbeat {
            return Ok(());
        }
        connection.next_heartbeat = now + connection.heartbeat_interval;
        connection.answer_deadline.get_or_insert(now + self.patience_ms());
        self.send_keepalive(connection).await?;
        self.send(connection, &AgentFrame::Heartbeat(Heartbeat::default()))
            .await?;
        self.write(connection, Message::Ping(Bytes::new())).await
    }

    async fn send_keepalive(&mut self, connection: &mut Connection) -> Result<(), End> {
        let Some(token) = self.token else { return Ok(()) };
        let keepalive = LeaseKeepaliveFrame {
            name: self.lease(),
            token,
            seq: self.guard.record_sent(boot_ms()),
        };
        self.send(connection, &AgentFrame::LeaseKeepalive(keepalive))
            .await
    }

    async fn send(&self, connection: &mut Connection, frame: &AgentFrame) -> Result<(), End> {
        // Nodes do not use the timestamp.
        self.write(connection, Message::text(frame.to_text(Time(0))))
            .await
    }

    async fn write(&self, connection: &mut Connection, message: Message) -> Result<(), End> {
        let timeout = Duration::from_millis(self.patience_ms());
        match tokio::time::timeout(timeout, connection.socket.send(message)).await {
            Ok(written) => written.map_err(|error| End::Disconnected(error.to_string())),
            Err(_) => Err(End::Disconnected("it does not read".to_owned())),
        }
    }

    /// Ends the term if the guard was valid, and no longer is.
    fn check_guard(&self) -> Result<(), End> {
        if self.guard.valid_until() > 0 && !self.guard.is_valid(boot_ms()) {
            return Err(End::LeaseLost("no renewal was confirmed in time".to_owned()));
        }
        Ok(())
    }

    fn patience_ms(&self) -> u64 {
        self.guard.ttl_ms() / PING_TIMEOUT_PART
    }

    fn lease(&self) -> LeaseName {
        LeaseName::of_agent(&self.settings.id)
    }
}

/// Decides whether another node, or a later attempt, may accept what a node has refused.
fn classify(error: Error) -> End {
    match error.code() {
        Some(Code::Unauthenticated | Code::Forbidden | Code::InvalidRequest) => End::Fatal(error),
        _ => End::Disconnected(error.to_string()),
    }
}
