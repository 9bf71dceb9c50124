//! Fuzz target for agent connections, exported by [`regent_server::fuzzing`].
//!
//! Feeds arbitrary text frames to a connection and applies the effects to a state of its own. This covers the
//! decoder, the conversion into operations and the state machine.

use std::collections::BTreeMap;

use regent_state::operation::{Campaign, CreateCommand, InitCluster, RegisterAgent};
use regent_state::record::{Action, Capabilities, Capacity, CommandState, WaiterLocation};
use regent_state::{Caller, Leadership, Meta, Operation, Outcome, Rejection, Request, State};
use regent_types::frame::{MAX_FRAME, ServerFrame};
use regent_types::{AgentId, ClusterId, CommandId, NodeId, ReplicaName, Time, TokenId, UserName};

use super::connection::{Connection, ConnectionParams, Effect, JoinRequest, JoinResult};
use crate::agents::connection_key::ConnectionKeys;

const NODE: NodeId = NodeId(1);
/// Frames per conversation.
const MAX_FRAMES: usize = 64;

/// Handles one frame per line. If the first byte is odd, the connection is that of a replica.
pub fn agent_frames(bytes: &[u8]) {
    let Some((kind, rest)) = bytes.split_first() else {
        return;
    };
    let mut cluster = FuzzCluster::new();
    let replica = if kind % 2 == 1 { "r1" } else { "" };
    let mut connection = Connection::new(cluster.params(replica), cluster.now);
    for line in rest.split(|byte| *byte == b'\n').take(MAX_FRAMES) {
        let Ok(text) = std::str::from_utf8(line) else {
            connection.on_binary(cluster.now, Time(cluster.now));
            continue;
        };
        if text.len() > MAX_FRAME || cluster.closed || !connection.wants_frames() {
            break;
        }
        connection.on_text(text, cluster.now, Time(cluster.now), &cluster.state);
        cluster.settle(&mut connection);
        cluster.now += 500;
        connection.on_timer(cluster.now, Time(cluster.now));
        cluster.settle(&mut connection);
    }
    if let Err(error) = cluster.state.check() {
        panic!("the state is inconsistent: {error}");
    }
}

/// Returns seed inputs.
#[must_use]
pub fn conversation() -> Vec<Vec<u8>> {
    let current = [
        r#"{"type":"hello","timestamp":1700000000,"payload":{"protocol":3,"features":["x"],"runtimeId":"r","sessions":[{"sessionId":"alice-demo-1","state":"running","generation":1,"token":3,"url":"http://a"}],"leases":[{"name":"jobs","token":5,"releaseOnDisconnect":{"graceMs":100}}]}}"#,
        r#"{"type":"heartbeat","timestamp":"2026-01-01T00:00:00Z","payload":{"status":"ok","activeSessions":1,"capacity":{"maxSessions":5,"cpu":"64 cores","memory":"128GB"}}}"#,
        r#"{"type":"ack","payload":{"commandId":"note-1","run":1}}"#,
        r#"{"type":"progress","payload":{"commandId":"note-1","message":"half","percent":50.5}}"#,
        r#"{"type":"complete","payload":{"commandId":"note-1","run":1,"result":{"url":"http://a","metadata":{"pid":"7"}}}}"#,
        r#"{"type":"failed","payload":{"commandId":"note-2","error":"no","retryable":true}}"#,
        r#"{"type":"status","payload":{"sessionId":"alice-demo-1","state":"Running","reason":"r","generation":1,"metadata":{"a":1}}}"#,
        r#"{"type":"lease_campaign","payload":{"name":"jobs","ttlMs":5000,"token":5,"releaseOnDisconnect":{"graceMs":100}}}"#,
        r#"{"type":"lease_keepalive","payload":{"name":"jobs","token":5,"seq":9}}"#,
        r#"{"type":"lease_release","payload":{"name":"jobs","token":5}}"#,
        r#"{"type":"unknown","payload":[]}"#,
        r#"{"type":"pong"}"#,
    ];
    let v2 = [
        r#"{"type":"heartbeat","timestamp":1700000000000,"status":"online","activeSessions":2}"#,
        r#"{"type":"ack","commandId":"note-1"}"#,
        r#"{"type":"command_error","payload":{"commandId":"note-1","error":"already exists"}}"#,
        r#"{"type":"status","payload":{"sessionId":"alice-demo-1","state":"hibernated","platformMetadata":{"a":1}}}"#,
    ];
    vec![
        [b"\0".to_vec(), current.join("\n").into_bytes()].concat(),
        [b"\x01".to_vec(), current.join("\n").into_bytes()].concat(),
        [b"\0".to_vec(), v2.join("\n").into_bytes()].concat(),
    ]
}

struct FuzzCluster {
    state: State,
    now: u64,
    closed: bool,
}

impl FuzzCluster {
    /// Creates a cluster with one agent and two commands for it.
    fn new() -> Self {
        let mut cluster = Self {
            state: State::new(),
            now: 1_000_000,
            closed: false,
        };
        let init = Operation::InitCluster(InitCluster {
            cluster_id: ClusterId::new("c").expect("it is one"),
            admin: UserName::new("admin").expect("it is one"),
            password_hash: None,
            token: Some((token(), [1; 32])),
        });
        cluster.propose_as_node(init).expect("an empty state takes it");
        let register = RegisterAgent {
            id: agent(),
            platform: "process".to_owned(),
            region: String::new(),
            capacity: Capacity {
                max_sessions: Some(10),
                cpu: Some(8_000),
                memory: None,
                gpu: None,
            },
            labels: BTreeMap::new(),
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
        cluster
            .propose_as_admin(Operation::RegisterAgent(register))
            .expect("admins may register agents");
        for id in ["note-1", "note-2"] {
            let command = CreateCommand {
                id: CommandId::new(id).expect("it is one"),
                agent: agent(),
                session: None,
                action: Action::Custom("note".into()),
                payload: r#"{"n":1}"#.to_owned(),
                expires_ms: None,
                limits: regent_state::record::ExecutionLimits::default(),
            };
            cluster
                .propose_as_admin(Operation::CreateCommand(command))
                .expect("there is room");
        }
        cluster
    }

    fn apply(&mut self, caller: Caller, operation: Operation) -> Result<Outcome, Rejection> {
        let meta = Meta {
            leadership: Leadership { term: 1, node: NODE },
            at: self.now,
        };
        let request = Request {
            caller,
            idempotency: None,
            operation,
        };
        // Requests pass through the log in encoded form.
        let encoded = request
            .encode(self.state.feature_level())
            .expect("the level has all operations");
        let request = Request::decode(&encoded).expect("what was encoded decodes");
        self.state.apply(&meta, &request)
    }

    fn propose_as_node(&mut self, operation: Operation) -> Result<Outcome, Rejection> {
        self.apply(Caller::Node(NODE), operation)
    }

    fn propose_as_admin(&mut self, operation: Operation) -> Result<Outcome, Rejection> {
        self.apply(Caller::Token(token()), operation)
    }

    fn params(&self, replica: &str) -> ConnectionParams {
        ConnectionParams {
            agent: agent(),
            replica: ReplicaName::new(replica).expect("it is a name"),
            token: token(),
            node: NODE,
            heartbeat_ms: 1_000,
            stale_ms: 4_000,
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
            Ok(other) => JoinResult::Unavailable(format!("{other:?}")),
            Err(rejection) => JoinResult::Rejected(rejection),
        }
    }

    /// Executes effects until the connection requests no more.
    fn settle(&mut self, connection: &mut Connection) {
        // A connection that never stops requesting effects is a bug.
        for _ in 0..1_000 {
            connection.on_state(&self.state, self.now, self.now, Time(self.now));
            let effects = connection.take_effects();
            if effects.is_empty() {
                return;
            }
            for effect in effects {
                self.perform(connection, effect);
            }
        }
        panic!("the connection keeps requesting effects");
    }

    fn perform(&mut self, connection: &mut Connection, effect: Effect) {
        let now = self.now;
        let wall = Time(self.now);
        match effect {
            Effect::Join(join) => {
                let joined = self.join(join);
                connection.on_join_result(joined, now, wall, &self.state);
            }
            Effect::Report { subject, operation } => {
                let applied = self.propose_as_node(operation);
                self.check_stored_json();
                connection.on_report_result(&subject, Ok(applied));
            }
            Effect::Dispatch {
                id,
                run,
                attempt,
                epoch,
            } => {
                let sent = Operation::CommandSent {
                    id: id.clone(),
                    run,
                    epoch,
                    attempt,
                };
                let applied = self.propose_as_node(sent);
                let decided = Ok((self.state.revision(), applied));
                connection.on_dispatch_result(id, epoch, decided, now);
            }
            Effect::Campaign {
                name,
                candidate,
                ttl_ms,
                resume,
                epoch,
            } => {
                let campaign = Operation::Campaign(Campaign {
                    name: name.clone(),
                    candidate,
                    holder: "h".to_owned(),
                    ttl_ms,
                    at: WaiterLocation { node: NODE, start: 1 },
                    connection: epoch.map(|epoch| (connection.replica().clone(), epoch)),
                    resume,
                });
                let applied = match epoch {
                    Some(_) => self.propose_as_node(campaign),
                    None => self.propose_as_admin(campaign),
                };
                let decided = Ok((self.state.revision(), applied));
                connection.on_campaign_result(name, decided, now, wall);
            }
            Effect::Release { name, token, own } => {
                let release = Operation::ReleaseLease { name, token };
                // The lease may no longer be held.
                let _ = if own {
                    self.propose_as_node(release)
                } else {
                    self.propose_as_admin(release)
                };
            }
            Effect::Renew { name, token, seq } => {
                connection.on_renewal_result(&name, token, seq, Ok(5_000), wall);
            }
            Effect::Send(text) => {
                // Frames for StreamSpace agents lack fields that `ServerFrame` requires.
                let is_readable = if text.contains("\"timestamp\"") {
                    ServerFrame::parse(&text).is_ok_and(|frame| frame.is_some())
                } else {
                    serde_json::from_str::<serde_json::Value>(&text).is_ok()
                };
                assert!(is_readable, "an agent cannot read {text}");
            }
            Effect::CampaignEnded(_) | Effect::RecordDisk(_) | Effect::Ping => {}
            Effect::Close { reason, .. } => {
                assert!(reason.len() < 16 << 10, "a reason has {} bytes", reason.len());
                self.closed = true;
            }
        }
    }

    /// Checks that stored JSON from agents can be read where the API shows it.
    fn check_stored_json(&self) {
        for command in self.state.commands().values() {
            if let CommandState::Completed { result, .. } = &command.state {
                check_stored_json(result);
            }
        }
        for session in self.state.sessions().values() {
            check_stored_json(&session.metadata);
        }
    }
}

fn agent() -> AgentId {
    AgentId::new("a").expect("it is one")
}

fn token() -> TokenId {
    TokenId::new("t").expect("it is one")
}

/// Checks that stored JSON can still be parsed inside a list and inside a frame, where it is nested more
/// deeply.
pub fn check_stored_json(text: &str) {
    if text.is_empty() {
        return;
    }
    for (before, after) in [
        (r#"{"commands":[{"payload":"#, "}]}"),
        (r#"{"type":"command","payload":{"payload":{"payload":"#, "}}}"),
    ] {
        let shown = format!("{before}{text}{after}");
        let parsed = serde_json::from_str::<serde_json::Value>(&shown);
        assert!(
            parsed.is_ok(),
            "stored JSON cannot be parsed where it is embedded: {:?}",
            parsed.err()
        );
    }
}
