//! Calls for the cluster, its members and single nodes.

use bytes::Bytes;
use futures::stream::BoxStream;
#[cfg(doc)]
use regent_types::Code;
use regent_types::cluster::{Budget, Cluster, RecoveryKey, SetBudget, Transfer, Version};
use regent_types::{Memory, NodeId, Revision, StoreId};

use crate::request::{ApiRequest, RetryPolicy};
use crate::{Client, Error};

impl Client {
    /// Returns the budget for the memory of all records, and its use.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than operators and admins.
    pub async fn budget(&self) -> Result<Budget, Error> {
        self.fetch(ApiRequest::get(["cluster", "budget"])).await
    }

    /// Sets that budget.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than admins; [`Code::InvalidRequest`] below 16 MiB.
    pub async fn set_budget(&self, budget: Memory) -> Result<(), Error> {
        let request = ApiRequest::put(["cluster", "budget"]).body(&SetBudget { budget });
        self.send(request).await.map(drop)
    }

    /// Returns the members and the leader as seen by the node that answers.
    ///
    /// ```no_run
    /// # async fn example(client: regent_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// for problem in client.cluster().await?.problems {
    ///     eprintln!("{problem}");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Only those of every call; see [`Error`].
    pub async fn cluster(&self) -> Result<Cluster, Error> {
        self.fetch(ApiRequest::get(["cluster"])).await
    }

    /// Transfers the Raft leadership to a node, or to any voter that is up to date. Returns the cluster after the
    /// transfer.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than operators; [`Code::WrongState`] if the node cannot lead.
    pub async fn transfer_leadership(&self, to: Option<NodeId>) -> Result<Cluster, Error> {
        self.fetch(ApiRequest::post(["cluster", "transfer"]).body(&Transfer { to }))
            .await
    }

    /// Ends the wait after a restore. Safe only if the old cluster and all its lease holders have stopped.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than admins.
    pub async fn unfreeze(&self) -> Result<Cluster, Error> {
        self.fetch(ApiRequest::post(["cluster", "unfreeze"])).await
    }

    /// Lets users log in again after a restore from a backup.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than admins.
    pub async fn confirm_accounts(&self) -> Result<Cluster, Error> {
        self.fetch(ApiRequest::post(["cluster", "confirm-accounts"]))
            .await
    }

    /// Stops waiting for a lost store after a restore.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than admins; [`Code::WrongState`] if the cluster has not waited for it.
    pub async fn give_up_store(&self, id: &StoreId) -> Result<Cluster, Error> {
        self.fetch(ApiRequest::post(["cluster", "stores", id.as_str(), "give-up"]))
            .await
    }

    /// Downloads a backup of the cluster. Verify the complete file with `regent cluster restore --dry-run`, because
    /// the stream can end early. An encrypted backup also opens with the key of `recipient`, which is from `age-keygen -pq`.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than admins; [`Code::Busy`] if too many backups are in progress.
    pub async fn backup(
        &self,
        recipient: Option<String>,
    ) -> Result<BoxStream<'static, Result<Bytes, Error>>, Error> {
        let query = recipient.map(|recipient| ("recipient", recipient));
        self.download(&ApiRequest::get(["cluster", "backup"]).query(query))
            .await
    }

    /// Returns the key that opens all backups and saves of the cluster.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than admins; [`Code::WrongState`] if the cluster has never had a store.
    pub async fn recovery_key(&self) -> Result<RecoveryKey, Error> {
        self.fetch(ApiRequest::get(["cluster", "recovery-key"])).await
    }

    /// Removes a member permanently. Its id cannot be used again. The member leaves the Raft group shortly after the
    /// response. If that still lists it in `home_stores`, other stores are taking over its saves; repeat the call then.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than admins; [`Code::MemberNotFound`]; [`Code::WrongState`] if the others
    /// would have no quorum, or if it has the last copy of a save.
    pub async fn remove_member(&self, id: NodeId) -> Result<Cluster, Error> {
        self.fetch(
            ApiRequest::delete(["cluster", "members", &id.to_string()])
                .retry_policy(RetryPolicy::OnlyIfNotApplied),
        )
        .await
    }

    /// Removes a member immediately, even if its store has the last copy of a save.
    ///
    /// # Errors
    /// As [`Client::remove_member`].
    pub async fn force_remove_member(&self, id: NodeId) -> Result<Cluster, Error> {
        let request =
            ApiRequest::delete(["cluster", "members", &id.to_string()]).query([("force", "true".to_owned())]);
        self.fetch(request.retry_policy(RetryPolicy::OnlyIfNotApplied))
            .await
    }

    /// Returns the last revision that the node that answers has applied.
    ///
    /// # Errors
    /// Only those of every call; see [`Error`].
    pub async fn index(&self) -> Result<Option<Revision>, Error> {
        Ok(self.send(ApiRequest::get(["cluster"])).await?.index())
    }

    /// Returns the software version of the node that answers.
    ///
    /// # Errors
    /// Only those of every call; see [`Error`].
    pub async fn version(&self) -> Result<Version, Error> {
        self.fetch(ApiRequest::get(["version"]).outside_api()).await
    }

    /// Succeeds if the node that answers is ready to serve requests. Use [`Client::with_single_server`] to check a
    /// specific node.
    ///
    /// # Errors
    /// Any error means that the node is not ready.
    pub async fn readyz(&self) -> Result<(), Error> {
        self.send(ApiRequest::get(["readyz"]).outside_api())
            .await
            .map(drop)
    }
}
