//! Limits the repositories of a user to ten times her disk quota.
//!
//! Space returns only with a whole repository. So at the limit, her repositories that have only automatic history are deleted,
//! and one more quota is available for saves that replace a repository. Invariant: no snapshot is dropped, and neither the last
//! save nor the last exact one.

use std::collections::BTreeSet;

use regent_types::UserId;

use super::{change, stores};
use crate::limits::{MIN_REPOSITORY_BYTES, STORE_QUOTA_FACTOR};
use crate::record::{Repository, Saves};
use crate::state::State;
use crate::txn::Txn;

impl State {
    /// Returns true if a repository takes no more files, because its payer has stored too much.
    pub fn exceeds_store_quota(&self, repository: &Repository) -> bool {
        let payer = repository.payer;
        let Some(quota) = self.quota_at_limit(payer) else {
            return false;
        };
        if !self.is_replacement(repository) {
            return true;
        }
        // A replacement frees space once its first save is complete. All unfinished first saves share one extra quota.
        let first_uploads = self.paid_by(payer).filter(|other| other.head.saves == 0);
        total_bytes(first_uploads) >= quota
    }

    /// Returns true if a user is at her limit, and a new repository would free at least half of this one.
    pub(super) fn is_worth_replacing(&self, repository: &Repository, saves: &Saves) -> bool {
        let Some(quota) = self.quota_at_limit(repository.payer) else {
            return false;
        };
        let Some(latest) = saves
            .history
            .latest
            .as_ref()
            .filter(|save| save.repository == repository.id)
        else {
            return false;
        };
        let has_snapshot = saves
            .history
            .snapshots
            .iter()
            .any(|snapshot| snapshot.save.repository == repository.id);
        // A snapshot or another home would keep the old repository, so no space would return.
        if has_snapshot || repository.homes.len() != 1 {
            return false;
        }
        // The owner may have deleted files since the last save, to get below a new quota.
        let next_size = latest.bytes.min(quota).max(MIN_REPOSITORY_BYTES);
        repository.bytes / 2 > next_size
    }

    /// Returns true if a repository has no save yet, and its home's previous repository is worth replacing.
    fn is_replacement(&self, new: &Repository) -> bool {
        let Some(saves) = new.homes.first().and_then(|home| self.saves(home)) else {
            return false;
        };
        let old = saves
            .history
            .latest
            .as_ref()
            .and_then(|save| self.repository(&save.repository));
        new.head.saves == 0 && old.is_some_and(|old| self.is_worth_replacing(old, saves))
    }

    /// Returns the disk quota of a user if her repositories have reached their limit.
    pub fn quota_at_limit(&self, payer: Option<UserId>) -> Option<u64> {
        let user = self.users().values().find(|user| Some(user.id) == payer)?;
        let quota = self.quota_of(user).disk?.max(MIN_REPOSITORY_BYTES);
        let is_at_limit = total_bytes(self.paid_by(payer)) >= quota.saturating_mul(STORE_QUOTA_FACTOR);
        is_at_limit.then_some(quota)
    }

    fn paid_by(&self, payer: Option<UserId>) -> impl Iterator<Item = &Repository> {
        self.repositories()
            .values()
            .map(AsRef::as_ref)
            .filter(move |repository| repository.payer == payer)
    }
}

/// Deletes the repositories of a user at her limit that have only automatic history. Returns false if there are none.
pub(super) fn make_room(txn: &mut Txn<'_>, user: UserId) -> bool {
    let state = txn.state();
    if state.quota_at_limit(Some(user)).is_none() {
        return false;
    }
    let homes: Vec<_> = state
        .homes_of_user(user)
        .filter_map(|home| state.saves(&home.id).cloned())
        .collect();

    // Drop the automatic saves in repositories that nothing else needs. `change` then marks those for deletion.
    let mut needed = BTreeSet::new();
    for saves in &homes {
        let mut without_history = Saves::clone(saves);
        without_history.history.automatic.clear();
        needed.extend(without_history.repositories());
    }
    let mut is_changed = false;
    for saves in &homes {
        is_changed |= change(txn, saves, |_, saves| {
            saves
                .history
                .automatic
                .retain(|snapshot| needed.contains(&snapshot.save.repository));
        });
    }

    // The marked repositories stop counting now, so that an offline store cannot keep the user at the limit.
    let now = txn.now();
    let retired = txn
        .state()
        .paid_by(Some(user))
        .filter(|repository| repository.delete_at.is_some());
    for id in retired
        .map(|repository| repository.id.clone())
        .collect::<Vec<_>>()
    {
        is_changed |= stores::update(txn, &id, |repository| {
            repository.delete_at = Some(now.after(0));
            repository.payer = None;
        });
    }
    is_changed
}

fn total_bytes<'a>(repositories: impl Iterator<Item = &'a Repository>) -> u64 {
    repositories
        .map(|repository| repository.bytes)
        .fold(0, u64::saturating_add)
}
