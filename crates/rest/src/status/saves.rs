//! Finds the problems of stores and homes, and computes the gauges of saves.

use std::collections::{BTreeMap, BTreeSet};

use regent_node::problems::{Finding, MAX_FINDINGS, ProblemCode, Readers};
use regent_state::record::{Folder, Home, HomeState, Saves, Store};
use regent_state::{Coverage, Rekeying, State, WAITS_FOR_STORES};
use regent_types::NodeId;

use super::{Monitor, tolerance};

pub(super) fn find(monitor: &Monitor, state: &State) -> Vec<Finding> {
    let mut found = Vec::from_iter(tolerance::lack_of_mirrors(monitor, state));
    found.extend(tolerance::lack_of_room(state));
    found.extend(of_rotation(state));
    if state.has_unfetched_key() && !monitor.api.options().dev {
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
        found.extend(of_homes(state, monitor.node().cluster_now()));
    }
    found
}

/// Returns a problem while the key from before a rotation opens new saves. A home that is not in use gets none of those.
fn of_rotation(state: &State) -> Option<Finding> {
    let in_use = state
        .all_saves()
        .values()
        .filter(|saves| saves.is_enabled() && !saves.is_final());
    let waiting: Vec<_> = in_use.filter(|saves| state.has_former_key(saves)).collect();
    // The smallest home is the first that fits.
    let smallest = waiting.iter().min_by_key(|saves| saves.bytes())?;
    let message = format!(
        "the key from before the rotation still opens the new saves of {} homes",
        waiting.len()
    );
    Some(match state.rekeying(smallest)? {
        Rekeying::Due | Rekeying::Queued => Finding::of_cluster(ProblemCode::OldKeyOpensSaves, message),
        Rekeying::LacksRoom => Finding::of_cluster(
            ProblemCode::RotationLacksRoom,
            format!("{message}, because the stores or quotas have no room to upload them again"),
        ),
    })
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

fn of_homes(state: &State, now: u64) -> Vec<Finding> {
    let mut found = Vec::new();
    let mut add = |code, home: &Home, fault: &str| {
        let id = format!("{}/{}", home.user, home.name);
        found.push(
            Finding::new(code, id, format!("{} {fault}", name(home))).shown_to(Readers::OfHome(home.id)),
        );
    };
    let mut counts = BTreeMap::<_, usize>::new();
    for (saves, why) in unprotected(state) {
        let code = code_of(state, saves, now);
        let count = counts.entry(code).or_default();
        *count += 1;
        if *count <= MAX_FINDINGS
            && let Some(home) = state.home(&saves.id)
        {
            add(code, home, &format!("is not protected: {why}"));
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
            "has no known owner, so no session can use it; a user of that name may be another person",
        );
    }
    found
}

/// Returns the kind of an unprotected home's problem. The faults of machines come first, so that no odd file hides one.
fn code_of(state: &State, saves: &Saves, now: u64) -> ProblemCode {
    let latest = saves.history.latest.as_ref();
    let has_lost_agent = saves.is_abandoned || state.agent(&saves.writer).is_none_or(|agent| agent.is_lost);
    if has_lost_agent
        || latest.is_some_and(|save| !state.is_intact(save))
        || state.failed_rescue(saves).is_some()
    {
        return ProblemCode::HomeUnprotected;
    }
    if saves.history.has_read_errors || state.coverage(saves, now) == Coverage::Failing {
        return ProblemCode::HomeUnprotected;
    }
    if saves.obstacle().is_some() {
        return if state.is_limited_by_quota(saves) {
            ProblemCode::HomeNotFullySaved
        } else {
            ProblemCode::HomeUnprotected
        };
    }
    if saves.is_behind() && !saves.needs_quiet_moment() {
        ProblemCode::SavesLate
    } else if saves.history.named().any(|one| !state.is_intact(&one.save)) {
        ProblemCode::SavesDamaged
    } else {
        ProblemCode::HomeNotFullySaved
    }
}

/// Returns the homes for which one more failure can cost more than the changes of three intervals, with the reason.
fn unprotected(state: &State) -> impl Iterator<Item = (&Saves, String)> {
    let all = state.all_saves().values().filter(|saves| saves.is_enabled());
    all.filter_map(|saves| {
        if state.is_waiting_for_stores(saves.id) {
            return Some((&**saves, WAITS_FOR_STORES.to_owned()));
        }
        Some((&**saves, state.lack_of_protection(saves)?))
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
                .map(|one| one.size.own())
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
