//! Limits the repositories of a user to ten times her disk quota, and frees space for a home that is short of it.
//!
//! Space returns only with a whole repository. Invariant: a home gives up only its own automatic saves, oldest first, and none of
//! the last day.

use regent_types::{HomeId, RepositoryId, UserId};

use super::{SavedHome, change, stores};
use crate::limits::{MIN_HISTORY_MS, MIN_STORE_QUOTA_BYTES, STORE_QUOTA_FACTOR};
use crate::record::{Repository, Saves};
use crate::state::State;
use crate::txn::Txn;
use crate::workloads::homes::discarded;

impl State {
    /// Returns the bytes that the repositories of a user can still take, or `None` if she has no quota.
    pub fn store_quota_left(&self, payer: Option<UserId>) -> Option<u64> {
        let quota = self.store_quota(payer)?;
        let is_discarded = |id| self.home(id).is_some_and(|home| home.is_discarded());
        let paid = self.repositories().values().filter(|one| {
            one.payer == payer && (one.homes.is_empty() || !one.homes.iter().all(is_discarded))
        });
        Some(quota.saturating_sub(own_bytes(paid.map(AsRef::as_ref))))
    }

    /// Returns true if the repositories of a user take no more files.
    pub fn is_at_store_quota(&self, payer: Option<UserId>) -> bool {
        self.store_quota_left(payer) == Some(0)
    }

    /// Returns true if the quota of its owner may have no room for the next save of a home.
    pub fn is_limited_by_quota(&self, saves: &Saves) -> bool {
        let owner = self.home(&saves.id).and_then(|home| home.user_id);
        self.store_quota_left(owner)
            .is_some_and(|left| left <= saves.bytes())
    }

    fn store_quota(&self, payer: Option<UserId>) -> Option<u64> {
        let user = self.users().values().find(|user| Some(user.id) == payer)?;
        let disk = self.quota_of(user).disk?;
        Some(disk.saturating_mul(STORE_QUOTA_FACTOR).max(MIN_STORE_QUOTA_BYTES))
    }

    /// Returns true if the quota limits a home that has more than an equal share of it.
    /// So a home that grows never costs another one its history.
    fn exceeds_share(&self, home: &SavedHome) -> bool {
        let owner = home.record.user_id;
        let (Some(user), Some(quota)) = (owner, self.store_quota(owner)) else {
            return false;
        };
        if !self.is_limited_by_quota(&home.saves) {
            return false;
        }
        let homes = self
            .homes_of_user(user)
            .filter(|home| self.saves(&home.id).is_some() && !home.is_discarded());
        let share = quota / homes.count().max(1) as u64;
        own_bytes(self.repositories_of(home.saves.id)).saturating_add(home.saves.bytes()) >= share
    }
}

/// Frees one repository of a home whose owner or stores are short of room. Returns false if it changes nothing.
pub(super) fn make_room(txn: &mut Txn<'_>, home: &SavedHome) -> bool {
    let state = txn.state();
    let saves = &home.saves;
    let current = (saves.history.latest.as_ref()).and_then(|save| state.repository(&save.repository));
    let are_stores_short = current.is_some_and(|current| state.is_short_of_room(current));
    if are_stores_short {
        let is_other_saved = |id: &HomeId| *id != saves.id && state.saves(id).is_some();
        let oldest = state.discarded_homes().map(|other| other.id).find(is_other_saved);
        if let Some(oldest) = oldest {
            discarded::erase(txn, oldest, "other saves need its room in the stores");
            return true;
        }
    }
    if !are_stores_short && !state.exceeds_share(home) {
        return false;
    }

    // A repository that is about to be deleted may free enough.
    let is_freeing = state
        .repositories_of(saves.id)
        .any(|one| one.delete_at.is_some() && state.is_online(&one.id));
    let mut is_changed = false;
    if !is_freeing && let Some(oldest) = dispensable_repository(txn, saves) {
        is_changed = change(txn, saves, |_, saves| {
            let history = &mut saves.history.automatic;
            history.retain(|snapshot| snapshot.save.repository != oldest);
        });
    }
    stores::delete_retired(txn, saves.id) || is_changed
}

/// Returns the oldest repository that has only automatic saves from before the last day.
fn dispensable_repository(txn: &Txn<'_>, saves: &Saves) -> Option<RepositoryId> {
    let mut without_old_history = saves.clone();
    let history = &mut without_old_history.history.automatic;
    history.retain(|snapshot| txn.now() < snapshot.save.at.plus(MIN_HISTORY_MS));
    let needed = without_old_history.repositories();

    let mut oldest_first = saves.history.automatic.iter().map(|one| &one.save.repository);
    let frees_space = |id: &RepositoryId| txn.state().repository(id).is_some_and(|one| one.homes.len() == 1);
    oldest_first
        .find(|id| !needed.contains(*id) && frees_space(id))
        .cloned()
}

fn own_bytes<'a>(repositories: impl Iterator<Item = &'a Repository>) -> u64 {
    repositories
        .map(|repository| repository.size.own())
        .fold(0, u64::saturating_add)
}
