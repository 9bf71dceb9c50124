//! Registration, connections and leadership of agents.
//!
//! Each replica of an agent has at most one connection. Its epoch is the revision at which it was accepted. A newer
//! connection supersedes the older one, whose reports are then ignored. The holder of the lease `agent/{id}` leads:
//! only the leading connection receives commands, and only its reports count.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use regent_faults::Fault;
use regent_types::level::Since;
use regent_types::{
    AgentId, CommandId, Epoch, FencingToken, LeaseName, NodeId, Principal, ReplicaName, Revision, TokenId,
    UserName,
};
use serde::{Deserialize, Serialize};

use crate::leases::{self, queue};
use crate::limits::{MAX_AGENTS, cut};
use crate::outcome::{Applied, Outcome, Rejection, check_limit};
use crate::policy::{self, Permission};
use crate::record::{
    Agent, Audience, Capabilities, Capacity, Connection, Disk, FolderIds, Labels, Lease, RenewedBy,
    Scheduling, SetByOperator, Subject, Usage, WaiterLocation,
};
use crate::store::tables::EventKind;
use crate::txn::Txn;
use crate::{reactions, tokens};

pub(crate) mod copies;
pub(crate) mod record;

/// Maximum number of replicas of one agent. Each event of the agent lists them all.
const MAX_REPLICAS: usize = 64;

/// Arguments of [`Operation::RegisterAgent`](crate::Operation::RegisterAgent).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names and types of most fields say everything")]
pub struct RegisterAgent {
    pub id: AgentId,
    pub platform: String,
    pub region: String,
    pub capacity: Capacity,
    pub labels: Labels,
    /// Replaces the users in [`Agent::allowed`].
    pub allowed_users: Option<Vec<UserName>>,
    /// Replaces the groups in [`Agent::allowed`].
    pub allowed_groups: Option<Vec<String>>,
    /// Replaces [`Agent::senders`].
    pub senders: Option<Audience>,
    /// JSON text.
    pub metadata: String,
    pub capabilities: Capabilities,
    /// Ends the reservation of the agent. Empty lists do not.
    #[serde(with = "Since::<3>")]
    pub allows_all: bool,
}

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

/// Arguments of [`Operation::AgentFolders`](crate::Operation::AgentFolders).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names and types say everything")]
pub struct AgentFolders {
    pub agent: AgentId,
    pub epoch: Epoch,
    pub ids: FolderIds,
}

/// Registers an agent or updates its properties. The agent cannot change what an operator has set, because it could
/// attract sessions that are meant for other agents.
pub(crate) fn register(txn: &mut Txn<'_>, op: &RegisterAgent) -> Applied {
    txn.authorize(Permission::RegisterAgent(&op.id))?;
    let by_operator = txn.may(Permission::PinAgentProperties);
    let allowed = allowed_after(txn, op)?;
    let senders = senders_after(txn, op)?;
    let Some(old) = txn.state().agent(&op.id).cloned() else {
        check_limit(txn.state().agents().len(), MAX_AGENTS, "agents")?;
        let new = describe(
            Agent {
                allowed,
                senders,
                ..new_agent(txn, op)
            },
            op,
            by_operator,
        );
        return Ok(Outcome::upserted(txn.put(EventKind::AgentRegistered, new), true));
    };
    // The caller may be a standby, a copy of the machine, or a thief of the token.
    let is_copy = old
        .copies
        .iter()
        .any(|copy| Some(&copy.boot) == op.capabilities.machine.as_ref());
    if !by_operator && (old.leading().is_some() || is_copy) {
        return Ok(old.into());
    }
    let mut agent = describe(
        Agent {
            allowed,
            senders,
            ..Agent::clone(&old)
        },
        op,
        by_operator,
    );
    let is_new_process = !by_operator || op.capabilities != Capabilities::default();
    if is_new_process {
        // `is_shutting_down` stays: an agent registers before it connects, and its sessions must not move in between.
        agent.problem = None;
        agent.is_low_on_disk = false;
    }
    if agent == *old {
        return Ok(old.into());
    }
    Ok(txn.put(EventKind::AgentUpdated, agent).into())
}

/// Returns the users and groups that an agent is reserved for after a registration.
fn allowed_after(txn: &Txn<'_>, op: &RegisterAgent) -> Result<Option<Arc<Audience>>, Rejection> {
    let old = txn.state().agent(&op.id).and_then(|agent| agent.allowed.clone());
    if op.allowed_users.is_none() && op.allowed_groups.is_none() && !op.allows_all {
        return Ok(old);
    }
    txn.authorize(Permission::PinAgentProperties)?;
    if op.allows_all {
        return Ok(None);
    }
    let mut allowed = old.as_deref().cloned().unwrap_or_default();
    if let Some(users) = &op.allowed_users {
        allowed.users = Audience::new(users.clone(), [])
            .with_ids(txn.state(), old.as_deref())
            .users;
    }
    if let Some(groups) = &op.allowed_groups {
        allowed.groups = groups.iter().cloned().collect();
    }
    allowed.check("allowedUsers", "allowedGroups")?;
    Ok(Some(Arc::new(allowed)))
}

/// Returns the senders of an agent after a registration.
fn senders_after(txn: &Txn<'_>, op: &RegisterAgent) -> Result<Option<Arc<Audience>>, Rejection> {
    let old = txn.state().agent(&op.id).and_then(|agent| agent.senders.clone());
    let Some(senders) = op.senders.clone() else {
        return Ok(old);
    };
    txn.authorize(Permission::PinAgentProperties)?;
    senders.check("senders.users", "senders.groups")?;
    Ok(senders
        .with_ids(txn.state(), old.as_deref())
        .non_empty()
        .map(Arc::new))
}

fn new_agent(txn: &Txn<'_>, op: &RegisterAgent) -> Agent {
    Agent {
        id: op.id.clone(),
        platform: String::new(),
        region: String::new(),
        capacity: Capacity::default(),
        allocated: Usage::default(),
        labels: Labels::new(),
        set_by_operator: SetByOperator::default(),
        allowed: None,
        senders: None,
        metadata: String::new(),
        scheduling: Scheduling::Eligible,
        connections: BTreeMap::new(),
        leader: None,
        // Connections of an earlier agent with the same id must not count.
        newest_ended: Epoch(txn.revision().0),
        runtime_id: String::new(),
        protocol: 0,
        boot_id: String::new(),
        admitted_boot: None,
        copies: Vec::new(),
        offline_reason: "has never connected".to_owned(),
        offline_since: txn.now(),
        is_lost: true,
        is_silent: false,
        created_at: txn.now(),
        updated_at: txn.now(),
        changed: txn.revision(),
        capabilities: Capabilities::default(),
        problem: None,
        is_low_on_disk: false,
        disk: None,
        missing: None,
        is_shutting_down: false,
        folder_ids: FolderIds::new(),
    }
}

/// Returns the agent with the properties of a registration, which comes from an operator or from the agent itself.
fn describe(mut agent: Agent, op: &RegisterAgent, by_operator: bool) -> Agent {
    let set = &mut agent.set_by_operator;
    if by_operator {
        set.platform |= !op.platform.is_empty();
        set.region |= !op.region.is_empty();
        set.labels |= !op.labels.is_empty();
        set.capacity = op.capacity.or(set.capacity);
        agent.capacity = op.capacity.or(agent.capacity);
    } else {
        agent.capacity = op.capacity.at_most(set.capacity);
    }
    // For an operator an empty value means "unchanged"; an agent reports all of its properties.
    let takes = |is_set: bool, is_empty: bool| if by_operator { !is_empty } else { !is_set };
    if takes(set.platform, op.platform.is_empty()) {
        agent.platform.clone_from(&op.platform);
    }
    if takes(set.region, op.region.is_empty()) {
        agent.region.clone_from(&op.region);
    }
    if takes(set.labels, op.labels.is_empty()) {
        agent.labels.clone_from(&op.labels);
    }
    if takes(false, op.metadata.is_empty()) {
        agent.metadata.clone_from(&op.metadata);
    }
    if takes(false, op.capabilities == Capabilities::default()) {
        agent.capabilities.clone_from(&op.capabilities);
    }
    agent
}

/// Deletes an agent with its connections and tokens. With `force`, its live sessions move or become lost.
pub(crate) fn delete(txn: &mut Txn<'_>, id: &AgentId, force: bool) -> Applied {
    txn.authorize(Permission::DeleteAgent)?;
    let agent = find(txn, id)?;
    reactions::check_agent_deletion(txn.state(), &agent, force)?;
    reactions::agent_lost(txn, agent);
    leases::end_with_agent(txn, id);
    leases::remove_owner(txn, &Principal::Agent(id.clone()), "its agent was deleted");
    let agent = find(txn, id)?;
    txn.remove::<Agent>(EventKind::AgentDeleted, id, "");
    reactions::agent_deleted(txn, id);
    tokens::revoke_all(txn, &Subject::Agent(id.clone()), |_| true);
    Ok(Arc::new(agent).into())
}

/// Cordons, uncordons or drains an agent. Only this operation changes the scheduling of an agent.
pub(crate) fn set_scheduling(
    txn: &mut Txn<'_>,
    id: &AgentId,
    scheduling: Scheduling,
    deadline_ms: Option<u64>,
) -> Applied {
    txn.authorize(Permission::ScheduleAgent)?;
    let mut agent = find(txn, id)?;
    if matches!(scheduling, Scheduling::Draining { .. }) && deadline_ms.is_some() {
        reactions::check_drain_deadline(txn.state(), id)?;
    }
    agent.scheduling = match scheduling {
        Scheduling::Draining { .. } => Scheduling::Draining {
            deadline: deadline_ms.map(|ms| txn.now().after(ms)),
        },
        Scheduling::Eligible | Scheduling::Cordoned => scheduling,
    };
    let agent = txn.put(EventKind::AgentScheduling, agent);
    reactions::agent_scheduling_changed(txn, &agent);
    Ok(agent.into())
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
            agent = describe(agent, registration, by_operator);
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

/// Updates the capacity that the leading connection reports. It cannot exceed the operator's limit.
pub(crate) fn capacity(txn: &mut Txn<'_>, id: &AgentId, epoch: Epoch, capacity: Capacity) -> Applied {
    let mut agent = find_led_by(txn, id, epoch)?;
    let capacity = capacity.at_most(agent.set_by_operator.capacity);
    if agent.capacity != capacity {
        agent.capacity = capacity;
        txn.put(EventKind::AgentUpdated, agent);
    }
    Ok(Outcome::Done)
}

/// Records whether the leading connection has missed a heartbeat.
pub(crate) fn silent(txn: &mut Txn<'_>, id: &AgentId, epoch: Epoch, is_silent: bool) -> Applied {
    let agent = find_led_by(txn, id, epoch)?;
    let reason = if is_silent {
        "it has missed a heartbeat"
    } else {
        "it responds again"
    };
    txn.put_with_reason(EventKind::AgentUpdated, Agent { is_silent, ..agent }, reason);
    Ok(Outcome::Done)
}

/// Records the result of the agent's check of its machine.
pub(crate) fn health(
    txn: &mut Txn<'_>,
    id: &AgentId,
    epoch: Epoch,
    problem: Option<&str>,
    is_low_on_disk: bool,
    missing: Option<&BTreeSet<String>>,
) -> Applied {
    let mut agent = find_led_by(txn, id, epoch)?;
    let reason = match problem {
        Some(_) => "it cannot start sessions",
        None if agent.problem.is_some() => "it can start sessions again",
        None => "it has checked the software that templates require",
    };
    agent.problem = problem.map(|problem| cut(problem.to_owned()));
    agent.is_low_on_disk = is_low_on_disk;
    agent.missing = missing.cloned();
    txn.put_with_reason(EventKind::AgentUpdated, agent, reason);
    Ok(Outcome::Done)
}

/// Records the space on the disk of an agent.
pub(crate) fn disk(txn: &mut Txn<'_>, id: &AgentId, epoch: Epoch, disk: Disk) -> Applied {
    let mut agent = find_led_by(txn, id, epoch)?;
    agent.disk = Some(disk);
    txn.put_without_event(agent);
    Ok(Outcome::Done)
}

/// Records the ids of the shared folders of an agent.
pub(crate) fn folders(txn: &mut Txn<'_>, op: &AgentFolders) -> Applied {
    let mut agent = find_led_by(txn, &op.agent, op.epoch)?;
    agent.folder_ids.clone_from(&op.ids);
    txn.put_with_reason(
        EventKind::AgentUpdated,
        agent,
        "it has read the ids of its shared folders",
    );
    Ok(Outcome::Done)
}

/// Lets the sessions of an agent wait for the reboot of its machine. Its next leading connection ends that.
pub(crate) fn shutting_down(txn: &mut Txn<'_>, id: &AgentId, epoch: Epoch) -> Applied {
    let mut agent = find_led_by(txn, id, epoch)?;
    agent.is_shutting_down = true;
    txn.put_with_reason(EventKind::AgentUpdated, agent, "its machine is shutting down");
    Ok(Outcome::Done)
}

/// Returns an agent for a report of its gateway, unless another connection leads it.
fn find_led_by(txn: &Txn<'_>, id: &AgentId, epoch: Epoch) -> Result<Agent, Rejection> {
    txn.authorize(Permission::ActAsCluster)?;
    let agent = find(txn, id)?;
    txn.state().require_led_by(id, epoch)?;
    Ok(agent)
}

fn find(txn: &Txn<'_>, id: &AgentId) -> Result<Agent, Rejection> {
    Ok(Agent::clone(txn.state().require(id)?))
}
