//! State on which the benchmarks operate: one admin, and sessions that wait for an agent with free capacity. The
//! load generator creates the same sessions. Functions panic if a benchmark cannot start.
#![allow(clippy::expect_used, clippy::missing_panics_doc)]

mod running;

use regent_state::operation::{CreateSession, InitCluster, PatchFields, PatchSession};
use regent_state::record::{SessionOptions, Tags};
use regent_state::{Caller, Leadership, Meta, Operation, Outcome, Request, State};
use regent_types::{ClusterId, CommandId, NodeId, Revision, SessionName, TemplateName, TokenId, UserName};

pub use running::{Labelling, connected_agents, running_sessions};

/// The allocator of images and releases.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Number of sessions. Fewer than the limit of waiting sessions, so that a benchmark can create one more.
pub const SESSIONS: usize = 9_000;

/// A state with the revision of its last operation.
#[derive(Clone, Debug)]
pub struct BenchState {
    /// Replicated state of a cluster.
    pub state: State,
    revision: u64,
}

impl Default for BenchState {
    fn default() -> Self {
        Self::new()
    }
}

impl BenchState {
    /// Creates the state of a new cluster.
    pub fn new() -> Self {
        let mut world = Self {
            state: State::new(),
            revision: 0,
        };
        world.apply(&from_node(Operation::InitCluster(InitCluster {
            cluster_id: ClusterId::new("0123456789abcdef").expect("sixteen digits are an id"),
            admin: admin(),
            password_hash: None,
            token: Some((token(), [7; 32])),
        })));
        world
    }

    /// Creates a state with all sessions.
    pub fn filled() -> Self {
        let mut world = Self::new();
        for number in 0..SESSIONS {
            world.apply(&create(number));
        }
        world
    }

    /// Applies the next operation. Panics if it is rejected.
    pub fn apply(&mut self, request: &Request) -> Outcome {
        self.revision += 1;
        let meta = Meta {
            revision: Revision(self.revision),
            leadership: Leadership {
                term: 1,
                node: NodeId(1),
            },
            at: self.revision,
        };
        self.state.apply(&meta, request).expect("the operation is valid")
    }
}

/// Creates a request of the admin.
pub fn request(operation: Operation) -> Request {
    Request {
        caller: Caller::Token(token()),
        idempotency: None,
        operation,
    }
}

/// Creates a request of a node.
pub(crate) fn from_node(operation: Operation) -> Request {
    Request {
        caller: Caller::Node(NodeId(1)),
        idempotency: None,
        operation,
    }
}

/// Creates a request for a session that no agent has capacity for.
pub fn create(number: usize) -> Request {
    request(Operation::CreateSession(Box::new(CreateSession {
        name: session(number),
        command: CommandId::new(format!("command-{number}")).expect("a word is an id"),
        user: admin(),
        template: TemplateName::new("sleep").expect("a word is a name"),
        cpu: None,
        memory: None,
        tags: Tags::default(),
        queue: true,
        is_named: false,
        manifest: None,
        options: SessionOptions::default(),
    })))
}

/// Creates a request that writes 256 bytes of tags to a session.
pub fn patch(number: usize) -> Request {
    let tag = |part: usize| format!("{part}{number:063}");
    request(Operation::PatchSession(PatchSession {
        name: session(number % SESSIONS),
        if_match: None,
        tags: Some((0..4).map(tag).collect()),
        idle_timeout: None,
        max_duration: None,
        optional: PatchFields::default(),
    }))
}

fn session(number: usize) -> SessionName {
    SessionName::new(format!("session-{number}")).expect("a word is a name")
}

fn admin() -> UserName {
    UserName::new("admin").expect("a word is a name")
}

fn token() -> TokenId {
    TokenId::new("root").expect("a word is an id")
}
