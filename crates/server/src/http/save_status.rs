//! Describes saves, moves and stores: for the owners of homes, for drains, for `GET /cluster` and for metrics.

use std::collections::BTreeSet;

use regent_state::record::{self, Agent, Folder, Home, MovePhase, Saves};
use regent_state::{SavedHome, State, WAITS_FOR_STORES};
use regent_types::agent::DrainStatus;
use regent_types::home::{HomeSaves, Snapshot};
use regent_types::{Memory, Time};

/// Homes that are named in one list.
const MAX_NAMED: usize = 10;
/// Age in milliseconds from which the last exact save is a problem, for a home that would go back to it.
const LONG_INEXACT_MS: u64 = 3_600_000;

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

fn inexact(saves: &Saves) -> Option<String> {
    let latest = saves.history.latest.as_ref()?.at;
    let exact = saves.restore_point()?.at;
    (latest > exact.plus(LONG_INEXACT_MS)).then(|| {
        format!(
            "its files have changed during each save since {}",
            Time::from(exact)
        )
    })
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
        complete: agent.allocated.sessions == 0 && homes.is_empty(),
        homes: homes.len(),
        unsaved_homes: state.unsaved_homes(&agent.id),
        details: homes.iter().filter_map(describe).take(MAX_NAMED).collect(),
    }
}

/// Returns the problems of stores and homes, for operators.
pub(super) fn findings(state: &State) -> Vec<String> {
    let mut found = Vec::new();
    for (id, place) in state.awaited_stores() {
        let advice = match state.stores().find(|(_, store)| store.id == *id) {
            Some((node, _)) => {
                format!("node {node} is reading it. To do without the manifests that it cannot read")
            }
            None => "start a node with it as --home-store. If it is lost".to_owned(),
        };
        found.push(format!(
            "no home from before the restore starts or is saved until the store `{id}` ({place}) was read: {advice}, \
             run `regent cluster give-up-store {id}`"
));
    }
    for (node, store) in state.stores() {
        let name = format!("the store {} of node {node}", store.location);
        found.extend(
            store
                .problem
                .iter()
                .map(|problem| format!("{name} is offline: {problem}")),
        );
        found.extend(
            store
                .is_full
                .then(|| format!("{name} is full and takes no saves: free some space, or enlarge its disk")),
        );
        if let Some(error) = &store.manifest_error {
            found.push(format!(
                "{name} lacks current manifests, which a restore from a backup needs: {error}"
            ));
        }
        let is_first = state
            .stores()
            .find(|(_, other)| other.id == store.id)
            .is_some_and(|(first, _)| first == node);
        if is_first && !state.awaits_stores() && !store.unknown.is_empty() {
            let unknown: Vec<_> = store.unknown.iter().map(ToString::to_string).collect();
            found.push(format!(
                "{name} has repositories that this cluster does not know, such as {}. If it was restored without \
                 --recovery-key-file, restore it again with that. Otherwise check them with `regent cluster read-store`, \
                 and delete those that are no longer needed",
                unknown.join(", ")
            ));
        }
    }
    // The records of homes are outdated until then.
    if state.awaits_stores() {
        return found;
    }
    let mut homes = unprotected(state);
    let describe = |(saves, why): (&Saves, _)| {
        Some(format!(
            "{} is not protected: {why}",
            name(state.home(&saves.id)?)
        ))
    };
    found.extend(homes.by_ref().take(MAX_NAMED).filter_map(describe));
    if let more @ 1.. = homes.count() {
        found.push(format!("{more} more homes are not protected"));
    }
    found
}

/// Returns the homes for which one more failure can cost more than the changes of one interval, with the reason.
fn unprotected(state: &State) -> impl Iterator<Item = (&Saves, String)> {
    let all = state.all_saves().values().filter(|saves| saves.is_enabled());
    all.filter_map(|saves| {
        if state.is_waiting_for_stores(saves.id) {
            return Some((&**saves, WAITS_FOR_STORES.to_owned()));
        }
        Some((
            &**saves,
            state.lack_of_protection(saves).or_else(|| inexact(saves))?,
        ))
    })
}

/// Returns the gauges of saves. `now` is cluster time.
pub(super) fn gauges(state: &State, now: u64) -> [(&'static str, u64); 6] {
    // The save of an unchanged home is old, but complete.
    let behind = unprotected(state).filter(|(saves, _)| saves.folder == Folder::Changed);
    let oldest = behind
        .filter_map(|(saves, _)| Some(saves.restore_point()?.at.0))
        .min();
    let stores = || state.stores().map(|(_, store)| store);
    [
        (
            "regent_homes_saved",
            state
                .all_saves()
                .values()
                .filter(|saves| saves.history.latest.is_some())
                .count() as u64,
        ),
        ("regent_homes_unprotected", count_unprotected(state, now)),
        (
            "regent_home_save_age_seconds",
            oldest.map_or(0, |at| now.saturating_sub(at) / 1_000),
        ),
        (
            "regent_home_store_bytes",
            state
                .repositories()
                .values()
                .map(|one| one.bytes)
                .fold(0, u64::saturating_add),
        ),
        (
            "regent_home_stores_full",
            stores().filter(|store| store.is_full).count() as u64,
        ),
        (
            "regent_home_stores_offline",
            stores().filter(|store| store.problem.is_some()).count() as u64,
        ),
    ]
}

/// Also counts the homes that wait for a second mirror.
fn count_unprotected(state: &State, now: u64) -> u64 {
    let mut homes: BTreeSet<_> = unprotected(state).map(|(saves, _)| saves.id).collect();
    let stores = state.store_map(now);
    if stores.can_protect() {
        let waiting = state
            .all_saves()
            .values()
            .filter(|saves| stores.depends_on_one_machine(saves));
        homes.extend(waiting.map(|saves| saves.id));
    }
    homes.len() as u64
}

fn name(home: &Home) -> String {
    if home.is_temporary() {
        format!("the home of session {}", home.session)
    } else {
        format!("home {} of {}", home.name, home.user)
    }
}
