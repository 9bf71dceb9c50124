//! Records what the leading connection of an agent reports about its machine.

use std::collections::BTreeSet;

use regent_types::{AgentId, Epoch};
use serde::{Deserialize, Serialize};

use super::find;
use crate::limits::cut;
use crate::outcome::{Applied, Outcome, Rejection};
use crate::policy::Permission;
use crate::record::{Agent, Capacity, Disk, FolderIds, Labels};
use crate::store::tables::EventKind;
use crate::txn::Txn;

/// Arguments of [`Operation::AgentFolders`](crate::Operation::AgentFolders).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names and types say everything")]
pub struct AgentFolders {
    pub agent: AgentId,
    pub epoch: Epoch,
    pub ids: FolderIds,
}

/// Arguments of [`Operation::AgentDescribed`](crate::Operation::AgentDescribed).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names and types of most fields say everything")]
pub struct AgentDescribed {
    pub agent: AgentId,
    pub epoch: Epoch,
    pub labels: Labels,
    /// JSON text.
    pub metadata: String,
}

/// Records the labels and the metadata that the leading connection gives its agent.
pub(crate) fn described(txn: &mut Txn<'_>, op: &AgentDescribed) -> Applied {
    let mut agent = find_led_by(txn, &op.agent, op.epoch)?;
    agent.own_labels.clone_from(&op.labels);
    agent.metadata = op.metadata.as_str().into();
    txn.put_with_reason(EventKind::AgentUpdated, agent, "it has described itself");
    Ok(Outcome::Done)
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
