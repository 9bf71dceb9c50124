//! Keeps the manifests in this node's store equal to the log, and proposes those that a former cluster has left there.
//!
//! A *full pass* reads all manifests: at the start, for another disk, at each step of a recovery, and daily. In between, the node
//! visits only the homes that have changed. Invariant: a store counts as read only after a full pass has found nothing to adopt.

use std::collections::BTreeSet;
use std::time::Duration;

use regent_node::cluster::{ClusterError, ClusterHandle};
use regent_state::record::RecoveryKey;
use regent_state::{ManifestJob, Operation, State};
use regent_types::{HomeId, StoreId};
use tokio::time::{Instant, sleep, timeout};

use crate::manifests::{ManifestError, Manifests};
use crate::store::HomeStore;

/// Pause between two passes. Manifests are behind the log by about this much.
const PASS_INTERVAL: Duration = Duration::from_millis(10);
/// Delay of a full pass after one that has adopted manifests. Meanwhile, other stores apply their tombstones to those homes.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Delay of a full pass after a failure of the store.
const FAILURE_BACKOFF: Duration = Duration::from_secs(15);
/// Interval of the full passes that replace missing and damaged manifests.
const CHECK_INTERVAL: Duration = Duration::from_hours(24);

#[derive(Debug, thiserror::Error)]
enum PassError {
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    #[error(
        "a cluster that was restored later has used it. Stop one of the two; to go on with this one, delete {0} in the store"
    )]
    Superseded(String),
    #[error("those that it has belong to another recovery key; restore the backup again, with that key")]
    OtherKey,
}

/// Runs until it is dropped.
pub(super) async fn run(cluster: &ClusterHandle, store: &HomeStore) {
    loop {
        let view = cluster.node().view();
        let own = store.maintained_by(&view.state, cluster.id());
        let keeper = own.zip(view.state.recovery_key()).map(|(own, key)| Keeper {
            cluster,
            store,
            id: own.id.clone(),
            manifests: Manifests::new(store, key),
            key: key.clone(),
        });
        drop(view);
        match keeper {
            Some(keeper) => keeper.run().await,
            None => *store.manifest_error.lock() = None,
        }
        sleep(RETRY_INTERVAL).await;
    }
}

struct Keeper<'a> {
    cluster: &'a ClusterHandle,
    store: &'a HomeStore,
    id: StoreId,
    manifests: Manifests<'a>,
    key: RecoveryKey,
}

/// Result of a pass. One home that fails does not keep the others from their manifests.
#[derive(Default)]
struct Pass {
    /// True if the log may lack a manifest of the store.
    is_unread: bool,
    error: Option<PassError>,
}

impl Keeper<'_> {
    /// Runs a full pass, and then follows the log until the next one is due.
    async fn run(&self) {
        // The node's own log may be older than the manifests.
        let Ok(mut state) = self.cluster.read().await.map(|view| view.state.clone()) else {
            return;
        };
        if state.recovery_key() != Some(&self.key) {
            return;
        }
        let mut pass = self.full_pass(&state).await;
        let deadline = Instant::now() + CHECK_INTERVAL;
        let mut applied = self.cluster.node().applied();
        while !pass.is_unread && pass.error.is_none() && Instant::now() < deadline {
            *self.store.manifest_error.lock() = None;
            let next = self.cluster.node().view().state.clone();
            let is_own = self
                .store
                .maintained_by(&next, self.cluster.id())
                .is_some_and(|own| own.id == self.id);
            if !is_own
                || next.recovery_key() != Some(&self.key)
                || next.awaited_stores().ne(state.awaited_stores())
            {
                return;
            }
            pass = self.visit(&next, next.homes_changed_since(&state)).await;
            state = next;
            sleep(PASS_INTERVAL).await;
            drop(timeout(FAILURE_BACKOFF, applied.changed()).await);
        }
        if let Some(error) = pass.error {
            tracing::warn!(%error, "failed to update the manifests in the store; retrying");
            *self.store.manifest_error.lock() = Some(error.to_string());
            sleep(FAILURE_BACKOFF).await;
        }
    }

    async fn full_pass(&self, state: &State) -> Pass {
        let homes = match self.all_homes(state).await {
            Ok(homes) => homes,
            Err(error) => {
                return Pass {
                    is_unread: true,
                    error: Some(error),
                };
            }
        };
        let mut pass = self.visit(state, homes).await;
        // A disk that was unmounted during the pass looks like one without manifests.
        pass.is_unread |= self.store.check().await.as_ref() != Ok(&self.id);

        let is_adopted = !pass.is_unread && !state.awaits_stores();
        *self.store.adopted_as.lock() = is_adopted.then(|| self.id.clone());
        if !pass.is_unread && state.awaited_stores().any(|(id, _)| *id == self.id) {
            let proposed = self
                .cluster
                .propose_own(Operation::StoreRead(self.id.clone()))
                .await;
            pass.error = proposed.err().map(Into::into);
        }
        pass
    }

    async fn all_homes(&self, state: &State) -> Result<BTreeSet<HomeId>, PassError> {
        let mut homes = self.manifests.homes().await?;
        homes.extend(state.all_saves().keys());
        if state.awaits_stores() {
            // A plain backup cannot tell whether the operator has passed the right key.
            if self.manifests.are_all_foreign().await? {
                return Err(PassError::OtherKey);
            }
            // A home without saves in the backup can have a tombstone, too.
            homes.extend(state.homes().keys());
        }
        Ok(homes)
    }

    async fn visit(&self, state: &State, homes: BTreeSet<HomeId>) -> Pass {
        let mut pass = Pass::default();
        for home in homes {
            let done = match self.job(state, home).await {
                Ok(None) => Ok(()),
                Ok(Some(ManifestJob::Write(manifest))) => {
                    let written = self.manifests.write(&manifest, state.feature_level()).await;
                    written.map_err(Into::into)
                }
                Ok(Some(ManifestJob::Adopt(manifest))) => {
                    pass.is_unread = true;
                    let proposed = self.cluster.propose_own(Operation::AdoptManifest(manifest)).await;
                    proposed.map(drop).map_err(Into::into)
                }
                Err(error) => {
                    pass.is_unread = true;
                    Err(error)
                }
            };
            pass.error = pass.error.or(done.err());
        }
        pass
    }

    async fn job(&self, state: &State, home: HomeId) -> Result<Option<ManifestJob>, PassError> {
        let stored = match self.manifests.read(home).await {
            // During the wait, only an admin can decide to do without it.
            Err(error @ ManifestError::Damaged(_)) if !state.awaits_stores() => {
                tracing::warn!(%error, "failed to read a manifest; replacing it if its home exists");
                None
            }
            read => read?,
        };
        if let Some(stored) = &stored
            && stored.version.revision > state.revision()
            && state.cluster_id() != Some(&stored.version.cluster)
        {
            return Err(PassError::Superseded(self.manifests.folder.clone()));
        }
        Ok(state.manifest_job(home, stored.as_ref()))
    }
}
