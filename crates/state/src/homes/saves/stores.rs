//! Stores of the members, and the repositories in them.
//!
//! No file of a repository is ever deleted. A home begins a new repository instead, and nodes delete the old one as a whole
//! once no save needs it. So a repository can be mirrored without quorums or versions (decision 0048):
//!
//! | module | task |
//! | --- | --- |
//! | `placement` | chooses the stores of a repository, and computes how many machines can fail |
//! | `mirrors` | derives the jobs with which nodes fill, check and delete mirrors, and applies their results |
//! | `removal` | empties the store of a node before that is removed |
//! | `awaited` | lets a restored cluster wait until its stores were read |

use std::collections::{BTreeMap, BTreeSet};

use regent_types::{AgentId, HomeId, NodeId, RepositoryId, StoreId};

use self::record::{Head, Repository, Store};
use super::SavedHome;
use super::record::{Save, Saves};
use crate::limits::{MAX_REPOSITORY_GROWTH, MIN_REPOSITORY_BYTES, STORE_REPLACE_TIMEOUT_MS};
use crate::outcome::Applied;
use crate::policy::Permission;
use crate::record::{Cluster, Member, RecoveryKey};
use crate::state::State;
use crate::store::tables::EventKind;
use crate::txn::Txn;

pub(crate) mod awaited;
pub(crate) mod mirrors;
pub(crate) mod placement;
pub(crate) mod record;
pub(crate) mod removal;

impl State {
    /// Returns the members that have a store.
    pub fn stores(&self) -> impl Iterator<Item = (NodeId, &Store)> {
        let live = self.members().values().filter(|member| member.is_live());
        live.filter_map(|member| Some((member.id, member.store.as_ref()?)))
    }

    fn online_stores(&self) -> impl Iterator<Item = &Store> {
        self.stores()
            .map(|(_, store)| store)
            .filter(|store| store.problem.is_none())
    }

    /// Returns a store, unless it is offline or no member has it.
    pub fn online_store(&self, id: &StoreId) -> Option<&Store> {
        self.online_stores().find(|store| store.id == *id)
    }

    /// Returns the password of a repository, or `None` if the cluster has never had a store.
    pub fn password_of(&self, id: &RepositoryId) -> Option<String> {
        Some(self.recovery_key()?.password(id))
    }

    /// Returns true if a store of the repository is online.
    pub fn is_online(&self, id: &RepositoryId) -> bool {
        let mut stores = self
            .repository(id)
            .into_iter()
            .flat_map(|repository| repository.mirrors.keys());
        stores.any(|store| self.online_store(store).is_some())
    }

    /// Returns true if a store that is online has all files of a save, as far as checks and jobs have shown.
    pub fn is_intact(&self, save: &Save) -> bool {
        self.repository(&save.repository)
            .is_some_and(|repository| !self.stores_with(repository, save.number).is_empty())
    }

    /// Returns the stores that are online, and have all files of this many saves.
    pub fn stores_with(&self, repository: &Repository, saves: u32) -> Vec<&Store> {
        if repository.is_damaged {
            return Vec::new();
        }
        let whole = repository.mirrors.iter().filter(|(_, mirror)| mirror.has(saves));
        whole.filter_map(|(id, _)| self.online_store(id)).collect()
    }

    /// Returns true if the next save of a home should go to this repository.
    pub(super) fn takes_saves(&self, id: &RepositoryId, saves: &Saves) -> bool {
        let Some(repository) = self.repository(id) else {
            return false;
        };
        let complete = self.stores_with(repository, repository.head.saves);
        if complete.is_empty() {
            return false;
        }
        // All stores are full, so a new repository would not fit either.
        if self.online_stores().all(|store| store.is_full) {
            return true;
        }
        let size = saves.history.latest.as_ref().map_or(0, |save| save.bytes);
        let is_large = repository.bytes / MAX_REPOSITORY_GROWTH > size.max(MIN_REPOSITORY_BYTES);
        // Replace a repository that has outgrown its home, with two exceptions. The retry of a first save reuses the files that
        // it has uploaded, and a move must not wait for a complete upload.
        if is_large && repository.head.saves > 0 && saves.target().is_none() {
            return false;
        }
        // A removed machine may know the password from before a rotation.
        if self.has_former_password(id) && saves.target().is_none() {
            return false;
        }
        !self.is_worth_replacing(repository, saves) && complete.iter().any(|store| !store.is_full)
    }
}

/// Records the store of a member. The first one gives the cluster its recovery key.
pub(crate) fn set(
    txn: &mut Txn<'_>,
    id: NodeId,
    store: Option<&Store>,
    new_key: Option<&RecoveryKey>,
) -> Applied {
    txn.authorize(Permission::ActAsCluster)?;
    let mut member = Member::clone(txn.state().require(&id)?);
    if let Some(cluster) = txn.state().cluster()
        && cluster.recovery_key.is_none()
        && store.is_some()
    {
        let mut cluster = Cluster::clone(cluster);
        cluster.recovery_key = new_key.cloned();
        txn.put_without_event(cluster);
    }
    if let Some(store) = store.filter(|store| store.problem.is_none()) {
        awaited::add(txn, &store.id);
    }
    member.store = store.cloned();
    if store.is_some_and(|store| store.problem.is_some()) {
        let deadline = txn.now().after(STORE_REPLACE_TIMEOUT_MS);
        member.store_replaced_at.get_or_insert(deadline);
    } else {
        member.store_replaced_at = None;
    }
    Ok(txn.put(EventKind::MemberUpdated, member).into())
}

/// Creates a repository, unless no store is online.
///
/// The *series* in its id decides the password. A home keeps its series, so that a key which was printed earlier opens its later
/// repositories. A rescue gets a new series, because its agent may never have had the home. So does each home after a
/// rotation of the keys.
pub(super) fn create(txn: &mut Txn<'_>, home: &SavedHome, agent: &AgentId) -> Option<RepositoryId> {
    let state = txn.state();
    let saves = &home.saves;
    let is_rescue = saves.old_copies.contains_key(agent);
    let earlier = saves
        .repositories()
        .iter()
        .filter_map(|id| state.repository(id))
        .find(|earlier| {
            earlier.is_of(saves.id) && !earlier.is_exposed && !state.has_former_password(&earlier.id)
        });
    let series = match earlier {
        Some(earlier) if !is_rescue => earlier.id.series().to_owned(),
        Some(_) | None => format!("{}-{}", saves.id, txn.revision()),
    };
    let mut repository = Repository {
        id: RepositoryId::new(format!("{series}-{}-{}", txn.revision(), state.cluster_id()?)).ok()?,
        mirrors: BTreeMap::new(),
        surplus: BTreeSet::new(),
        homes: BTreeSet::new(),
        head: Head::default(),
        bytes: 0,
        is_damaged: false,
        delete_at: None,
        is_exposed: is_rescue,
        payer: home.record.user_id,
    };
    let mut stores = state.store_map(txn.now().0).choose(&repository);
    if stores.is_empty() {
        // No store can take the repository. Use any online store, so that the failed save tells the owner that it is full.
        stores.push(&state.online_stores().next()?.id);
    }
    for store in stores {
        repository.mirrors.insert(store.clone(), mirrors::empty(txn));
    }
    Some(txn.put_without_event(repository).id.clone())
}

/// Records that a home needs other repositories. A repository that no home needs is deleted after `retention_ms`, or
/// immediately if it has no save.
pub(super) fn track(
    txn: &mut Txn<'_>,
    home: HomeId,
    old: &BTreeSet<RepositoryId>,
    new: &BTreeSet<RepositoryId>,
    retention_ms: u64,
) {
    let now = txn.now();
    for id in old.symmetric_difference(new) {
        update(txn, id, |repository| {
            if new.contains(id) {
                repository.homes.insert(home);
            } else {
                repository.homes.remove(&home);
            }
            let retention_ms = if repository.head.saves > 0 {
                retention_ms
            } else {
                0
            };
            repository.delete_at = repository.homes.is_empty().then(|| now.after(retention_ms));
        });
    }
}

/// Changes a repository. Returns false if it stays the same.
///
/// The owner of its oldest home becomes the payer, because a former owner cannot delete it.
pub(super) fn update(txn: &mut Txn<'_>, id: &RepositoryId, edit: impl FnOnce(&mut Repository)) -> bool {
    let Some(old) = txn.state().repository(id) else {
        return false;
    };
    let mut new = Repository::clone(old);
    edit(&mut new);
    let owner = new.homes.first().and_then(|home| txn.state().home(home)?.user_id);
    new.payer = owner.or(new.payer);
    if new == **old {
        return false;
    }
    txn.put_without_event(new);
    true
}

/// Ends the retention of the repositories that a deleted home has replaced earlier.
pub(super) fn delete_retired(txn: &mut Txn<'_>, home: HomeId) {
    let first = RepositoryId::new(format!("{home}-")).expect("digits and a dash make an id");
    let own = txn
        .state()
        .repositories()
        .range(first..)
        .take_while(|(_, repository)| repository.is_of(home));
    let retired: Vec<_> = own
        .filter(|(_, repository)| repository.delete_at.is_some())
        .map(|(id, _)| id.clone())
        .collect();
    let now = txn.now();
    for id in retired {
        update(txn, &id, |repository| repository.delete_at = Some(now.after(0)));
    }
}
