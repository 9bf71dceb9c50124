//! Finds the problems of the quorum and of each member.

use std::collections::BTreeSet;

use regent_node::leader::node_info::NodeInfo;
use regent_node::problems::{Finding, ProblemCode, Readers};
use regent_raft::{Alarm, ClusterStatus, Health, MemberStatus};
use regent_state::State;
use regent_types::NodeId;

use super::Monitor;

/// Free space that suffices on a disk of any size. Smaller disks need a tenth.
const ENOUGH_FREE_BYTES: u64 = 10 << 30;

pub(super) fn find(monitor: &Monitor, state: &State) -> Vec<Finding> {
    let status = monitor.node().status();
    let mut found = Vec::from_iter(of_quorum(&status));
    found.extend(of_this_node(&status, state));
    found.extend(status.alarms.iter().map(of_alarm));
    found.extend(mixed_versions(monitor, &status));
    for member in &status.members {
        found.extend(absence(monitor, state, member));
        found.extend(change_of_membership(state, member, monitor.node().cluster_now()));
    }
    for finding in &mut found {
        finding.readers = Readers::All;
    }

    for member in &status.members {
        if let Some(info) = monitor.node_info.of(member.id) {
            found.extend(low_disk(member.id, &info));
            found.extend(reported(member.id, &info));
        }
    }
    found
}

/// Returns true if a member could commit entries in place of another one.
pub(super) fn is_healthy(monitor: &Monitor, status: &ClusterStatus, member: &MemberStatus) -> bool {
    let disables = |alarm: &Alarm| {
        matches!(alarm, Alarm::HungDisk { .. } | Alarm::Diverged { .. }) && alarm.node() == Some(member.id)
    };
    member.reachable && lag(monitor, member).is_none() && !status.alarms.iter().any(disables)
}

fn of_quorum(status: &ClusterStatus) -> Option<Finding> {
    let voters = status.members.iter().filter(|member| member.voter);
    let reachable = voters.clone().filter(|member| member.reachable).count();
    let voters = voters.count();
    let quorum = voters / 2 + 1;
    if reachable < quorum {
        let message = format!(
            "no quorum: node {} reaches {reachable} of {voters} voters and needs {quorum}, so writes fail",
            status.node
        );
        return Some(Finding::of_cluster(ProblemCode::NoQuorum, message));
    }
    if status.leader.is_none() || matches!(status.health, Health::NoLeader | Health::NoQuorum) {
        let message = format!("node {} has no working leader, so its writes fail", status.node);
        return Some(Finding::of_cluster(ProblemCode::NoLeader, message));
    }
    (voters == 2).then(|| {
        Finding::of_cluster(
            ProblemCode::TwoVoters,
            "with two voters, the loss of either one stops the cluster",
        )
    })
}

fn of_this_node(status: &ClusterStatus, state: &State) -> Option<Finding> {
    let why = match &status.health {
        Health::Diverged => "its state differs from the majority's".to_owned(),
        Health::Failed(why) => why.clone(),
        Health::Starting(what) => format!("it is waiting for {what}"),
        Health::Stopping => "it is stopping".to_owned(),
        Health::Serving if state.cluster_id().is_none() => {
            "the cluster has no admin; start a node with --bootstrap-token-file".to_owned()
        }
        Health::Serving | Health::NoQuorum | Health::NoLeader | Health::HungDisk => return None,
    };
    let id = status.node;
    Some(Finding::new(
        ProblemCode::NodeNotServing,
        id,
        format!("node {id} serves no requests: {why}"),
    ))
}

fn of_alarm(alarm: &Alarm) -> Finding {
    let code = match alarm {
        Alarm::Clock { .. } => ProblemCode::ClockWrong,
        Alarm::DigestSplit { .. } => ProblemCode::StatesDiffer,
        Alarm::Diverged { .. } => ProblemCode::NodeDiverged,
        Alarm::HungDisk { .. } => ProblemCode::DiskHung,
        Alarm::SlowDisk { .. } => ProblemCode::DiskSlow,
        Alarm::SlowNetwork { .. } => ProblemCode::NetworkSlow,
    };
    match alarm.node() {
        Some(node) => Finding::new(code, node, alarm.to_string()),
        None => Finding::of_cluster(code, alarm.to_string()),
    }
}

fn mixed_versions(monitor: &Monitor, status: &ClusterStatus) -> Option<Finding> {
    let infos = status
        .members
        .iter()
        .filter_map(|member| monitor.node_info.of(member.id));
    let versions: BTreeSet<_> = infos.map(|info| info.version).collect();
    if versions.len() < 2 {
        return None;
    }
    let message = format!(
        "the nodes run different versions: {}",
        Vec::from_iter(versions).join(", ")
    );
    Some(Finding::of_cluster(ProblemCode::VersionsDiffer, message))
}

fn absence(monitor: &Monitor, state: &State, member: &MemberStatus) -> Option<Finding> {
    let MemberStatus { id, peer, .. } = member;
    if member.reachable {
        return Some(Finding::new(
            ProblemCode::NodeLagging,
            id,
            format!("node {id} {}", lag(monitor, member)?),
        ));
    }
    let cause = member.connection_error.as_deref().unwrap_or("it does not answer");
    // The agent of a machine announces its shutdown, also for the node beside it.
    let machine = monitor.node_info.last_machine_of(*id);
    let mut leaving = state.agents().values().filter(|agent| agent.is_shutting_down);
    Some(Finding {
        is_announced: machine.is_some() && leaving.any(|agent| agent.capabilities.machine == machine),
        machine: state.member(id).and_then(|member| member.name.clone()),
        ..Finding::new(
            ProblemCode::NodeUnreachable,
            id,
            format!("node {id} at {peer} is unreachable: {cause}"),
        )
    })
}

fn lag(monitor: &Monitor, member: &MemberStatus) -> Option<String> {
    if let missing @ 1.. = monitor.problems.due_index().saturating_sub(member.revision.0) {
        return Some(format!("has not applied {missing} committed entries"));
    }
    monitor
        .node_info
        .of(member.id)
        .is_none()
        .then(|| "has not reported its health".to_owned())
}

fn change_of_membership(state: &State, member: &MemberStatus, now: u64) -> Option<Finding> {
    let id = member.id;
    let record = state.member(&id)?;
    if !record.is_live() {
        return Some(Finding::new(
            ProblemCode::NodeLeaving,
            id,
            format!("node {id} is being removed"),
        ));
    }
    if record.leaves_until.is_some_and(|until| now < until.0) {
        let remaining = state.repositories_to_move(id, now);
        let message = format!(
            "node {id} is being removed: other stores are copying or checking {remaining} of its repositories"
        );
        return Some(Finding::new(ProblemCode::NodeLeaving, id, message));
    }
    if member.voter || !member.reachable {
        return None;
    }
    Some(Finding::new(
        ProblemCode::NodeJoining,
        id,
        format!("node {id} becomes a voter after it has caught up"),
    ))
}

fn low_disk(id: NodeId, info: &NodeInfo) -> Option<Finding> {
    let free = info.disk_free?;
    let total = info.disk_total?;
    if free >= ENOUGH_FREE_BYTES.min(total / 10) {
        return None;
    }
    let message = format!(
        "node {id} has {} MiB free of {} MiB, and stops when the disk is full",
        free >> 20,
        total >> 20
    );
    Some(Finding::new(ProblemCode::DiskLow, id, message))
}

/// Skips the codes of later versions. The nodes that know them show them, and the others show `versions_differ`.
fn reported(id: NodeId, info: &NodeInfo) -> impl Iterator<Item = Finding> {
    ProblemCode::ALL.iter().filter_map(move |code| {
        let message = info.problems.get(code.spec().name)?;
        Some(Finding::new(*code, id, format!("node {id}: {message}")))
    })
}
