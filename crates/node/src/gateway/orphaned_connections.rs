//! Ends connections that the state assigns to this node but that have no socket here.
//!
//! Such connections remain after a node crash, if a join is applied after its socket has closed, or if a
//! disconnect is not written. An expiring lease ends the connection of an agent without replicas. Nothing else
//! would end the connection of a replica, and the agent would be shown as online forever.
//!
//! Each node therefore compares the state with its sockets periodically and ends a connection that lacks a
//! socket twice in a row. This is safe because an epoch identifies exactly one socket.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use regent_state::{Operation, State};
use regent_types::{AgentId, Epoch, NodeId, ReplicaName};

use super::Gateway;

/// Interval between two comparisons. A join must complete within one interval, or its connection is ended.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);
/// Connections ended per interval.
const MAX_ENDED: usize = 256;

type ConnectionKey = (AgentId, ReplicaName, Epoch);

/// Ends each connection that two sweeps in a row find without a socket.
pub async fn run(gateway: Arc<Gateway>) {
    let mut previous = BTreeSet::new();
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        let view = gateway.api.node().view();
        let here = |agent: &AgentId, epoch| gateway.registry.is_here(agent, epoch);
        let found = without_socket(&view.state, gateway.api.id(), here);
        for (agent, replica, epoch) in found.intersection(&previous).take(MAX_ENDED) {
            tracing::info!(%agent, %replica, %epoch, "connection has no socket; ending it");
            let operation = Operation::AgentDisconnected {
                agent: agent.clone(),
                replica: replica.clone(),
                epoch: *epoch,
                reason: "its node no longer has the connection".to_owned(),
            };
            if let Err(error) = gateway.api.propose_own(operation).await {
                tracing::debug!(%error, "failed to end a connection; retrying");
                break;
            }
        }
        previous = found;
    }
}

fn without_socket(
    state: &State,
    node: NodeId,
    is_here: impl Fn(&AgentId, Epoch) -> bool,
) -> BTreeSet<ConnectionKey> {
    let agents = state.agents().values();
    let connections = agents.flat_map(|agent| {
        let of_agent = agent.connections.iter();
        of_agent.map(|(replica, connection)| (&agent.id, replica, connection))
    });
    connections
        .filter(|(agent, _, connection)| connection.node == node && !is_here(agent, connection.epoch))
        .map(|(agent, replica, connection)| (agent.clone(), replica.clone(), connection.epoch))
        .collect()
}

#[cfg(test)]
mod tests {
    use regent_state::operation::{AgentConnected, InitCluster, RegisterAgent};
    use regent_state::record::{Capabilities, Capacity, WaiterLocation};
    use regent_state::{Caller, Leadership, Meta, Request};
    use regent_types::{ClusterId, CommandId, TokenId, UserName};

    use super::*;

    fn apply(state: &mut State, operation: Operation) {
        let meta = Meta {
            leadership: Leadership::default(),
            at: 1,
        };
        let request = Request {
            caller: Caller::Node(NodeId(1)),
            idempotency: None,
            operation,
        };
        state.apply(&meta, &request).unwrap();
    }

    #[test]
    fn only_own_connections_without_a_socket_are_found() {
        let mut state = State::new();
        let token = TokenId::new("t").unwrap();
        apply(
            &mut state,
            Operation::InitCluster(InitCluster {
                cluster_id: ClusterId::new("c").unwrap(),
                admin: UserName::new("admin").unwrap(),
                password_hash: None,
                token: Some((token.clone(), [1; 32])),
            }),
        );
        let agent = AgentId::new("a").unwrap();
        apply(
            &mut state,
            Operation::RegisterAgent(RegisterAgent {
                id: agent.clone(),
                platform: String::new(),
                region: String::new(),
                capacity: Capacity::default(),
                labels: std::collections::BTreeMap::new(),
                allowed_users: None,
                allowed_groups: None,
                allows_all: false,
                senders: None,
                metadata: "{}".to_owned(),
                capabilities: Capabilities::default(),
            }),
        );
        for (replica, node) in [("here", 1), ("gone", 1), ("elsewhere", 2)] {
            let connected = AgentConnected {
                agent: agent.clone(),
                replica: ReplicaName::new(replica).unwrap(),
                since: state.revision(),
                node: NodeId(node),
                token: token.clone(),
                protocol: 3,
                stale_ms: 4_000,
                runtime_id: String::new(),
                boot_id: String::new(),
                boots: Vec::new(),
                address: String::new(),
                registration: None,
                holds: None,
                at: WaiterLocation {
                    node: NodeId(node),
                    start: 1,
                },
                sessions: None,
                command_seed: CommandId::new("seed").unwrap(),
            };
            apply(&mut state, Operation::AgentConnected(connected));
        }
        let connections = &state.agent(&agent).unwrap().connections;
        let epoch = |replica: &str| connections[&ReplicaName::new(replica).unwrap()].epoch;
        let here = epoch("here");
        let found = without_socket(&state, NodeId(1), |_, epoch| epoch == here);
        let gone = (agent.clone(), ReplicaName::new("gone").unwrap(), epoch("gone"));
        assert_eq!(found, BTreeSet::from([gone]));
    }
}
