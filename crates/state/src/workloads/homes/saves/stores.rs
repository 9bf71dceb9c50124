//! Stores of the members, and the repositories in them.
//!
//! No file of a repository is ever deleted. A home begins a new repository instead, and nodes delete the old one as a whole
//! once no save needs it. So a repository can be mirrored without quorums or versions (decision 0048):
//!
//! | module | task |
//! | --- | --- |
//! | `forks` | begins new repositories, which share the files of earlier ones |
//! | `placement` | chooses the stores of a repository, and finds the losses that a save survives |
//! | `room` | decides what the free space is used for |
//! | `mirrors` | derives the jobs with which nodes fill, check and delete mirrors, and applies their results |
//! | `removal` | empties the store of a node before that is removed |
//! | `awaited` | lets a restored cluster wait until its stores were read |

use std::collections::BTreeSet;

use regent_types::{HomeId, NodeId, RepositoryId, StoreId};

use self::record::Repository;
use super::record::Save;
use crate::limits::STORE_REPLACE_TIMEOUT_MS;
use crate::outcome::Applied;
use crate::policy::Permission;
use crate::record::{Cluster, Member, RecoveryKey, Store};
use crate::state::State;
use crate::store::tables::EventKind;
use crate::txn::Txn;

pub(crate) mod awaited;
pub(crate) mod forks;
pub(crate) mod mirrors;
pub(crate) mod placement;
pub(crate) mod record;
pub(crate) mod removal;
mod room;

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

    /// Returns true if a repository is from before the last restore from a backup.
    pub(super) fn is_of_former_cluster(&self, id: &RepositoryId) -> bool {
        self.restored()
            .is_some_and(|restored| id.created() < Some(restored.revision))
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
    // The free space changes too often for events.
    let is_only_space = (member.store.as_ref().zip(store)).is_some_and(|(old, new)| {
        old.disk != new.disk
            && *old
                == Store {
                    disk: old.disk,
                    ..new.clone()
                }
    });
    member.store = store.cloned();
    if is_only_space {
        return Ok(txn.put_without_event(member).into());
    }
    if store.is_some_and(|store| store.problem.is_some()) {
        let deadline = txn.now().after(STORE_REPLACE_TIMEOUT_MS);
        member.store_replaced_at.get_or_insert(deadline);
    } else {
        member.store_replaced_at = None;
    }
    Ok(txn.put(EventKind::MemberUpdated, member).into())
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

/// Ends the retention of the repositories that a home has replaced. They stop counting against a quota now, so that an offline
/// store cannot keep a user at her limit. Returns false if there are none.
pub(super) fn delete_retired(txn: &mut Txn<'_>, home: HomeId) -> bool {
    let now = txn.now().after(0);
    let retired: Vec<_> = txn
        .state()
        .repositories_of(home)
        .filter_map(|repository| Some((repository.id.clone(), repository.delete_at?)))
        .collect();
    let mut is_changed = false;
    for (id, delete_at) in retired {
        is_changed |= update(txn, &id, |repository| {
            repository.delete_at = Some(delete_at.min(now));
            repository.payer = None;
        });
    }
    is_changed
}
