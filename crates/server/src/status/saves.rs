//! Finds the problems of stores and homes, and computes the gauges of saves.

use std::collections::BTreeSet;

use regent_state::record::{Folder, Home, HomeState, Saves, Store};
use regent_state::{State, WAITS_FOR_STORES};
use regent_types::{NodeId, Time};

use super::tolerance;
use crate::app::AppState;
use crate::problems::{Finding, MAX_FINDINGS, ProblemCode, Readers};

/// Age in milliseconds from which the last exact save is a problem, for a home that would go back to it.
const LONG_INEXACT_MS: u64 = 3_600_000;

pub(super) fn find(app: &AppState, state: &State) -> Vec<Finding> {
    let mut found = Vec::from_iter(tolerance::lack_of_mirrors(app, state));
    if state.has_unfetched_key() && !app.options().dev {
        let message =
            "only the nodes have the recovery key, so no backup and no save could be opened after their loss";
        found.push(Finding::of_cluster(ProblemCode::RecoveryKeyNotKept, message));
    }
    for (node, store) in state.stores() {
        found.extend(of_store(state, node, store));
    }
    for (id, place) in state.awaited_stores() {
        let mut message = format!(
            "no home from before the restore starts or is saved until the store `{id}` ({place}) was read"
        );
        if let Some((node, _)) = state.stores().find(|(_, store)| store.id == *id) {
            message = format!("{message}; node {node} is reading it");
        }
        found.push(Finding::new(ProblemCode::StoreAwaited, id, message));
    }
    // The records of homes are outdated until then.
    if !state.awaits_stores() {
        found.extend(of_homes(state));
    }
    found
}

/// A store that is offline is reported by its node, long before the log has that.
fn of_store(state: &State, node: NodeId, store: &Store) -> Vec<Finding> {
    let mut found = Vec::new();
    let mut add = |code, fault: &str| {
        found.push(Finding::new(
            code,
            node,
            format!("the store {} of node {node} {fault}", store.location),
        ));
    };
    if store.is_full {
        add(ProblemCode::StoreFull, "is full and takes no saves");
    }
    if let Some(error) = &store.manifest_error {
        add(
            ProblemCode::ManifestsOutdated,
            &format!("lacks current manifests, which a restore from a backup needs: {error}"),
        );
    }
    let is_first = state
        .stores()
        .find(|(_, other)| other.id == store.id)
        .is_some_and(|(first, _)| first == node);
    if is_first && !state.awaits_stores() && !store.unknown.is_empty() {
        let unknown: Vec<_> = store.unknown.iter().map(ToString::to_string).collect();
        let fault = format!(
            "has repositories that this cluster does not know, such as {}",
            unknown.join(", ")
        );
        add(ProblemCode::UnknownRepositories, &fault);
    }
    found
}

fn of_homes(state: &State) -> Vec<Finding> {
    let mut found = Vec::new();
    let mut add = |code, home: &Home, fault: &str| {
        let id = format!("{}/{}", home.user, home.name);
        found.push(
            Finding::new(code, id, format!("{} {fault}", name(home))).shown_to(Readers::OfHome(home.id)),
        );
    };
    let (warnings, errors): (Vec<_>, Vec<_>) =
        unprotected(state).partition(|(saves, _)| is_for_owner(state, saves));
    for (code, homes) in [
        (ProblemCode::HomeUnprotected, errors),
        (ProblemCode::HomeNotFullySaved, warnings),
    ] {
        for (saves, why) in homes.iter().take(MAX_FINDINGS) {
            if let Some(home) = state.home(&saves.id) {
                add(code, home, &format!("is not protected: {why}"));
            }
        }
    }
    let unknown = state
        .homes()
        .values()
        .filter(|home| home.state == HomeState::Unknown);
    for home in unknown.take(MAX_FINDINGS) {
        add(
            ProblemCode::HomeUnknown,
            home,
            "has no known owner, so no session can use it",
        );
    }
    found
}

/// Returns true if a home is unprotected because of its files or its owner's quota, and not because of a machine.
fn is_for_owner(state: &State, saves: &Saves) -> bool {
    if saves.obstacle().is_none() {
        return state.lack_of_protection(saves).is_none();
    }
    let has_skipped_files = saves.history.latest.as_ref().is_some_and(|save| save.is_partial);
    let owner = state.home(&saves.id).and_then(|home| home.user_id);
    has_skipped_files || state.quota_at_limit(owner).is_some()
}

pub(crate) fn inexact(saves: &Saves) -> Option<String> {
    let latest = saves.history.latest.as_ref()?.at;
    let exact = saves.restore_point()?.at;
    (latest > exact.plus(LONG_INEXACT_MS)).then(|| {
        format!(
            "its files have changed during each save since {}",
            Time::from(exact)
        )
    })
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
pub(crate) fn gauges(state: &State, now: u64) -> [(&'static str, u64); 6] {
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

pub(crate) fn name(home: &Home) -> String {
    if home.is_temporary() {
        format!("the home of session {}", home.session)
    } else {
        format!("home {} of {}", home.name, home.user)
    }
}
