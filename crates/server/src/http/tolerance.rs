//! Computes how many machines the cluster can lose, and explains what keeps that number down.
//!
//! The number is the smaller of two: for the quorum, and for the saves of homes. A cluster on one machine tolerates no loss, and
//! that is no finding.

use std::collections::{BTreeMap, BTreeSet};

use regent_state::record::HomeState;
use regent_state::{State, StoreMap};

use crate::app::AppState;

/// Returns the number of machines that can be destroyed now.
pub(super) fn failure_tolerance(app: &AppState, state: &State) -> usize {
    let members = app.node().status().members;
    let voters = members.iter().filter(|member| member.voter).count();
    let of_quorum = quorum_tolerance(voters, voters_by_machine(app).into_values().collect());
    let of_saves = reachable_stores(app, state).failure_tolerance();
    of_quorum.min(of_saves.unwrap_or(usize::MAX))
}

/// Returns the number of persistent homes that no failure tolerance covers.
pub(super) fn unsaved_homes(state: &State) -> usize {
    let persistent = state
        .homes()
        .values()
        .filter(|home| home.state == HomeState::Persistent);
    persistent
        .filter(|home| home.storage.is_none() && home.files.agent().is_some())
        .filter(|home| state.saves_of(home).is_none_or(|saves| !saves.is_enabled()))
        .count()
}

/// Returns the reasons why the loss of one machine can destroy saves.
pub(super) fn findings(app: &AppState, state: &State) -> Vec<String> {
    let mut found = Vec::new();
    let stores = reachable_stores(app, state);
    let machines: BTreeSet<_> = state.stores().map(|(_, store)| &store.machine).collect();
    if stores.can_protect() {
        let homes = state
            .all_saves()
            .values()
            .filter(|saves| stores.depends_on_one_machine(saves));
        if let homes @ 1.. = homes.count() {
            found.push(format!(
                "{homes} homes have saves that only one machine can serve. The nodes copy them as soon as a store on another \
                 machine has room; they wait ten minutes for one that is offline. Switch off no machine until then"
            ));
        }
    } else if machines.len() == 1 && voters_by_machine(app).len() > 1 {
        found.push(
            "all saves are on one machine, and are lost with it: give a node on another machine a --home-store, or use a bucket"
                .to_owned(),
        );
    }

    let now = app.node().cluster_now();
    for member in state.members().values().filter(|member| member.is_live()) {
        if member.optional.leaves_until.is_some_and(|until| now < until.0) {
            let remaining = state.repositories_to_move(member.id, now);
            found.push(format!("node {} is being removed: other stores are copying or checking {remaining} of its repositories; `regent cluster remove` must keep running", member.id));
        }
    }
    found
}

fn reachable_stores<'a>(app: &AppState, state: &'a State) -> StoreMap<'a> {
    let mut stores = state.store_map(app.node().cluster_now());
    for member in app
        .node()
        .status()
        .members
        .iter()
        .filter(|member| !member.reachable)
    {
        stores.distrust(member.id);
    }
    stores
}

/// Counts the reachable voters of each machine.
fn voters_by_machine(app: &AppState) -> BTreeMap<String, usize> {
    let mut voters = BTreeMap::new();
    for member in app.node().status().members {
        if member.voter
            && member.reachable
            && let Some(info) = app.node_info().of(member.id)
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
