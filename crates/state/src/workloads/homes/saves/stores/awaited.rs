//! Lets the homes of a restored cluster wait until each known store was read, or given up by an admin.
//!
//! The cluster begins with one node, and its store may be the one that has missed the last saves. Invariant: during the wait, no home
//! from before the restore is started, saved, restored, read or changed, and no repository is deleted.

use std::collections::BTreeMap;

use regent_types::{HomeId, StoreId};

use crate::outcome::{Applied, Outcome, Rejection};
use crate::policy::Permission;
use crate::record::{Home, RecoveryKey, Restored};
use crate::state::State;
use crate::store::tables::EventKind;
use crate::txn::Txn;

/// Explains the wait to the owner of a home.
pub const WAITS_FOR_STORES: &str = "the cluster was restored, and waits for stores that may have newer saves; \
                                    operators see them in `regent cluster status`";

/// Stands for the first store that a node has, if the backup knows none.
const ANY_STORE: &str = "any";

impl State {
    /// Returns the stores that the cluster waits for, each with its last known place.
    pub fn awaited_stores(&self) -> impl Iterator<Item = (&StoreId, &String)> {
        self.restored()
            .into_iter()
            .flat_map(|restored| &restored.awaited_stores)
    }

    /// Returns true while the cluster waits for a store.
    pub fn awaits_stores(&self) -> bool {
        self.awaited_stores().next().is_some()
    }

    /// Returns true while a store may have newer records of a home.
    pub fn is_waiting_for_stores(&self, home: HomeId) -> bool {
        self.awaits_stores() && self.predates_restore(home)
    }

    /// Rejects a request for a home that may have another owner or other saves by now.
    pub(crate) fn require_recovered(&self, home: &Home) -> Result<(), Rejection> {
        if self.is_waiting_for_stores(home.id) {
            return Err(Rejection::WrongState(WAITS_FOR_STORES.to_owned()));
        }
        Ok(())
    }

    /// Returns the stores that a cluster waits for if it is restored from this state.
    pub(crate) fn stores_to_await(&self, given_key: Option<&RecoveryKey>) -> BTreeMap<StoreId, String> {
        // The operator's key proves that the cluster got a store later.
        if self.recovery_key().is_none() && given_key.is_some() {
            let any = StoreId::new(ANY_STORE).expect("a valid id");
            return BTreeMap::from([(any, "one of those that were added after the backup".to_owned())]);
        }
        let unread = self
            .awaited_stores()
            .map(|(id, place)| (id.clone(), place.clone()));
        let own = self.stores().map(|(node, store)| {
            (
                store.id.clone(),
                format!("{} of the former node {node}", store.location),
            )
        });
        unread.chain(own).collect()
    }
}

/// Also waits for a store that a manifest or a node names, unless the wait is over.
pub(crate) fn add(txn: &mut Txn<'_>, store: &StoreId) {
    let Some(restored) = txn.state().restored() else {
        return;
    };
    let is_known = restored.awaited_stores.contains_key(store) || restored.finished_stores.contains(store);
    if is_known || !txn.state().awaits_stores() {
        return;
    }
    let mut restored = Restored::clone(restored);
    restored
        .awaited_stores
        .insert(store.clone(), "which the backup does not know".to_owned());
    restored.awaited_stores.retain(|id, _| id.as_str() != ANY_STORE);
    txn.put_without_event(restored);
}

/// Records that the log includes all manifests of a store.
pub(crate) fn read(txn: &mut Txn<'_>, store: &StoreId) -> Applied {
    txn.authorize(Permission::ActAsCluster)?;
    finish(txn, store, EventKind::ClusterStoreRead)
}

/// Stops waiting for a store. If it returns, its later saves become snapshots.
pub(crate) fn give_up(txn: &mut Txn<'_>, store: &StoreId) -> Applied {
    txn.authorize(Permission::Unfreeze)?;
    finish(txn, store, EventKind::ClusterStoreGivenUp)
}

fn finish(txn: &mut Txn<'_>, store: &StoreId, event: EventKind) -> Applied {
    let mut restored = match txn.state().restored() {
        Some(restored) if restored.finished_stores.contains(store) => return Ok(Outcome::Done),
        Some(restored) if restored.awaited_stores.contains_key(store) => Restored::clone(restored),
        Some(_) | None => {
            return Err(Rejection::WrongState(format!(
                "the cluster does not wait for a store {store}; after a restore, `regent cluster status` shows their ids"
            )));
        }
    };
    restored.awaited_stores.remove(store);
    restored.finished_stores.insert(store.clone());
    txn.put_with_reason(event, restored, store.as_str());
    Ok(Outcome::Done)
}
