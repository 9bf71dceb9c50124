//! Decides when a home begins a new repository, and which files that takes from an earlier one (decision 0062).
//!
//! A *fork* is a repository that begins with a save of another one, its *base*. It has the password and the stores of that, and
//! shares its files. So only the changes are uploaded.
//!
//! | occasion | base |
//! | --- | --- |
//! | the latest save leaves a third of its repository unused | that save |
//! | the first save after a restore from a backup, or after a revert to another repository | the latest save |
//! | a rescue | the last save that its agent is known to have had |
//! | a first save, damage, a new owner, a rotation of the keys | none: all files are uploaded |
//!
//! Invariant: a store deletes an unused base only after the fork has a save, and after its own mirror of the fork has that.

use std::collections::{BTreeMap, BTreeSet};

use regent_types::{AgentId, HomeId, RepositoryId, StoreId};

use super::mirrors;
use super::record::{Head, Mirror, Repository, RepositorySize};
use crate::faults::{self, HomeFault};
use crate::limits::{DISK_REPORT_DELAY_MS, MAX_REPOSITORY_SAVES, MIN_UNUSED_BYTES};
use crate::record::{OldCopy, Save, Saves};
use crate::state::State;
use crate::txn::Txn;
use crate::workloads::homes::saves::SavedHome;

/// Progress of a home that is in use towards the password from after a rotation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rekeying {
    /// Its next save uploads all files with the new password.
    Due,
    /// It waits for the upload of another home, and for the reports of the disks after that.
    Queued,
    /// The stores or the quota of its owner have no room for the upload.
    LacksRoom,
}

impl State {
    /// Returns the repositories that can share files with this one: the others of its series.
    pub fn relatives_of<'a>(&'a self, id: &'a RepositoryId) -> impl Iterator<Item = &'a Repository> {
        self.repositories_with_prefix(format!("{}-", id.series()))
            .filter(move |other| other.id != *id)
    }

    /// Returns the repositories that a home has written.
    pub(crate) fn repositories_of(&self, home: HomeId) -> impl Iterator<Item = &Repository> {
        self.repositories_with_prefix(format!("{home}-"))
    }

    fn repositories_with_prefix(&self, prefix: String) -> impl Iterator<Item = &Repository> {
        let first = RepositoryId::new(prefix.clone()).expect("a part of an id is an id");
        let later = self.repositories().range(first..);
        later
            .take_while(move |(id, _)| id.as_str().starts_with(&prefix))
            .map(|(_, repository)| &**repository)
    }

    /// Returns true if a fork may still take files from the mirror of a repository in this store.
    pub(super) fn is_needed_as_base(&self, id: &RepositoryId, store: &StoreId) -> bool {
        if faults::breaks(HomeFault::BaseDeletedEarly) {
            return false;
        }
        self.relatives_of(id).any(|fork| {
            let is_based_on_it = fork.base.as_ref().is_some_and(|base| base.repository == *id);
            let has_taken_files = fork
                .mirrors
                .get(store)
                .map_or(fork.head.saves > 0, |mirror| mirror.has(1));
            is_based_on_it && fork.delete_at.is_none() && !has_taken_files
        })
    }

    /// Returns true if the next save of an agent can go to this repository.
    pub(crate) fn takes_saves(&self, id: &RepositoryId, saves: &Saves, agent: &AgentId) -> bool {
        let Some(repository) = self.repository(id) else {
            return false;
        };
        if self.stores_with(repository, repository.head.saves).is_empty() {
            return false;
        }
        // The retry of a first save reuses the files that it has uploaded, unless a new repository would have more room.
        if repository.head.saves == 0 {
            let stores = match &repository.base {
                None => self.store_map(self.now()).choose_new(id),
                Some(save) if Some(save) == self.base_for(saves, agent) => self.stores_of_fork(save),
                Some(_) => return false,
            };
            return !self.has_more_room_in(&stores, repository);
        }
        let latest = saves.history.latest.as_ref();
        if latest.is_some_and(|save| save.repository != *id) {
            return false;
        }
        // A move must not wait for more than the changes.
        if saves.target().is_some() {
            return true;
        }
        !self.is_worth_compacting(repository) && self.rekeying(saves) != Some(Rekeying::Due)
    }

    /// Returns true if a fork of this repository should leave out the unused files.
    pub(crate) fn is_worth_compacting(&self, repository: &Repository) -> bool {
        if repository.head.saves >= MAX_REPOSITORY_SAVES {
            return true;
        }
        let used = repository.used_bytes;
        let unused = repository.size.bytes.saturating_sub(used);
        // A bucket has no hard links, so a fork there takes the space of a whole upload.
        let mut stores = repository.mirrors.keys().filter_map(|id| self.online_store(id));
        let tolerated = if stores.any(|store| store.machine.is_none()) {
            used.saturating_mul(3)
        } else {
            used / 2
        };
        unused >= tolerated.max(MIN_UNUSED_BYTES)
    }

    /// Returns true if the key from before the last rotation opens the latest save of a home.
    pub fn has_former_key(&self, saves: &Saves) -> bool {
        let latest = saves.history.latest.as_ref();
        latest.is_some_and(|save| self.has_former_password(&save.repository))
    }

    /// Returns `None` unless a home [has the former key](State::has_former_key).
    pub fn rekeying(&self, saves: &Saves) -> Option<Rekeying> {
        if !self.has_former_key(saves) {
            return None;
        }
        let current = self.repository(&saves.history.latest.as_ref()?.repository)?;

        // The old repository stays for its history, so the upload needs as much room again.
        let needed = current.used_bytes;
        let fits_quota = self
            .store_quota_left(current.payer)
            .is_none_or(|left| needed <= left);
        let stores = self.store_map(self.now()).choose_new(&current.id);
        let fits_stores = stores
            .iter()
            .all(|id| self.online_store(id).is_some_and(|store| needed <= store.spare()));
        if !fits_quota || !fits_stores || stores.is_empty() || !self.has_room_for_loss(needed) {
            return Some(Rekeying::LacksRoom);
        }

        let mut others = self.all_saves().values().filter(|other| other.id != saves.id);
        if others.any(|other| self.is_uploading_again(other) || self.has_just_uploaded_again(other)) {
            return Some(Rekeying::Queued);
        }
        Some(Rekeying::Due)
    }

    /// Returns true if a home that has saves is uploading all its files, as far as the log can tell.
    fn is_uploading_again(&self, saves: &Saves) -> bool {
        let repository = (saves.history.repository.as_ref()).and_then(|id| self.repository(id));
        let is_whole_upload = repository.is_some_and(|new| new.head.saves == 0 && new.base.is_none());
        let is_working = !saves.is_final()
            && !saves.jobs.errors.contains_key(&saves.writer)
            && self.agent(&saves.writer).is_some_and(|agent| agent.is_online());
        is_whole_upload && is_working && saves.history.latest.is_some()
    }

    /// Returns true if a home has uploaded all its files so recently that the disks in the log may not include them.
    fn has_just_uploaded_again(&self, saves: &Saves) -> bool {
        // Skip the first save of a home, so that a stream of new homes cannot delay a rotation for ever.
        let mut later = saves.history.automatic.iter().skip(1).map(|named| &named.save);
        later.any(|save| {
            let is_recent = self.now() < save.at.0 + DISK_REPORT_DELAY_MS;
            let repository = self.repository(&save.repository);
            is_recent && save.number == 1 && repository.is_some_and(|new| new.base.is_none())
        })
    }

    /// Returns the stores for a repository that begins with this save: those of its base.
    fn stores_of_fork(&self, save: &Save) -> Vec<&StoreId> {
        let Some(base) = self.repository(&save.repository) else {
            return Vec::new();
        };
        let mut stores = self.store_map(self.now()).choose(base);
        stores.retain(|store| base.mirrors.contains_key(*store));
        // The stores that should have the base may not have got it yet.
        let whole = self.stores_with(base, save.number);
        if !whole.iter().any(|store| stores.contains(&&store.id)) {
            stores = whole.iter().map(|store| &store.id).collect();
        }
        stores
    }

    /// Returns the save with which a new repository of this agent can begin.
    fn base_for<'a>(&self, saves: &'a Saves, agent: &AgentId) -> Option<&'a Save> {
        let save = match saves.old_copies.get(agent) {
            Some((_, OldCopy::Unsaved { base, .. })) => base.as_ref()?,
            Some((_, OldCopy::Partial(_) | OldCopy::Former { .. })) => return None,
            None => saves.history.latest.as_ref()?,
        };
        let base = self.repository(&save.repository)?;
        let may_share_password = base.is_of(saves.id) && !base.is_exposed;
        (may_share_password && self.is_intact(save)).then_some(save)
    }
}

/// Creates the repository for the next save of an agent, unless no store is online. It replaces `current`.
pub(crate) fn create(
    txn: &mut Txn<'_>,
    home: &SavedHome,
    agent: &AgentId,
    current: Option<&RepositoryId>,
) -> Option<RepositoryId> {
    let state = txn.state();
    let saves = &home.saves;
    let is_rescue = saves.old_copies.contains_key(agent);
    // A fork that has met damage in its base would meet that again.
    let has_met_damage = current
        .and_then(|id| state.repository(id))
        .is_some_and(|current| current.is_damaged);
    let needs_new_password = !is_rescue && state.rekeying(saves) == Some(Rekeying::Due);
    let save = if has_met_damage || needs_new_password {
        None
    } else {
        state.base_for(saves, agent)
    };
    let base = save
        .and_then(|save| Some((save, state.repository(&save.repository)?)))
        // Its stores may be deleting it.
        .filter(|(_, base)| base.delete_at.is_none());

    let series = match base {
        Some((save, _)) => save.repository.series().to_owned(),
        None => series_of_upload(txn, saves, is_rescue),
    };
    let id = RepositoryId::new(format!("{series}-{}-{}", txn.revision(), state.cluster_id()?)).ok()?;
    let mirrors = match base {
        Some((save, base)) => mirrors_of_fork(txn, base, save),
        None => mirrors_of_upload(txn, &id)?,
    };
    let repository = Repository {
        id,
        mirrors,
        surplus: BTreeSet::new(),
        homes: BTreeSet::new(),
        head: Head::default(),
        base: base.map(|(save, _)| save.clone()),
        size: RepositorySize::default(),
        used_bytes: 0,
        is_damaged: false,
        delete_at: None,
        is_exposed: is_rescue && base.is_none(),
        payer: home.record.user_id,
    };
    Some(txn.put_without_event(repository).id.clone())
}

/// Returns the *series* of a repository without a base, which decides its password.
///
/// A home keeps its series, so that a key which was printed earlier opens its later repositories. A rescue gets a new one, because
/// its agent may never have had the home. So does each home after a rotation of the keys.
fn series_of_upload(txn: &Txn<'_>, saves: &Saves, is_rescue: bool) -> String {
    let state = txn.state();
    let own = saves.repositories();
    let earlier = own.iter().filter_map(|id| state.repository(id)).find(|earlier| {
        earlier.is_of(saves.id) && !earlier.is_exposed && !state.has_former_password(&earlier.id)
    });
    match earlier {
        Some(earlier) if !is_rescue => earlier.id.series().to_owned(),
        Some(_) | None => format!("{}-{}", saves.id, txn.revision()),
    }
}

/// Returns the mirrors of a fork. The shared files keep the time of their next check.
fn mirrors_of_fork(txn: &Txn<'_>, base: &Repository, save: &Save) -> BTreeMap<StoreId, Mirror> {
    let stores = txn.state().stores_of_fork(save);
    let mirror_in = |store: &StoreId| Mirror {
        check_at: base.mirrors[store].check_at,
        ..mirrors::empty(txn)
    };
    stores
        .into_iter()
        .map(|store| (store.clone(), mirror_in(store)))
        .collect()
}

fn mirrors_of_upload(txn: &Txn<'_>, id: &RepositoryId) -> Option<BTreeMap<StoreId, Mirror>> {
    let state = txn.state();
    let mut stores = state.store_map(txn.now().0).choose_new(id);
    if stores.is_empty() {
        // No store can take the repository. Use any online store, so that the failed save tells the owner that it is full.
        stores.push(&state.online_stores().next()?.id);
    }
    let mirrors = stores
        .into_iter()
        .map(|store| (store.clone(), mirrors::empty(txn)));
    Some(mirrors.collect())
}
