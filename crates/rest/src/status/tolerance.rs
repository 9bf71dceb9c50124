//! Computes how many machines the cluster can lose, and explains what keeps that number down.
//!
//! The number is the smaller of two: for the quorum, and for the saves of homes. A cluster on one machine tolerates no loss, and
//! that is no problem.

use std::collections::{BTreeMap, BTreeSet};

use regent_node::problems::{Finding, ProblemCode};
use regent_state::record::HomeState;
use regent_state::{Coverage, State, StoreMap};

use super::Monitor;
use super::members::is_healthy;

/// Returns the number of machines that can be destroyed now.
pub(crate) fn failure_tolerance(monitor: &Monitor, state: &State) -> usize {
    let members = monitor.node().status().members;
    let voters = members.iter().filter(|member| member.voter).count();
    let of_quorum = quorum_tolerance(voters, voters_by_machine(monitor).into_values().collect());
    let of_saves = reachable_stores(monitor, state).failure_tolerance();
    of_quorum.min(of_saves.unwrap_or(usize::MAX))
}

/// Returns the number of saved homes that the failure tolerance does not cover, because of their files or their owner's quota.
pub(crate) fn excepted_homes(monitor: &Monitor, state: &State) -> usize {
    let now = monitor.node().cluster_now();
    let homes = state.all_saves().values();
    homes
        .filter(|saves| state.coverage(saves, now) == Coverage::Excepted)
        .count()
}

/// Returns a problem if the homes of some machine would not fit on the others.
pub(super) fn lack_of_room(state: &State) -> Option<Finding> {
    let message = "if a machine is lost, the disks of the other agents may have no room for its homes";
    (!state.has_room_for_loss(0)).then(|| Finding::of_cluster(ProblemCode::NoRoomForLoss, message))
}

/// Returns the number of persistent homes that no failure tolerance covers.
pub(crate) fn unsaved_homes(state: &State) -> usize {
    let persistent = state
        .homes()
        .values()
        .filter(|home| home.state == HomeState::Persistent);
    persistent
        .filter(|home| home.storage.is_none() && home.files.agent().is_some())
        .filter(|home| state.saves_of(home).is_none_or(|saves| !saves.is_enabled()))
        .count()
}

/// Returns a warning if a cluster on several machines would lose its quorum with one of them.
pub(super) fn crowded_machine(monitor: &Monitor) -> Option<Finding> {
    let by_machine = voters_by_machine(monitor);
    let most = *by_machine.values().max()?;
    let voters = monitor
        .node()
        .status()
        .members
        .iter()
        .filter(|member| member.voter)
        .count();
    if by_machine.len() < 2 || most < 2 || most * 2 < voters {
        return None;
    }
    let message = format!("{most} of {voters} voters are on one machine, so its loss stops the cluster");
    Some(Finding::of_cluster(ProblemCode::VotersShareMachine, message))
}

/// Returns the reason why the loss of one machine can destroy saves.
pub(super) fn lack_of_mirrors(monitor: &Monitor, state: &State) -> Option<Finding> {
    let stores = reachable_stores(monitor, state);
    if !stores.can_protect() {
        let machines: BTreeSet<_> = state.stores().map(|(_, store)| &store.machine).collect();
        let could_protect = machines.len() == 1 && voters_by_machine(monitor).len() > 1;
        return could_protect.then(|| {
            Finding::of_cluster(
                ProblemCode::SingleStore,
                "all saves are on one machine, and are lost with it",
            )
        });
    }
    let homes = state
        .all_saves()
        .values()
        .filter(|saves| stores.depends_on_one_machine(saves))
        .count();
    if homes == 0 {
        return None;
    }
    let message = format!(
        "{homes} homes have saves that only one machine can serve. The nodes copy them as soon as a store on another machine has \
         room; they wait ten minutes for one that is offline"
    );
    Some(Finding::of_cluster(ProblemCode::MirrorsMissing, message))
}

fn reachable_stores<'a>(monitor: &Monitor, state: &'a State) -> StoreMap<'a> {
    let mut stores = state.store_map(monitor.node().cluster_now());
    for member in monitor.node().status().members {
        let info = monitor.node_info.of(member.id);
        let has_failed =
            info.is_none_or(|info| info.problems.contains_key(ProblemCode::StoreOffline.spec().name));
        if !member.reachable || has_failed {
            stores.distrust(member.id);
        }
    }
    stores
}

/// Counts the healthy voters of each machine.
fn voters_by_machine(monitor: &Monitor) -> BTreeMap<String, usize> {
    let status = monitor.node().status();
    let mut voters = BTreeMap::new();
    for member in &status.members {
        if member.voter
            && is_healthy(monitor, &status, member)
            && let Some(info) = monitor.node_info.of(member.id)
        {
            *voters.entry(info.machine).or_default() += 1;
        }
    }
    voters
}

/// Returns the number of machines that can fail before the quorum does, if those with most voters fail first.
fn quorum_tolerance(voters: usize, mut by_machine: Vec<usize>) -> usize {
    by_machine.sort_unstable();
    let mut lost = 0;
    while by_machine.pop().is_some() && by_machine.iter().sum::<usize>() > voters / 2 {
        lost += 1;
    }
    lost
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quorum_counts_machines_and_not_nodes() {
        for (voters, by_machine, expected) in [
            (1, vec![1], 0),
            (3, vec![3], 0),
            (3, vec![2, 1], 0),
            (3, vec![1, 1], 0),
            (3, vec![1, 1, 1], 1),
            (5, vec![2, 2, 1], 1),
            (5, vec![1; 5], 2),
        ] {
            assert_eq!(quorum_tolerance(voters, by_machine), expected);
        }
    }
}
