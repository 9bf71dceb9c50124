//! Creates large states for benchmarks, much faster than a cluster could: it applies operations without a log.

#![allow(clippy::expect_used, clippy::missing_panics_doc)]

use std::fmt::Debug;
use std::str::FromStr;

use regent_state::operation::{
    AgentConnected, CommandReport, CreateSession, CreateToken, OutcomeDetails, RegisterAgent,
};
use regent_state::record::{
    Capabilities, Capacity, Choices, Labels, Subject, Tags, TemplateKind, WaiterLocation,
};
use regent_state::{Caller, Leadership, Meta, Operation, Outcome, Request, State};
use regent_types::{AgentId, CommandId, Epoch, NodeId, TokenId, UserName};

const NODE: NodeId = NodeId(1);

/// A state with its clock. All methods panic if an operation is rejected.
#[derive(Debug)]
pub struct Builder {
    /// The state after all operations so far.
    pub state: State,
    /// Log time of the next operation in milliseconds.
    pub now: u64,
}

/// The leading connection of an agent.
#[derive(Debug)]
pub struct Connection {
    /// Id of the agent.
    pub agent: AgentId,
    epoch: Epoch,
}

impl Builder {
    /// Continues from a state.
    pub fn on(state: State) -> Self {
        let now = state.log_time();
        Self { state, now }
    }

    /// Registers an agent without limits, and connects it.
    pub fn connect_agent(&mut self, id: &str, capabilities: Capabilities) -> Connection {
        let agent: AgentId = name(id);
        let token: TokenId = name(id);
        self.apply_as_admin(Operation::RegisterAgent(RegisterAgent {
            id: agent.clone(),
            platform: "bench".to_owned(),
            region: String::new(),
            capacity: Capacity::default(),
            labels: Labels::new(),
            allowed_users: None,
            allowed_groups: None,
            allows_all: false,
            senders: None,
            metadata: String::new(),
            capabilities: Capabilities {
                runs: vec![TemplateKind::Command],
                ..capabilities
            },
        }));
        self.apply_as_admin(Operation::CreateToken(CreateToken {
            id: token.clone(),
            hash: [8; 32],
            subject: Subject::Agent(agent.clone()),
            description: String::new(),
            ttl_ms: None,
            login: None,
            is_permanent: false,
            renewal_key: None,
        }));
        let connected = self.apply(Operation::AgentConnected(AgentConnected {
            agent: agent.clone(),
            replica: name(""),
            since: self.state.revision(),
            node: NODE,
            token,
            protocol: 3,
            stale_ms: 60_000,
            runtime_id: String::new(),
            boot_id: String::new(),
            boots: Vec::new(),
            address: String::new(),
            registration: None,
            holds: None,
            at: WaiterLocation { node: NODE, start: 1 },
            sessions: None,
            command_seed: name("seed"),
        }));
        let Outcome::Connected { epoch, .. } = connected else {
            panic!("the agent was not connected: {connected:?}");
        };
        Connection { agent, epoch }
    }

    /// Creates the session `session-{number}`, and completes its start. It must be placed on this agent.
    pub fn start_session(
        &mut self,
        on: &Connection,
        number: usize,
        user: UserName,
        tags: Tags,
        choices: Choices,
    ) {
        let id: CommandId = name(&format!("command-{number}"));
        self.apply_as_admin(Operation::CreateSession(Box::new(CreateSession {
            name: name(&format!("session-{number}")),
            command: id.clone(),
            user,
            template: name("sleep"),
            tags,
            queue: Some(true),
            is_named: false,
            manifest: None,
            choices,
        })));
        self.apply(Operation::CommandSent {
            id: id.clone(),
            run: 1,
            epoch: on.epoch,
            attempt: 1,
        });
        let report = CommandReport {
            id,
            run: Some(1),
            agent: on.agent.clone(),
            epoch: on.epoch,
        };
        self.apply(Operation::CommandAcked(report.clone()));
        self.apply(Operation::CommandCompleted {
            report,
            result: "{}".to_owned(),
            url: None,
            metadata: None,
            details: OutcomeDetails::default(),
        });
    }

    /// Applies an operation of the cluster itself, a millisecond after the last one.
    pub fn apply(&mut self, operation: Operation) -> Outcome {
        self.apply_as(Caller::Node(NODE), operation)
    }

    fn apply_as_admin(&mut self, operation: Operation) -> Outcome {
        let admin = Subject::User(name("admin"));
        let token = self.state.tokens_of(&admin).next().map(|token| token.id.clone());
        self.apply_as(Caller::Token(token.expect("the admin has a token")), operation)
    }

    fn apply_as(&mut self, caller: Caller, operation: Operation) -> Outcome {
        self.now += 1;
        let meta = Meta {
            leadership: Leadership { term: 1, node: NODE },
            at: self.now,
        };
        let request = Request {
            caller,
            idempotency: None,
            operation,
        };
        self.state.apply(&meta, &request).expect("the operation is valid")
    }
}

/// Parses a name or an id. Panics if it is invalid.
pub fn name<T: FromStr<Err: Debug>>(text: &str) -> T {
    text.parse().expect("the name is valid")
}
