//! Reads and writes the replicated state.
//!
//! Sets the timeout of every read and write, so that no request waits forever.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use regent_dial::Backoff;
use regent_raft::{ProposeError, ReadError};
use regent_state::{Caller, Operation, Request, supported_level};
use regent_types::{NodeId, Time};
use tokio::time::Instant;

use crate::leader::client::LeaderClient;
use crate::replica::{Node, Proposed, View};
use crate::traces;

/// Timeout of a read or write. Covers several leader elections.
pub const REQUEST_DEADLINE: Duration = Duration::from_secs(10);
/// Delay before the first retry of a write. It doubles with every retry.
const MIN_RETRY_BACKOFF: Duration = Duration::from_millis(20);
const MAX_RETRY_BACKOFF: Duration = Duration::from_secs(1);
/// Delay between the reads of a starting node until one succeeds.
const FIRST_READ_INTERVAL: Duration = Duration::from_millis(50);

/// Handle to the replicated state. Cheap to clone.
#[derive(Clone)]
pub struct ClusterHandle {
    node: Node,
    leader: LeaderClient,
    progress: Arc<Progress>,
}

#[derive(Default)]
struct Progress {
    /// Whether a linearizable read has succeeded since this process started.
    has_read: AtomicBool,
    /// Time of the last successful write.
    last_write: Mutex<Option<Instant>>,
}

/// Reason why a read or write failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ClusterError {
    /// The write failed, or its outcome is unknown; see [`ProposeError::is_unknown`].
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error(transparent)]
    Read(#[from] ReadError),
}

impl ClusterHandle {
    pub fn new(node: Node, leader: LeaderClient) -> Self {
        Self {
            node,
            leader,
            progress: Arc::default(),
        }
    }

    pub fn node(&self) -> &Node {
        &self.node
    }

    pub fn leader(&self) -> &LeaderClient {
        &self.leader
    }

    /// Returns the id of this node.
    pub fn id(&self) -> NodeId {
        self.node.id()
    }

    /// Returns a linearizable view, which contains every write acknowledged before the call.
    pub async fn read(&self) -> Result<View, ReadError> {
        let view = self.node.read(Instant::now() + REQUEST_DEADLINE).await?;
        self.progress.has_read.store(true, Ordering::SeqCst);
        Ok(view)
    }

    /// Writes an operation and waits until the leader has installed its changes.
    pub async fn propose(&self, request: Request) -> Result<Proposed, ClusterError> {
        let span = traces::propose();
        match self.try_propose(&request, REQUEST_DEADLINE).await {
            Ok(proposed) => {
                traces::commands_made(&request.operation, &self.node.view().state, &span);
                Ok(proposed)
            }
            Err(error) => {
                traces::failed(&span, &error);
                Err(error.into())
            }
        }
    }

    /// Writes an operation that no user requested.
    pub async fn propose_own(&self, operation: Operation) -> Result<Proposed, ClusterError> {
        self.propose(Request {
            caller: Caller::Node(self.id()),
            idempotency: None,
            operation,
        })
        .await
    }

    /// Retries a write until its outcome is known. Use only for idempotent operations.
    pub(crate) async fn propose_until(
        &self,
        request: &Request,
        timeout: Duration,
    ) -> Result<Proposed, ClusterError> {
        let deadline = Instant::now() + timeout;
        let mut backoff = Backoff::new(MIN_RETRY_BACKOFF, MAX_RETRY_BACKOFF);
        loop {
            let error = match self.propose_at_level(request, deadline).await {
                Ok(proposed) => return Ok(proposed),
                Err(error) => error,
            };
            if !(error.is_retryable() || error.is_unknown()) || Instant::now() + backoff.ceiling() >= deadline
            {
                return Err(error.into());
            }
            tokio::time::sleep(backoff.next_long_delay()).await;
        }
    }

    /// Writes once.
    pub async fn try_propose(&self, request: &Request, timeout: Duration) -> Result<Proposed, ProposeError> {
        let proposed = self.propose_at_level(request, Instant::now() + timeout).await?;
        *self.progress.last_write.lock() = Some(Instant::now());
        Ok(proposed)
    }

    /// Writes an operation. If it needs a feature level that all members support, waits until the leader has raised the level of
    /// the cluster. This takes a few seconds after the cluster was created or its last node was upgraded.
    async fn propose_at_level(&self, request: &Request, deadline: Instant) -> Result<Proposed, ProposeError> {
        match self.node.propose(request, deadline).await {
            Err(ProposeError::NeedsUpgrade(_)) => {
                self.await_own_level(deadline).await?;
                self.node.propose(request, deadline).await
            }
            result => result,
        }
    }

    /// Waits until the cluster has the feature level of this program. Fails at once if a member does not support it.
    async fn await_own_level(&self, deadline: Instant) -> Result<(), ProposeError> {
        let members = self.node.status().members.into_iter().map(|member| member.id);
        let older = self.without_level(members, supported_level()).await;
        if !older.is_empty() {
            return Err(ProposeError::NeedsUpgrade(older));
        }
        let mut applied = self.node.applied();
        let is_reached = || self.node.view().state.feature_level() >= supported_level();
        let raised = async { while !is_reached() && applied.changed().await.is_ok() {} };
        let in_time = tokio::time::timeout_at(deadline, raised).await;
        in_time.map_err(|_| ProposeError::NeedsUpgrade(Vec::new()))
    }

    /// Returns the nodes that do not confirm their support of a feature level. Asks each of them now, because a node may have
    /// been downgraded since its last report.
    pub(crate) async fn without_level(
        &self,
        nodes: impl IntoIterator<Item = NodeId>,
        level: u32,
    ) -> Vec<NodeId> {
        let requests = nodes.into_iter().map(async |node| {
            let info = self.leader.node_info(node).await;
            info.is_none_or(|info| info.supported_level < level)
                .then_some(node)
        });
        join_all(requests).await.into_iter().flatten().collect()
    }

    /// Reads until one read succeeds. Until then, the leader and the members that this node knows
    /// may be outdated.
    pub async fn confirm_first_read(self) {
        while self.read().await.is_err() {
            tokio::time::sleep(FIRST_READ_INTERVAL).await;
        }
    }

    /// Returns whether a linearizable read has succeeded since this process started.
    pub(crate) fn has_read(&self) -> bool {
        self.progress.has_read.load(Ordering::SeqCst)
    }

    /// Returns the time since the last successful write of this process.
    pub(crate) fn since_last_write(&self) -> Option<Duration> {
        self.progress.last_write.lock().map(|at| at.elapsed())
    }
}

/// Returns the wall-clock time for timestamps that people read. Nothing is decided by it.
pub fn wall_now() -> Time {
    Time(regent_raft::time::system::wall_ms())
}
