//! A state with running sessions, like that of the load generator.

use regent_state::operation::{
    AgentConnected, CommandReport, CreateSession, CreateToken, InitCluster, RegisterAgent,
};
use regent_state::record::{Capabilities, Capacity, Choices, Labels, Subject, Tags, WaiterLocation};
use regent_state::{Caller, Leadership, Meta, Operation, Outcome, Request, State};
use regent_types::{
    AgentId, ClusterId, CommandId, Epoch, NodeId, ReplicaName, SessionName, TemplateName, TokenId, UserName,
};

const NODE: Caller = Caller::Node(NodeId(1));

/// Tags of the sessions.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Labelling {
    /// No tags.
    None,
    /// The same 256 bytes for all sessions.
    Equal,
    /// 256 bytes that differ in each session.
    Distinct,
}

/// Creates a state in which an agent has started this many sessions. Their start commands are completed.
pub(crate) fn running_sessions(count: usize, labelling: Labelling) -> State {
    let mut state = State::new();
    let user = UserName::new("admin").expect("a word is a name");
    let token = TokenId::new("root").expect("a word is an id");
    let init = InitCluster {
        cluster_id: ClusterId::new("0123456789abcdef").expect("sixteen digits are an id"),
        admin: user.clone(),
        password_hash: None,
        token: Some((token.clone(), [7; 32])),
    };
    apply(&mut state, NODE, Operation::InitCluster(init));
    let admin = Caller::Token(token);
    let (agent, epoch) = connect_agent(&mut state, &admin);
    for number in 0..count {
        let own = match labelling {
            Labelling::None => None,
            Labelling::Equal => Some(0),
            Labelling::Distinct => Some(number),
        };
        let tags = own.map_or_else(Tags::default, |own| {
            (0..4).map(|part| format!("{part}{own:063}")).collect()
        });
        let id = CommandId::new(format!("command-{number}")).expect("a word is an id");
        let create = CreateSession {
            name: SessionName::new(format!("session-{number}")).expect("a word is a name"),
            command: id.clone(),
            user: user.clone(),
            template: TemplateName::new("sleep").expect("a word is a name"),
            tags,
            queue: Some(true),
            is_named: false,
            manifest: None,
            choices: Choices::default(),
        };
        apply(
            &mut state,
            admin.clone(),
            Operation::CreateSession(Box::new(create)),
        );
        for step in start(&id, &agent, epoch) {
            apply(&mut state, NODE, step);
        }
    }
    state
}

/// Returns the operations of an agent that starts a session immediately.
fn start(id: &CommandId, agent: &AgentId, epoch: Epoch) -> [Operation; 3] {
    let (id, agent, run) = (id.clone(), agent.clone(), Some(1));
    [
        Operation::CommandSent {
            id: id.clone(),
            run: 1,
            epoch,
            attempt: 1,
        },
        Operation::CommandAcked(CommandReport {
            id: id.clone(),
            run,
            agent: agent.clone(),
            epoch,
        }),
        Operation::CommandCompleted {
            report: CommandReport {
                id,
                run,
                agent,
                epoch,
            },
            result: "{}".to_owned(),
            url: None,
            metadata: None,
            details: regent_state::operation::OutcomeDetails::default(),
        },
    ]
}

fn connect_agent(state: &mut State, admin: &Caller) -> (AgentId, Epoch) {
    let agent = AgentId::new("agent").expect("a word is an id");
    let token = TokenId::new("agent").expect("a word is an id");
    let register = RegisterAgent {
        id: agent.clone(),
        platform: "bench".to_owned(),
        region: String::new(),
        capacity: Capacity::default(),
        labels: Labels::new(),
        allowed_users: None,
        allowed_groups: None,
        metadata: String::new(),
        capabilities: Capabilities::default(),
    };
    apply(state, admin.clone(), Operation::RegisterAgent(register));
    let create = CreateToken {
        id: token.clone(),
        hash: [8; 32],
        subject: Subject::Agent(agent.clone()),
        description: String::new(),
        ttl_ms: None,
        login: None,
        is_permanent: false,
        renewal_key: None,
    };
    apply(state, admin.clone(), Operation::CreateToken(create));
    let connect = AgentConnected {
        agent: agent.clone(),
        replica: ReplicaName::new("").expect("an agent without replicas"),
        since: state.revision(),
        node: NodeId(1),
        token,
        protocol: 3,
        stale_ms: 60_000,
        runtime_id: String::new(),
        boot_id: String::new(),
        boots: Vec::new(),
        address: String::new(),
        registration: None,
        holds: None,
        at: WaiterLocation {
            node: NodeId(1),
            start: 1,
        },
        sessions: None,
        command_seed: CommandId::new("seed").expect("a word is an id"),
    };
    let connected = apply(state, NODE, Operation::AgentConnected(connect));
    let Outcome::Connected { epoch, .. } = connected else {
        panic!("the agent was not connected: {connected:?}");
    };
    (agent, epoch)
}

/// Applies the next operation. Panics if it is rejected.
fn apply(state: &mut State, caller: Caller, operation: Operation) -> Outcome {
    let meta = Meta {
        leadership: Leadership {
            term: 1,
            node: NodeId(1),
        },
        at: state.revision().0 + 1,
    };
    let request = Request {
        caller,
        idempotency: None,
        operation,
    };
    state.apply(&meta, &request).expect("the operation is valid")
}
