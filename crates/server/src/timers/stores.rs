//! Keeps the record of this node's store up to date, and deletes its retired repositories.
//!
//! The leader also marks the stores of unreachable members as offline, so that their homes are saved elsewhere. Invariant: a
//! repository is deleted only if the log has retired it. One that the log does not know is only reported.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use regent_state::limits::cut;
use regent_state::record::{Store, StoreFields};
use regent_state::{Operation, State};
use regent_types::{NodeId, RepositoryId, StoreId};
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::ClusterHandle;
use crate::stores::HomeStore;

/// Intervals of the checks. Requests to a bucket can cost money.
const FOLDER_INTERVAL: Duration = Duration::from_secs(2);
const BUCKET_INTERVAL: Duration = Duration::from_secs(15);
/// Interval of the search for unknown repositories.
const LIST_INTERVAL: Duration = Duration::from_mins(10);
/// Timeout of a check, also on a disk that hangs.
const CHECK_TIMEOUT: Duration = Duration::from_secs(20);
/// Time after which a store that fails counts as offline. All its homes are then uploaded again, so a restart must be shorter.
const OFFLINE_TIMEOUT: Duration = Duration::from_mins(1);
/// A store counts as full if a few files of the usual size no longer fit.
const ROOM_BYTES: u64 = 16 << 20;
/// Unknown repositories that are named, and retired ones that are deleted in one pass.
const MAX_UNKNOWN: usize = 10;
const MAX_DELETED: usize = 100;

/// Runs until it is dropped.
pub(crate) async fn run(cluster: ClusterHandle, store: Option<Arc<HomeStore>>) {
    let mut watch = Watch {
        cluster: &cluster,
        failing_since: BTreeMap::new(),
        next_list: Instant::now(),
    };
    let mut applied = cluster.node().applied();
    while cluster.node().view().state.member(&cluster.id()).is_none() && applied.changed().await.is_ok() {}
    let is_bucket = store.as_ref().is_some_and(|store| store.folder.is_none());
    loop {
        watch.pass(store.as_deref()).await;
        sleep(if is_bucket {
            BUCKET_INTERVAL
        } else {
            FOLDER_INTERVAL
        })
        .await;
    }
}

struct Watch<'a> {
    cluster: &'a ClusterHandle,
    failing_since: BTreeMap<NodeId, Instant>,
    next_list: Instant,
}

impl Watch<'_> {
    async fn pass(&mut self, store: Option<&HomeStore>) {
        let node = self.cluster.node();
        let (view, status) = (node.view(), node.status());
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
        if own.as_ref() != recorded(node.id()) {
            self.propose(Operation::SetStore {
                node: node.id(),
                store: own.clone(),
            })
            .await;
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
                })
                .await;
            }
        }
        if let Some((store, own)) = store.zip(own.filter(|own| own.problem.is_none())) {
            self.delete_retired(&view.state, store, &own).await;
        }
    }

    async fn describe(&mut self, store: &HomeStore, recorded: Option<&Store>) -> Store {
        let checked = timeout(CHECK_TIMEOUT, async {
            Ok((store.check().await?, store.is_full(ROOM_BYTES).await))
        })
        .await;
        let checked = checked.unwrap_or_else(|_| Err("it does not answer".to_owned()));
        let is_offline = self.fails_for_long(self.cluster.id(), checked.is_err());
        let boot = || std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok();
        let mut own = Store {
            id: recorded.map_or_else(
                || StoreId::new("unknown").expect("a valid id"),
                |old| old.id.clone(),
            ),
            location: store.location.clone(),
            machine: store
                .folder
                .as_ref()
                .and_then(|_| boot())
                .unwrap_or_default()
                .trim()
                .to_owned(),
            is_full: false,
            problem: None,
            unknown: recorded.map(|old| old.unknown.clone()).unwrap_or_default(),
            optional: StoreFields::default(),
        };
        match (checked, recorded) {
            (Ok(found), _) => (own.id, own.is_full) = found,
            (Err(_), Some(old)) if !is_offline || old.problem.is_some() => return old.clone(),
            (Err(error), _) => {
                tracing::error!(
                    error,
                    "failed to read the store of homes; using other stores if there are any"
                );
                own.problem = Some(cut(error));
            }
        }
        if self.next_list <= Instant::now()
            && let Ok(Some(unknown)) = timeout(CHECK_TIMEOUT, self.unknown(store)).await
        {
            (own.unknown, self.next_list) = (unknown, Instant::now() + LIST_INTERVAL);
        }
        own
    }

    /// Returns repositories that the log knew neither before nor after the list.
    async fn unknown(&self, store: &HomeStore) -> Option<Vec<RepositoryId>> {
        let before = self.cluster.node().view();
        let (listed, after) = (store.repositories().await.ok()?, self.cluster.read().await.ok()?);
        let is_unknown = |id: &RepositoryId| {
            before
                .state
                .repository(id)
                .or(after.state.repository(id))
                .is_none()
        };
        Some(listed.into_iter().filter(is_unknown).take(MAX_UNKNOWN).collect())
    }

    /// Deletes the retired repositories of this store, early if it is full. Those of lost stores only lose their records.
    async fn delete_retired(&self, state: &State, store: &HomeStore, own: &Store) {
        // The time of this state: a later correction moves both the clock and the deadlines.
        let now = state.cluster_time(self.cluster.node().log_now());
        let due = state.retired_repositories().filter(|repository| {
            let is_due = repository.delete_at.is_some_and(|at| at.0 <= now);
            if repository.store == own.id {
                is_due || own.is_full
            } else {
                is_due && state.stores().all(|(_, other)| other.id != repository.store)
            }
        });
        for id in due
            .take(MAX_DELETED)
            .map(|repository| repository.id.clone())
            .collect::<Vec<_>>()
        {
            match store.delete(&id).await {
                Ok(()) => self.propose(Operation::RepositoryDeleted(id)).await,
                Err(error) => {
                    tracing::warn!(repository = %id, %error, "failed to delete repository; retrying");
                }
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
