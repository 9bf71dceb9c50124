//! Fills, checks and deletes the mirrors in this node's store.
//!
//! Repairs and checks are separate loops, because a check of a large repository takes long. A check only reports damage; the repair
//! then finds that in the log. Invariant: a job can be interrupted at any point, and its repetition copies no file twice.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use regent_node::cluster::ClusterHandle;
use regent_state::operation::{MirrorResult, ReportMirror};
use regent_state::record::{Head, Repository, Store};
use regent_state::{MirrorJob, Operation, State};
use regent_types::id::{FileHash, FileName};
use regent_types::save::list::FileList;
use regent_types::{RepositoryId, Revision, StoreId};
use tokio::time::{Instant, sleep};

use crate::mirrored::Mirrored;
use crate::store::{HomeStore, StoreError};

/// Pause between two searches for jobs.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Upper bound of the delay after a job has failed. It doubles each time, because a repair that cannot succeed reads all files.
const MAX_BACKOFF: Duration = Duration::from_hours(6);

/// Runs until it is dropped.
pub(super) async fn run(cluster: &ClusterHandle, store: &HomeStore) {
    let keeper = Keeper { cluster, store };
    let is_check = |job: &MirrorJob| matches!(job, MirrorJob::Check(_));
    tokio::join!(
        keeper.check_new_disks(),
        keeper.work(is_check),
        keeper.work(|job| !is_check(job))
    );
}

struct Keeper<'a> {
    cluster: &'a ClusterHandle,
    store: &'a HomeStore,
}

/// Files that one round of checks has read. The repositories of a series share most, and are due at the same time.
#[derive(Default)]
struct Verified {
    series: String,
    /// Hash and inode of each file.
    files: HashSet<(FileHash, u64)>,
}

/// Delay of a job that has failed.
struct Backoff {
    job: MirrorJob,
    delay: Duration,
    until: Instant,
}

impl Keeper<'_> {
    /// Checks that no file is missing, after the start and whenever another disk appears. It may be an older one.
    async fn check_new_disks(&self) {
        loop {
            let own = self.own_store(&self.cluster.node().view().state);
            if let Some(Store { id, .. }) = own
                && self.store.complete_as.lock().as_ref() != Some(&id)
                && self.check_disk(&id).await.is_some()
            {
                *self.store.complete_as.lock() = Some(id);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns `None` if the check has to be repeated.
    async fn check_disk(&self, store: &StoreId) -> Option<()> {
        // A bucket does not change with the machine.
        if self.store.folder.is_none() {
            return Some(());
        }
        // The node's own log may be as old as the disk.
        let view = self.cluster.read().await.ok()?;
        // A restored cluster learns from the manifests which files its stores should have.
        if view.state.awaits_stores() {
            return None;
        }
        let ticket = view.revision;
        let repositories = view.state.repositories().clone();
        drop(view);
        for repository in repositories.values().filter(|one| one.delete_at.is_none()) {
            if let Some(mirror) = repository.mirrors.get(store)
                && !mirror.is_damaged
                && self.require_files(&repository.id, &mirror.head).await.is_err()
            {
                self.report(&repository.id, store, ticket, MirrorResult::Damaged)
                    .await
                    .ok()?;
            }
        }
        Some(())
    }

    /// Runs the selected jobs, one after another.
    async fn work(&self, is_selected: impl Fn(&MirrorJob) -> bool) {
        let mut backoffs = BTreeMap::<RepositoryId, Backoff>::new();
        let mut stores_changed = None;
        loop {
            sleep(POLL_INTERVAL).await;
            let view = self.cluster.node().view();
            let mut jobs = self.jobs(&view.state, view.state.repositories().values().map(AsRef::as_ref));
            jobs.retain(|_, job| is_selected(job));

            // A job that has failed may succeed once a store has returned, or has room.
            let changed = view.state.members().values().map(|member| member.changed).max();
            backoffs.retain(|id, backoff| changed == stores_changed && jobs.get(id) == Some(&backoff.job));
            stores_changed = changed;
            drop(view);

            let mut verified = Verified::default();
            for (id, job) in jobs {
                let backoff = backoffs.get(&id);
                if backoff.is_some_and(|backoff| Instant::now() < backoff.until) {
                    continue;
                }
                if let Err(error) = self.run_job(&id, &is_selected, &mut verified).await {
                    tracing::warn!(repository = %id, %error, "failed to update the copy of a repository; retrying");
                    let delay = backoff.map_or(POLL_INTERVAL, |backoff| MAX_BACKOFF.min(backoff.delay * 2));
                    backoffs.insert(
                        id,
                        Backoff {
                            job,
                            delay,
                            until: Instant::now() + delay,
                        },
                    );
                }
            }
        }
    }

    /// Returns the jobs of this node.
    fn jobs<'a>(
        &self,
        state: &State,
        repositories: impl Iterator<Item = &'a Repository>,
    ) -> BTreeMap<RepositoryId, MirrorJob> {
        let Some(store) = self.store.maintained_by(state, self.cluster.id()) else {
            return BTreeMap::new();
        };
        // The time of this state: a later correction moves both the clock and the deadlines.
        let now = state.cluster_time(self.cluster.node().log_now());
        // A manifest may show that a repository has later saves than the log knows.
        let may_delete = self.store.adopted_as.lock().as_ref() == Some(&store.id);
        repositories
            .filter_map(|one| Some((one.id.clone(), state.mirror_job(one, store, now)?)))
            .filter(|(_, job)| may_delete || *job != MirrorJob::Delete)
            .collect()
    }

    fn own_store(&self, state: &State) -> Option<Store> {
        let store = state.member(&self.cluster.id())?.store.as_ref()?;
        self.store.has_id(&store.id).then(|| store.clone())
    }

    async fn run_job(
        &self,
        id: &RepositoryId,
        is_selected: impl Fn(&MirrorJob) -> bool,
        verified: &mut Verified,
    ) -> Result<(), StoreError> {
        // Derive the job again, with a quorum: an outdated state could order the deletion of a mirror that is needed again.
        let view = self.cluster.read().await.map_err(|_| StoreError::Unreachable)?;
        let (Some(repository), Some(own)) = (view.state.repository(id).cloned(), self.own_store(&view.state))
        else {
            return Ok(());
        };
        let job = self.jobs(&view.state, [&*repository].into_iter()).remove(id);
        let sources = Mirrored::new(self.cluster.node(), Some(self.store), &view.state, &repository);
        let ticket = view.revision;
        let is_new_copy =
            matches!(job, Some(MirrorJob::Fill { after: 0, .. })) && !repository.mirrors[&own.id].is_damaged;
        if is_new_copy && !self.has_room(&view.state, &repository, &own.id).await {
            return Err(StoreError::Full);
        }
        drop(view);

        let result = match job.filter(is_selected) {
            None => return Ok(()),
            // The store may have missed a save because it has lost earlier files.
            Some(MirrorJob::Fill { after: 1.., .. })
                if self
                    .require_files(id, &repository.mirrors[&own.id].head)
                    .await
                    .is_err() =>
            {
                MirrorResult::Damaged
            }
            Some(MirrorJob::Fill { after, head }) => match self.fill(id, sources, after, &head).await {
                Ok(()) => MirrorResult::Filled(head),
                Err(StoreError::Damaged) if repository.mirrors[&own.id].is_damaged => {
                    let whole = self.last_whole_save(id, &head).await?;
                    // All files are there, but one has another content. Its repair goes on waiting for an intact copy.
                    if whole.saves == head.saves {
                        return Err(StoreError::Damaged);
                    }
                    tracing::warn!(repository = %id, has = whole.saves, of = head.saves, "no store has the files of the last saves; using earlier ones");
                    MirrorResult::Behind(whole)
                }
                Err(error) => return Err(error),
            },
            Some(MirrorJob::Check(head)) => match self.check(id, &head, verified).await {
                Ok(()) => MirrorResult::Checked,
                Err(StoreError::Failed) if self.store.folder.is_none() => return Err(StoreError::Failed),
                Err(_) => MirrorResult::Damaged,
            },
            Some(MirrorJob::Delete) => {
                self.store.delete(id).await.map_err(|error| {
                    tracing::warn!(repository = %id, %error, "failed to delete repository; retrying");
                    StoreError::Failed
                })?;
                MirrorResult::Deleted(self.store.sizes_of_relatives(id).await?)
            }
        };
        self.report(id, &own.id, ticket, result).await
    }

    /// Returns true if the disk has room for a second copy now. The files of an interrupted attempt need none.
    async fn has_room(&self, state: &State, repository: &Repository, store: &StoreId) -> bool {
        let mut disk = self.store.disk().await;
        if let Some(disk) = &mut disk {
            disk.free += self.store.size(&repository.id).await.map_or(0, |size| size.own());
        }
        let stores = state.store_map(state.cluster_time(self.cluster.node().log_now()));
        stores.has_room_for_mirror(repository, store, disk)
    }

    /// Returns the last save up to `head` of which the store has all files.
    ///
    /// The list of `head` may be missing, so this follows the lists forwards. Failed saves have left lists too. Those that lead
    /// furthest are the committed ones, except for the last one; with that, a restore may find its save incomplete.
    async fn last_whole_save(&self, id: &RepositoryId, head: &Head) -> Result<Head, StoreError> {
        let lists = self.store.lists(id).await?;
        let mut successors = BTreeMap::<_, Vec<_>>::new();
        for (name, list) in &lists {
            successors.entry(list.previous()).or_default().push((name, list));
        }

        let mut best = Head::default();
        let mut whole = vec![(0, None::<&FileName>)];
        while let Some((saves, name)) = whole.pop() {
            if saves > best.saves {
                best = Head {
                    saves,
                    list: name.cloned(),
                };
            }
            for (next, list) in successors.remove(&name).unwrap_or_default() {
                let is_committed = saves + 1 < head.saves || Some(next) == head.list.as_ref();
                match self.store.require_files(id, list).await {
                    Ok(()) if is_committed => whole.push((saves + 1, Some(next))),
                    Ok(()) | Err(StoreError::Damaged) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(best)
    }

    /// Copies the missing and damaged files of the saves from `head` back to `after`. Continues after a file that no store has.
    async fn fill(
        &self,
        id: &RepositoryId,
        mut sources: Mirrored<'_>,
        after: u32,
        head: &Head,
    ) -> Result<(), StoreError> {
        let relatives = self.store.relatives(id).await?;
        let mut result = Ok(());
        let mut next = head.list.clone();
        for _ in after..head.saves {
            let name = next.ok_or(StoreError::Damaged)?;
            let hash = name.content_hash().ok_or(StoreError::Damaged)?;
            self.fill_file(id, &relatives, &mut sources, &name, &hash).await?;
            let list = self.store.list(id, &name).await?;
            for (name, hash) in &list.0 {
                match self.fill_file(id, &relatives, &mut sources, name, hash).await {
                    Err(StoreError::Damaged) => result = Err(StoreError::Damaged),
                    other => other?,
                }
            }
            next = list.previous().cloned();
        }
        result
    }

    /// Gets a file from a related repository in this store, or else from another store. Mends all names of a damaged file.
    async fn fill_file(
        &self,
        id: &RepositoryId,
        relatives: &[RepositoryId],
        sources: &mut Mirrored<'_>,
        name: &FileName,
        hash: &FileHash,
    ) -> Result<(), StoreError> {
        if self.store.read(id, name, hash).await.is_ok() {
            return Ok(());
        }
        let relatives = if name.is_shareable() { relatives } else { &[] };
        let mut damaged = Vec::new();
        let mut damaged_inodes = Vec::from_iter(self.store.inode(id, name).await);
        let mut intact = None;
        for relative in relatives {
            let Some(inode) = self.store.inode(relative, name).await else {
                continue;
            };
            if damaged_inodes.contains(&inode) {
                damaged.push(relative);
            } else if intact.is_some() {
                // Its own check reads it.
            } else if self.store.read(relative, name, hash).await.is_ok() {
                intact = Some(relative);
            } else {
                damaged_inodes.push(inode);
                damaged.push(relative);
            }
        }

        if let Some(relative) = intact {
            self.store.share(relative, id, name).await?;
        } else {
            let content = sources.read_intact(name, None, hash).await?;
            self.store.repair(id, name, content).await?;
        }
        for relative in damaged {
            self.store.share(id, relative, name).await?;
        }
        Ok(())
    }

    /// Checks the hashes of all files, using the disk for half of the time. A bucket checks its own, and reads can cost money.
    async fn check(&self, id: &RepositoryId, head: &Head, verified: &mut Verified) -> Result<(), StoreError> {
        if self.store.folder.is_none() {
            return self.require_files(id, head).await;
        }
        if verified.series != id.series() {
            verified.files.clear();
            id.series().clone_into(&mut verified.series);
        }
        for (name, hash) in self.files(id, head).await?.0 {
            let file = (
                hash,
                self.store.inode(id, &name).await.ok_or(StoreError::Damaged)?,
            );
            if verified.files.contains(&file) {
                continue;
            }
            let began = Instant::now();
            self.store.read(id, &name, &file.0).await?;
            verified.files.insert(file);
            sleep(began.elapsed()).await;
        }
        Ok(())
    }

    async fn require_files(&self, id: &RepositoryId, head: &Head) -> Result<(), StoreError> {
        if head.saves == 0 {
            return Ok(());
        }
        self.store.require_files(id, &self.files(id, head).await?).await
    }

    /// Returns the files of all saves up to `head`.
    async fn files(&self, id: &RepositoryId, head: &Head) -> Result<FileList, StoreError> {
        let mut all = FileList::default();
        let mut next = head.list.clone();
        for _ in 0..head.saves {
            let list = self.store.list(id, &next.ok_or(StoreError::Damaged)?).await?;
            next = list.previous().cloned();
            all.0.extend(list.0);
        }
        Ok(all)
    }

    async fn report(
        &self,
        id: &RepositoryId,
        store: &StoreId,
        ticket: Revision,
        result: MirrorResult,
    ) -> Result<(), StoreError> {
        // Another disk may have been mounted during the job.
        if self.store.check().await.as_ref() != Ok(store) {
            return Err(StoreError::Failed);
        }
        if result == MirrorResult::Damaged {
            tracing::warn!(repository = %id, "files in the store are missing or damaged; copying them from other stores");
        }
        let report = ReportMirror {
            repository: id.clone(),
            store: store.clone(),
            ticket,
            result,
        };
        let proposed = self.cluster.propose_own(Operation::ReportMirror(report)).await;
        proposed.map(drop).map_err(|_| StoreError::Unreachable)
    }
}
