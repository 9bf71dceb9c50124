//! Decides what the room on the disks of stores and agents is used for (decision 0062).
//!
//! | use, most important first | may take |
//! | --- | --- |
//! | new changes | all but the reserve ([`Disk::room`]) |
//! | homes that return from a lost machine | all but twice the reserve ([`Disk::spare`]) |
//! | second copies | the same, without the room for the homes that are about to return |
//! | uploads with a new password | the same, without the room for the loss of any machine |
//! | temporary homes in the trash | the rest; they count as free, and give way as the disk fills |
//!
//! The log has only rough figures, so nodes and helpers check the real disk before they write.

use std::collections::BTreeMap;

use regent_types::StoreId;

use super::placement::StoreMap;
use super::record::{Mirror, Repository};
use crate::faults::{self, HomeFault};
use crate::record::{Agent, Disk, Saves, Store};
use crate::state::State;

/// Homes that one machine writes.
#[derive(Default)]
struct Load {
    bytes: u64,
    largest: u64,
}

impl State {
    /// Returns true if an agent has room for this home, and for the others that it is getting.
    pub(crate) fn has_room_for_home(&self, agent: &Agent, saves: &Saves) -> bool {
        if saves.writer == agent.id {
            return true;
        }
        let mut needed = self.index.incoming_bytes.get(&agent.id).copied().unwrap_or(0);
        if saves.target().is_none_or(|target| target.agent != agent.id) {
            needed += saves.bytes();
        }
        needed <= self.room_for_homes(agent)
    }

    /// Returns true if the homes of any one machine fit on the others, after each disk has got `added` more bytes.
    ///
    /// Homes arrive in any order, and each takes any machine on which it fits. So all machines but one can be left with a gap that
    /// is just too small for the largest home.
    pub fn has_room_for_loss(&self, added: u64) -> bool {
        if faults::breaks(HomeFault::RoomIgnored) {
            return true;
        }
        let mut loads = BTreeMap::<&str, Load>::new();
        for saves in self.all_saves().values().filter(|saves| saves.writer_has_files()) {
            if let Some(machine) = self.agent(&saves.writer).and_then(|agent| machine_of(agent)) {
                let load = loads.entry(machine).or_default();
                load.bytes += saves.bytes();
                load.largest = load.largest.max(saves.bytes());
            }
        }

        // Agents of one machine usually share its disk, so only one of them counts.
        let mut rooms = BTreeMap::<&str, u64>::new();
        for agent in self.agents().values().filter(|agent| !agent.is_lost) {
            if let Some(machine) = machine_of(agent) {
                let room = rooms.entry(machine).or_default();
                *room = self.room_for_homes(agent).saturating_sub(added).max(*room);
            }
        }

        loads.iter().all(|(lost, load)| {
            let mut survivors = rooms.iter().filter(|(machine, _)| *machine != lost).peekable();
            // Without another agent, the homes wait for a new machine.
            if survivors.peek().is_none() {
                return true;
            }
            let mut capacity = load.largest;
            survivors.any(|(_, room)| {
                let Some(rest) = room.checked_sub(load.largest) else {
                    return false;
                };
                capacity = capacity.saturating_add(rest);
                capacity >= load.bytes
            })
        })
    }

    /// Returns the bytes that further homes may take on an agent. A disk of unknown size has room.
    fn room_for_homes(&self, agent: &Agent) -> u64 {
        agent
            .disk
            .map_or(u64::MAX, |disk| self.without_discarded(&agent.id, disk).spare())
    }

    /// Returns the disk of a store without the discarded homes of the agents that share it.
    fn store_without_discarded(&self, store: &StoreId, mut disk: Disk) -> Disk {
        let machine = self
            .online_store(store)
            .and_then(|store| store.machine.as_deref());
        let with_discarded = self.index.discarded.bytes.keys();
        for agent in with_discarded.filter_map(|id| self.agent(id)) {
            let has_same_size = agent.disk.is_some_and(|own| own.size == disk.size);
            if has_same_size && machine_of(agent) == machine {
                disk = self.without_discarded(&agent.id, disk);
            }
        }
        disk
    }

    /// Returns the bytes that a save can add to a repository, or `None` if there is no limit.
    pub(crate) fn room_in(&self, repository: &Repository) -> Option<u64> {
        let in_stores = room_in_all(self.stores_with(repository, repository.head.saves));
        let quota = self.store_quota_left(repository.payer);
        in_stores.into_iter().chain(quota).min()
    }

    /// Returns true if the first save of a repository would have more room in these stores than in its own.
    pub(super) fn has_more_room_in(&self, stores: &[&StoreId], repository: &Repository) -> bool {
        let Some(own) = room_in_all(self.stores_with(repository, 0)) else {
            return false;
        };
        let other = room_in_all(stores.iter().filter_map(|id| self.online_store(id)));
        other.is_none_or(|other| other > own.saturating_add(repository.size.own()))
    }

    /// Returns true if each store that takes the saves of a repository has room only for new changes.
    pub(crate) fn is_short_of_room(&self, repository: &Repository) -> bool {
        let stores = self.stores_with(repository, repository.head.saves);
        !stores.is_empty() && stores.iter().all(|store| store.spare() == 0)
    }
}

impl StoreMap<'_> {
    /// Returns true if a store whose disk has this much space may get a second copy of a repository.
    pub fn has_room_for_mirror(&self, repository: &Repository, store: &StoreId, disk: Option<Disk>) -> bool {
        let Some(disk) = disk else {
            return true;
        };
        if faults::breaks(HomeFault::RoomIgnored) {
            return true;
        }
        let disk = self.state.store_without_discarded(store, disk);
        // A store that was offline during a fork has only missed new changes.
        let mirror = repository.mirrors.get(store);
        if repository.base.is_some()
            && mirror.is_some_and(|mirror| Some(mirror.since) == repository.id.created())
        {
            return repository.size.own() <= disk.room();
        }
        let mut relatives = self.state.relatives_of(&repository.id);
        let shares_files =
            relatives.any(|other| other.mirrors.get(store).is_some_and(|mirror| mirror.has(1)));
        let needed = if shares_files {
            repository.size.own()
        } else {
            repository.size.bytes
        };
        needed.saturating_add(self.returning_bytes()) <= disk.spare()
    }

    /// Returns true if the node of a new mirror may refuse to begin its copy. Others can have taken the room since it was added.
    pub(super) fn may_wait_for_room(&self, store: &StoreId, repository: &Repository) -> bool {
        let is_new = |mirror: &Mirror| !mirror.is_damaged && mirror.head.saves == 0;
        if repository.head.saves == 0 || !repository.mirrors.get(store).is_some_and(is_new) {
            return false;
        }
        let disk = self.state.online_store(store).and_then(|online| online.disk);
        !self.has_room_for_mirror(repository, store, disk.map(Disk::at_worst))
    }

    /// Returns the share of each store in the homes that are moving, or whose agent is offline.
    fn returning_bytes(&self) -> u64 {
        *self.returning_bytes.get_or_init(|| {
            let state = self.state;
            let returning = state.all_saves().values().filter(|saves| {
                let is_offline = state.agent(&saves.writer).is_none_or(|agent| !agent.is_online());
                saves.target().is_some() || (is_offline && saves.writer_has_files())
            });
            let bytes: u64 = returning.map(|saves| saves.bytes()).sum();
            bytes.div_ceil(state.online_stores().count().max(1) as u64)
        })
    }
}

/// Returns the bytes that a save can add to these stores, or `None` if there is no limit. Those that are full miss the save, so
/// they do not count unless all are.
fn room_in_all<'a>(stores: impl IntoIterator<Item = &'a Store>) -> Option<u64> {
    let mut with_room = stores.into_iter().filter(|store| !store.is_full).peekable();
    if with_room.peek().is_none() {
        return Some(0);
    }
    with_room.filter_map(|store| Some(store.disk?.room())).min()
}

fn machine_of(agent: &Agent) -> Option<&str> {
    agent.capabilities.machine.as_deref()
}
