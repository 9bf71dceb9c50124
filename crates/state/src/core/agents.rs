//! Registers, schedules and deletes agents. `connections` decides which of their replicas leads, and `reports` records what that
//! one says about its machine.

use std::collections::BTreeMap;
use std::sync::Arc;

use regent_types::level::Since;
use regent_types::{AgentId, Epoch, Principal, UserName};
use serde::{Deserialize, Serialize};

use crate::core::{commands, leases, tokens};
use crate::limits::MAX_AGENTS;
use crate::outcome::{Applied, Outcome, Rejection, check_limit};
use crate::policy::Permission;
use crate::reactions;
use crate::record::{
    Agent, Audience, Capabilities, Capacity, Enrolment, FolderIds, Labels, Scheduling, SetByOperator,
    Subject, Usage,
};
use crate::state::State;
use crate::store::tables::EventKind;
use crate::txn::Txn;

pub(crate) mod connections;
pub(crate) mod copies;
pub(crate) mod record;
pub(crate) mod reports;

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

/// Registers an agent or updates its properties. The agent cannot change what an operator has set, because it could
/// attract sessions that are meant for other agents.
pub(crate) fn register(txn: &mut Txn<'_>, op: &RegisterAgent) -> Applied {
    txn.authorize(Permission::RegisterAgent(&op.id))?;
    let by_operator = txn.may(Permission::PinAgentProperties);
    let allowed = allowed_after(txn, op)?;
    let senders = senders_after(txn, op)?;
    let Some(old) = txn.state().agent(&op.id).cloned() else {
        check_room(txn.state(), &op.id)?;
        let new = describe(
            Agent {
                allowed,
                senders,
                ..new_agent(txn, &op.id)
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

/// Rejects a new agent beyond the limit.
pub(crate) fn check_room(state: &State, id: &AgentId) -> Result<(), Rejection> {
    if state.agent(id).is_some() {
        return Ok(());
    }
    check_limit(state.agents().len(), MAX_AGENTS, "agents")
}

/// Gives an agent the labels and the senders of its join token, as an operator would. Call [`check_room`] before.
pub(crate) fn enrol(txn: &mut Txn<'_>, id: &AgentId, enrolment: &Enrolment) {
    let (kind, mut agent) = match find(txn, id) {
        Ok(agent) => (EventKind::AgentUpdated, agent),
        Err(_) => (EventKind::AgentRegistered, new_agent(txn, id)),
    };
    if !enrolment.labels.is_empty() {
        agent.labels.clone_from(&enrolment.labels);
        agent.set_by_operator.labels = true;
    }
    if let Some(senders) = &enrolment.senders {
        agent.senders = Some(Arc::new(senders.clone()));
    }
    txn.put(kind, agent);
}

fn new_agent(txn: &Txn<'_>, id: &AgentId) -> Agent {
    Agent {
        id: id.clone(),
        platform: String::new(),
        region: String::new(),
        capacity: Capacity::default(),
        allocated: Usage::default(),
        labels: Labels::new(),
        set_by_operator: SetByOperator::default(),
        allowed: None,
        senders: None,
        metadata: arcstr::ArcStr::new(),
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
        own_labels: Labels::new(),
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
    if takes(false, op.metadata.is_empty()) && agent.metadata != op.metadata {
        agent.metadata = op.metadata.as_str().into();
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
    if !reactions::agent_lost(txn, agent) {
        return Ok(Outcome::Unfinished);
    }
    leases::end_with_agent(txn, id);
    leases::remove_owner(txn, &Principal::Agent(id.clone()), "its agent was deleted");
    let agent = find(txn, id)?;
    txn.remove::<Agent>(EventKind::AgentDeleted, id, "");
    reactions::agent_deleted(txn, id);
    commands::trim::all_of(txn, id);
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

fn find(txn: &Txn<'_>, id: &AgentId) -> Result<Agent, Rejection> {
    Ok(Agent::clone(txn.state().require(id)?))
}
