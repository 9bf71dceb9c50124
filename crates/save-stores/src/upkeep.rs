//! Keeps the record of this node's store up to date.
//!
//! The leader also marks the stores of unreachable members as offline, and gives repositories other stores. Invariant: a
//! repository that the log does not know is only reported, never deleted.

mod manifests;
mod mirrors;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use regent_node::cluster::ClusterHandle;
use regent_node::leader::node_info::machine;
use regent_node::problems::{NodeProblems, ProblemCode};
use regent_state::limits::cut;
use regent_state::operation::{MirrorResult, ReportMirror};
use regent_state::record::Store;
use regent_state::{Operation, State};
use regent_types::{NodeId, RepositoryId, StoreId};
use tokio::time::{Instant, sleep, timeout};

use crate::recovery::encryption;
use crate::store::HomeStore;

/// Intervals of the checks. Requests to a bucket can cost money.
const FOLDER_INTERVAL: Duration = Duration::from_secs(2);
const BUCKET_INTERVAL: Duration = Duration::from_secs(15);
/// Interval of the search for unknown and missing repositories. It lists one folder.
const LIST_INTERVAL: Duration = Duration::from_secs(45);
/// Interval at which a bucket is asked whether it keeps deleted files. If it does, each time leaves one byte in it.
const PROBE_INTERVAL: Duration = Duration::from_hours(24);
/// Timeout of a check, also on a disk that hangs.
const CHECK_TIMEOUT: Duration = Duration::from_secs(20);
/// Time after which a store that fails counts as offline. Homes without another mirror are then uploaded again.
const OFFLINE_TIMEOUT: Duration = Duration::from_mins(1);
/// A store counts as full if a few files of the usual size no longer fit.
const ROOM_BYTES: u64 = 16 << 20;
/// Id in the record of a store that could never be read.
const UNKNOWN_ID: &str = "unknown";
/// Number of unknown repositories that are named.
const MAX_UNKNOWN: usize = 10;
/// Number of repositories in one entry of the log.
const MAX_REVIEWED: usize = 500;

/// Runs until it is dropped.
pub async fn run(cluster: ClusterHandle, store: Option<Arc<HomeStore>>, problems: NodeProblems) {
    let mut watch = Watch {
        cluster: &cluster,
        problems,
        failing_since: BTreeMap::new(),
        next_list: Instant::now(),
        next_probe: Instant::now(),
    };
    let mut applied = cluster.node().applied();
    while cluster.node().view().state.member(&cluster.id()).is_none() && applied.changed().await.is_ok() {}
    let is_bucket = store.as_ref().is_some_and(|store| store.folder.is_none());
    let interval = if is_bucket {
        BUCKET_INTERVAL
    } else {
        FOLDER_INTERVAL
    };
    let watch = async {
        loop {
            watch.pass(store.as_deref()).await;
            sleep(interval).await;
        }
    };
    match &store {
        Some(store) => {
            tokio::join!(
                watch,
                mirrors::run(&cluster, store),
                manifests::run(&cluster, store)
            );
        }
        None => watch.await,
    }
}

struct Watch<'a> {
    cluster: &'a ClusterHandle,
    problems: NodeProblems,
    failing_since: BTreeMap<NodeId, Instant>,
    next_list: Instant,
    next_probe: Instant,
}

impl Watch<'_> {
    async fn pass(&mut self, store: Option<&HomeStore>) {
        let node = self.cluster.node();
        let view = node.view();
        let status = node.status();
        let recorded = |id| {
            view.state
                .stores()
                .find(|(member, _)| *member == id)
                .map(|(_, store)| store)
        };
        let own = match store {
            Some(store) => Some(self.describe(store, recorded(node.id())).await),
            None => None,
        };
        let own_id = own.as_ref().map(|own| own.id.clone());
        if own.as_ref() != recorded(node.id()) {
            let needs_key = view.state.recovery_key().is_none();
            self.propose(Operation::SetStore {
                node: node.id(),
                store: own,
                new_key: needs_key.then(encryption::new_key),
            })
            .await;
        }
        // Earlier nodes leave no marks, so a folder that they share would look like a copy.
        if let Some((store, own)) = store.zip(own_id).filter(|_| view.state.feature_level() >= 3) {
            let reachable: Vec<_> = status
                .members
                .iter()
                .filter(|member| member.reachable)
                .map(|member| member.id)
                .collect();
            let copy = timeout(
                CHECK_TIMEOUT,
                self.find_copy(store, &own, &view.state, &reachable),
            )
            .await;
            self.problems.set(ProblemCode::StoreCopied, copy.ok().flatten());
        }
        if let Some(bucket) = store.filter(|store| store.folder.is_none()) {
            self.look_for_versions(bucket, &view.state).await;
        }
        let leads = status.leader == Some(node.id());
        for member in status.members.iter().filter(|member| member.id != node.id()) {
            if self.fails_for_long(member.id, !member.reachable)
                && let Some(store) = recorded(member.id).filter(|store| leads && store.problem.is_none())
            {
                let store = Some(Store {
                    problem: Some("its node is unreachable".to_owned()),
                    ..store.clone()
                });
                self.propose(Operation::SetStore {
                    node: member.id,
                    store,
                    new_key: None,
                })
                .await;
            }
        }
        if leads {
            self.review(&view.state).await;
        }
    }

    /// Reports a bucket in which erased homes stay. Regent deletes no versions, because they may be a protection against its own nodes.
    async fn look_for_versions(&mut self, bucket: &HomeStore, state: &State) {
        if bucket.maintained_by(state, self.cluster.id()).is_none() {
            self.next_probe = Instant::now();
            return self.problems.set(ProblemCode::StoreKeepsVersions, None);
        }
        if Instant::now() < self.next_probe {
            return;
        }
        // The next pass repeats it, and reports a store that fails.
        let Ok(Ok(keeps_versions)) = timeout(CHECK_TIMEOUT, bucket.keeps_deleted_files()).await else {
            return;
        };
        self.next_probe = Instant::now() + PROBE_INTERVAL;
        let message = format!(
            "erased homes stay in {}, because the bucket keeps versions",
            bucket.location
        );
        self.problems
            .set(ProblemCode::StoreKeepsVersions, keeps_versions.then_some(message));
    }

    /// Describes another member whose folder has the same id, but is not this folder. The log would take the two for one store.
    ///
    /// Members can also share a folder, under any path. So each leaves a mark in it, and looks for those of the others.
    async fn find_copy(
        &self,
        store: &HomeStore,
        id: &StoreId,
        state: &State,
        reachable: &[NodeId],
    ) -> Option<String> {
        if store.folder.is_none() || !store.has_id(id) {
            return None;
        }
        // A restored cluster uses the ids of nodes again.
        let cluster = self.cluster.node().cluster_id()?;
        let mark_of = |node: NodeId| format!("{cluster}-{node}");
        let own = self.cluster.id();
        for (node, other) in state
            .stores()
            .filter(|(node, other)| *node != own && other.id == *id)
        {
            if other.location == store.location && other.machine == Some(machine()) {
                continue;
            }
            store.mark(&mark_of(own)).await;
            let has_marked = reachable.contains(&node) && other.problem.is_none() && !other.is_full;
            if has_marked && store.lacks_mark(&mark_of(node)).await {
                return Some(format!(
                    "its store {} has the same id as another folder, {} of node {node}, so the cluster takes the two for one",
                    store.location, other.location
                ));
            }
        }
        None
    }

    async fn review(&self, state: &State) {
        let stores = state.store_map(state.cluster_time(self.cluster.node().log_now()));
        let due: Vec<_> = stores.repositories_to_review().take(MAX_REVIEWED).collect();
        if !due.is_empty() {
            self.propose(Operation::ReviewRepositories(due)).await;
        }
    }

    async fn describe(&mut self, store: &HomeStore, recorded: Option<&Store>) -> Store {
        let checked = timeout(CHECK_TIMEOUT, async {
            Ok((self.identify(store).await?, store.disk().await))
        })
        .await;
        let checked = checked.unwrap_or_else(|_| Err("it does not answer".to_owned()));
        let fault = checked
            .as_ref()
            .err()
            .map(|error| format!("its store {} is offline: {error}", store.location));
        self.problems.set(ProblemCode::StoreOffline, fault);
        let is_offline = self.fails_for_long(self.cluster.id(), checked.is_err());
        let mut own = Store {
            id: recorded.map_or_else(
                || StoreId::new(UNKNOWN_ID).expect("a valid id"),
                |old| old.id.clone(),
            ),
            location: store.location.clone(),
            machine: store.folder.is_some().then(machine),
            is_checked: false,
            is_full: false,
            disk: recorded.and_then(|old| old.disk),
            problem: None,
            manifest_error: store.manifest_error.lock().clone().map(cut),
            unknown: recorded.map_or_default(|old| old.unknown.clone()),
        };
        match (checked, recorded) {
            (Ok((id, disk)), _) => {
                if id != own.id {
                    self.next_list = Instant::now();
                }
                own.is_checked = store.complete_as.lock().as_ref() == Some(&id) || self.is_unused(&id);
                own.id = id;
                own.is_full = disk.is_some_and(|disk| disk.room() <= ROOM_BYTES);
                let was_full = recorded.is_some_and(|old| old.is_full);
                if own.is_full != was_full || disk.is_none_or(|disk| disk.replaces(own.disk)) {
                    own.disk = disk;
                }
            }
            (Err(_), Some(old)) if !is_offline || old.problem.is_some() => return old.clone(),
            (Err(error), _) => {
                tracing::error!(
                    error,
                    "failed to read the store of homes; using other stores if there are any"
                );
                own.problem = Some(cut(error));
            }
        }
        // A manifest may have explained a repository since the last list.
        let is_known = |id| self.cluster.node().view().state.repository(id).is_some();
        if own.unknown.iter().any(is_known) {
            self.next_list = Instant::now();
        }
        if self.next_list <= Instant::now()
            && let Ok(Some(unknown)) = timeout(CHECK_TIMEOUT, self.unknown(store, &own.id)).await
        {
            self.next_list = Instant::now() + LIST_INTERVAL;
            own.unknown = unknown;
        }
        own
    }

    /// Returns the id of the store, and creates it for a new one. A folder that has lost its id is probably not mounted.
    async fn identify(&self, store: &HomeStore) -> Result<StoreId, String> {
        let checked = store.check().await;
        if checked.is_ok() {
            return checked;
        }
        if store.has_id_file().await {
            // Another node with the same store may have created the file after the first check.
            return store.check().await;
        }

        // A node that has just started may not have applied its record yet.
        let view = self.cluster.read().await.map_err(|error| error.to_string())?;
        let had_id = view.state.stores().any(|(node, old)| {
            node == self.cluster.id() && old.location == store.location && old.id.as_str() != UNKNOWN_ID
        });
        if store.folder.is_some() && had_id && !store.take_confirmation().await {
            return checked;
        }
        store.create_id().await?;
        store.check().await
    }

    fn is_unused(&self, store: &StoreId) -> bool {
        let view = self.cluster.node().view();
        !view
            .state
            .repositories()
            .values()
            .any(|one| one.mirrors.contains_key(store))
    }

    /// Returns repositories that the log knew neither before nor after the list. Reports those that it expects only in other stores.
    async fn unknown(&self, store: &HomeStore, own: &StoreId) -> Option<Vec<RepositoryId>> {
        let before = self.cluster.node().view();
        let listed = store.repositories().await.ok()?;
        let after = self.cluster.read().await.ok()?;
        // The disk may have been unmounted during the list.
        if store.check().await.as_ref() != Ok(own) {
            return None;
        }
        self.report_missing(own, &listed.iter().collect(), [&before.state, &after.state])
            .await;
        let mut unknown = Vec::new();
        for id in listed {
            let records = [&before, &after].map(|view| view.state.repository(&id));
            let mut records = records.into_iter().flatten().peekable();
            if records.peek().is_none() {
                if unknown.len() < MAX_UNKNOWN && !store.is_erased(&id).await.ok()? {
                    unknown.push(id);
                }
            } else if !records.any(|one| one.mirrors.contains_key(own) || one.surplus.contains(own)) {
                let report = ReportMirror {
                    repository: id,
                    store: own.clone(),
                    ticket: after.revision,
                    result: MirrorResult::Found,
                };
                self.propose(Operation::ReportMirror(report)).await;
            }
        }
        Some(unknown)
    }

    /// Starts the repair of the mirrors that the log had before and after a list, but the store has not.
    async fn report_missing(
        &self,
        own: &StoreId,
        listed: &BTreeSet<&RepositoryId>,
        [before, after]: [&State; 2],
    ) {
        let expects = |state: &State, id| {
            let repository = state.repository(id).filter(|one| one.delete_at.is_none());
            repository
                .and_then(|one| one.mirrors.get(own))
                .is_some_and(|mirror| mirror.has(1))
        };
        for id in after.repositories().keys() {
            if !listed.contains(id) && expects(before, id) && expects(after, id) {
                let report = ReportMirror {
                    repository: id.clone(),
                    store: own.clone(),
                    ticket: before.revision(),
                    result: MirrorResult::Damaged,
                };
                self.propose(Operation::ReportMirror(report)).await;
            }
        }
    }

    fn fails_for_long(&mut self, node: NodeId, fails: bool) -> bool {
        if !fails {
            self.failing_since.remove(&node);
        }
        fails
            && self
                .failing_since
                .entry(node)
                .or_insert_with(Instant::now)
                .elapsed()
                >= OFFLINE_TIMEOUT
    }

    async fn propose(&self, operation: Operation) {
        if let Err(error) = self.cluster.propose_own(operation).await {
            tracing::debug!(%error, "failed to record a change of a store; retrying");
        }
    }
}
