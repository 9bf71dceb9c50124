//! A state with running sessions, like that of the load generator.

use regent_state::operation::{AgentConnected, CommandReport, CreateSession, CreateToken, RegisterAgent};
use regent_state::record::{AgentFields, Capacity, Labels, Subject, Tags, TokenFields, WaiterLocation};
use regent_state::{Operation, Outcome};
use regent_types::{AgentId, CommandId, Epoch, NodeId, ReplicaName, Revision, TokenId};

use crate::{BenchState, create, from_node, request};

/// Tags of the sessions.
#[derive(Debug, Clone, Copy)]
pub enum Labelling {
    /// No tags.
    None,
    /// The same 256 bytes for all sessions.
    Equal,
    /// 256 bytes that differ in each session.
    Distinct,
}

/// Creates a state in which an agent has started this many sessions. Their start commands are completed.
pub fn running_sessions(count: usize, labelling: Labelling) -> BenchState {
    let mut world = BenchState::new();
    let (agent, epoch) = connect_agent(&mut world, 0);
    for number in 0..count {
        let own = match labelling {
            Labelling::None => None,
            Labelling::Equal => Some(0),
            Labelling::Distinct => Some(number),
        };
        let tags = own.map_or_else(Tags::default, |own| {
            (0..4).map(|part| format!("{part}{own:063}")).collect()
        });
        let Operation::CreateSession(new) = create(number).operation else {
            unreachable!("`create` returns this operation");
        };
        let id = new.command.clone();
        world.apply(&request(Operation::CreateSession(Box::new(CreateSession {
            tags,
            ..*new
        }))));
        for step in start(&id, &agent, epoch) {
            world.apply(&from_node(step));
        }
    }
    world
}

/// Creates a state in which this many agents are connected. None has a capacity limit.
pub fn connected_agents(count: usize) -> BenchState {
    let mut world = BenchState::new();
    for number in 0..count {
        connect_agent(&mut world, number);
    }
    world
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
        },
    ]
}

fn connect_agent(world: &mut BenchState, number: usize) -> (AgentId, Epoch) {
    let agent = AgentId::new(format!("agent-{number}")).expect("a word is an id");
    let token = TokenId::new(format!("agent-{number}")).expect("a word is an id");
    let mut hash = [8; 32];
    hash[..8].copy_from_slice(&number.to_le_bytes());
    world.apply(&request(Operation::RegisterAgent(RegisterAgent {
        id: agent.clone(),
        platform: "bench".to_owned(),
        region: String::new(),
        capacity: Capacity::default(),
        labels: Labels::new(),
        allowed_users: None,
        allowed_groups: None,
        metadata: String::new(),
        optional: AgentFields::default(),
    })));
    world.apply(&request(Operation::CreateToken(CreateToken {
        id: token.clone(),
        hash,
        subject: Subject::Agent(agent.clone()),
        description: String::new(),
        ttl_ms: None,
        login: None,
        optional: TokenFields::default(),
    })));
    let connected = world.apply(&from_node(Operation::AgentConnected(AgentConnected {
        agent: agent.clone(),
        replica: ReplicaName::new("").expect("an agent without replicas"),
        since: Revision(world.state.revision().0),
        node: NodeId(1),
        token,
        protocol: 3,
        stale_ms: 60_000,
        runtime_id: String::new(),
        boot_id: String::new(),
        holds: None,
        at: WaiterLocation {
            node: NodeId(1),
            start: 1,
        },
        sessions: None,
        command_seed: CommandId::new("seed").expect("a word is an id"),
    })));
    let Outcome::Connected { epoch, .. } = connected else {
        panic!("the agent was not connected: {connected:?}");
    };
    (agent, epoch)
}
