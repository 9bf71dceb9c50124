//! Chooses the stores of a repository, and computes how many machines can fail.
//!
//! The rule: a repository is in a bucket, or else in two folders on different machines. Both answers come from the current
//! records of the members, so they follow a store that has moved to another machine.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use regent_types::{NodeId, StoreId};
use xxhash_rust::xxh3::xxh3_64;

use crate::faults::{self, HomeFault};
use crate::limits::MIRRORS;
use crate::record::{Repository, Save, Saves};
use crate::state::State;

/// The stores of all members at one time.
#[derive(Debug)]
pub struct StoreMap<'a> {
    pub(super) state: &'a State,
    /// Cluster time in milliseconds.
    pub(super) now: u64,
    stores: BTreeMap<&'a StoreId, StoreFacts<'a>>,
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

    /// Returns the number of machines that can be destroyed without the loss of a save, or `None` if any number can. Saves that
    /// are lost already do not count; the status names their homes.
    pub fn failure_tolerance(&self) -> Option<usize> {
        if self.state.awaits_stores() {
            return Some(0);
        }
        let saves = self.state.all_saves().values().flat_map(|saves| saves.kept());
        let of_saves = saves.map(|save| self.protection(save));
        let of_next_save = self.protection_by(self.stores.keys().copied());
        let all = of_saves.chain([of_next_save]);
        match all.filter(|protection| *protection != Protection::Lost).min()? {
            Protection::Lost | Protection::OneMachine => Some(0),
            Protection::Mirrored => Some(MIRRORS - 1),
            Protection::Bucket => None,
        }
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
        let mut candidates: Vec<_> = self.stores.keys().copied().collect();
        candidates.retain(|store| self.can_keep(store, repository));
        // Prefer buckets, then undamaged mirrors, then mirrors with more saves. The hash spreads new repositories evenly.
        candidates.sort_by_cached_key(|store| {
            let progress = repository
                .mirrors
                .get(*store)
                .map(|mirror| (!mirror.is_damaged, mirror.head.saves));
            let tie_breaker = xxh3_64(format!("{}/{store}", repository.id).as_bytes());
            (Reverse(self.is_bucket(store)), Reverse(progress), tie_breaker)
        });
        let Some((first, others)) = candidates.split_first() else {
            return Vec::new();
        };
        if self.is_bucket(first) {
            return vec![first];
        }
        // A second store on the same machine still helps against damage, and against the loss of one disk.
        let second = others
            .iter()
            .find(|other| self.are_apart(first, other))
            .or(others.first());
        [first].into_iter().chain(second).copied().collect()
    }

    fn can_keep(&self, store: &StoreId, repository: &Repository) -> bool {
        let facts = &self.stores[store];
        if !facts.stays || repository.surplus.contains(store) {
            return false;
        }
        match repository.mirrors.get(store) {
            Some(mirror) => !facts.is_full || mirror.has(repository.head.saves),
            None => !facts.is_full && self.state.online_store(store).is_some(),
        }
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
