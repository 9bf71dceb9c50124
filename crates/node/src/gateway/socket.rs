//! Runs a [`Connection`]: reads and writes its socket, keeps its timers, and proposes its operations.
//!
//! One task reads frames and calls the connection, another writes. Outgoing frames wait in a bounded queue; an
//! agent that does not read them is disconnected. Each WebSocket message carries exactly one frame: StreamSpace
//! joined several with newlines, and its agents could not parse them.

use std::collections::BTreeMap;
use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::ws::{CloseFrame, Message, Utf8Bytes, WebSocket};
use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use futures::stream::{FuturesUnordered, SplitSink, SplitStream};
use futures::{FutureExt, SinkExt, StreamExt};
use regent_raft::time::system::boot_ms;
use regent_state::operation::Campaign;
use regent_state::{Applied, Caller, Operation, Outcome, Rejection, Request};
use regent_types::frame::ServerFrame;
use regent_types::lease::MAX_TTL_MS;
use regent_types::{
    AgentId, CandidateId, CommandId, Epoch, FencingToken, LeaseName, ReplicaName, Revision, TokenId,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::Instant;
use tracing::Span;
use tracing::field::display;

use super::connection::{Connection, ConnectionParams, Effect, JoinResult, MAX_SENT_AT_ONCE};
use super::report_queues::ReportSubject;
use super::{Gateway, admission, duplicate_agents};
use crate::agents::registry::{ConnectionGuard, ProbeResult, StreamRequests, WakeReason};
use crate::cluster::wall_now;
use crate::leases::keepalive::KeepaliveError;
use crate::leases::waiters::WaiterGuard;
use crate::traces;

/// Queued frames per agent. Commands leave half of it to the others.
const SEND_QUEUE: usize = 256;
/// Operations of one connection that are in flight. At this limit its frames are not read.
const MAX_IN_FLIGHT: usize = 1_024;
/// Leases of disconnected agents that wait for their grace period, per node. The bound keeps agents that
/// reconnect in a loop from exhausting memory. Leases beyond it expire by their TTL.
const MAX_DELAYED_RELEASES: usize = 20_000;
static DELAYED_RELEASES: Semaphore = Semaphore::const_new(MAX_DELAYED_RELEASES);
/// Lease releases of one connection that are in flight. Each writes a log entry.
const MAX_RELEASES: usize = 64;
/// Timeout for writing one frame. The agent is then considered disconnected.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for proposing `AgentConnected`. The agent can then try another node.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for proposing a dispatch, a campaign or a release.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Time that an agent has to close its side after the node has sent a close frame.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum length of a close reason, in bytes. RFC 6455, section 5.5.1, allows 125 including the code.
const MAX_REASON: usize = 120;

/// The apply result with its revision, or the reason why the outcome is unknown.
type ProposalResult = Result<(Revision, Applied), String>;

/// Result of an effect that ran in the background.
enum Completion {
    Joined(JoinResult),
    Reported(ReportSubject, Result<Applied, String>),
    Dispatched(CommandId, Epoch, ProposalResult),
    Renewed(LeaseName, FencingToken, Option<u64>, Result<u64, KeepaliveError>),
    Campaigned(LeaseName, ProposalResult),
}

/// Runs a connection until it closes, then proposes its disconnect.
pub(super) async fn run(
    gateway: Arc<Gateway>,
    socket: WebSocket,
    params: ConnectionParams,
    guard: ConnectionGuard,
    stream_requests: StreamRequests,
    place: OwnedSemaphorePermit,
) {
    let (sink, mut stream) = socket.split();
    let (queue, queued) = mpsc::channel(SEND_QUEUE);
    let writer = tokio::spawn(write(sink, queued, stream_requests));
    let mut driver = ConnectionDriver {
        connection: Connection::new(params.clone(), boot_ms()),
        gateway: gateway.clone(),
        params,
        queue: Some(queue),
        work: FuturesUnordered::new(),
        waiters: BTreeMap::new(),
        releases: Arc::new(Semaphore::new(MAX_RELEASES)),
        joining: false,
        place: Some(place),
        close_reason: None,
        has_unread_bytes: false,
    };
    driver.serve(&mut stream, &guard).await;

    // The writer ends after it has written the queued frames.
    driver.queue = None;
    let has_unread_bytes = driver.has_unread_bytes;
    let finish_closing = async {
        let _ = writer.await;
        // Reads until the agent closes. Closing a socket with unread bytes resets it, and the agent would not
        // receive the close reason.
        let rest = async {
            while let Some(Ok(_)) = stream.next().await {}
            if has_unread_bytes {
                std::future::pending::<()>().await;
            }
        };
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, rest).await;
    };
    let reason = driver
        .close_reason
        .take()
        .unwrap_or_else(|| "the agent closed its connection".to_owned());
    let agent = driver.params.agent.clone();
    let replica = driver.connection.replica().clone();
    let final_epoch = driver.final_epoch().await;
    if let Some(epoch) = final_epoch {
        release_after_grace(
            &gateway,
            &agent,
            &replica,
            epoch,
            driver.connection.releases_on_disconnect(),
        );
    }
    let held = driver.connection.take_held_reports();
    // Cancels operations in flight. They may still be applied.
    drop(driver);
    let Some(epoch) = final_epoch else {
        tracing::info!(reason, "connection closed");
        finish_closing.await;
        drop(guard);
        return;
    };
    tracing::info!(reason, "agent disconnected");
    let operation = Operation::AgentDisconnected {
        agent,
        replica,
        epoch,
        reason,
    };
    // After the stale time the lease clock ends the connection anyway.
    let timeout = gateway.api.options().stale_after;
    let propose = |operation, timeout| propose_until(&gateway, node_request(&gateway, operation), timeout);
    let disconnect = async {
        // Reports of a closed connection do not count, so these go first.
        join_all(held.into_iter().map(|report| propose(report, PROPOSAL_TIMEOUT))).await;
        propose(operation, timeout).await
    };
    let ((), decided) = tokio::join!(finish_closing, disconnect);
    if let Err(error) = decided {
        tracing::warn!(
            error,
            "failed to write the disconnect; the agent's lease will expire"
        );
    }
    drop(guard);
}

struct ConnectionDriver {
    connection: Connection,
    gateway: Arc<Gateway>,
    params: ConnectionParams,
    /// `None` once no more frames are sent.
    queue: Option<mpsc::Sender<Message>>,
    work: FuturesUnordered<BoxFuture<'static, Completion>>,
    /// Leases that the agent waits for.
    waiters: BTreeMap<LeaseName, WaiterGuard>,
    releases: Arc<Semaphore>,
    /// A join is in flight.
    joining: bool,
    /// Its place in the [admission](super::admission), until the first join has ended.
    place: Option<OwnedSemaphorePermit>,
    /// Reason why this node closed the connection.
    close_reason: Option<String>,
    /// True if the socket has bytes that cannot be read as frames.
    has_unread_bytes: bool,
}

impl ConnectionDriver {
    async fn serve(&mut self, stream: &mut SplitStream<WebSocket>, guard: &ConnectionGuard) {
        let node = self.gateway.api.node().clone();
        let silent_at = Instant::now() + admission::MAX_SILENCE;
        while self.run_effects(guard) {
            let timer = self
                .connection
                .next_timer()
                .map(|at| Instant::now() + Duration::from_millis(at.saturating_sub(boot_ms())));
            tokio::select! {
                // Results and wake-ups first, so that frames received after them are handled with the new
                // state.
                biased;
                reason = guard.woken() => match reason {
                    WakeReason::StateChanged => self.refresh(),
                    WakeReason::Close(reason) => {
                        self.connection.send_members(&node.view().state, wall_now());
                        self.connection.disconnect_agent(&reason, wall_now());
                    }
                    // Reading is paused, usually because too many reports of this agent are in flight. Its answer
                    // to a ping would not be read.
                    WakeReason::Probe if !self.connection.wants_frames() => guard.answer_probes(ProbeResult::Unread),
                    WakeReason::Probe => self.connection.on_probe(wall_now()),
                },
                Some(done) = self.work.next(), if !self.work.is_empty() => {
                    self.on_completion(done, guard).await;
                    self.refresh();
                }
                message = next_message(stream, guard), if self.connection.wants_frames() && self.work.len() < MAX_IN_FLIGHT => match message {
                    Some(Ok(Message::Text(text))) => {
                        metrics::counter!("regent_agent_frames_total", "direction" => "in").increment(1);
                        self.connection.on_text(&text, boot_ms(), wall_now(), &node.view().state);
                    }
                    Some(Ok(Message::Binary(_))) => self.connection.on_binary(boot_ms(), wall_now()),
                    Some(Ok(Message::Ping(_) | Message::Pong(_))) => self.connection.on_activity(boot_ms()),
                    Some(Ok(Message::Close(frame))) => {
                        self.close_reason = frame.filter(|frame| !frame.reason.is_empty()).map(|frame| format!("the agent closed its connection: {}", frame.reason));
                        self.connection.on_closed();
                        return;
                    }
                    Some(Err(error)) if is_oversized(&error) => {
                        self.has_unread_bytes = true;
                        self.connection.on_oversized();
                    }
                    Some(Err(error)) => {
                        tracing::info!(%error, "connection to the agent broke");
                        self.close_reason = Some("the connection broke".to_owned());
                        self.connection.on_closed();
                        return;
                    }
                    None => {
                        self.connection.on_closed();
                        return;
                    }
                },
                () = sleep_until(Some(silent_at)), if self.place.is_some() && !self.joining => self.place = None,
                () = sleep_until(timer) => {
                    self.connection.on_timer(boot_ms(), wall_now());
                    self.refresh();
                }
            }
        }
    }

    /// Returns the epoch to disconnect with, if the state contains the connection. Waits for a join in flight,
    /// which may be applied after the socket has closed.
    async fn final_epoch(&mut self) -> Option<Epoch> {
        if !self.joining {
            return self.connection.disconnect_epoch();
        }
        while let Some(done) = self.work.next().await {
            if let Completion::Joined(joined) = done {
                return match joined {
                    JoinResult::Accepted { epoch, .. } => Some(epoch),
                    JoinResult::Rejected(_) | JoinResult::Unavailable(_) => {
                        self.connection.disconnect_epoch()
                    }
                };
            }
        }
        None
    }

    fn refresh(&mut self) {
        let node = self.gateway.api.node();
        let view = node.view();
        let room = self.queue.as_ref().map_or(0, mpsc::Sender::capacity);
        self.connection
            .set_congested(room < SEND_QUEUE / 2 + MAX_SENT_AT_ONCE);
        self.connection
            .on_state(&view.state, boot_ms(), node.cluster_now(), wall_now());
    }

    /// Executes the requested effects. Returns false when the socket must be closed.
    fn run_effects(&mut self, guard: &ConnectionGuard) -> bool {
        loop {
            let effects = self.connection.take_effects();
            if effects.is_empty() {
                return true;
            }
            for effect in effects {
                if !self.run_effect(effect, guard) {
                    return false;
                }
            }
        }
    }

    fn run_effect(&mut self, effect: Effect, guard: &ConnectionGuard) -> bool {
        let gateway = self.gateway.clone();
        match effect {
            Effect::Send(text) => return self.enqueue(Message::Text(Utf8Bytes::from(text))),
            Effect::Ping => return self.enqueue(Message::Ping(Bytes::new())),
            Effect::RecordDisk(disk) => guard.record_disk(disk),
            Effect::Close { code, reason } => {
                metrics::counter!("regent_agent_connections_closed_total", "code" => code.to_string())
                    .increment(1);
                let frame = CloseFrame {
                    code,
                    reason: Utf8Bytes::from(truncate_reason(&reason)),
                };
                self.enqueue(Message::Close(Some(frame)));
                self.close_reason = Some(reason);
                return false;
            }
            Effect::Join(join) => {
                let key = join.key.clone().unwrap_or_default();
                let operation =
                    join.operation(&self.params, gateway.waiters.location(), crate::ids::command_id());
                self.joining = true;
                let current_epoch = self.connection.disconnect_epoch();
                let work = async move {
                    Completion::Joined(
                        match duplicate_agents::reject_duplicate(
                            &gateway.api,
                            &operation,
                            current_epoch,
                            &key,
                        )
                        .await
                        {
                            Ok(()) => propose_join(&gateway, operation).await,
                            Err(rejection) => JoinResult::Rejected(rejection),
                        },
                    )
                };
                self.work.push(work.boxed());
            }
            Effect::Report { subject, operation } => {
                let timeout = gateway.api.options().stale_after;
                let span = traces::report(&gateway.api.node().view().state, &operation);
                let work = async move {
                    let decided = propose_until(&gateway, node_request(&gateway, operation), timeout).await;
                    record_failure(&span, &decided);
                    Completion::Reported(subject, decided.map(|(_, applied)| applied))
                };
                self.work.push(work.boxed());
            }
            Effect::Dispatch {
                id,
                run,
                attempt,
                epoch,
            } => {
                let operation = Operation::CommandSent {
                    id: id.clone(),
                    run,
                    epoch,
                    attempt,
                };
                let work = async move {
                    let decided =
                        propose_until(&gateway, node_request(&gateway, operation), PROPOSAL_TIMEOUT).await;
                    Completion::Dispatched(id, epoch, decided)
                };
                self.work.push(work.boxed());
            }
            Effect::Renew { name, token, seq } => {
                let work = async move {
                    let result = gateway.keepalives.renew(name.clone(), token).await;
                    Completion::Renewed(name, token, seq, result)
                };
                self.work.push(work.boxed());
            }
            Effect::Campaign {
                name,
                candidate,
                ttl_ms,
                resume,
                epoch,
            } => self.campaign(name, candidate, ttl_ms, resume, epoch),
            Effect::CampaignEnded(name) => {
                if let Some(mut waiter) = self.waiters.remove(&name) {
                    waiter.accept_grant();
                }
            }
            Effect::Release {
                name,
                token,
                own: is_own,
            } => {
                let operation = Operation::ReleaseLease { name, token };
                let request = if is_own {
                    node_request(&gateway, operation)
                } else {
                    agent_request(&self.params.token, operation)
                };
                // A separate task, because agents often close the connection right after a release.
                let Ok(permit) = self.releases.clone().try_acquire_owned() else {
                    tracing::debug!("too many releases in flight; the lease will expire after its TTL");
                    return true;
                };
                tokio::spawn(async move {
                    if let Err(error) = propose_until(&gateway, request, PROPOSAL_TIMEOUT).await {
                        tracing::debug!(error, "failed to release lease; it will expire after its TTL");
                    }
                    drop(permit);
                });
            }
        }
        true
    }

    fn campaign(
        &mut self,
        name: LeaseName,
        candidate: CandidateId,
        ttl_ms: u64,
        resume: Option<FencingToken>,
        epoch: Option<Epoch>,
    ) {
        let gateway = self.gateway.clone();
        let ttls = gateway.api.options().ttls();
        let rejection = if !ttls.contains(&ttl_ms) {
            Some(Rejection::Invalid {
                field: "ttlMs".to_owned(),
                message: format!("must be between {} and {} ms", ttls.start(), ttls.end()),
            })
        } else if self.waiters.contains_key(&name) {
            None
        } else if let Some(waiter) = gateway.waiters.register(name.clone(), candidate.clone()) {
            self.waiters.insert(name.clone(), waiter);
            None
        } else {
            Some(Rejection::Busy(
                "too many requests are waiting for leases on this node; connect to another node".to_owned(),
            ))
        };
        if let Some(rejection) = rejection {
            let rejected = Completion::Campaigned(name, Ok((Revision(0), Err(rejection))));
            return self.work.push(std::future::ready(rejected).boxed());
        }
        let holder = match self.connection.replica().as_str() {
            "" => self.params.agent.to_string(),
            replica => format!("{}/{replica}", self.params.agent),
        };
        let operation = Operation::Campaign(Campaign {
            name: name.clone(),
            candidate,
            holder,
            ttl_ms,
            at: gateway.waiters.location(),
            connection: epoch.map(|epoch| (self.connection.replica().clone(), epoch)),
            resume,
        });
        let request = match epoch {
            Some(_) => node_request(&gateway, operation),
            None => agent_request(&self.params.token, operation),
        };
        let work = async move {
            Completion::Campaigned(name, propose_until(&gateway, request, PROPOSAL_TIMEOUT).await)
        };
        self.work.push(work.boxed());
    }

    async fn on_completion(&mut self, completion: Completion, guard: &ConnectionGuard) {
        let node = self.gateway.api.node();
        let now = boot_ms();
        let wall = wall_now();
        match completion {
            Completion::Joined(joined) => {
                self.joining = false;
                if let JoinResult::Accepted { epoch, .. } = joined {
                    guard.set_joined(epoch, self.connection.supports_streams());
                    Span::current().record("epoch", display(epoch));
                    tracing::info!("agent connected");
                    // The `welcome` frame needs a state that contains the connection.
                    let deadline = Instant::now() + JOIN_TIMEOUT;
                    let _ = node.wait_for(Revision(epoch.0), deadline).await;
                }
                self.place = None;
                self.connection
                    .on_join_result(joined, now, wall, &node.view().state);
            }
            Completion::Reported(subject, decided) => self.connection.on_report_result(&subject, decided),
            Completion::Dispatched(id, epoch, decided) => {
                self.connection.on_dispatch_result(id, epoch, decided, now);
            }
            Completion::Renewed(name, token, seq, result) => {
                if result.is_err() && node.check_available().is_err() {
                    self.connection.on_unavailable(wall);
                }
                self.connection.on_renewal_result(&name, token, seq, result, wall);
            }
            Completion::Campaigned(name, decided) => {
                self.connection.on_campaign_result(name, decided, now, wall);
            }
        }
    }

    /// Queues a frame. If the queue is full, the agent does not read fast enough: it is disconnected, and the
    /// result is false.
    fn enqueue(&mut self, message: Message) -> bool {
        let Some(queue) = &self.queue else { return false };
        if queue.try_send(message).is_ok() {
            metrics::counter!("regent_agent_frames_total", "direction" => "out").increment(1);
            return true;
        }
        metrics::counter!("regent_agent_slow_consumers_total").increment(1);
        self.close_reason = Some("the agent does not read its frames".to_owned());
        self.connection.on_closed();
        false
    }
}

/// Reads the next message. Cancel safe.
async fn next_message(
    stream: &mut SplitStream<WebSocket>,
    guard: &ConnectionGuard,
) -> Option<Result<Message, axum::Error>> {
    let message = stream.next().await;
    if matches!(&message, Some(Ok(message)) if !matches!(message, Message::Close(_))) {
        guard.answer_probes(ProbeResult::Answered);
    }
    message
}

fn is_oversized(error: &axum::Error) -> bool {
    let cause = error.source().and_then(|cause| cause.downcast_ref());
    matches!(cause, Some(tungstenite::Error::Capacity(_)))
}

/// Writes the queued frames, and requests for streams while no frame is queued. The requests have their own queue, so that
/// many of them cannot fill the one for commands.
async fn write(
    mut sink: SplitSink<WebSocket, Message>,
    mut queued: mpsc::Receiver<Message>,
    mut stream_requests: StreamRequests,
) {
    loop {
        let message = tokio::select! {
            biased;
            message = queued.recv() => match message {
                Some(message) => message,
                None => break,
            },
            Some(request) = stream_requests.recv() => {
                Message::text(ServerFrame::StreamOpen(request).to_text(Some(wall_now())))
            }
        };
        let is_last = matches!(message, Message::Close(_));
        match tokio::time::timeout(WRITE_TIMEOUT, sink.send(message)).await {
            Ok(Ok(())) if !is_last => {}
            // The reader detects that the socket has closed.
            Ok(_) | Err(_) => break,
        }
    }
    let _ = tokio::time::timeout(WRITE_TIMEOUT, sink.close()).await;
}

async fn sleep_until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}

async fn propose_join(gateway: &Gateway, operation: Operation) -> JoinResult {
    match propose_until(gateway, node_request(gateway, operation), JOIN_TIMEOUT).await {
        Ok((_, Ok(Outcome::Connected { epoch, token }))) => JoinResult::Accepted { epoch, token },
        Ok((_, Ok(other))) => JoinResult::Unavailable(format!("unexpected outcome of the join: {other:?}")),
        Ok((_, Err(rejection))) => JoinResult::Rejected(rejection),
        Err(error) => JoinResult::Unavailable(error),
    }
}

/// Releases leases after their grace periods, for holders that requested it. A replica that has reconnected by
/// then, to any node, keeps its leases.
fn release_after_grace(
    gateway: &Arc<Gateway>,
    agent: &AgentId,
    replica: &ReplicaName,
    epoch: Epoch,
    leases: Vec<(LeaseName, FencingToken, u64)>,
) {
    for (name, token, grace_ms) in leases {
        // No lease lasts longer than the maximum TTL, so a longer grace period has no effect.
        let grace = Duration::from_millis(grace_ms.min(MAX_TTL_MS));
        let Ok(permit) = DELAYED_RELEASES.try_acquire() else {
            tracing::debug!(lease = %name, "too many releases are waiting; the lease will expire after its TTL");
            continue;
        };
        let operation = Operation::ReleaseAbandoned {
            name,
            token,
            agent: agent.clone(),
            replica: replica.clone(),
            epoch,
        };
        let request = node_request(gateway, operation);
        let gateway = gateway.clone();
        tokio::spawn(async move {
            tokio::time::sleep(grace).await;
            if let Err(error) = propose_until(&gateway, request, PROPOSAL_TIMEOUT).await {
                tracing::debug!(
                    error,
                    "failed to release lease after its grace period; it will expire after its TTL"
                );
            }
            drop(permit);
        });
    }
}

fn node_request(gateway: &Gateway, operation: Operation) -> Request {
    Request {
        caller: Caller::Node(gateway.api.id()),
        idempotency: None,
        operation,
    }
}

fn agent_request(token: &TokenId, operation: Operation) -> Request {
    Request {
        caller: Caller::Token(token.clone()),
        idempotency: None,
        operation,
    }
}

/// Proposes a request until it is decided. Repeating is safe: a report or dispatch that was already applied
/// changes nothing, a repeated campaign keeps its place in the queue, and a repeated join is rejected, so that
/// the agent reconnects.
async fn propose_until(gateway: &Gateway, request: Request, timeout: Duration) -> ProposalResult {
    match gateway.api.cluster().propose_until(&request, timeout).await {
        Ok(proposed) => Ok((proposed.revision, proposed.applied)),
        Err(error) => Err(error.to_string()),
    }
}

/// Records a rejected or undecided proposal in its span.
fn record_failure(span: &Span, decided: &ProposalResult) {
    match decided {
        Ok((_, Ok(_))) => {}
        Ok((_, Err(rejection))) => traces::failed(span, rejection),
        Err(error) => traces::failed(span, error),
    }
}

fn truncate_reason(reason: &str) -> String {
    let end = (0..=reason.len().min(MAX_REASON))
        .rev()
        .find(|at| reason.is_char_boundary(*at))
        .unwrap_or(0);
    reason[..end].to_owned()
}
