//! Connections and leadership of agents.
//!
//! Each replica of an agent has at most one connection. Its epoch is the revision at which it was accepted. A newer
//! connection supersedes the older one, whose reports are then ignored. The holder of the lease `agent/{id}` leads:
//! only the leading connection receives commands, and only its reports count.

use regent_faults::Fault;
use regent_types::frame::CUSTOM_RUNTIME;
use regent_types::{
    AgentId, CommandId, Epoch, FencingToken, LeaseName, NodeId, ReplicaName, Revision, TokenId,
};
use serde::{Deserialize, Serialize};

use super::{RegisterAgent, copies, describe, find};
use crate::core::commands::execution;
use crate::core::leases::{self, queue};
use crate::core::tokens;
use crate::outcome::{Applied, Outcome, Rejection};
use crate::policy::{self, Permission};
use crate::reactions;
use crate::record::{Agent, Connection, Lease, RenewedBy, WaiterLocation};
use crate::store::tables::EventKind;
use crate::txn::Txn;

/// Maximum number of replicas of one agent. Each event of the agent lists them all.
const MAX_REPLICAS: usize = 64;

/// Arguments of [`Operation::AgentConnected`](crate::Operation::AgentConnected).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names and types of most fields say everything")]
pub struct AgentConnected {
    pub agent: AgentId,
    pub replica: ReplicaName,
    /// Revision that the node had applied when the connection was opened. Rejected if a newer connection of the replica
    /// was accepted since: a proposal can be delayed while the agent connects to another node.
    pub since: Revision,
    /// Node that serves the connection.
    pub node: NodeId,
    /// API token with which the agent authenticated. Rejected if it was revoked since.
    pub token: TokenId,
    /// Version of the agent protocol; 2 for agents of `StreamSpace`.
    pub protocol: u32,
    /// Heartbeat timeout in milliseconds; also the TTL of the lease `agent/{id}` that a gateway holds.
    pub stale_ms: u64,
    /// Identifies the engine that runs the agent's sessions. Empty if unknown.
    pub runtime_id: String,
    /// See [`Agent::boot_id`].
    pub boot_id: String,
    /// Boot ids under which its data folder was used, the current one first. Empty if its sessions run on other machines.
    pub boots: Vec<String>,
    /// See [`Connection::address`].
    pub address: String,
    /// Properties of the process. They replace those of the agent if the connection leads.
    pub registration: Option<Box<RegisterAgent>>,
    /// Token of the lease `agent/{id}` that the replica believes to hold.
    pub holds: Option<FencingToken>,
    /// Process through which the replica waits for the lease from now on.
    pub at: WaiterLocation,
    /// All sessions that the agent has. `None` if it does not report them.
    pub sessions: Option<reactions::Inventory>,
    /// Prefix for the ids of the commands that reconciliation creates: `{seed}-{n}`.
    pub command_seed: CommandId,
}

/// Arguments of [`Operation::Resign`](crate::Operation::Resign).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names and types say everything")]
pub struct Resign {
    pub agent: AgentId,
    pub epoch: Epoch,
}

/// Accepts a connection. One without a replica name leads immediately. A replica leads if it holds the lease
/// `agent/{id}`. Sessions of a leading connection are reconciled.
pub(crate) fn connected(txn: &mut Txn<'_>, op: &AgentConnected) -> Applied {
    txn.authorize(Permission::ActAsCluster)?;
    let mut agent = find(txn, &op.agent)?;
    check_newest(&agent, op)?;
    check_token(txn, op)?;
    copies::admit(txn, &mut agent, op)?;
    // The connection could not lead, and standbys would notice that only one after another.
    leases::check_not_frozen(txn)?;
    check_replica_naming(txn, &agent, op)?;
    if agent.connections.len() >= MAX_REPLICAS && !agent.connections.contains_key(&op.replica) {
        return Err(Rejection::WrongState(format!(
            "agent {} has {MAX_REPLICAS} replicas, which is the maximum",
            op.agent
        )));
    }
    let runtime_changed = !agent.runtime_id.is_empty() && op.runtime_id != agent.runtime_id;
    if runtime_changed && let Some(why) = runtime_conflict(txn, &agent, op) {
        // The instruction comes first, because the reason in a close frame is truncated.
        return Err(Rejection::WrongState(format!(
            "the runtime differs from the agent's: stop its sessions and replicas first, or delete it by force; \
             {why} on {:?}, this is {:?}",
            agent.runtime_id, op.runtime_id
        )));
    }
    agent.runtime_id.clone_from(&op.runtime_id);

    let epoch = Epoch(txn.revision().0);
    let connection = Connection {
        node: op.node,
        epoch,
        protocol: op.protocol,
        connected_at: txn.now(),
        stale_ms: op.stale_ms,
        token: op.token.clone(),
        address: op.address.clone(),
        boot: op.boots.first().cloned(),
    };
    let was_online = agent.is_online();
    agent.is_lost = false;
    agent.protocol = op.protocol;
    let superseded = agent.connections.insert(op.replica.clone(), connection).is_some();
    let lease_name = LeaseName::of_agent(&op.agent);
    let by_gateway = op.replica.as_str().is_empty() && can_take_lease(txn, &lease_name, &op.replica);
    let token = if by_gateway {
        Some(FencingToken(txn.revision().0))
    } else {
        token_of_replica(txn, &lease_name, &op.replica).filter(|token| op.holds == Some(*token))
    };
    let is_other_boot = token.is_some() && agent.boot_id != op.boot_id;
    if let Some(token) = token {
        if let Some(registration) = &op.registration {
            let by_operator = false;
            agent = if op.runtime_id == CUSTOM_RUNTIME && !runtime_changed {
                let completed = with_registered(&agent, registration);
                describe(agent, &completed, by_operator)
            } else {
                describe(agent, registration, by_operator)
            };
        }
        agent.boot_id.clone_from(&op.boot_id);
        agent.is_silent = false;
        agent.is_shutting_down = false;
        agent.leader = Some((op.replica.clone(), token));
        agent.offline_reason.clear();
    }
    let led = agent
        .leader
        .as_ref()
        .is_some_and(|(replica, _)| *replica == op.replica);
    let lost_leadership = token.is_none() && superseded && led;
    if lost_leadership {
        agent.leader = None;
    }
    let kind = if was_online {
        EventKind::AgentConnected
    } else {
        EventKind::AgentOnline
    };
    let agent = txn.put(kind, agent);
    if by_gateway {
        if txn.state().lease(&lease_name).is_some() {
            txn.remove::<Lease>(
                EventKind::LeaseReleased,
                &lease_name,
                "superseded by a newer connection",
            );
        }
        leases::grant_to_connection(txn, &agent, &op.replica);
    } else {
        queue::connection_replaced(txn, &lease_name, &op.replica, epoch, op.at);
    }
    if token.is_some() {
        reactions::agent_returned(txn, &op.agent);
    }
    if is_other_boot && !regent_faults::seeded(Fault::NotFoundTrusted) {
        // A restarted machine cannot be told from a copy of one that still runs. A new data folder knows no earlier program.
        reactions::host_lease_revoked(
            txn,
            &op.agent,
            &format!(
                "agent {} has a restarted machine or another data folder",
                op.agent
            ),
        );
    } else if runtime_changed {
        // The new runtime cannot stop, and does not report, a program that the old one still runs.
        reactions::host_lease_revoked(
            txn,
            &op.agent,
            &format!("the runtime of agent {} has changed", op.agent),
        );
    }
    if token.is_some() {
        reactions::agent_leads(txn, &op.agent, op.sessions.as_ref(), &op.command_seed);
    } else if lost_leadership {
        reactions::agent_has_no_leader(txn, &op.agent);
    }
    tokens::retire_former(txn, &op.agent, &op.token);
    Ok(Outcome::Connected { epoch, token })
}

/// Completes the registration in the `hello` of a client library, which does not know what the program has registered before.
fn with_registered(agent: &Agent, registration: &RegisterAgent) -> RegisterAgent {
    let mut completed = registration.clone();
    if !agent.platform.is_empty() && ["", CUSTOM_RUNTIME].contains(&completed.platform.as_str()) {
        completed.platform.clone_from(&agent.platform);
    }
    if completed.region.is_empty() {
        completed.region.clone_from(&agent.region);
    }
    if completed.labels.is_empty() {
        completed.labels.clone_from(&agent.labels);
    }
    if completed.metadata.is_empty() {
        completed.metadata = agent.metadata.to_string();
    }
    completed.capacity = completed.capacity.or(agent.capacity);
    completed
}

/// Rejects a connection if a newer one of the same replica was accepted since its socket was opened, even if that one
/// has closed.
///
/// A proposal can be delayed by the network or by a stalled node while the agent connects to another node. The late
/// connection would supersede the newer one, and sessions started since would be missing from its report.
///
/// Epochs of closed connections are not kept per replica. So a short connection of another replica, or a repeated
/// proposal, can cause a false rejection. The agent then connects again.
fn check_newest(agent: &Agent, op: &AgentConnected) -> Result<(), Rejection> {
    let current = agent.connections.get(&op.replica).map(|current| current.epoch);
    if current.unwrap_or(agent.newest_ended).0 > op.since.0 {
        return Err(Rejection::Superseded);
    }
    Ok(())
}

/// Rejects a mix of connections with and without a replica name. Replicas elect their leader, while of connections
/// without a name the newest leads. Both at once would mean two leaders.
fn check_replica_naming(txn: &Txn<'_>, agent: &Agent, op: &AgentConnected) -> Result<(), Rejection> {
    let named = !op.replica.as_str().is_empty();
    let other = agent
        .connections
        .keys()
        .find(|replica| replica.as_str().is_empty() == named);
    match other {
        Some(replica) if named => Err(Rejection::WrongState(format!(
            "agent {} is connected without a replica name, on node {}; stop that process before you start replicas",
            agent.id, agent.connections[replica].node
        ))),
        Some(replica) => Err(Rejection::WrongState(format!(
            "agent {} is connected as replica {replica:?}; give this process a replica name too",
            agent.id
        ))),
        None => match txn.state().lease(&LeaseName::of_agent(&agent.id)) {
            Some(lease) if !named && let RenewedBy::Replica(replica) = &lease.renewed_by => {
                Err(Rejection::WrongState(format!(
                    "replica {replica:?} was leading agent {} and may still act; its lease expires within {} ms",
                    agent.id, lease.ttl_ms
                )))
            }
            Some(lease) if !named && lease.renewed_by == RenewedBy::Revoked => {
                Err(Rejection::WrongState(format!(
                    "a replica was leading agent {} and may still act; its revoked lease expires within {} ms",
                    agent.id, lease.ttl_ms
                )))
            }
            Some(_) | None => Ok(()),
        },
    }
}

/// Returns the token under which this replica holds the lease.
fn token_of_replica(txn: &Txn<'_>, name: &LeaseName, replica: &ReplicaName) -> Option<FencingToken> {
    let lease = txn.state().lease(name)?;
    matches!(&lease.renewed_by, RenewedBy::Replica(holder) if holder == replica).then_some(lease.token)
}

fn check_token(txn: &Txn<'_>, op: &AgentConnected) -> Result<(), Rejection> {
    let identity = txn.state().identity(&op.token, txn.now().0);
    let identity = identity.ok_or(Rejection::Unauthenticated)?;
    policy::authorize(txn.state(), &identity, Permission::ConnectAgent(&op.agent))
}

/// Returns true if `agent/{id}` is free, or held for an earlier connection of this replica.
fn can_take_lease(txn: &Txn<'_>, name: &LeaseName, replica: &ReplicaName) -> bool {
    match txn.state().lease(name) {
        None => true,
        Some(lease) => matches!(&lease.renewed_by, RenewedBy::Gateway(held, _) if held == replica),
    }
}

/// Returns why the agent cannot change its runtime: a session may be running on the old one, or another replica uses it
/// and would start every session a second time.
fn runtime_conflict(txn: &Txn<'_>, agent: &Agent, op: &AgentConnected) -> Option<String> {
    if let Some(session) = reactions::running_session(txn.state(), &op.agent) {
        return Some(format!("session {session} runs"));
    }
    let other = agent.connections.keys().find(|replica| **replica != op.replica)?;
    Some(format!("replica {other} is"))
}

/// Closes a connection. Stale if it was superseded.
pub(crate) fn disconnected(
    txn: &mut Txn<'_>,
    agent: &AgentId,
    replica: &ReplicaName,
    epoch: Epoch,
    reason: &str,
) -> Applied {
    txn.authorize(Permission::ActAsCluster)?;
    if drop_connection(txn, agent, replica, epoch, EventKind::LeaseReleased, reason) {
        Ok(Outcome::Done)
    } else {
        Ok(Outcome::Stale)
    }
}

/// Closes a connection unless it was superseded, and removes its candidate from the lease queue. Releases the lease if
/// a gateway holds it for the connection; a replica keeps its lease, because it may reconnect. `lease_ends` is the kind
/// of the lease event. Returns true if the connection was current.
pub(crate) fn drop_connection(
    txn: &mut Txn<'_>,
    id: &AgentId,
    replica: &ReplicaName,
    epoch: Epoch,
    lease_ends: EventKind,
    reason: &str,
) -> bool {
    let lease_name = LeaseName::of_agent(id);
    let holds = txn
        .state()
        .lease(&lease_name)
        .is_some_and(|lease| lease.renewed_by == RenewedBy::Gateway(replica.clone(), epoch));
    queue::connection_closed(txn, &lease_name, replica, epoch);
    let current = txn.state().agent(id).filter(|agent| {
        agent
            .connections
            .get(replica)
            .is_some_and(|connection| connection.epoch == epoch)
    });
    let Some(mut agent) = current.map(|agent| Agent::clone(agent)) else {
        if holds {
            txn.remove::<Lease>(lease_ends, &lease_name, reason);
        }
        return false;
    };
    agent.connections.remove(replica);
    agent.newest_ended = agent.newest_ended.max(epoch);
    let led = agent
        .leader
        .as_ref()
        .is_some_and(|(leading, _)| leading == replica);
    if led {
        agent.leader = None;
    }
    let offline = !agent.is_online();
    if offline {
        reason.clone_into(&mut agent.offline_reason);
        agent.offline_since = txn.now();
    }
    let kind = if offline {
        EventKind::AgentOffline
    } else {
        EventKind::AgentDisconnected
    };
    txn.put(kind, agent);
    if holds {
        txn.remove::<Lease>(lease_ends, &lease_name, reason);
    }
    if led || offline {
        reactions::agent_has_no_leader(txn, id);
    }
    true
}

/// Releases the lease of a replica that stops in order. It has reported each command that it has started.
pub(crate) fn resign(txn: &mut Txn<'_>, op: &Resign) -> Applied {
    txn.authorize(Permission::ActAsCluster)?;
    let agent = txn.state().require_led_by(&op.agent, op.epoch)?;
    let Some((_, token)) = agent.leader else {
        return Err(Rejection::Superseded);
    };
    execution::refund_unstarted(txn, &op.agent);
    leases::release(txn, &LeaseName::of_agent(&op.agent), token)
}

/// Handles the release of `agent/{id}` by the leading replica. The agent has no leader until the next replica takes
/// over.
pub(crate) fn leader_released(txn: &mut Txn<'_>, id: &AgentId) {
    let Some(mut agent) = txn.state().agent(id).map(|agent| Agent::clone(agent)) else {
        return;
    };
    if agent.leader.take().is_some() {
        txn.put(EventKind::AgentUpdated, agent);
        reactions::agent_has_no_leader(txn, id);
    }
}
