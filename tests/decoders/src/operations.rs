//! Decodes and applies operations.
//!
//! The leader validates operations before it proposes them. But `apply` must never panic: such a log entry would stop
//! every node, and stop it again after each restart.

use std::collections::BTreeMap;

use regent_state::operation::{AgentConnected, CreateCommand, CreateSession, InitCluster, RegisterAgent};
use regent_state::record::{Action, Capabilities, Capacity, Choices, Resources, WaiterLocation};
use regent_state::{
    Caller, FIRST_LEVEL, Leadership, Meta, Operation, Request, State, decode_applied, encode_applied,
};
use regent_types::{
    AgentId, ClusterId, CommandId, NodeId, ReplicaName, Revision, SessionName, TokenId, UserName,
};

const NODE: NodeId = NodeId(1);
/// Maximum number of operations per input.
const MAX_OPERATIONS: usize = 64;

/// Applies operations to a state with one session. Each operation is prefixed with its length (two bytes) and the time
/// since the previous one (one byte).
pub(crate) fn apply(bytes: &[u8]) {
    let mut log = Log::new();
    let mut rest = bytes;
    for _ in 0..MAX_OPERATIONS {
        let Some((head, after)) = rest.split_first_chunk::<3>() else {
            break;
        };
        let length = usize::from(u16::from_le_bytes([head[0], head[1]])).min(after.len());
        let (request, after) = after.split_at(length);
        rest = after;
        log.now += u64::from(head[2]) * 1_000;
        let Ok(request) = Request::decode(request) else {
            continue;
        };
        let encoded = request.encode(FIRST_LEVEL).expect("it has this level");
        assert_eq!(Request::decode(&encoded).ok().as_ref(), Some(&request));
        log.apply(&request);
        if let Err(error) = log.state.check() {
            panic!("the state contradicts itself after {request:?}: {error}");
        }
    }
    log.snapshot();
    if let Ok(applied) = decode_applied(bytes) {
        let again = encode_applied(FIRST_LEVEL, &applied).expect("it has this level");
        assert_eq!(decode_applied(&again).ok(), Some(applied));
    }
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let one = |request: &Request| {
        let encoded = request.encode(FIRST_LEVEL).expect("it has this level");
        let length = u16::try_from(encoded.len()).expect("samples are short");
        [&length.to_le_bytes()[..], &[1], &encoded].concat()
    };
    let requests = requests();
    let mut seeds: Vec<Vec<u8>> = requests.iter().map(one).collect();
    seeds.push(requests.iter().flat_map(one).collect());
    seeds
}

/// Returns states with some records.
pub(crate) fn states() -> Vec<State> {
    vec![State::new(), Log::new().state]
}

struct Log {
    state: State,
    now: u64,
}

impl Log {
    fn new() -> Self {
        let mut log = Self {
            state: State::new(),
            now: 1_000_000,
        };
        for request in requests() {
            log.apply(&request);
        }
        log
    }

    fn apply(&mut self, request: &Request) {
        let meta = Meta {
            leadership: Leadership { term: 1, node: NODE },
            at: self.now,
        };
        let applied = self.state.apply(&meta, request);
        let encoded = encode_applied(FIRST_LEVEL, &applied).expect("it has this level");
        assert_eq!(decode_applied(&encoded).ok(), Some(applied));
    }

    /// The resulting state must survive a snapshot.
    fn snapshot(&self) {
        let again = State::from_chunks(self.state.encode_chunks()).expect("what was encoded decodes");
        again.check().expect("a state is sound after a snapshot too");
        assert_eq!(again.content_digest(), self.state.content_digest());
    }
}

fn requests() -> Vec<Request> {
    let agent = || AgentId::new("dev").expect("it is one");
    let token = || TokenId::new("t").expect("it is one");
    let own = |operation| Request {
        caller: Caller::Node(NODE),
        idempotency: None,
        operation,
    };
    let admin = |operation| Request {
        caller: Caller::Token(token()),
        idempotency: None,
        operation,
    };
    let init = InitCluster {
        cluster_id: ClusterId::new("c").expect("it is one"),
        admin: UserName::new("admin").expect("it is one"),
        password_hash: None,
        token: Some((token(), [1; 32])),
    };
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
        metadata: String::new(),
        capabilities: Capabilities {
            runs: vec![
                regent_state::record::TemplateKind::Command,
                regent_state::record::TemplateKind::Image,
            ],
            ..Capabilities::default()
        },
    };
    let connected = AgentConnected {
        agent: agent(),
        replica: ReplicaName::new("").expect("it is one"),
        since: Revision(2),
        node: NODE,
        token: token(),
        protocol: 3,
        stale_ms: 4_000,
        runtime_id: "r".to_owned(),
        boot_id: "b".to_owned(),
        boots: Vec::new(),
        address: String::new(),
        registration: None,
        holds: None,
        at: WaiterLocation { node: NODE, start: 1 },
        sessions: Some(Vec::new()),
        command_seed: CommandId::new("seed").expect("it is one"),
    };
    let session = CreateSession {
        name: SessionName::new("admin-demo-1").expect("it is one"),
        command: CommandId::new("c-1").expect("it is one"),
        user: UserName::new("admin").expect("it is one"),
        template: "demo".parse().expect("it is one"),
        tags: vec!["a".to_owned()].into(),
        queue: Some(true),
        is_named: false,
        manifest: None,
        choices: Choices {
            resources: Resources {
                cpu: Some(500),
                memory: Some(1 << 30),
                ..Resources::default()
            },
            idle_timeout: Some(Some(60_000)),
            max_duration: Some(600_000),
            ..Choices::default()
        },
    };
    let command = CreateCommand {
        id: CommandId::new("note-1").expect("it is one"),
        agent: agent(),
        session: None,
        action: Action::Custom("note".into()),
        payload: "{}".to_owned(),
        expires_ms: Some(60_000),
        limits: regent_state::record::ExecutionLimits::default(),
    };
    vec![
        own(Operation::InitCluster(init)),
        admin(Operation::RegisterAgent(register)),
        own(Operation::AgentConnected(connected)),
        admin(Operation::CreateSession(Box::new(session))),
        admin(Operation::CreateCommand(command)),
        admin(Operation::AcquireLease {
            name: "jobs".parse().expect("it is one"),
            holder: "h".to_owned(),
            ttl_ms: 5_000,
        }),
    ]
}
