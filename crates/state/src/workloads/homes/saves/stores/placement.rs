//! Chooses the stores of a repository, and finds the losses that a save survives.
//!
//! The rule: a repository is in a bucket, or else in two folders on different machines. Both answers come from the current
//! records of the members, so they follow a store that has moved to another machine.

use std::cell::OnceCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use regent_types::{NodeId, RepositoryId, StoreId};
use xxhash_rust::xxh3::xxh3_64;

use crate::faults::{self, HomeFault};
use crate::record::{Repository, Save, Saves, Store};
use crate::state::State;

/// The stores of all members at one time.
#[derive(Debug)]
pub struct StoreMap<'a> {
    pub(in crate::workloads::homes::saves) state: &'a State,
    /// Cluster time in milliseconds.
    pub(in crate::workloads::homes::saves) now: u64,
    stores: BTreeMap<&'a StoreId, StoreFacts<'a>>,
    /// Computed at its first use, because that visits all homes.
    pub(super) returning_bytes: OnceCell<u64>,
}

/// One store, which several members can share.
#[derive(Debug, Default)]
struct StoreFacts<'a> {
    /// Machines of its members. The files may be on any of them. Empty for a bucket.
    machines: BTreeSet<&'a str>,
    /// Members that serve it, and have checked it since their start.
    confirmed_by: Vec<NodeId>,
    is_full: bool,
    /// False if all its members are leaving, or have been offline for long.
    stays: bool,
}

/// Losses that a save survives.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Protection {
    /// No member has received all of its files, or a job has found damage in all stores.
    Lost,
    /// The loss of one machine can destroy it.
    OneMachine,
    /// It is in folders on two machines.
    Mirrored,
    /// It depends on no machine of the cluster.
    Bucket,
}

impl State {
    /// Returns the stores of all members. `now` is cluster time in milliseconds.
    pub fn store_map(&self, now: u64) -> StoreMap<'_> {
        let mut stores = BTreeMap::<_, StoreFacts<'_>>::new();
        for member in self.members().values().filter(|member| member.is_live()) {
            let Some(store) = &member.store else {
                continue;
            };
            let is_leaving = member.leaves_until.is_some_and(|until| now < until.0);
            let is_replaced = member.store_replaced_at.is_some_and(|at| at.0 <= now);
            let facts = stores.entry(&store.id).or_default();
            facts.machines.extend(store.machine.as_deref());
            facts.stays |= !is_leaving && !is_replaced;
            if store.problem.is_none() {
                facts.is_full |= store.is_full;
                if store.is_checked {
                    facts.confirmed_by.push(member.id);
                }
            }
        }
        StoreMap {
            state: self,
            now,
            stores,
            returning_bytes: OnceCell::new(),
        }
    }
}

impl<'a> StoreMap<'a> {
    /// Stops counting on a node that cannot be reached. The log learns of that only after a minute.
    pub fn distrust(&mut self, node: NodeId) {
        for facts in self.stores.values_mut() {
            facts.confirmed_by.retain(|member| *member != node);
        }
    }

    /// Returns the losses that a save could survive if it were made now.
    pub(crate) fn protection_of_next_save(&self) -> Protection {
        self.protection_by(self.stores.keys().copied())
    }

    /// Returns true if the stores can protect saves when all of them work.
    pub fn can_protect(&self) -> bool {
        let stores: Vec<_> = self.stores.keys().copied().collect();
        self.spread(&stores) > Protection::OneMachine
    }

    /// Returns true if a home has an intact save that the loss of one machine can destroy.
    pub fn depends_on_one_machine(&self, saves: &Saves) -> bool {
        saves
            .kept()
            .any(|save| self.state.is_intact(save) && self.protection(save) == Protection::OneMachine)
    }

    /// Returns the losses that a save survives now.
    pub fn protection(&self, save: &Save) -> Protection {
        let Some(repository) = self
            .state
            .repository(&save.repository)
            .filter(|repository| !repository.is_damaged)
        else {
            return Protection::Lost;
        };
        let whole = repository
            .mirrors
            .iter()
            .filter(|(_, mirror)| mirror.has(save.number));
        let protection = self.protection_by(whole.map(|(store, _)| store));
        // A save that is only in damaged mirrors is not lost yet. Their repair may need each of them, so no machine may fail.
        let mut remaining = repository
            .mirrors
            .iter()
            .filter(|(store, _)| self.contains(store));
        if remaining.any(|(_, mirror)| mirror.head.saves >= save.number) {
            return protection.max(Protection::OneMachine);
        }
        protection
    }

    fn protection_by(&self, stores: impl Iterator<Item = &'a StoreId>) -> Protection {
        let mut stores: Vec<_> = stores.filter(|store| self.contains(store)).collect();
        if stores.is_empty() {
            return Protection::Lost;
        }
        stores.retain(|store| self.is_confirmed(store));
        self.spread(&stores)
    }

    /// Returns the protection of a save that all of these stores have.
    fn spread(&self, stores: &[&StoreId]) -> Protection {
        if stores.iter().any(|store| self.is_bucket(store)) {
            return Protection::Bucket;
        }
        if stores.iter().any(|a| stores.iter().any(|b| self.are_apart(a, b))) {
            return Protection::Mirrored;
        }
        Protection::OneMachine
    }

    /// Returns the stores that should have a repository. They are fewer than two if no other one can take it.
    pub(super) fn choose(&self, repository: &Repository) -> Vec<&'a StoreId> {
        let progress = |store: &StoreId| {
            let mirror = repository.mirrors.get(store);
            mirror.map(|mirror| (!mirror.is_damaged, mirror.head.saves))
        };
        let (mut candidates, others): (Vec<_>, Vec<_>) = self
            .stores
            .keys()
            .copied()
            .partition(|store| repository.mirrors.contains_key(*store));
        candidates.retain(|store| self.can_keep(store, repository));
        let without_room: Vec<_> = candidates
            .extract_if(.., |store| self.may_wait_for_room(store, repository))
            .collect();

        // Usually the mirrors can stay. Other stores are ranked only if they cannot, because that visits the related repositories.
        let are_enough = self.spread(&candidates) > Protection::OneMachine
            && candidates.iter().any(|store| !self.stores[*store].is_full);
        for store in others {
            if (!are_enough || self.is_bucket(store)) && self.can_keep(store, repository) {
                candidates.push(store);
            }
        }
        if !are_enough {
            self.rank(&mut candidates, &repository.id);
        }
        // Prefer undamaged mirrors, then mirrors with more saves. A copy that waits for room gives way to any other store.
        candidates.sort_by_key(|store| Reverse(progress(store)));
        candidates.extend(without_room);
        self.pick(candidates)
    }

    /// Returns the stores for a repository that begins without files.
    pub(super) fn choose_new(&self, id: &RepositoryId) -> Vec<&'a StoreId> {
        let mut candidates: Vec<_> = self.stores.keys().copied().collect();
        candidates.retain(|store| {
            let facts = &self.stores[*store];
            facts.stays && !facts.is_full && self.state.online_store(store).is_some()
        });
        candidates.sort_by_cached_key(|store| self.rank_by_room(store, id));
        self.pick(candidates)
    }

    /// Sorts stores for a new mirror. Those with related repositories come first, because they have most of its files.
    fn rank(&self, stores: &mut [&'a StoreId], id: &RepositoryId) {
        stores.sort_by_cached_key(|store| {
            let mut relatives = self.state.relatives_of(id);
            let has_relative = relatives.any(|other| other.mirrors.contains_key(*store));
            (!has_relative, self.rank_by_room(store, id))
        });
    }

    /// Prefers a store with twice the room of another. Among similar ones, the hash spreads the homes evenly.
    fn rank_by_room(&self, store: &StoreId, id: &RepositoryId) -> impl Ord + use<> {
        let spare = self.state.online_store(store).map_or(0, Store::spare);
        let tie_breaker = xxh3_64(format!("{}/{store}", id.series()).as_bytes());
        (Reverse(spare.checked_ilog2()), tie_breaker)
    }

    /// Picks a bucket, or else the best store that takes saves and the best one on another machine.
    fn pick(&self, mut best_first: Vec<&'a StoreId>) -> Vec<&'a StoreId> {
        if let Some(bucket) = best_first.iter().find(|store| self.is_bucket(store)) {
            return vec![bucket];
        }
        if best_first.is_empty() {
            return best_first;
        }
        let with_room = best_first.iter().position(|store| !self.stores[*store].is_full);
        let first = best_first.remove(with_room.unwrap_or(0));
        // A second store on the same machine still helps against damage, and against the loss of one disk.
        let second = best_first
            .iter()
            .find(|other| self.are_apart(first, other))
            .or(best_first.first());
        [first].into_iter().chain(second.copied()).collect()
    }

    fn can_keep(&self, store: &StoreId, repository: &Repository) -> bool {
        let facts = &self.stores[store];
        if !facts.stays || repository.surplus.contains(store) {
            return false;
        }
        if let Some(mirror) = repository.mirrors.get(store) {
            return !facts.is_full || mirror.has(repository.head.saves);
        }
        let online = self.state.online_store(store);
        !facts.is_full && online.is_some_and(|new| self.has_room_for_mirror(repository, store, new.disk))
    }

    /// Returns true if a member has this store.
    pub(super) fn contains(&self, store: &StoreId) -> bool {
        self.stores.contains_key(store)
    }

    /// Returns true if a store is online, and was checked since the start of its node.
    pub(super) fn is_confirmed(&self, store: &StoreId) -> bool {
        self.stores
            .get(store)
            .is_some_and(|facts| !facts.confirmed_by.is_empty())
    }

    pub(super) fn is_bucket(&self, store: &StoreId) -> bool {
        self.stores[store].machines.is_empty()
    }

    fn are_apart(&self, a: &StoreId, b: &StoreId) -> bool {
        if faults::breaks(HomeFault::MachinesIgnored) {
            return a != b;
        }
        self.stores[a].machines.is_disjoint(&self.stores[b].machines)
    }
}
