//! Handle to a running cluster member; the API that the server uses.
//!
//! The handle can be used as soon as the node is started. Until the cluster is formed and has a leader, reads
//! and writes fail with `NoLeader` or `NoQuorum`.

use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use regent_types::consensus::Leadership;
use regent_types::{ClusterId, NodeId, Revision};
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use crate::context::{Halt, LeadershipView, NodeContext};
use crate::error::{CallError, ProposeError, ReadError, TransferError};
use crate::health::failure_detector::LeaderState;
use crate::health::leadership_transfer::transfer;
use crate::health::monitor::Monitor;
use crate::machine::View;
use crate::membership::identity_store::IdentityStore;
use crate::peer_handler::PeerService;
use crate::propose::{Proposals, Proposed};
use crate::read::Reads;
use crate::snapshot::SnapshotStore;
use crate::snapshot::schedule;
use crate::sockets::Stream;
use crate::state::Rules;
use crate::status::ClusterStatus;
use crate::time::cluster_clock::ClusterClock;
use crate::transport::channel::RequestError;
use crate::transport::tunnel;
use crate::transport::wire::{MAX_CALL, Request as PeerRequest, Response};

/// Handle to a running node that replicates a state of type `S`. Cheap to clone.
#[derive(Clone)]
pub struct Node<S> {
    pub(crate) parts: Arc<NodeParts>,
    pub(crate) state: PhantomData<S>,
}

/// The parts of a running node.
pub(crate) struct NodeParts {
    pub(crate) context: Arc<NodeContext>,
    pub(crate) clock: Arc<ClusterClock>,
    pub(crate) proposals: Arc<Proposals>,
    pub(crate) reads: Arc<Reads>,
    pub(crate) monitor: Arc<Monitor>,
    pub(crate) identity_store: Arc<IdentityStore>,
    pub(crate) service: Arc<dyn PeerService>,
    pub(crate) snapshots: SnapshotStore,
}

impl<S: Rules> std::fmt::Debug for Node<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node")
            .field("id", &self.id())
            .finish_non_exhaustive()
    }
}

impl<S: Rules> Node<S> {
    /// Returns the id of this node.
    pub fn id(&self) -> NodeId {
        self.parts.context.node
    }

    /// Returns the id of the cluster, or `None` until the cluster is formed.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.parts.context.identity.cluster_id()
    }

    /// Lets the leader evaluate an operation, and waits until it has installed the changes. Works on every node.
    ///
    /// # Errors
    /// Only after [`ProposeError::OutcomeUnknown`] can the operation have taken effect, or still do so.
    pub async fn propose(
        &self,
        request: &S::Request,
        deadline: Instant,
    ) -> Result<Proposed<S::Applied>, ProposeError> {
        let body = self.view().state.encode_request(request).map_err(|error| {
            tracing::debug!(%error, "failed to encode a request; it needs a higher feature level");
            ProposeError::NeedsUpgrade(Vec::new())
        })?;
        let reply = self.parts.proposals.propose(body.into(), deadline).await?;
        let applied = S::decode_applied(&reply.applied).map_err(|error| {
            tracing::error!(%error, "failed to decode the result of a proposal; reporting its outcome as unknown");
            ProposeError::OutcomeUnknown
        })?;
        Ok(Proposed {
            revision: Revision(reply.revision),
            applied,
        })
    }

    /// Returns a view with all writes that any node acknowledged before this call (a linearizable read).
    pub async fn read(&self, deadline: Instant) -> Result<View<S>, ReadError> {
        Ok(self.parts.reads.read(deadline).await?.typed())
    }

    /// Returns the state that this node has applied. It may be stale.
    pub fn view(&self) -> View<S> {
        self.parts.context.published.load().typed()
    }

    /// Waits until this node has applied `revision`, and returns its view.
    pub async fn wait_for(&self, revision: Revision, deadline: Instant) -> Result<View<S>, ReadError> {
        Ok(self.parts.reads.wait_for(revision, deadline).await?.typed())
    }

    /// Returns a receiver of the last applied revision. It changes after the view is available.
    pub fn applied(&self) -> watch::Receiver<Revision> {
        self.parts.context.published.subscribe()
    }

    /// Returns a receiver of the current leadership.
    pub fn leadership(&self) -> watch::Receiver<LeadershipView> {
        self.parts.context.leadership.subscribe()
    }

    /// Confirms with a quorum that this node still leads, for example before it renews a lease. Returns its
    /// leadership and a view with all writes that were acknowledged before this call.
    pub async fn confirm(&self, deadline: Instant) -> Result<(Leadership, View<S>), ReadError> {
        let (leadership, view) = self.parts.reads.confirm(deadline).await?;
        Ok((leadership, view.typed()))
    }

    /// Returns true if this node leads, and a quorum has confirmed that within the election timeout.
    pub fn leads_with_quorum(&self) -> bool {
        self.parts.context.leader_state() == LeaderState::Leading
    }

    /// Fails if a request should go to another node instead of waiting here, because this node has been cut off from the
    /// quorum or the leader for longer than an election timeout, or does not work. Succeeds during an election.
    pub fn check_available(&self) -> Result<(), ReadError> {
        Ok(self.parts.context.check_available()?)
    }

    /// Waits until a request that was sent to `leader` should no longer wait for it: another node leads, or this node
    /// cannot reach a leader.
    pub async fn leader_is_gone(&self, leader: NodeId) {
        self.parts.context.leader_is_gone(leader).await;
    }

    /// Returns the time without a heartbeat after which a follower starts an election.
    pub fn election_timeout(&self) -> Duration {
        self.parts.context.timing.election_timeout
    }

    /// Returns cluster time in milliseconds. Exact on the leader, which stamps entries with this clock; an
    /// estimate on other nodes.
    pub fn cluster_now(&self) -> u64 {
        self.parts.clock.cluster_now()
    }

    /// Returns log time in milliseconds. Unlike cluster time it is never corrected in steps, so use it to
    /// measure intervals.
    pub fn log_now(&self) -> u64 {
        self.parts.clock.log_now()
    }

    /// Returns the offset between cluster time and log time that the state should get, in milliseconds. Returns `None` if this
    /// node does not lead, or if no correction is necessary.
    pub fn time_correction(&self) -> Option<i64> {
        self.parts.clock.time_correction()
    }

    /// Calls the [`PeerService`] of another node. A call to this node itself does not use the network.
    pub async fn call(&self, to: NodeId, body: Bytes, deadline: Instant) -> Result<Bytes, CallError> {
        let context = &self.parts.context;
        if body.len() > MAX_CALL {
            return Err(CallError::TooLarge {
                size: body.len(),
                limit: MAX_CALL,
            });
        }
        if to == context.node {
            let result = timeout_at(deadline, self.parts.service.call(to, body)).await;
            return result
                .map_err(|_| CallError::NoAnswer(to))?
                .map_err(CallError::Refused);
        }
        let peer = context.peers.get(to).ok_or(CallError::UnknownNode(to))?;
        match peer.work.call(PeerRequest::Call(body), deadline).await {
            Ok(Response::Call(result)) => result.map_err(CallError::Refused),
            Ok(Response::Busy) => Err(CallError::Busy),
            Ok(Response::Failed(why)) => Err(CallError::Refused(why)),
            Ok(_) | Err(RequestError::Lost) => Err(CallError::NoAnswer(to)),
            Err(RequestError::NotSent) => Err(CallError::Unreachable(to)),
        }
    }

    /// Opens a byte stream to the [`PeerService`] of another node. Returns
    /// [`Refused`](CallError::Refused) if that service does not accept it.
    pub async fn open_stream(&self, to: NodeId, header: Bytes) -> Result<Stream, CallError> {
        let context = &self.parts.context;
        let peer = context.peers.get(to).ok_or(CallError::UnknownNode(to))?;
        let addr = peer.addrs.current();
        match tunnel::open(&context.identity, to, &addr, &header).await {
            Ok(accepted) => accepted.map_err(CallError::Refused),
            Err(error) => {
                tracing::debug!(peer = %to, %error, "failed to open a stream to a peer");
                Err(CallError::Unreachable(to))
            }
        }
    }

    /// Returns the status of the cluster as seen by this node.
    pub fn status(&self) -> ClusterStatus {
        self.parts.monitor.status()
    }

    /// Runs long work on another thread, so that the runtime can still send heartbeats. Returns `None` if the work panics.
    pub async fn offload<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        self.parts.context.offload.run(work).await.ok()
    }

    /// Describes the problem if the disk of this node has too little room for snapshots.
    pub fn lack_of_snapshot_room(&self) -> Option<String> {
        self.parts.snapshots.lack_of_room()
    }

    /// Returns the number of proposals in flight from this node's callers. When it reaches the maximum,
    /// further proposals fail with [`ProposeError::Busy`].
    pub fn proposals_in_flight(&self) -> usize {
        self.parts.proposals.in_flight()
    }

    /// Transfers the leadership to `to`, or to any voter that has all log entries.
    pub async fn transfer(&self, to: Option<NodeId>, deadline: Instant) -> Result<(), TransferError> {
        transfer(&self.parts.context, to, deadline).await
    }

    /// Waits until the node fails permanently, and returns the reason: a damaged or failing log store, a
    /// failure of openraft, or a rejected identity. The process should then exit with an error.
    pub async fn failed(&self) -> String {
        let mut halt = self.parts.context.halt.subscribe();
        loop {
            if let Some(Halt::Failed(why)) = &*halt.borrow_and_update() {
                return why.clone();
            }
            if halt.changed().await.is_err() {
                // The node was dropped without a failure.
                return std::future::pending().await;
            }
        }
    }

    /// Returns the reason why this node must not serve any request, not even a stale read: it has diverged,
    /// has failed, or is stopping. Returns `None` if it may serve requests.
    pub fn out_of_service(&self) -> Option<String> {
        self.parts.context.halt_reason()
    }

    /// Replaces the state on this node only, to test that this is detected.
    #[cfg(feature = "testing")]
    pub async fn corrupt(&self, state: S) {
        if let Some(raft) = self.parts.context.raft.get() {
            let corrupted = raft.with_state_machine(move |machine| {
                machine.corrupt(Arc::new(state));
                Box::pin(std::future::ready(()))
            });
            let _ = corrupted.await;
        }
    }

    /// Disturbs the next batch that this node evaluates as the leader.
    #[cfg(feature = "testing")]
    pub fn disturb(&self, disturbance: crate::Disturbance) {
        self.parts.context.disturbances.set_next(disturbance);
    }

    /// Makes this node act as if the process of the leader had ended, to test that this does not disturb a healthy
    /// leader.
    #[cfg(feature = "testing")]
    pub async fn suspect_leader(&self) {
        if let Some(raft) = self.parts.context.raft.get() {
            crate::health::elections::request_pre_votes(&self.parts.context, raft).await;
        }
    }

    /// Stops the node: rejects new requests, transfers the leadership, takes a snapshot, stops openraft and closes the
    /// log. Usually takes at most two seconds.
    pub async fn shutdown(&self) {
        /// A transfer takes one election between reachable nodes. If it takes longer, it will not succeed.
        const TRANSFER_TIMEOUT: Duration = Duration::from_millis(1_500);
        /// The log syncs its queued writes. A disk that needs longer is failing.
        const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
        let context = &self.parts.context;
        context.halt(Halt::Stopping);
        match transfer(context, None, Instant::now() + TRANSFER_TIMEOUT).await {
            Ok(()) | Err(TransferError::NotLeader) => {}
            Err(error) => {
                tracing::info!(node = %context.node, %error, "failed to transfer leadership; stopping anyway");
            }
        }
        if let Some(raft) = context.raft.get() {
            schedule::take_before_stop(context, raft).await;
            if let Err(error) = raft.shutdown().await {
                tracing::warn!(node = %context.node, %error, "failed to stop openraft; closing the log anyway");
            }
        }
        context.stop.cancel();
        // Once all tasks have ended, the peer port can be used again.
        context.tasks.close();
        let _ = timeout(CLOSE_TIMEOUT, context.tasks.wait()).await;
        self.parts.identity_store.close_log(CLOSE_TIMEOUT).await;
    }
}
