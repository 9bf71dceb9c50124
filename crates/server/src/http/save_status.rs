//! Describes saves and moves, for the owners of homes and for drains.

use regent_state::record::{self, Agent, MovePhase, Saves};
use regent_state::{SavedHome, State, WAITS_FOR_STORES};
use regent_types::Memory;
use regent_types::agent::DrainStatus;
use regent_types::home::{HomeSaves, Snapshot};

use crate::status::saves::{inexact, name};

/// Homes that are named in one list.
const MAX_NAMED: usize = 10;

/// Events pass no state, because they must be equal on every node.
pub(super) fn view(saves: &Saves, state: Option<&State>) -> HomeSaves {
    let snapshots = saves.history.snapshots.iter().map(|one| snapshot(one, state));
    HomeSaves {
        saved_at: saves.restore_point().map(|save| save.at.into()),
        snapshots: snapshots.collect(),
        transfer: transfer(saves),
        saving: saves.is_requested(),
        save_lost: saves.requests.is_lost,
        save_error: if saves.is_requested() {
            saves.jobs.errors.get(&saves.writer)
        } else {
            saves.obstacle()
        }
        .cloned(),
    }
}

pub(super) fn snapshot(snapshot: &record::Snapshot, state: Option<&State>) -> Snapshot {
    Snapshot {
        name: snapshot.name.clone(),
        created_at: snapshot.save.at.into(),
        bytes: snapshot.save.bytes,
        exact: snapshot.save.is_exact,
        partial: snapshot.save.is_partial,
        at_risk: state.is_some_and(|state| !state.is_intact(&snapshot.save)),
    }
}

/// Returns the current step of a requested save, a revert or a move.
fn transfer(saves: &Saves) -> Option<String> {
    let is_saving = saves.is_requested() || saves.requests.revert_to.is_some();
    let restores = match &saves.transfer.phase {
        MovePhase::Restoring { target, .. } if !is_saving => Some(target),
        MovePhase::Idle | MovePhase::Restoring { .. } | MovePhase::Restored(_) => None,
    };
    let (verb, agent) = match restores {
        Some(target) => ("restoring", &target.agent),
        None if is_saving || saves.target().is_some() => ("saving", &saves.writer),
        None => return None,
    };
    let total = restores
        .and(saves.history.latest.as_ref())
        .map(|save| format!(" of {}", Memory::rounded(save.bytes)));
    let progress = saves
        .jobs
        .progress
        .as_ref()
        .filter(|(reporter, bytes)| reporter == agent && *bytes > 0);
    let progress =
        progress.map(|(_, bytes)| format!(": {}{}", Memory::rounded(*bytes), total.unwrap_or_default()));
    Some(format!(
        "{verb} the home on agent {agent}{}",
        progress.unwrap_or_default()
    ))
}

/// Returns what the owner of a live session should know about its files.
pub(super) fn note(state: &State, saves: &Saves) -> Option<String> {
    if state.is_waiting_for_stores(saves.id) {
        return Some(WAITS_FOR_STORES.to_owned());
    }
    let writer = &saves.writer;
    let is_offline = !saves.is_final() && state.agent(writer).is_some_and(|agent| !agent.is_online());
    let transfer = transfer(saves).map(|step| {
        if is_offline {
            format!("its files are on agent {writer}, which is offline")
        } else {
            step
        }
    });
    saves
        .obstacle()
        .cloned()
        .or(transfer)
        .or_else(|| saves.lateness())
        .or_else(|| state.failed_rescue(saves))
        .or_else(|| inexact(saves))
}

pub(super) fn drain(state: &State, agent: &Agent) -> DrainStatus {
    let homes: Vec<_> = state.homes_to_drain(&agent.id).collect();
    let describe = |home: &SavedHome| {
        let why = home
            .saves
            .jobs
            .errors
            .get(&agent.id)
            .cloned()
            .or_else(|| note(state, &home.saves))
            // The only possible target may fail to remove the copy of an earlier attempt.
            .or_else(|| home.saves.jobs.errors.values().next().cloned())?;
        Some(format!("{}: {why}", name(&home.record)))
    };
    DrainStatus {
        complete: agent.allocated.live() == 0 && homes.is_empty(),
        homes: homes.len(),
        unsaved_homes: state.unsaved_homes(&agent.id),
        details: homes.iter().filter_map(describe).take(MAX_NAMED).collect(),
    }
}
