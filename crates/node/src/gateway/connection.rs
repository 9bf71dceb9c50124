//! Decides what one agent connection does.
//!
//! This is a state machine without I/O. It receives the time, frames, results and the applied state, and
//! returns [`Effect`]s, which `socket` executes.
//!
//! The first frame determines the protocol: `hello` identifies a current agent, any other frame a StreamSpace
//! v2 agent. An agent that sends nothing receives a `ping` and must answer it. The connection then joins by
//! proposing `AgentConnected`; the revision of that operation is its epoch. All its reports carry the epoch.
//! Once a newer connection of the same replica joins, on any node, reports with the old epoch are rejected.
//!
//! `commands` derives the frames of commands from the applied state. `reports` and `command_reports` turn the agent's frames into
//! operations, and `malformed` answers those that cannot be read.

mod command_reports;
mod commands;
mod description;
mod effects;
mod interim;
mod leases;
mod malformed;
pub mod reports;
mod streamspace;

use std::collections::{BTreeMap, BTreeSet};

use regent_state::{Operation, Rejection, State};
use regent_types::frame::{
    AgentFrame, CLOSE_SUPERSEDED, Empty, Envelope, FrameError, Hello, MAX_BOOTS, Members, PROTOCOL, Reason,
    ServerFrame, Welcome,
};
use regent_types::json_text;
use regent_types::{CommandId, Epoch, FencingToken, LeaseName, ReplicaName, Revision, Time, stream};

use self::commands::Dispatch;
pub(super) use self::commands::MAX_SENT_AT_ONCE;
use self::description::Description;
pub(super) use self::effects::{ConnectionParams, Effect, JoinRequest, JoinResult, Protocol};
use self::interim::InterimReports;
use self::streamspace::Streamspace;
use super::report_queues::ReportQueues;
use crate::api::registration;

/// Timeout for the first frame of a connection that did not state its protocol. The gateway then sends a v2
/// `ping`.
pub(super) const HELLO_TIMEOUT_MS: u64 = 2_000;
/// Minimum stale time of StreamSpace agents, which send a heartbeat every 30 s and sometimes late.
const V2_STALE_MS: u64 = 45_000;
/// Maximum length of the runtime id in `hello`, in bytes. It is stored with the agent.
const MAX_RUNTIME_ID: usize = 512;
/// Close code: this node is stopping or has lost its quorum; connect to another node.
pub(super) const CLOSE_GOING_AWAY: u16 = 1001;
/// Close code: the connection is not permitted or violates the protocol.
const CLOSE_POLICY: u16 = 1008;
/// Close code: reconnect later.
pub(super) const CLOSE_TRY_LATER: u16 = 1013;

#[derive(Debug)]
enum ConnectionPhase {
    /// No frame received yet. `pinged` is set after the connection sent a v2 `ping`.
    AwaitingHello { until: u64, pinged: bool },
    /// `AgentConnected` is in flight. `first` is the v2 frame that started the join; it is handled afterwards.
    Joining {
        protocol: Protocol,
        first: Option<String>,
    },
    /// The agent is connected under this epoch.
    Joined {
        protocol: Protocol,
        epoch: Epoch,
        token: Option<FencingToken>,
    },
    /// The connection is closed and requests no more effects.
    Closed,
}

/// State machine of one connection.
#[derive(Debug)]
pub(super) struct Connection {
    params: ConnectionParams,
    phase: ConnectionPhase,
    /// Latest epoch of the connection, used to propose its disconnect. `None` before the join, and after the
    /// applied state has ended the connection.
    disconnect_epoch: Option<Epoch>,
    reports: ReportQueues,
    interim: InterimReports,
    description: Description,
    /// Release of the agent's own lease, which waits for the earlier reports.
    resignation: Option<Operation>,
    dispatch: Dispatch,
    /// True while the socket has no room for a round of commands.
    is_congested: bool,
    received_at: u64,
    /// True if the connection has reported a missed heartbeat.
    is_silent: bool,
    next_ping_at: u64,
    renewal_in_flight: bool,
    renewed_at: Option<u64>,
    renewal_retry_at: Option<u64>,
    /// Leases for which the agent campaigns. The agent's own lease stays here while it is held.
    campaigns: BTreeMap<LeaseName, leases::Campaign>,
    /// Epoch of the first join on this socket. Part of the candidate ids of its lease campaigns.
    first_epoch: Option<Epoch>,
    /// Time after a disconnect at which the agent's own lease is released, in milliseconds. `None` keeps it
    /// until its TTL expires.
    own_grace_ms: Option<u64>,
    /// Other leases that the agent holds.
    held: BTreeMap<LeaseName, leases::HeldLease>,
    malformed: u32,
    supports_streams: bool,
    /// Addresses of the members that the agent knows. `None` if it has not asked for them.
    members: Option<Vec<String>>,
    /// Required software that the agent knows.
    software: BTreeSet<String>,
    streamspace: Streamspace,
    /// The agent reconnects only after a `shutdown` frame. True for StreamSpace's Docker agent, which exits and
    /// is restarted. Its Kubernetes agent would exit permanently.
    wants_shutdown: bool,
    effects: Vec<Effect>,
}

impl Connection {
    /// Creates the state machine for a new socket.
    pub(super) fn new(params: ConnectionParams, now: u64) -> Self {
        let next_ping_at = now + params.heartbeat_ms;
        let hello_timeout_ms = if params.expects_hello {
            params.stale_ms
        } else {
            HELLO_TIMEOUT_MS
        };
        Self {
            params,
            phase: ConnectionPhase::AwaitingHello {
                until: now + hello_timeout_ms,
                pinged: false,
            },
            disconnect_epoch: None,
            reports: ReportQueues::default(),
            interim: InterimReports::default(),
            description: Description::default(),
            resignation: None,
            dispatch: Dispatch::default(),
            is_congested: false,
            received_at: now,
            is_silent: false,
            next_ping_at,
            renewal_in_flight: false,
            renewed_at: None,
            renewal_retry_at: None,
            campaigns: BTreeMap::new(),
            first_epoch: None,
            own_grace_ms: None,
            held: BTreeMap::new(),
            malformed: 0,
            supports_streams: false,
            members: None,
            software: BTreeSet::new(),
            streamspace: Streamspace::default(),
            wants_shutdown: false,
            effects: Vec::new(),
        }
    }

    /// Returns the effects requested since the last call.
    pub(super) fn take_effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }

    /// Returns whether frames may be read now. Otherwise TCP flow control makes the agent wait.
    pub(super) fn wants_frames(&self) -> bool {
        match self.phase {
            ConnectionPhase::AwaitingHello { .. } | ConnectionPhase::Joined { .. } => self.reports.has_room(),
            ConnectionPhase::Joining { .. } | ConnectionPhase::Closed => false,
        }
    }

    /// Returns the time at which to call [`Connection::on_timer`].
    pub(super) fn next_timer(&self) -> Option<u64> {
        match self.phase {
            ConnectionPhase::AwaitingHello { until, .. } => Some(until),
            ConnectionPhase::Joining { .. } | ConnectionPhase::Closed => None,
            ConnectionPhase::Joined { .. } => {
                let stale = self.received_at + self.stale_ms();
                [
                    Some(stale),
                    self.silent_at(),
                    Some(self.next_ping_at),
                    self.dispatch.next_at,
                    self.interim.next_due(),
                    self.description.next_due(),
                    self.next_campaign_retry(),
                    self.renewal_retry_at,
                ]
                .into_iter()
                .flatten()
                .min()
            }
        }
    }

    /// Returns the epoch to disconnect with, or `None` if the state does not contain this connection.
    pub(super) fn disconnect_epoch(&self) -> Option<Epoch> {
        self.disconnect_epoch
    }

    /// Returns the replica name. It may be set by `hello`.
    pub(super) fn replica(&self) -> &ReplicaName {
        &self.params.replica
    }

    /// Returns whether the agent opens streams to its sessions.
    pub(super) fn supports_streams(&self) -> bool {
        self.supports_streams
    }

    /// Pauses or resumes the sending of commands. Further ones stay in the cluster's queue, not in the socket's.
    pub(super) fn set_congested(&mut self, is_congested: bool) {
        self.is_congested = is_congested;
    }

    /// Handles a WebSocket ping or pong.
    pub(super) fn on_activity(&mut self, now: u64) {
        self.received(now);
    }

    /// Handles a text frame.
    pub(super) fn on_text(&mut self, text: &str, now: u64, wall: Time, state: &State) {
        self.received(now);
        let frame = match self.parse(text, wall) {
            Ok(frame) => frame,
            Err(error) => return self.on_malformed(text, &error, wall, state),
        };
        self.malformed = 0;
        match (&self.phase, frame) {
            (ConnectionPhase::AwaitingHello { .. }, Some(AgentFrame::Hello(hello))) => self.join(hello, text),
            (ConnectionPhase::AwaitingHello { .. }, None) if self.params.expects_hello => {}
            (ConnectionPhase::AwaitingHello { .. }, _) if self.params.expects_hello => self.close(
                CLOSE_POLICY,
                format!("hello must be the first frame of an agent of protocol {PROTOCOL}"),
            ),
            (ConnectionPhase::AwaitingHello { .. }, _) => self.join_v2(text.to_owned()),
            (
                ConnectionPhase::Joined {
                    protocol: Protocol::StreamSpace,
                    ..
                },
                Some(AgentFrame::Hello(hello)),
            ) => {
                tracing::info!("agent sent hello after it was treated as a v2 agent; joining again");
                self.join(hello, text);
            }
            // A replica that was granted the lease sends `hello` again, with its sessions, to take over.
            (ConnectionPhase::Joined { .. }, Some(AgentFrame::Hello(hello))) if self.is_replica() => {
                self.join(hello, text);
            }
            (
                &ConnectionPhase::Joined {
                    protocol,
                    epoch,
                    token,
                },
                frame,
            ) => {
                // Any frame renews the lease, because the heartbeats of a busy agent wait behind its reports.
                self.renew_own(token, now);
                let frame = match frame {
                    Some(frame) if protocol == Protocol::StreamSpace => {
                        self.on_streamspace_frame(frame, epoch, state)
                    }
                    frame => frame,
                };
                match frame {
                    Some(AgentFrame::Complete(complete)) if is_custom(state, &complete.command_id) => {
                        let result = payload_member(text, "result").unwrap_or("null");
                        self.on_custom_result(complete, result, epoch, state);
                    }
                    Some(AgentFrame::Describe(frame)) if token.is_some() => {
                        self.on_describe(frame, payload_member(text, "metadata"), epoch, (now, wall), state);
                    }
                    Some(frame) => self.on_frame(frame, epoch, token, (now, wall), state),
                    None => {}
                }
            }
            // `wants_frames` prevents reading in these phases.
            (ConnectionPhase::Joining { .. } | ConnectionPhase::Closed, _) => {}
        }
    }

    /// Parses a frame. Translates it first, unless the agent is known to speak Regent's protocol.
    fn parse(&mut self, text: &str, wall: Time) -> Result<Option<AgentFrame>, FrameError> {
        let mut envelope = Envelope::parse(text)?;
        if self.protocol() != Some(Protocol::Regent) {
            super::streamspace::translate(&mut envelope, |session| self.streamspace.identify(session))?;
        }
        let kind = envelope.kind.clone();
        let frame = envelope.into_frame()?;
        if frame.is_none() {
            self.on_unknown_type(&kind, wall);
        }
        Ok(frame)
    }

    fn join(&mut self, hello: Hello, frame: &str) {
        if hello.runtime_id.len() > MAX_RUNTIME_ID {
            let reason = format!(
                "runtimeId has {} bytes; the maximum is {MAX_RUNTIME_ID}",
                hello.runtime_id.len()
            );
            return self.close(CLOSE_POLICY, reason);
        }
        let registration = match hello
            .registration
            .map(|body| {
                let registration = payload_member(frame, "registration");
                let metadata = registration.and_then(|text| json_text::member(text, "metadata"));
                registration::parse(*body, metadata.unwrap_or("null"))
            })
            .transpose()
        {
            Ok(registration) => registration.map(Box::new),
            Err(error) => {
                let reason = format!("invalid registration: {}", error.problem().detail);
                return self.close(CLOSE_POLICY, reason);
            }
        };
        // The replica name comes from the query of the connect request or, if it is missing there, from
        // `hello`.
        if let Some(replica) = hello.replica
            && self.params.replica.as_str().is_empty()
        {
            tracing::Span::current().record("replica", replica.as_str());
            self.params.replica = replica;
        }
        self.supports_streams = hello.features.iter().any(|feature| feature == stream::FEATURE);
        self.members = hello
            .features
            .iter()
            .any(|feature| feature == Members::FEATURE)
            .then(Vec::new);
        self.phase = ConnectionPhase::Joining {
            protocol: Protocol::Regent,
            first: None,
        };
        let cut_id = |id: &str| -> String { id.chars().take(MAX_RUNTIME_ID).collect() };
        let own = self.own_lease();
        let holds = hello.leases.iter().find(|lease| lease.name == own);
        if let Some(holds) = holds {
            self.own_grace_ms = holds.release_on_disconnect.map(|early| early.grace_ms);
        }
        self.effects.push(Effect::Join(JoinRequest {
            replica: self.params.replica.clone(),
            protocol: Protocol::Regent,
            stale_ms: self.params.stale_ms,
            runtime_id: hello.runtime_id,
            boot_id: cut_id(&hello.boot_id),
            boots: hello.boots.iter().take(MAX_BOOTS).map(|id| cut_id(id)).collect(),
            registration,
            key: hello.key,
            holds: holds.map(|lease| lease.token),
            sessions: Some(hello.sessions.into_iter().map(reports::in_hello).collect()),
            since: self.since(),
        }));
    }

    fn join_v2(&mut self, first: String) {
        self.phase = ConnectionPhase::Joining {
            protocol: Protocol::StreamSpace,
            first: Some(first),
        };
        self.effects.push(Effect::Join(JoinRequest {
            replica: self.params.replica.clone(),
            protocol: Protocol::StreamSpace,
            stale_ms: self.params.stale_ms.max(V2_STALE_MS),
            runtime_id: String::new(),
            boot_id: String::new(),
            boots: Vec::new(),
            sessions: None,
            registration: None,
            key: None,
            holds: None,
            since: self.since(),
        }));
    }

    /// Returns the revision for the join request. The join is rejected if a newer connection of this replica was
    /// accepted after that revision. A socket that joins again may supersede its own earlier epoch.
    fn since(&self) -> Revision {
        self.disconnect_epoch
            .map_or(self.params.opened_at, |epoch| Revision(epoch.0))
    }

    /// Handles the result of `AgentConnected`. `wall` is the timestamp of frames.
    pub(super) fn on_join_result(&mut self, result: JoinResult, now: u64, wall: Time, state: &State) {
        let ConnectionPhase::Joining { protocol, first } = &mut self.phase else {
            return;
        };
        let protocol = *protocol;
        let first = first.take();
        match result {
            JoinResult::Accepted { epoch, token } => {
                self.phase = ConnectionPhase::Joined {
                    protocol,
                    epoch,
                    token,
                };
                self.disconnect_epoch = Some(epoch);
                self.first_epoch.get_or_insert(epoch);
                if let (Some(token), true) = (token, self.is_replica()) {
                    self.resume_own_lease(token);
                }
                self.received_at = now;
                self.is_silent = false;
                self.next_ping_at = now + self.params.heartbeat_ms;
                // The grant counts as the first renewal.
                self.renewed_at = Some(now);
                self.dispatch = Dispatch::default();
                self.interim = InterimReports::default();
                let platform = state.agent(&self.params.agent).map(|agent| &*agent.platform);
                self.wants_shutdown = protocol == Protocol::StreamSpace && platform == Some("docker");
                if protocol == Protocol::StreamSpace {
                    if let Some(first) = first {
                        self.on_text(&first, now, wall, state);
                    }
                    return;
                }
                let Some(cluster_id) = state.cluster_id().cloned() else {
                    return self.close(
                        CLOSE_TRY_LATER,
                        "the cluster is not initialised yet; try again later".to_owned(),
                    );
                };
                self.send(
                    &ServerFrame::Welcome(Welcome {
                        cluster_id,
                        base: state.restored().map_or(0, |restored| restored.revision.0),
                        epoch,
                        token,
                        heartbeat_ms: self.params.heartbeat_ms,
                        stale_ms: self.params.stale_ms,
                        protocol: PROTOCOL,
                        node: self.params.node,
                        features: Vec::new(),
                        former_cluster_ids: state.former_clusters().to_vec(),
                        key: self.params.keys.issue(&self.params.agent, epoch),
                    }),
                    wall,
                );
            }
            JoinResult::Rejected(Rejection::NotFound { .. }) => {
                self.close(
                    CLOSE_POLICY,
                    "the agent is no longer registered; register it again".to_owned(),
                );
            }
            JoinResult::Rejected(Rejection::Superseded) => self.close(
                CLOSE_TRY_LATER,
                "a newer connection has joined, or another boot of the machine still leads; connect again"
                    .to_owned(),
            ),
            // A close reason is short, so it only states when to reconnect.
            JoinResult::Rejected(Rejection::LeasesFrozen { for_ms, .. }) => self.close(
                CLOSE_TRY_LATER,
                format!(
                    "the cluster was restored; connect again in {} s",
                    for_ms.div_ceil(1_000)
                ),
            ),
            JoinResult::Rejected(rejection) => self.close(CLOSE_POLICY, rejection.to_string()),
            JoinResult::Unavailable(why) => self.close(CLOSE_TRY_LATER, why),
        }
    }

    /// Handles a change of the applied state. `cluster_now` is the current cluster time.
    pub(super) fn on_state(&mut self, state: &State, now: u64, cluster_now: u64, wall: Time) {
        let ConnectionPhase::Joined { protocol, epoch, .. } = self.phase else {
            return;
        };
        if state.revision().0 < epoch.0 {
            return; // the node has not applied this connection's join yet
        }
        if state.identity(&self.params.token, cluster_now).is_none() {
            return self.close(CLOSE_POLICY, "the token was revoked or has expired".to_owned());
        }
        let Some(agent) = state.agent(&self.params.agent) else {
            return self.close_ended(CLOSE_POLICY, "the agent was removed".to_owned());
        };
        match agent.connections.get(&self.params.replica) {
            Some(current) if current.epoch == epoch => {}
            Some(current) if current.epoch > epoch => {
                let reason = format!(
                    "superseded by connection {} on node {}",
                    current.epoch, current.node
                );
                return self.superseded(protocol, reason, wall);
            }
            Some(_) | None => {
                let reason = if agent.offline_reason.is_empty() {
                    "the cluster ended the connection"
                } else {
                    &agent.offline_reason
                };
                return self.close_ended(CLOSE_TRY_LATER, reason.to_owned());
            }
        }
        self.on_leases(state, epoch, now, wall);
        self.describe_if_due(now, state);
        if agent.leading().is_none_or(|leading| leading.epoch != epoch) {
            return; // standby replicas receive no commands
        }
        self.dispatch(state, epoch, now, cluster_now, wall);
    }

    /// Handles timeouts and sends pings.
    pub(super) fn on_timer(&mut self, now: u64, wall: Time) {
        match self.phase {
            ConnectionPhase::AwaitingHello { until, .. } if now >= until && self.params.expects_hello => {
                let timeout = self.params.stale_ms;
                self.close(CLOSE_TRY_LATER, format!("no hello within {timeout} ms"));
            }
            ConnectionPhase::AwaitingHello { until, pinged: true } if now >= until => {
                self.close(CLOSE_TRY_LATER, "no answer to the ping".to_owned());
            }
            // Ping the agent before the join. An agent that can no longer send frames must not join, because it would
            // be assigned sessions that never start.
            ConnectionPhase::AwaitingHello { until, pinged: false } if now >= until => {
                self.phase = ConnectionPhase::AwaitingHello {
                    until: now + self.params.stale_ms.max(V2_STALE_MS),
                    pinged: true,
                };
                let ping = ServerFrame::Ping(Empty {}).to_text(None);
                self.effects.push(Effect::Send(ping));
            }
            ConnectionPhase::AwaitingHello { .. }
            | ConnectionPhase::Joining { .. }
            | ConnectionPhase::Closed => {}
            ConnectionPhase::Joined { protocol, token, .. } => {
                let stale_ms = self.stale_ms();
                if now >= self.received_at + stale_ms {
                    return self.close(CLOSE_TRY_LATER, format!("no frame within {stale_ms} ms"));
                }
                if self.silent_at().is_some_and(|at| now >= at) {
                    self.set_silent(true);
                }
                self.retry_renewal(token, now);
                if now >= self.next_ping_at {
                    self.next_ping_at = now + self.params.heartbeat_ms;
                    if protocol == Protocol::StreamSpace {
                        self.send(&ServerFrame::Ping(Empty {}), wall);
                    } else {
                        self.effects.push(Effect::Ping);
                    }
                }
                self.report_due(now);
                // `socket` calls `on_state` after each timer, which dispatches due commands.
                self.dispatch.next_at.take_if(|at| now >= *at);
            }
        }
    }

    /// Pings the agent, because a new connection wants to join with the same agent id and replica name. If the
    /// agent answers, another process uses its identity, and the new connection is rejected.
    pub(super) fn on_probe(&mut self, wall: Time) {
        if self.protocol() == Some(Protocol::StreamSpace) {
            self.send(&ServerFrame::Ping(Empty {}), wall);
        } else {
            self.effects.push(Effect::Ping);
        }
    }

    /// Sends the addresses of the members if they have changed.
    pub(super) fn send_members(&mut self, state: &State, wall: Time) {
        let (Some(known), ConnectionPhase::Joined { .. }) = (&mut self.members, &self.phase) else {
            return;
        };
        let live = state.members().values().filter(|member| member.is_live());
        let urls: Vec<_> = live.map(|member| member.http.clone()).collect();
        if *known != urls {
            known.clone_from(&urls);
            self.send(&ServerFrame::Members(Members { urls }), wall);
        }
    }

    /// Closes the connection because this node is stopping or has lost its quorum.
    pub(super) fn disconnect_agent(&mut self, reason: &str, wall: Time) {
        if self.wants_shutdown && matches!(self.phase, ConnectionPhase::Joined { .. }) {
            self.send(
                &ServerFrame::Shutdown(Reason {
                    reason: reason.to_owned(),
                }),
                wall,
            );
        }
        self.close(CLOSE_GOING_AWAY, reason.to_owned());
    }

    /// Handles that this node cannot renew leases at the moment. Only a replica is disconnected: its lease is short, and
    /// outlives the connection.
    pub(super) fn on_unavailable(&mut self, wall: Time) {
        if self.is_replica() {
            self.disconnect_agent("this node cannot reach the leader; connect to another node", wall);
        }
    }

    /// Handles the end of the socket.
    pub(super) fn on_closed(&mut self) {
        self.phase = ConnectionPhase::Closed;
    }

    fn superseded(&mut self, protocol: Protocol, reason: String, wall: Time) {
        metrics::counter!("regent_agent_connections_superseded_total").increment(1);
        tracing::info!(reason, "connection superseded");
        if protocol == Protocol::Regent {
            self.send(
                &ServerFrame::Superseded(Reason {
                    reason: reason.clone(),
                }),
                wall,
            );
        }
        self.close_ended(CLOSE_SUPERSEDED, reason);
    }

    fn close(&mut self, code: u16, reason: String) {
        if !matches!(self.phase, ConnectionPhase::Closed) {
            self.phase = ConnectionPhase::Closed;
            self.effects.push(Effect::Close { code, reason });
        }
    }

    /// Closes a connection that the state has already ended, so that no disconnect is proposed.
    fn close_ended(&mut self, code: u16, reason: String) {
        self.disconnect_epoch = None;
        self.close(code, reason);
    }

    fn send(&mut self, frame: &ServerFrame, wall: Time) {
        let v2 = self.protocol() == Some(Protocol::StreamSpace);
        self.effects
            .push(Effect::Send(frame.to_text((!v2).then_some(wall))));
    }

    /// Returns the protocol of a connection that has joined.
    fn protocol(&self) -> Option<Protocol> {
        let ConnectionPhase::Joined { protocol, .. } = self.phase else {
            return None;
        };
        Some(protocol)
    }

    fn stale_ms(&self) -> u64 {
        match self.phase {
            ConnectionPhase::Joined {
                protocol: Protocol::StreamSpace,
                ..
            } => self.params.stale_ms.max(V2_STALE_MS),
            _ => self.params.stale_ms,
        }
    }
}

#[cfg(test)]
mod tests;

/// Returns the text of a field of a frame. Its place is that of [`Envelope::payload`].
fn payload_member<'a>(frame: &'a str, field: &str) -> Option<&'a str> {
    let payload = json_text::member(frame, "payload").filter(|text| *text != "null");
    json_text::member(payload.unwrap_or(frame), field)
}

fn is_custom(state: &State, id: &CommandId) -> bool {
    state
        .command(id)
        .is_some_and(|command| command.custom().is_some())
}
