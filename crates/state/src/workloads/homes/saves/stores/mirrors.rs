//! Keeps each repository in the stores that `placement` has chosen.
//!
//! The leader's [`review`] adds and drops mirrors. Each node derives the jobs of its store from the record, and [`report`]s their
//! results. One job repairs everything: a mirror that is new, behind or damaged copies what it lacks from the others.
//!
//! When a store is lost:
//!
//! 1. `placement` stops choosing it once its node is removed, or has been offline until its `store_replaced_at`.
//! 2. [`Step::Add`] lists a mirror in another store. That store copies the files and verifies their hashes, which counts as its
//!    first check. The surviving mirror is checked, too.
//! 3. [`Step::Forget`] drops the lost mirror if no node has its store any more. If the store returns, [`Step::Discard`] deletes it.
//!
//! A mirror whose last files no store has is *behind*: it reports the last save that it has whole. That happens to a copy of a store
//! that was made during a save.
//!
//! Invariant: a mirror is deleted only if two others or a bucket are complete and checked, or if no home needs the repository.

use regent_types::id::FileName;
use regent_types::{RepositoryId, Revision, StoreId};
use serde::{Deserialize, Serialize};

use super::placement::StoreMap;
use super::record::{Head, Mirror, Repository, RepositorySize};
use super::update;
use crate::limits::{MIRROR_CHECK_INTERVAL_MS, MIRRORS};
use crate::outcome::{Applied, Outcome};
use crate::policy::Permission;
use crate::record::Store;
use crate::state::State;
use crate::time::Timestamp;
use crate::txn::Txn;

/// Files that a new save has added to its repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upload {
    /// Their list.
    pub list: FileName,
    /// List that this one continues.
    pub previous: Option<FileName>,
    /// Stores in which a node has seen all of them.
    pub stores: Vec<StoreId>,
}

/// Work of a store on one repository.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum MirrorJob {
    /// Check the hashes of the files of some saves, and copy those that are missing or wrong.
    Fill {
        /// Number of the first saves that need no check.
        after: u32,
        /// Last save.
        head: Head,
    },
    /// Check the hashes of all files up to this save.
    Check(Head),
    /// Delete the repository's folder.
    Delete,
}

/// Arguments of [`Operation::ReportMirror`](crate::Operation::ReportMirror).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names and types of most fields say everything")]
pub struct ReportMirror {
    pub repository: RepositoryId,
    pub store: StoreId,
    /// Revision from which the job was derived.
    pub ticket: Revision,
    pub result: MirrorResult,
}

/// Result of a [`MirrorJob`], or of a read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MirrorResult {
    /// The store has all files up to this save.
    Filled(Head),
    /// All files have their hashes.
    Checked,
    /// A file is missing or wrong.
    Damaged,
    /// The store has a folder of the repository, although the log lists no mirror there.
    Found,
    /// The folder is gone. Contains the new sizes of the related repositories in this store, which may have shared its files.
    Deleted(Vec<(RepositoryId, RepositorySize)>),
    /// No store has all files of the later saves, and this store has all files up to this one.
    Behind(Head),
}

/// Change of the mirrors of a repository.
enum Step {
    Add(StoreId),
    /// Lets a store delete its mirror.
    Discard(StoreId),
    /// Drops the entry of a store that no member has.
    Forget(StoreId),
    RemoveRecord,
}

impl State {
    /// Returns the job of a store for a repository. `now` is cluster time in milliseconds.
    pub fn mirror_job(&self, repository: &Repository, store: &Store, now: u64) -> Option<MirrorJob> {
        // A store that was not read yet may show that a home needs the repository.
        let may_delete = !self.awaits_stores();
        if repository.surplus.contains(&store.id) {
            return may_delete.then_some(MirrorJob::Delete);
        }
        let own = repository.mirrors.get(&store.id)?;
        if let Some(at) = repository.delete_at {
            let is_due = at.0 <= now || store.spare() == 0;
            let may_delete = may_delete && is_due && !self.is_needed_as_base(&repository.id, &store.id);
            return may_delete.then_some(MirrorJob::Delete);
        }
        if own.is_damaged {
            return Some(MirrorJob::Fill {
                after: 0,
                head: own.head.clone(),
            });
        }
        // The store with the last save may be lost, so catch up with the best one that is there.
        let online = repository
            .mirrors
            .iter()
            .filter(|(id, _)| self.online_store(id).is_some());
        let ahead = online
            .map(|(_, mirror)| mirror)
            .filter(|mirror| mirror.head > own.head);
        if let Some(source) = ahead.max_by_key(|mirror| (!mirror.is_damaged, &mirror.head)) {
            return Some(MirrorJob::Fill {
                after: own.head.saves,
                head: source.head.clone(),
            });
        }
        (own.check_at.0 <= now).then(|| MirrorJob::Check(own.head.clone()))
    }
}

impl StoreMap<'_> {
    /// Returns the repositories for [`Operation::ReviewRepositories`](crate::Operation::ReviewRepositories).
    pub fn repositories_to_review(&self) -> impl Iterator<Item = RepositoryId> {
        let all = self.state.repositories().values();
        all.filter(|repository| self.next_step(repository).is_some())
            .map(|repository| repository.id.clone())
    }

    fn next_step(&self, repository: &Repository) -> Option<Step> {
        // A restored cluster waits for its stores. Their mirrors are about to return, so neither copy nor forget them.
        if self.state.awaits_stores() {
            return None;
        }
        let mut listed = repository.mirrors.keys().chain(&repository.surplus);
        if let Some(at) = repository.delete_at {
            // The record stays until each store has deleted its copy. After the deadline, stores without a member do not count.
            let is_gone = listed.all(|store| at.0 <= self.now && !self.contains(store));
            return is_gone.then_some(Step::RemoveRecord);
        }
        // A first save stays in the stores for which its room was checked.
        if !self.state.is_online(&repository.id) || repository.head.saves == 0 {
            return None;
        }
        let chosen = self.choose(repository);
        if let Some(new) = chosen
            .iter()
            .find(|store| !repository.mirrors.contains_key(**store))
        {
            return Some(Step::Add(StoreId::clone(new)));
        }

        // The other mirrors may go only when the chosen stores alone protect all saves.
        let are_enough = chosen.len() == MIRRORS || chosen.iter().any(|store| self.is_bucket(store));
        if !are_enough || !self.are_proven(repository, &chosen, repository.head.saves) {
            return None;
        }
        // An offline store keeps its entry, so that it deletes its mirror when it returns.
        listed.filter(|store| !chosen.contains(store)).find_map(|store| {
            if !self.contains(store) {
                return Some(Step::Forget(store.clone()));
            }
            let can_delete = self.is_confirmed(store) && repository.mirrors.contains_key(store);
            can_delete.then(|| Step::Discard(store.clone()))
        })
    }

    /// Returns true if all of these stores are online and verified since their start, have this many saves, and need no check.
    pub(super) fn are_proven(&self, repository: &Repository, stores: &[&StoreId], saves: u32) -> bool {
        stores.iter().all(|store| {
            let mirror = repository.mirrors.get(*store);
            self.is_confirmed(store)
                && mirror.is_some_and(|mirror| mirror.has(saves) && self.now < mirror.check_at.0)
        })
    }
}

impl Repository {
    /// Returns true if an upload continues the last save, and makes at least one mirror complete.
    pub(crate) fn accepts(&self, upload: &Upload) -> bool {
        let mut mirrors = upload.stores.iter().filter_map(|store| self.mirrors.get(store));
        upload.previous == self.head.list && mirrors.any(|mirror| mirror.has(self.head.saves))
    }

    /// Commits an upload. The stores that have missed a file of it are filling from now on.
    pub(crate) fn commit(&mut self, upload: &Upload) {
        let previous = self.head.saves;
        self.head = Head {
            saves: previous.saturating_add(1),
            list: Some(upload.list.clone()),
        };
        for (store, mirror) in &mut self.mirrors {
            if mirror.has(previous) && upload.stores.contains(store) {
                mirror.head = self.head.clone();
            }
        }
    }

    /// Lets all stores check their files now.
    pub(crate) fn request_checks(&mut self, now: Timestamp) {
        for mirror in self.mirrors.values_mut() {
            mirror.check_at = mirror.check_at.min(now.after(0));
        }
    }
}

/// Applies the next step of each repository.
pub(crate) fn review(txn: &mut Txn<'_>, ids: &[RepositoryId]) -> Applied {
    txn.authorize(Permission::ActAsCluster)?;
    let stores = txn.state().store_map(txn.now().0);
    let repositories = ids.iter().filter_map(|id| txn.state().repository(id));
    let steps: Vec<_> = repositories
        .filter_map(|old| Some((stores.next_step(old)?, Repository::clone(old))))
        .collect();
    for (step, mut repository) in steps {
        match step {
            Step::RemoveRecord => {
                txn.remove_without_event::<Repository>(&repository.id);
                continue;
            }
            Step::Add(store) => {
                // The new mirror may replace an existing one. That deletion needs a recent check of the mirrors that stay.
                repository.request_checks(txn.now());
                repository.mirrors.insert(store, empty(txn));
            }
            Step::Discard(store) => {
                repository.mirrors.remove(&store);
                repository.surplus.insert(store);
            }
            Step::Forget(store) => {
                repository.mirrors.remove(&store);
                repository.surplus.remove(&store);
            }
        }
        txn.put_without_event(repository);
    }
    Ok(Outcome::Done)
}

/// Applies the result of a job. Stale if it changes nothing.
pub(crate) fn report(txn: &mut Txn<'_>, op: &ReportMirror) -> Applied {
    txn.authorize(Permission::ActAsCluster)?;
    let now = txn.now();
    let fresh = empty(txn);
    if let MirrorResult::Deleted(sizes) = &op.result {
        for (id, size) in sizes {
            update(txn, id, |relative| {
                if relative
                    .mirrors
                    .get(&op.store)
                    .is_some_and(|mirror| mirror.has(relative.head.saves))
                {
                    relative.size.shared = size.shared;
                }
            });
        }
    }
    let is_changed = update(txn, &op.repository, |repository| {
        let Some(mirror) = repository.mirrors.get_mut(&op.store) else {
            if matches!(op.result, MirrorResult::Deleted(_)) {
                repository.surplus.remove(&op.store);
            } else if op.result == MirrorResult::Found && !repository.surplus.contains(&op.store) {
                // The unlisted folder may be the best copy that is left. List it as damaged, so that its store checks all files.
                let found = Mirror {
                    head: repository.head.clone(),
                    is_damaged: true,
                    ..fresh
                };
                repository.request_checks(now);
                repository.mirrors.insert(op.store.clone(), found);
            }
            return;
        };
        // The job began before the mirror was added or found damaged.
        if op.ticket < mirror.since {
            return;
        }
        match &op.result {
            MirrorResult::Filled(head) => {
                // The repair may have removed the damage that a job has met.
                if mirror.is_damaged {
                    repository.is_damaged = false;
                }
                mirror.is_damaged = false;
                mirror.head = head.max(&mirror.head).clone();
            }
            MirrorResult::Checked => mirror.check_at = fresh.check_at,
            MirrorResult::Damaged => {
                mirror.is_damaged = true;
                mirror.since = fresh.since;
            }
            MirrorResult::Behind(head) => {
                // The heads of the mirrors now tell which saves can be read.
                repository.is_damaged = false;
                mirror.is_damaged = false;
                mirror.head = head.clone();
            }
            MirrorResult::Deleted(_) => {
                repository.mirrors.remove(&op.store);
            }
            MirrorResult::Found => {}
        }
    });
    Ok(if is_changed { Outcome::Done } else { Outcome::Stale })
}

/// Returns a mirror without files.
pub(super) fn empty(txn: &Txn<'_>) -> Mirror {
    Mirror {
        head: Head::default(),
        is_damaged: false,
        since: txn.revision(),
        check_at: txn.now().after(MIRROR_CHECK_INTERVAL_MS),
    }
}
