//! One term of a replica: it campaigns for the agent's lease, leads, and ends when the lease is lost.
//!
//! A term outlives its connections. Each term has a new replica name, so it never meets a lease, a candidate or a connection of
//! an earlier one. `docs/reference/agent-protocol.md` describes the frames; `_agent.py` of the Python client makes the same steps.
//!
//! Invariant: a handler starts, and its outcome is sent, only while the [`LeaseGuard`] is valid. A guard that has lapsed ends the
//! term, because a handler may have seen that, and given up.
//!
//! An orderly stop ends a term with `lease_release`, after the last outcome and on the same connection. The cluster then knows that
//! a command which it has handed out meanwhile was never started.

mod leading;

use std::time::{Duration, Instant};

use futures::{SinkExt as _, StreamExt as _};
use regent_dial::Backoff;
use regent_types::agent::RegisterAgent;
use regent_types::frame::{
    AgentFrame, CUSTOM_RUNTIME, Describe, Heartbeat, HeldLease, Hello, LeaseCampaignFrame,
    LeaseKeepaliveFrame, Members, PROTOCOL, ServerFrame, Welcome,
};
use regent_types::save::ConnectionKey;
use regent_types::{AgentId, ClusterId, Code, FencingToken, LeaseName, Problem, Time, json_text};
use tokio::sync::watch;
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::{Bytes, Message};

use super::handler::Handlers;
use super::rejoin::Rejoin;
use super::runs::Delivery;
use super::worker::Worker;
use crate::clock::boot_ms;
use crate::guard::{KEEPALIVES_PER_TTL, LeaseGuard};
use crate::retries::{INITIAL_BACKOFF, MAX_BACKOFF};
use crate::websocket::OPEN_TIMEOUT;
use crate::{Announcement, Client, Error, WebSocket, WebSocketError};

/// Timeout for the answer to `hello`, in milliseconds. Equals the node's deadline for a write.
const WELCOME_TIMEOUT_MS: u64 = 10_000;
/// A replica leaves a node that does not answer a ping within this part of the TTL. More than half of the TTL then remains.
const PING_TIMEOUT_PART: u64 = 4;

/// Settings that all terms of a process share.
pub(super) struct Settings {
    pub(super) client: Client,
    pub(super) id: AgentId,
    pub(super) ttl: Duration,
    pub(super) handlers: Handlers,
    pub(super) description: watch::Sender<Describe>,
    /// True from the request of an orderly stop on.
    pub(super) is_stopping: watch::Sender<bool>,
    pub(super) members: watch::Sender<Announcement>,
}

impl Settings {
    pub(super) fn is_stopping(&self) -> bool {
        *self.is_stopping.borrow()
    }

    pub(super) async fn stop_requested(&self) {
        let mut is_stopping = self.is_stopping.subscribe();
        let _ = is_stopping.wait_for(|is_stopping| *is_stopping).await;
    }
}

/// Reason for the end of a connection.
enum End {
    /// The term continues on another node.
    Disconnected(String),
    /// The term is over.
    LeaseLost(String),
    /// An orderly stop is complete.
    Stopped,
    /// A retry cannot succeed.
    Fatal(Error),
}

/// State of one connection.
struct Connection {
    socket: WebSocket,
    opened_at: Instant,
    /// Whether a `hello` is unanswered. The node reads nothing else meanwhile.
    awaits_welcome: bool,
    /// Time by which the node must send something.
    answer_deadline: Option<u64>,
    heartbeat_interval: u64,
    next_heartbeat: u64,
    /// Cluster of the node, from its `welcome` on.
    cluster: Option<ClusterId>,
    /// Whether an outcome was sent. The last one is then among them.
    has_reported: bool,
    has_released: bool,
    /// Labels and metadata that were sent.
    description: Describe,
}

pub(super) struct Term<'a> {
    settings: &'a Settings,
    replica: String,
    /// Token of the lease, from its grant on.
    token: Option<FencingToken>,
    guard: LeaseGuard,
    /// Secret of the last connection, with which the next one replaces it. `None` before the first `welcome`.
    key: Option<ConnectionKey>,
    worker: &'a mut Worker,
    /// Delays from the first renewal of the lease on. They stay short, because only a connection can renew it.
    backoff: Backoff,
    rejoin: &'a mut Rejoin,
}

impl<'a> Term<'a> {
    pub(super) fn new(settings: &'a Settings, worker: &'a mut Worker, rejoin: &'a mut Rejoin) -> Self {
        Self {
            settings,
            replica: format!("{}-{:08x}", std::process::id(), rand::random::<u32>()),
            token: None,
            guard: LeaseGuard::new(u64::try_from(settings.ttl.as_millis()).unwrap_or(u64::MAX)),
            key: None,
            worker,
            backoff: Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF),
            rejoin,
        }
    }

    /// Connects to one node after the other until the lease is lost or released.
    pub(super) async fn run(mut self) -> Result<(), Error> {
        let client = &self.settings.client;
        let agent = &self.settings.id;
        loop {
            let server = client.preferred();
            let Err(end) = self.serve(server).await;
            self.worker.runs.drop_waiting();
            match end {
                End::Disconnected(reason) => {
                    client.prefer(server + 1);
                    let node = client.server_name(server);
                    tracing::warn!(%agent, node, reason, "no connection to the node; trying the next one");
                }
                End::LeaseLost(reason) => {
                    client.prefer(server + 1);
                    tracing::warn!(%agent, reason, "lost the lease; standing by");
                    return Ok(());
                }
                End::Stopped => return Ok(()),
                End::Fatal(error) => return Err(error),
            }
            let delay = if self.guard.valid_until() > 0 {
                self.backoff.next_delay()
            } else {
                self.rejoin.next_delay()
            };
            if tokio::time::timeout(delay, self.stopped_without_lease())
                .await
                .is_ok()
            {
                return Ok(());
            }
        }
    }

    async fn serve(&mut self, server: usize) -> Result<!, End> {
        self.check_guard()?;
        let socket = tokio::select! {
            socket = self.connect(server) => socket?,
            () = self.stopped_without_lease() => return Err(End::Stopped),
        };
        let mut is_stopping = self.settings.is_stopping.subscribe();
        is_stopping.mark_changed();
        let mut description = self.settings.description.subscribe();
        let mut connection = Connection {
            socket,
            opened_at: Instant::now(),
            awaits_welcome: false,
            answer_deadline: None,
            heartbeat_interval: self.guard.ttl_ms() / KEEPALIVES_PER_TTL,
            next_heartbeat: 0,
            cluster: None,
            has_reported: false,
            has_released: false,
            description: Describe::default(),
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
                event = self.worker.next_event(), if !connection.awaits_welcome => {
                    self.forward(&mut connection, event).await?;
                }
                _ = is_stopping.changed() => {}
                _ = description.changed() => {}
                () = tokio::time::sleep(sleep) => {}
            }
            self.describe_if_due(&mut connection).await?;
            self.answer_commands(&mut connection).await?;
            self.release_if_due(&mut connection).await?;
            self.send_heartbeat_if_due(&mut connection).await?;
        }
    }

    /// Waits for an orderly stop, and forever if this term has renewed its lease: it must then try to report and to release.
    async fn stopped_without_lease(&self) {
        if self.guard.valid_until() > 0 {
            return std::future::pending().await;
        }
        self.settings.stop_requested().await;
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
            self.rejoin.answered_for(connection.opened_at.elapsed());
        }
        match message {
            Message::Text(text) => match ServerFrame::parse(&text) {
                Ok(Some(frame)) => self.handle(connection, frame, &text).await,
                Ok(None) => Ok(()),
                Err(error) => {
                    tracing::warn!(%error, "failed to read a frame of the node; ignoring it");
                    Ok(())
                }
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

    async fn handle(
        &mut self,
        connection: &mut Connection,
        frame: ServerFrame,
        text: &str,
    ) -> Result<(), End> {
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
                if let Some(handler) = &self.worker.handler {
                    handler.extend(self.guard.valid_until());
                }
                self.backoff.reset();
            }
            ServerFrame::LeaseLost(_) if connection.has_released => return Err(End::Stopped),
            ServerFrame::LeaseLost(loss) => return Err(End::LeaseLost(loss.reason)),
            ServerFrame::LeaseRefused(refusal) => {
                let problem = Problem::new(refusal.code, refusal.detail);
                return Err(classify(Error::Problem(Box::new(problem))));
            }
            ServerFrame::Command(frame) if Some(frame.token) == self.token => {
                let payload =
                    json_text::member(text, "payload").and_then(|frame| json_text::member(frame, "payload"));
                let payload_text = payload.unwrap_or("null").to_owned();
                self.worker.runs.deliver(Delivery { frame, payload_text });
            }
            ServerFrame::CommandStop(stop) => {
                self.worker
                    .runs
                    .request_stop(&stop.command_id, stop.run, &stop.reason);
            }
            ServerFrame::Members(members) => {
                let announcement = connection.cluster.clone().map(|cluster| (cluster, members.urls));
                self.settings.members.send_replace(announcement);
            }
            ServerFrame::Error(error) => {
                tracing::warn!(detail = error.detail, "the node has refused a frame");
            }
            // Only agents with sessions need the others.
            _ => {}
        }
        if self.worker.runs.is_stop_requested()
            && let Some(handler) = &self.worker.handler
        {
            handler.request_stop();
        }
        Ok(())
    }

    async fn welcomed(&mut self, connection: &mut Connection, welcome: Welcome) -> Result<(), End> {
        self.key = Some(welcome.key);
        connection.cluster = Some(welcome.cluster_id);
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
            features: vec![Members::FEATURE.to_owned()],
            runtime_id: CUSTOM_RUNTIME.to_owned(),
            leases: held.into_iter().collect(),
            key: self.key.clone(),
            // Clears the capabilities of an earlier agent with this id, so that this one gets no sessions.
            registration: Some(Box::new(RegisterAgent {
                platform: CUSTOM_RUNTIME.to_owned(),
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

impl Drop for Term<'_> {
    fn drop(&mut self) {
        self.worker.runs.drop_waiting();
        if let Some(handler) = &self.worker.handler {
            handler.lose_lease();
        }
    }
}

/// Decides whether another node, or a later attempt, may accept what a node has refused.
fn classify(error: Error) -> End {
    match error.code() {
        Some(Code::Unauthenticated | Code::Forbidden | Code::InvalidRequest) => End::Fatal(error),
        _ => End::Disconnected(error.to_string()),
    }
}
