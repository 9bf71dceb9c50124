//! Applies a manifest that a former cluster has written.
//!
//! | the home | result |
//! | --- | --- |
//! | waits for the stores, or is not in the log | It gets the records of the manifest, also the owner. A tombstone deletes it. |
//! | is in use again | The saves that it lacks become snapshots. |
//! | is in use again, but has another owner or lock, or is about to be deleted | The manifest becomes a home of its own. |
//!
//! Invariant: a save reaches only the owner and the lock that its manifest names, or else an admin.

use std::collections::BTreeSet;

use regent_types::{HomeId, HomeName};

use super::{Manifest, ManifestRecords};
use crate::record::{Folder, Home, HomeState, Mirror, Repository, Saves, Snapshot, StateVersion};
use crate::state::State;
use crate::store::tables::EventKind;
use crate::txn::Txn;
use crate::workloads::homes::saves::snapshots::{self, Label};
use crate::workloads::homes::saves::{change, stores};
use crate::workloads::homes::{release_name, remove};

/// Effect of a manifest.
pub(crate) enum Adopted {
    Nothing,
    /// The home has other records, or was deleted. Its session may have to follow.
    Records,
    /// Contains the place where the owner finds the last save.
    Snapshots(Option<String>),
}

pub(crate) fn adopt(txn: &mut Txn<'_>, manifest: &Manifest) -> Adopted {
    let state = txn.state();
    if !state.should_adopt(manifest) {
        return Adopted::Nothing;
    }
    let id = manifest.id;
    let current = state.home(&id).map(|home| Home::clone(home));
    // An agent may have reported its folder before the store was read.
    let is_placeholder = |home: &Home| home.state == HomeState::Unknown && state.saves(&id).is_none();
    match (&manifest.records, current) {
        (None, None) => {}
        (None, Some(home)) => drop(remove(txn, home)),
        (Some(records), Some(home)) if !state.is_waiting_for_stores(id) && !is_placeholder(&home) => {
            return Adopted::Snapshots(add_late_saves(txn, &home, records, &manifest.version));
        }
        (Some(records), _) => replace(txn, id, records, &manifest.version),
    }
    Adopted::Records
}

/// Stores the records of a manifest under an id.
fn replace(txn: &mut Txn<'_>, id: HomeId, records: &ManifestRecords, version: &StateVersion) {
    for repository in &records.repositories {
        merge_repository(txn, repository);
    }
    let old = current_saves(txn.state(), id, records);
    let mut home = fit_home(txn, id, &records.home);
    claim_name(txn, &mut home, version);
    if home.is_temporary() {
        txn.put_without_event(home);
    } else {
        txn.put(EventKind::HomeRecovered, home);
    }

    change(txn, &old, |txn, saves| {
        *saves = Saves {
            id,
            ..records.saves.clone()
        };
        saves.recovered = Some(version.clone());
        saves.jobs.based = txn.revision();
        // The manifest becomes a home of its own, and no agent has a folder with the new id.
        if id != records.home.id {
            saves.folder = Folder::Missing;
        }
        // The writer may have joined after the backup, or an operator may have given it up already.
        let is_given_up = old.is_abandoned && old.writer == saves.writer;
        saves.is_abandoned = is_given_up || txn.state().agent(&saves.writer).is_none();

        // All folders that the log knew become old copies, except that of the manifest's writer.
        let holders = old.old_copies.keys().chain([&old.writer]);
        for agent in holders.filter(|agent| **agent != records.saves.writer) {
            saves.add_old_copy(agent.clone(), old.unknown_copy(), txn.revision());
        }
        // A session that waits for the home starts only through its move.
        saves.set_target(old.target().map(|target| &target.agent), txn.revision());
    });
}

/// Returns the saves of a home as the log has them. They are empty if it has none.
fn current_saves(state: &State, id: HomeId, records: &ManifestRecords) -> Saves {
    if let Some(saves) = state.saves(&id) {
        return Saves::clone(saves);
    }
    let agent = state.home(&id).and_then(|home| home.files.agent());
    Saves::new(
        id,
        agent.unwrap_or(&records.saves.writer).clone(),
        records.saves.profile.clone(),
    )
}

/// Adapts the record of a home to the users and sessions that the log has.
fn fit_home(txn: &Txn<'_>, id: HomeId, stored: &Home) -> Home {
    let state = txn.state();
    let mut home = Home { id, ..stored.clone() };
    // Sessions are as in the backup, so the one that had the home then still has it.
    if let Some(session) = state.home(&id).and_then(|current| state.last_session_of(current)) {
        home.session = session.name.clone();
    }
    home.restart_retention(txn.now());

    // Compare ids, because a user of the same name may be another person.
    let current_user = state.user(&home.user).map(|user| user.id);
    if let Some(user) = current_user {
        home.return_to(user, txn.now());
    }

    let has_session = state
        .session(&home.session)
        .is_some_and(|session| session.home.id() == Some(id));
    let is_owner_missing = home.user_id.is_some() && home.user_id != current_user;
    if is_owner_missing || (home.is_temporary() && !has_session) {
        home.disown();
        home.state = HomeState::Unknown;
    }
    if home.user_id.is_none() || home.name.id().is_some() {
        home.name = HomeName::generated(home.name.as_str(), id);
    }
    home
}

/// Resolves a conflict of names. The other home loses its name only if the manifest has had it at a later time.
fn claim_name(txn: &mut Txn<'_>, home: &mut Home, version: &StateVersion) {
    let state = txn.state();
    let holder = home.user_id.and_then(|user| state.home_named(user, &home.name));
    let Some(other) = holder.filter(|other| other.id != home.id).cloned() else {
        return;
    };
    let is_other_outdated = state.restored().is_some_and(|restored| {
        let is_from_former_cluster = other.created_at <= restored.at;
        is_from_former_cluster && state.known_version(restored, other.id).revision < version.revision
    });
    if is_other_outdated && state.awaits_stores() {
        release_name(txn, Home::clone(&other), other.state);
    } else {
        home.name = HomeName::generated(home.name.as_str(), home.id);
    }
}

/// Keeps the saves of a manifest beside the current files. Returns the place of the last one, if the owner of `home` gets it.
fn add_late_saves(
    txn: &mut Txn<'_>,
    home: &Home,
    records: &ManifestRecords,
    version: &StateVersion,
) -> Option<String> {
    let old = current_saves(txn.state(), home.id, records);

    // Select the saves that the home lacks. If the home must not get them, the manifest becomes a home of its own.
    let mut latest = None;
    let mut named = Vec::new();
    if can_take_saves(home, &records.home) {
        let history = &records.saves.history;
        latest = history
            .latest
            .clone()
            .filter(|save| !txn.state().keeps_descendant_of(save));
        named.extend(
            history
                .snapshots
                .iter()
                .filter(|snapshot| !has_snapshot(&old, snapshot))
                .cloned(),
        );
    } else if has_changes(txn.state(), records) {
        // This home then gets no saves below. It only records the version, so that the manifest is not adopted twice.
        let id = txn.next_home_id();
        replace(txn, id, records, version);
    }

    // The repositories need records first, so that `change` can add the home to them.
    let added = named.iter().map(|snapshot| &snapshot.save).chain(&latest);
    let needed: BTreeSet<_> = added.map(|save| &save.repository).collect();
    for repository in records
        .repositories
        .iter()
        .filter(|repository| needed.contains(&repository.id))
    {
        merge_repository(txn, repository);
    }

    let mut place = None;
    change(txn, &old, |txn, saves| {
        if saves
            .recovered
            .as_ref()
            .is_none_or(|known| known.revision < version.revision)
        {
            saves.recovered = Some(version.clone());
        }
        for mut snapshot in named {
            if snapshots::is_name_taken(saves, &snapshot.name) {
                snapshot.name = snapshots::free_name(saves, Label::Rescued.prefix(), &snapshot.save);
            }
            saves.history.snapshots.push(snapshot);
        }
        if let Some(save) = latest {
            place = Some(snapshots::offer(txn, home, saves, Label::Rescued, save));
        }
    });
    place
}

/// Returns false if the saves of a manifest would get other readers in a home, or an expiry that they did not have.
fn can_take_saves(home: &Home, stored: &Home) -> bool {
    let has_same_owner = home.user_id == stored.user_id && home.lost_owner_id() == stored.lost_owner_id();
    let has_same_lock = home.is_locked == stored.is_locked && home.lock_id == stored.lock_id;
    let adds_expiry = home.kept_until().is_some() && stored.kept_until().is_none();
    let has_same_template = home.template == stored.template && home.template_id == stored.template_id;
    let keeps_binding = !stored.is_bound || (home.is_bound && has_same_template);
    has_same_owner && has_same_lock && keeps_binding && !adds_expiry
}

fn has_snapshot(saves: &Saves, other: &Snapshot) -> bool {
    saves
        .history
        .named()
        .any(|own| own.name == other.name && own.save.id == other.save.id)
}

/// Returns false if the manifest is newer only because its store has written the same records later.
fn has_changes(state: &State, records: &ManifestRecords) -> bool {
    let home = &records.home;
    let known = state
        .restored()
        .map(|restored| state.known_version(restored, home.id));
    if known.is_some_and(|known| home.changed > known.revision) {
        return true;
    }
    let history = &records.saves.history;
    let mut saves = history
        .snapshots
        .iter()
        .map(|snapshot| &snapshot.save)
        .chain(&history.latest);
    saves.any(|save| !state.keeps_descendant_of(save))
}

/// Adds the later saves and the other mirrors of a repository to its record. Their stores then check them.
fn merge_repository(txn: &mut Txn<'_>, stored: &Repository) {
    let mut repository = match txn.state().repository(&stored.id) {
        Some(known) => Repository::clone(known),
        None => Repository {
            homes: BTreeSet::new(),
            ..stored.clone()
        },
    };
    if repository.head < stored.head {
        repository.head = stored.head.clone();
        repository.size = stored.size;
        repository.used_bytes = stored.used_bytes;
    }
    repository.is_exposed |= stored.is_exposed;
    // Cancel the deletion of surplus copies, because the stores that replaced them may be lost.
    repository.surplus.clear();
    for (store, mirror) in &stored.mirrors {
        if repository
            .mirrors
            .get(store)
            .is_none_or(|known| known.head < mirror.head)
        {
            repository.mirrors.insert(
                store.clone(),
                Mirror {
                    since: txn.revision(),
                    ..mirror.clone()
                },
            );
        }
        stores::awaited::add(txn, store);
    }
    repository.request_checks(txn.now());
    txn.put_without_event(repository);
}
