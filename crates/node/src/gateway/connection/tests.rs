//! Tests of a connection without a socket. Its effects are applied to a local state, and the test controls the
//! time.

use std::collections::VecDeque;

use regent_state::operation::{Campaign, CreateCommand, InitCluster, RegisterAgent};
use regent_state::record::{Action, Capabilities, Capacity, WaiterLocation};
use regent_state::{Caller, Leadership, Meta, Operation, Outcome, Request};
use regent_types::frame::{CommandFrame, ServerFrame};
use regent_types::{AgentId, ClusterId, NodeId, TokenId, UserName};

use super::malformed::MAX_MALFORMED;
use super::*;
use crate::agents::connection_key::ConnectionKeys;
use crate::leases::keepalive::KeepaliveError;

mod dispatch;
mod hand_out;
mod replicas;
mod streamspace;

const NODE: NodeId = NodeId(1);
const LEADERSHIP: Leadership = Leadership { term: 1, node: NODE };
const HEARTBEAT: u64 = 1_000;
const STALE: u64 = 4_000;
const HELLO: &str = r#"{"type":"hello","payload":{"protocol":3,"runtimeId":"r","sessions":[]}}"#;

/// A cluster state, the clock, and the recorded effects.
struct World {
    state: State,
    now: u64,
    sent: VecDeque<String>,
    renewals: Vec<(LeaseName, FencingToken, Option<u64>)>,
    closed: Option<(u16, String)>,
    pings: u32,
    ended_campaigns: Vec<LeaseName>,
}

impl World {
    fn new() -> Self {
        let state = State::new();
        let mut world = Self {
            state,
            now: 1_000_000,
            sent: VecDeque::new(),
            renewals: vec![],
            closed: None,
            pings: 0,
            ended_campaigns: vec![],
        };
        let admin = UserName::new("admin").unwrap();
        let token = Some((TokenId::new("t").unwrap(), [1; 32]));
        let cluster_id = ClusterId::new("c").unwrap();
        let init = InitCluster {
            cluster_id,
            admin,
            password_hash: None,
            token,
        };
        world.propose_as_node(Operation::InitCluster(init)).unwrap();
        world.register("process");
        world
    }

    fn register(&mut self, platform: &str) {
        let register = RegisterAgent {
            id: agent(),
            platform: platform.to_owned(),
            region: String::new(),
            capacity: Capacity {
                max_sessions: Some(10),
                cpu: Some(8_000),
                memory: None,
                gpu: None,
            },
            labels: std::collections::BTreeMap::new(),
            allowed_users: None,
            allowed_groups: None,
            allows_all: false,
            senders: None,
            metadata: "{}".to_owned(),
            capabilities: Capabilities {
                runs: vec![
                    regent_state::record::TemplateKind::Command,
                    regent_state::record::TemplateKind::Image,
                ],
                ..Capabilities::default()
            },
        };
        self.propose_as_admin(Operation::RegisterAgent(register)).unwrap();
    }

    fn apply(&mut self, caller: Caller, operation: Operation) -> Result<Outcome, Rejection> {
        let meta = Meta {
            leadership: LEADERSHIP,
            at: self.now,
        };
        self.state.apply(
            &meta,
            &Request {
                caller,
                idempotency: None,
                operation,
            },
        )
    }

    fn propose_as_node(&mut self, operation: Operation) -> Result<Outcome, Rejection> {
        self.apply(Caller::Node(NODE), operation)
    }

    fn propose_as_admin(&mut self, operation: Operation) -> Result<Outcome, Rejection> {
        self.apply(Caller::Token(TokenId::new("t").unwrap()), operation)
    }

    fn connection(&self) -> Connection {
        self.connection_of("")
    }

    fn connection_of(&self, replica: &str) -> Connection {
        Connection::new(self.params(replica), self.now)
    }

    fn params(&self, replica: &str) -> ConnectionParams {
        ConnectionParams {
            agent: agent(),
            replica: ReplicaName::new(replica).unwrap(),
            token: TokenId::new("t").unwrap(),
            node: NODE,
            heartbeat_ms: HEARTBEAT,
            stale_ms: STALE,
            opened_at: self.state.revision(),
            expects_hello: false,
            address: String::new(),
            keys: ConnectionKeys::new(b""),
        }
    }

    fn join(&mut self, join: JoinRequest) -> JoinResult {
        let seed = CommandId::new(format!("seed-{}", self.state.revision())).expect("it is one");
        let operation = join.operation(&self.params(""), WaiterLocation { node: NODE, start: 1 }, seed);
        match self.propose_as_node(operation) {
            Ok(Outcome::Connected { epoch, token }) => JoinResult::Accepted { epoch, token },
            Ok(other) => panic!("{other:?}"),
            Err(rejection) => JoinResult::Rejected(rejection),
        }
    }

    /// Executes effects until the connection requests no more.
    fn settle(&mut self, connection: &mut Connection) {
        loop {
            connection.on_state(&self.state, self.now, self.now, Time(self.now));
            let effects = connection.take_effects();
            if effects.is_empty() {
                return;
            }
            for effect in effects {
                match effect {
                    Effect::Join(join) => {
                        let joined = self.join(join);
                        connection.on_join_result(joined, self.now, Time(self.now), &self.state);
                    }
                    Effect::Report { subject, operation } => {
                        let decided = Ok(self.propose_as_node(operation));
                        connection.on_report_result(&subject, decided);
                    }
                    Effect::Dispatch {
                        id,
                        run,
                        attempt,
                        epoch,
                    } => {
                        let applied = self.propose_as_node(Operation::CommandSent {
                            id: id.clone(),
                            run,
                            epoch,
                            attempt,
                        });
                        let decided = Ok((self.state.revision(), applied));
                        connection.on_dispatch_result(id, epoch, decided, self.now);
                    }
                    Effect::Campaign {
                        name,
                        candidate,
                        ttl_ms,
                        resume,
                        epoch,
                    } => {
                        let replica = connection.replica().clone();
                        let campaign = Operation::Campaign(Campaign {
                            name: name.clone(),
                            candidate,
                            holder: "h".into(),
                            ttl_ms,
                            at: WaiterLocation { node: NODE, start: 1 },
                            connection: epoch.map(|epoch| (replica, epoch)),
                            resume,
                        });
                        let applied = match epoch {
                            Some(_) => self.propose_as_node(campaign),
                            None => self.propose_as_admin(campaign),
                        };
                        let decided = Ok((self.state.revision(), applied));
                        connection.on_campaign_result(name, decided, self.now, Time(self.now));
                    }
                    Effect::CampaignEnded(name) => self.ended_campaigns.push(name),
                    Effect::Release { name, token, own } => {
                        let release = Operation::ReleaseLease { name, token };
                        let released = if own {
                            self.propose_as_node(release)
                        } else {
                            self.propose_as_admin(release)
                        };
                        released.unwrap();
                    }
                    Effect::Renew { name, token, seq } => self.renewals.push((name, token, seq)),
                    Effect::Send(text) => self.sent.push_back(text),
                    Effect::Ping => self.pings += 1,
                    Effect::RecordDisk(_) => {}
                    Effect::Close { code, reason } => self.closed = Some((code, reason)),
                }
            }
        }
    }

    fn text(&mut self, connection: &mut Connection, text: &str) {
        connection.on_text(text, self.now, Time(self.now), &self.state);
        self.settle(connection);
    }

    /// Advances the time and runs the connection's timers.
    fn advance(&mut self, connection: &mut Connection, ms: u64) {
        let until = self.now + ms;
        while let Some(at) = connection.next_timer().filter(|at| *at <= until) {
            self.now = self.now.max(at);
            connection.on_timer(self.now, Time(self.now));
            self.settle(connection);
        }
        self.now = until;
    }

    fn frame(&mut self) -> ServerFrame {
        let text = self.sent.pop_front().expect("a frame was sent");
        ServerFrame::parse(&text).unwrap().unwrap()
    }

    fn command(&mut self) -> CommandFrame {
        match self.frame() {
            ServerFrame::Command(command) => command,
            other => panic!("{other:?}"),
        }
    }

    fn queue(&mut self, id: &str) {
        let id = CommandId::new(id).unwrap();
        let command = CreateCommand {
            id,
            agent: agent(),
            session: None,
            action: Action::Custom("note".into()),
            payload: "{\"n\":1}".into(),
            expires_ms: None,
            limits: regent_state::record::ExecutionLimits::default(),
        };
        self.propose_as_admin(Operation::CreateCommand(command)).unwrap();
    }

    fn joined(&mut self) -> Connection {
        let mut connection = self.connection();
        self.text(&mut connection, HELLO);
        assert!(matches!(self.frame(), ServerFrame::Welcome(_)));
        connection
    }

    fn status(&self, id: &str) -> &'static str {
        self.state
            .command(&CommandId::new(id).unwrap())
            .unwrap()
            .state
            .as_str()
    }
}

fn agent() -> AgentId {
    AgentId::new("a").unwrap()
}

fn unavailable() -> KeepaliveError {
    KeepaliveError::Unavailable(regent_raft::ReadError::Timeout)
}

#[test]
fn welcome_carries_the_epoch_of_the_connection() {
    let mut world = World::new();
    let mut connection = world.connection();
    world.text(&mut connection, HELLO);
    let ServerFrame::Welcome(welcome) = world.frame() else {
        panic!("no welcome")
    };
    let record = world.state.agent(&agent()).unwrap().leading().unwrap().clone();
    assert_eq!(welcome.epoch, record.epoch);
    assert_eq!(welcome.token.map(|token| token.0), Some(record.epoch.0));
    assert_eq!((welcome.heartbeat_ms, welcome.stale_ms), (HEARTBEAT, STALE));
    assert_eq!(connection.disconnect_epoch(), Some(record.epoch));
}

/// A network or a node can delay `hello` until the agent has connected elsewhere.
#[test]
fn late_hello_does_not_supersede_a_newer_connection() {
    let mut world = World::new();
    let mut late = world.connection();
    let newer = world.joined();
    world.text(&mut late, HELLO);
    assert_eq!(
        world.closed.take().map(|(code, _)| code),
        Some(CLOSE_TRY_LATER),
        "a running agent reconnects"
    );
    assert_eq!(late.disconnect_epoch(), None);
    let leading = world.state.agent(&agent()).unwrap().leading().unwrap().epoch;
    assert_eq!(newer.disconnect_epoch(), Some(leading));
}

/// The agent may be paused or its network slow. It could not read frames of the v2 protocol.
#[test]
fn agent_that_stated_its_protocol_may_send_hello_late() {
    let mut world = World::new();
    let expects_hello = || ConnectionParams {
        expects_hello: true,
        ..world.params("")
    };
    let (mut slow, mut silent, mut wrong) = (
        Connection::new(expects_hello(), world.now),
        Connection::new(expects_hello(), world.now),
        Connection::new(expects_hello(), world.now),
    );
    world.advance(&mut slow, HELLO_TIMEOUT_MS + 500);
    world.text(&mut slow, HELLO);
    assert!(matches!(world.frame(), ServerFrame::Welcome(_)));

    world.advance(&mut silent, STALE + 500);
    assert_eq!(world.closed.take().map(|(code, _)| code), Some(CLOSE_TRY_LATER));

    world.text(&mut wrong, r#"{"type":"of a later protocol","payload":{}}"#);
    assert!(world.closed.is_none(), "unknown types are ignored");
    world.text(&mut wrong, r#"{"type":"heartbeat","payload":{}}"#);
    let (code, reason) = world.closed.take().unwrap();
    assert!(code == CLOSE_POLICY && reason.contains("hello"), "{reason}");
}

/// A runtime id of one megabyte was stored in the agent's record and in each of its events.
#[test]
fn too_long_runtime_id_is_rejected() {
    let mut world = World::new();
    let mut connection = world.connection();
    let hello = HELLO.replace("\"r\"", &format!("{:?}", "r".repeat(1_000)));
    world.text(&mut connection, &hello);
    assert!(
        world
            .closed
            .as_ref()
            .is_some_and(|(code, reason)| *code == CLOSE_POLICY && reason.contains("runtimeId"))
    );
    assert_eq!(world.state.agent(&agent()).unwrap().runtime_id, "");
}

/// One deeply nested result made every list of commands unreadable.
#[test]
fn deeply_nested_result_fails_its_custom_action() {
    let mut world = World::new();
    let mut connection = world.joined();
    world.queue("c1");
    world.settle(&mut connection);
    let deep = format!("{}{}", "[".repeat(120), "]".repeat(120));
    let frame = format!(
        r#"{{"type":"complete","payload":{{"commandId":"c1","run":1,"result":{{"metadata":{{"a":{deep}}}}}}}}}"#
    );
    world.text(
        &mut connection,
        r#"{"type":"ack","payload":{"commandId":"c1","run":1}}"#,
    );
    world.text(&mut connection, &frame);
    let command = world
        .state
        .command(&CommandId::new("c1").unwrap())
        .unwrap()
        .clone();
    let regent_state::record::CommandState::Failed { error, .. } = &command.state else {
        panic!("{:?}", command.state)
    };
    assert!(error.contains("levels of nesting"), "{error}");
}

#[test]
fn payload_reaches_the_agent_unchanged() {
    let target = regent_types::frame::SessionTarget {
        session_id: "s".parse().unwrap(),
        start_id: regent_types::StartId::default(),
        generation: 1,
    };
    let text = r#"{"z": 1.50, "generation": 7}"#;
    assert_eq!(crate::gateway::payload::custom(text, None), text);
    let joined = crate::gateway::payload::custom(text, Some(&target));
    assert!(
        joined.starts_with(r#"{"z":1.50,"generation":1,"sessionId":"s","#),
        "{joined}"
    );
}

#[test]
fn streamspace_fault_5_newer_connection_supersedes_older_one() {
    let mut world = World::new();
    let mut old = world.joined();
    let mut new = world.joined();
    world.settle(&mut old);
    assert!(matches!(world.frame(), ServerFrame::Superseded(_)));
    assert_eq!(world.closed.take().unwrap().0, CLOSE_SUPERSEDED);
    assert_eq!(old.disconnect_epoch(), None, "the state has already ended it");
    // Reports of the superseded connection are not proposed.
    world.queue("c1");
    world.settle(&mut new);
    world.command();
    world.text(&mut old, r#"{"type":"ack","commandId":"c1"}"#);
    assert_eq!(world.status("c1"), "sent");
    assert_eq!(
        world.state.agent(&agent()).unwrap().leading().unwrap().epoch,
        new.disconnect_epoch().unwrap()
    );
}

#[test]
fn heartbeat_renews_the_lease_and_losing_it_closes() {
    let mut world = World::new();
    let mut connection = world.joined();
    let heartbeat = r#"{"type":"heartbeat","payload":{"activeSessions":0}}"#;
    world.now += HEARTBEAT;
    world.text(&mut connection, heartbeat);
    world.text(&mut connection, heartbeat);
    assert_eq!(world.renewals.len(), 1, "one renewal in flight");
    let (name, token, seq) = world.renewals.pop().unwrap();
    assert_eq!((name.as_str(), seq), ("agent/a", None));
    connection.on_renewal_result(&name, token, seq, Err(unavailable()), Time(0));
    world.settle(&mut connection);
    assert_eq!(
        world.closed, None,
        "an unconfirmed renewal does not close the connection"
    );
    world.now += HEARTBEAT;
    world.text(&mut connection, heartbeat);
    assert_eq!(world.renewals.len(), 1);
    connection.on_renewal_result(&name, token, seq, Err(KeepaliveError::Lost), Time(0));
    world.settle(&mut connection);
    assert_eq!(world.closed.unwrap().0, CLOSE_TRY_LATER);
    assert_eq!(connection.disconnect_epoch(), None);
}

/// Three short faults that each hit one heartbeat expired the lease of an agent.
#[test]
fn failed_renewal_is_repeated_before_the_next_heartbeat() {
    let mut world = World::new();
    let mut connection = world.joined();
    world.now += HEARTBEAT;
    connection.on_timer(world.now, Time(0));
    world.text(&mut connection, r#"{"type":"heartbeat","payload":{}}"#);
    let (name, token, seq) = world.renewals.pop().unwrap();
    connection.on_renewal_result(&name, token, seq, Err(unavailable()), Time(0));
    let retry_at = connection.next_timer().unwrap();
    assert!(retry_at < world.now + HEARTBEAT);
    connection.on_timer(retry_at, Time(0));
    world.settle(&mut connection);
    assert_eq!(world.renewals, [(name, token, seq)]);
}

/// The lease of a busy agent expired because its heartbeats waited behind its reports.
#[test]
fn any_frame_renews_the_agents_lease() {
    let mut world = World::new();
    let mut connection = world.joined();
    let progress = r#"{"type":"progress","payload":{"commandId":"none","run":1,"message":"m","percent":1}}"#;
    world.text(&mut connection, progress);
    assert!(world.renewals.is_empty(), "the grant is recent");
    world.now += HEARTBEAT;
    world.text(&mut connection, progress);
    world.text(&mut connection, progress);
    assert_eq!(world.renewals.len(), 1, "once per heartbeat");
    assert_eq!(world.renewals[0].0, LeaseName::of_agent(&agent()));
}

#[test]
fn keepalive_is_answered_with_its_sequence_number() {
    let mut world = World::new();
    let mut connection = world.joined();
    let token = world.state.lease(&LeaseName::of_agent(&agent())).unwrap().token;
    let keepalive = |token: FencingToken| {
        format!(r#"{{"type":"lease_keepalive","payload":{{"name":"agent/a","token":{token},"seq":7}}}}"#)
    };
    world.text(&mut connection, &keepalive(token));
    let (name, token, seq) = world.renewals.pop().unwrap();
    connection.on_renewal_result(&name, token, seq, Ok(STALE), Time(0));
    world.settle(&mut connection);
    assert!(
        matches!(world.frame(), ServerFrame::LeaseRenewed(renewed) if renewed.seq == 7 && renewed.ttl_ms == STALE)
    );
    world.text(&mut connection, &keepalive(FencingToken(token.0 - 1)));
    assert!(matches!(world.frame(), ServerFrame::LeaseLost(_)));
    assert!(world.renewals.is_empty());
}

#[test]
fn unchanged_capacity_is_not_written() {
    let mut world = World::new();
    let mut connection = world.joined();
    let before = world.state.revision();
    world.text(
        &mut connection,
        r#"{"type":"heartbeat","payload":{"capacity":{"maxSessions":10,"cpu":"8"}}}"#,
    );
    assert_eq!(world.state.revision(), before);
    world.text(
        &mut connection,
        r#"{"type":"heartbeat","payload":{"capacity":{"maxSessions":3}}}"#,
    );
    assert_eq!(
        world.state.agent(&agent()).unwrap().capacity.max_sessions,
        Some(3)
    );
    assert_eq!(
        world.state.agent(&agent()).unwrap().capacity.cpu,
        Some(8_000),
        "missing fields keep their value"
    );
}

#[test]
fn silent_agent_is_disconnected_after_the_stale_time() {
    let mut world = World::new();
    let mut connection = world.joined();
    world.advance(&mut connection, STALE - 1);
    assert_eq!(world.closed, None);
    assert_eq!(world.pings, 3, "one ping per heartbeat interval");
    world.advance(&mut connection, 1);
    assert_eq!(world.closed.clone().unwrap().0, CLOSE_TRY_LATER);
    assert!(connection.disconnect_epoch().is_some());

    let mut connection = world.joined();
    world.closed = None;
    world.advance(&mut connection, STALE - 1);
    connection.on_activity(world.now);
    world.advance(&mut connection, STALE - 1);
    assert_eq!(world.closed, None, "a pong keeps the connection open");
}

#[test]
fn missed_heartbeat_is_recorded_until_the_agent_responds() {
    let mut world = World::new();
    let mut connection = world.joined();
    let is_silent = |world: &World| world.state.agent(&agent()).unwrap().is_silent;
    connection.params.stale_ms = 30_000;
    world.advance(&mut connection, HEARTBEAT + 4_999);
    assert!(!is_silent(&world));
    world.advance(&mut connection, 1);
    assert!(is_silent(&world));
    connection.on_activity(world.now);
    world.settle(&mut connection);
    assert!(!is_silent(&world));
}

#[test]
fn too_many_consecutive_malformed_frames_close() {
    let mut world = World::new();
    let mut connection = world.joined();
    for _ in 0..3 {
        for _ in 1..MAX_MALFORMED {
            world.text(&mut connection, "nonsense");
        }
        world.text(&mut connection, r#"{"type":"unknown"}"#);
    }
    connection.on_binary(world.now, Time(0));
    assert_eq!(world.closed, None);
    for _ in 0..MAX_MALFORMED {
        world.text(&mut connection, "nonsense");
    }
    assert_eq!(world.closed.unwrap().0, CLOSE_POLICY);
}

#[test]
fn removed_agent_and_revoked_token_are_disconnected() {
    let mut world = World::new();
    let mut connection = world.joined();
    world
        .propose_as_admin(Operation::DeleteToken {
            id: TokenId::new("t").unwrap(),
        })
        .unwrap();
    world.settle(&mut connection);
    assert_eq!(world.closed.take().unwrap().0, CLOSE_POLICY);

    let mut world = World::new();
    let mut connection = world.joined();
    world
        .propose_as_admin(Operation::DeleteAgent {
            id: agent(),
            force: true,
        })
        .unwrap();
    world.settle(&mut connection);
    assert_eq!(world.closed.take().unwrap().0, CLOSE_POLICY);
}

#[test]
fn frames_are_not_read_while_the_queue_is_full() {
    let mut world = World::new();
    let mut connection = world.joined();
    for _ in 0..256 {
        assert!(connection.wants_frames());
        connection.on_text(
            r#"{"type":"ack","commandId":"c"}"#,
            world.now,
            Time(0),
            &world.state,
        );
    }
    assert!(!connection.wants_frames());
    world.settle(&mut connection);
    assert!(connection.wants_frames());
}

#[test]
fn stopping_node_closes_with_going_away() {
    let mut world = World::new();
    let mut connection = world.joined();
    connection.disconnect_agent("bye", Time(0));
    world.settle(&mut connection);
    assert_eq!(
        (world.closed.take(), world.sent.len()),
        (Some((CLOSE_GOING_AWAY, "bye".to_owned())), 0)
    );

    // `shutdown` would end StreamSpace's Kubernetes agent permanently. Its Docker agent is restarted and
    // reconnects only after this frame.
    for (platform, expected) in [
        ("kubernetes", None),
        (
            "docker",
            Some(r#"{"type":"shutdown","payload":{"reason":"bye"}}"#),
        ),
    ] {
        let mut world = World::new();
        world.register(platform);
        let mut connection = world.connection();
        world.text(&mut connection, r#"{"type":"pong"}"#);
        connection.disconnect_agent("bye", Time(0));
        world.settle(&mut connection);
        assert_eq!(world.sent.pop_front().as_deref(), expected);
        assert_eq!(world.closed.map(|(code, _)| code), Some(CLOSE_GOING_AWAY));
    }
}
