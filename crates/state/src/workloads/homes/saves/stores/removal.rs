//! Empties the store of a node before that is removed.
//!
//! The admin's client repeats its request until the node is gone. Each request keeps the store *leaving* for a minute, so an
//! interrupted removal ends by itself. Invariant: only a forced removal drops the last copy of a save.

use regent_types::{NodeId, StoreId};

use super::record::Repository;
use super::update;
use crate::core::members;
use crate::limits::STORE_LEAVE_TIMEOUT_MS;
use crate::outcome::{Applied, Outcome, Rejection};
use crate::policy::Permission;
use crate::state::State;
use crate::txn::Txn;

impl State {
    /// Returns the number of repositories that other stores are taking over from a leaving node. `now` is cluster time.
    pub fn repositories_to_move(&self, node: NodeId, now: u64) -> usize {
        let stores = self.store_map(now);
        let waiting = self.mirrors_of(node).filter(|(repository, own)| {
            let mirror = &repository.mirrors[*own];
            // No other store could complete a copy of a damaged mirror.
            !mirror.is_damaged
                && !stores.are_proven(repository, &stores.choose(repository), mirror.head.saves)
        });
        waiting.count()
    }

    /// Returns the needed repositories in the store of a node, unless another member shares that store.
    fn mirrors_of(&self, node: NodeId) -> impl Iterator<Item = (&Repository, &StoreId)> {
        let is_shared = |id: &StoreId| {
            self.stores()
                .any(|(other, store)| other != node && store.id == *id)
        };
        let own = self
            .stores()
            .find(|(member, store)| *member == node && !is_shared(&store.id))
            .map(|(_, store)| &store.id);
        self.repositories().values().filter_map(move |repository| {
            let (store, _) = repository.mirrors.get_key_value(own?)?;
            let is_needed = repository.delete_at.is_none() && repository.head.saves > 0;
            is_needed.then_some((&**repository, store))
        })
    }

    fn is_last_copy(&self, repository: &Repository, own: &StoreId) -> bool {
        let saves = repository.mirrors[own].head.saves;
        let mut others = repository.mirrors.iter().filter(|(store, _)| *store != own);
        !others.any(|(store, mirror)| mirror.has(saves) && self.online_store(store).is_some())
    }
}

/// Removes a member as soon as other stores have its repositories. Until then, returns the number of those that remain.
/// The repositories of an `unreachable` node are copied from their other mirrors, after its removal.
pub(crate) fn retire_member(txn: &mut Txn<'_>, id: NodeId, unreachable: &[NodeId]) -> Applied {
    txn.authorize(Permission::RemoveMember)?;
    let mut member = members::find(txn, id)?;
    let state = txn.state();
    let now = txn.now();
    let is_online = member.store.as_ref().is_some_and(|store| store.problem.is_none());
    let is_leaving = member.leaves_until.is_some_and(|until| until > now);

    let remaining = if !is_online || unreachable.contains(&id) {
        0
    } else if is_leaving {
        state.repositories_to_move(id, now.0)
    } else {
        // The removal begins. Check all mirrors now, while the leaving store can still repair the others.
        let all: Vec<_> = state
            .mirrors_of(id)
            .map(|(repository, _)| repository.id.clone())
            .collect();
        for repository in &all {
            update(txn, repository, |repository| repository.request_checks(now));
        }
        all.len()
    };
    if remaining > 0 {
        member.leaves_until = Some(now.after(STORE_LEAVE_TIMEOUT_MS));
        txn.put_without_event(member);
        return Ok(Outcome::Count(remaining as u64));
    }

    let state = txn.state();
    let last = state
        .mirrors_of(id)
        .filter(|(repository, own)| state.is_last_copy(repository, own))
        .count();
    if last > 0 {
        return Err(Rejection::WrongState(format!(
            "the store of node {id} has the last copy of saves in {last} repositories, or the other copies are damaged. They move \
             only while it runs and another store has room; see `regent cluster status`, or give them up with \
             `regent cluster remove {id} --force`"
        )));
    }
    members::remove(txn, id, "")
}
