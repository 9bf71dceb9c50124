//! Initialises a new cluster with its id, its first administrator and its first token.
//!
//! The founding members agree on the cluster id before Raft starts (`regent-raft`). Every node that has an initial token or
//! password then proposes the first operation; only the first proposal that is applied succeeds. A cluster without any
//! credentials stays uninitialised, because no user could log in.

use std::sync::Arc;
use std::time::Duration;

use regent_state::operation::InitCluster;
use regent_state::{Caller, Operation, Rejection, Request};
use regent_types::UserName;
use tokio::time::Instant;

use crate::auth::passwords;
use crate::cluster::ClusterHandle;
use crate::ids;
use crate::options::Options;

/// Name of the first user.
const ADMIN: &str = "admin";
/// Timeout of one attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Interval of the warning that no node has credentials.
const WARNING_INTERVAL: Duration = Duration::from_secs(15);

/// Runs until the cluster is initialised, by this node or another.
pub async fn run(cluster: ClusterHandle, options: Arc<Options>) {
    let node = cluster.node();
    let mut last_warning = Instant::now();
    let mut password_hash = None;
    while node.view().state.cluster_id().is_none() {
        tokio::time::sleep(RETRY_DELAY).await;
        let Some(cluster_id) = node.cluster_id() else {
            continue;
        };
        if node.leadership().borrow().leader.is_none() {
            continue;
        }
        // The node of `regent init` creates a token for root. One of several must wait, because another may have credentials.
        let has_root_login = options.keyring().is_some() && options.members.len() == 1;
        if options.bootstrap_token.is_none() && options.admin_password.is_none() && !has_root_login {
            if last_warning.elapsed() >= WARNING_INTERVAL {
                last_warning = Instant::now();
                tracing::warn!(
                    "the cluster has no administrator; restart one of its nodes with --bootstrap-token-file"
                );
            }
            continue;
        }
        if let (None, Some(password)) = (&password_hash, &options.admin_password) {
            match passwords::hash((), password.clone()).await {
                Ok(hash) => password_hash = Some(hash),
                Err(error) => {
                    tracing::warn!(?error, "failed to hash the initial password; retrying");
                    continue;
                }
            }
        }
        let token = options
            .bootstrap_token
            .as_deref()
            .map(|token| (ids::token_id(), ids::secret_hash(token.trim())));
        let operation = Operation::InitCluster(InitCluster {
            cluster_id,
            admin: UserName::new(ADMIN).expect("a valid user name"),
            password_hash: password_hash.clone(),
            token,
        });
        let request = Request {
            caller: Caller::Node(cluster.id()),
            idempotency: None,
            operation,
        };
        match node
            .propose(&request, Instant::now() + ATTEMPT_TIMEOUT)
            .await
            .map(|proposed| proposed.applied)
        {
            Ok(Ok(_)) => tracing::info!("initialised the cluster"),
            // The operation of the other node will be applied here soon.
            Ok(Err(Rejection::Identity(reason))) => {
                tracing::debug!(reason, "cluster was initialised by another node");
            }
            Ok(Err(rejection)) => tracing::error!(%rejection, "failed to initialise the cluster; retrying"),
            Err(error) => tracing::debug!(%error, "failed to initialise the cluster; retrying"),
        }
    }
    if let Some(token) = &options.bootstrap_token
        && node
            .view()
            .state
            .token_by_hash(&ids::secret_hash(token.trim()))
            .is_none()
    {
        tracing::warn!(
            "ignoring --bootstrap-token-file, because the cluster exists; `regent cluster admin-token` creates a token"
        );
    }
}
