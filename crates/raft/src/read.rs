//! Linearizable reads on any node.
//!
//! A read first asks the leader for the read index: the log index that this node must have applied. The
//! leader responds only after a quorum has confirmed its leadership in a round of heartbeats. Reads share
//! rounds.
//!
//! Invariant: a read only uses a round that starts after the read arrived. Reads that arrive during a round
//! therefore wait for the next one. This holds on both nodes: the follower asks the leader after its reads
//! have arrived, and the leader starts a round after the follower has asked.

use std::sync::Arc;
use std::time::Duration;

use openraft::ReadPolicy;
use openraft::error::{LinearizableReadError, RaftError};
use openraft::raft::linearizable_read::LinearizerOption;
use regent_faults::Fault;
use regent_types::consensus::Leadership;
use regent_types::{NodeId, Revision};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

use crate::config::{LogId, leadership_of};
use crate::context::NodeContext;
use crate::error::ReadError;
use crate::formats;
use crate::machine::View;
use crate::propose::RETRY_BACKOFF;
use crate::time::system::millis;
use crate::transport::channel::RequestError;
use crate::transport::wire::{ReadIndexReply, Request, Response};

/// Maximum reads waiting for a round; further ones fail with `Busy`.
const MAX_WAITING: usize = 16_384;

type ReplySender = oneshot::Sender<ReadIndexReply>;

/// Accepts linearizable reads.
pub(crate) struct Reads {
    context: Arc<NodeContext>,
    queue: mpsc::Sender<ReplySender>,
}

/// Receiver half of the queue of waiting reads, for [`run`].
pub(crate) struct ReadQueue(mpsc::Receiver<ReplySender>);

impl Reads {
    pub(crate) fn new(context: Arc<NodeContext>) -> (Self, ReadQueue) {
        let (queue, receiver) = mpsc::channel(MAX_WAITING);
        (Self { context, queue }, ReadQueue(receiver))
    }

    /// See [`crate::Node::read`].
    pub(crate) async fn read(&self, deadline: Instant) -> Result<Arc<View>, ReadError> {
        if regent_faults::seeded(Fault::StaleRead) {
            return Ok(self.context.published.load());
        }
        let index = self.read_index(deadline).await?.index;
        let view = self
            .wait_applied(deadline, |view| view.applied_index >= index)
            .await?;
        Ok(self.context.disturbances.view_for_read(view))
    }

    /// See [`crate::Node::confirm`].
    pub(crate) async fn confirm(&self, deadline: Instant) -> Result<(Leadership, Arc<View>), ReadError> {
        let not_leading = || ReadError::NoLeader {
            reachable: self.context.peers.reachable(),
        };
        let own = self.context.leadership.borrow().own.ok_or_else(not_leading)?;
        let confirmed = match self.join_round(deadline).await? {
            ReadIndexReply::At(log_id) => LogId::from(log_id),
            ReadIndexReply::NotLeader => return Err(not_leading()),
            ReadIndexReply::NoQuorum => {
                return Err(ReadError::NoQuorum {
                    reachable: self.context.peers.reachable(),
                });
            }
            ReadIndexReply::Busy => return Err(ReadError::Busy),
        };
        // The read index contains the term and node that the quorum has confirmed. They must still be those
        // of this node's leadership before the round.
        if leadership_of(&confirmed) != own {
            return Err(not_leading());
        }
        let view = self
            .wait_applied(deadline, |view| view.applied_index >= confirmed.index)
            .await?;
        Ok((own, view))
    }

    /// See [`crate::Node::wait_for`].
    pub(crate) async fn wait_for(
        &self,
        revision: Revision,
        deadline: Instant,
    ) -> Result<Arc<View>, ReadError> {
        self.wait_applied(deadline, |view| view.revision >= revision)
            .await
    }

    async fn wait_applied(
        &self,
        deadline: Instant,
        is_recent: impl Fn(&View) -> bool,
    ) -> Result<Arc<View>, ReadError> {
        let mut applied = self.context.published.subscribe();
        loop {
            if let Some(why) = self.context.halt_reason() {
                return Err(ReadError::Stopped(why));
            }
            applied.borrow_and_update();
            let view = self.context.published.load();
            if is_recent(&view) {
                return Ok(view);
            }
            tokio::select! {
                changed = timeout_at(deadline, applied.changed()) => match changed {
                    Ok(Ok(())) => {}
                    Ok(Err(_)) => return Err(ReadError::Stopped("the state machine has stopped".to_owned())),
                    Err(_) => return Err(ReadError::Timeout),
                },
                () = self.context.stop.cancelled() => {}
            }
        }
    }

    /// Returns the read index for a read that arrives now. Retries while there is no leader.
    async fn read_index(&self, deadline: Instant) -> Result<LogId, ReadError> {
        let context = &self.context;
        let mut leadership = context.leadership.subscribe();
        loop {
            context.check_available()?;
            leadership.borrow_and_update();
            let rejected_without_quorum = match self.join_round(deadline).await? {
                ReadIndexReply::At(log_id) => return Ok(log_id.into()),
                ReadIndexReply::NotLeader => false,
                ReadIndexReply::NoQuorum => true,
                ReadIndexReply::Busy => return Err(ReadError::Busy),
            };
            if Instant::now() >= deadline {
                let reachable = context.peers.reachable();
                return Err(if rejected_without_quorum {
                    ReadError::NoQuorum { reachable }
                } else {
                    ReadError::NoLeader { reachable }
                });
            }
            let retry_at = deadline.min(Instant::now() + RETRY_BACKOFF);
            let _ = timeout_at(retry_at, leadership.changed()).await;
        }
    }

    /// Waits for the result of a round that starts after this call.
    async fn join_round(&self, deadline: Instant) -> Result<ReadIndexReply, ReadError> {
        let (reply, response) = oneshot::channel();
        self.queue.try_send(reply).map_err(|_| ReadError::Busy)?;
        match timeout_at(deadline, response).await {
            Ok(Ok(reply)) => Ok(reply),
            Ok(Err(_)) => Err(ReadError::Stopped("the node is stopping".to_owned())),
            Err(_) => Err(ReadError::Timeout),
        }
    }

    /// Handles a read-index request of another node.
    pub(crate) async fn read_index_for_peer(&self, timeout: Duration) -> ReadIndexReply {
        if self.context.halt_reason().is_some()
            || self.context.leadership.borrow().leader != Some(self.context.node)
        {
            // Do not forward the request. The other node will learn about the new leader shortly.
            return ReadIndexReply::NotLeader;
        }
        self.join_round(Instant::now() + timeout)
            .await
            .unwrap_or(ReadIndexReply::NotLeader)
    }
}

/// Runs one round after the other. Each round serves all reads that were waiting when it started.
pub(crate) async fn run(context: Arc<NodeContext>, mut queue: ReadQueue) {
    let mut waiting = Vec::new();
    loop {
        let received = tokio::select! {
            received = queue.0.recv_many(&mut waiting, MAX_WAITING) => received,
            () = context.stop.cancelled() => return,
        };
        if received == 0 {
            return;
        }
        waiting.retain(|reply: &ReplySender| !reply.is_closed());
        if waiting.is_empty() {
            continue;
        }
        // The reads of a round that fails join another one.
        let round = round(&context, Instant::now() + context.timing.read_round_timeout());
        let result = tokio::select! {
            result = round => result,
            () = context.stop.cancelled() => return,
        };
        for reply in waiting.drain(..) {
            let _ = reply.send(result);
        }
    }
}

/// Runs one round: asks openraft if this node leads, or the leader otherwise.
async fn round(context: &NodeContext, deadline: Instant) -> ReadIndexReply {
    let leader = context.leadership.borrow().leader;
    match leader {
        Some(leader) if leader == context.node => leader_round(context, deadline).await,
        Some(leader) => tokio::select! {
            reply = ask_leader(context, leader, deadline) => reply,
            () = context.leader_is_gone(leader) => ReadIndexReply::NotLeader,
        },
        None => ReadIndexReply::NotLeader,
    }
}

async fn leader_round(context: &NodeContext, deadline: Instant) -> ReadIndexReply {
    let Some(raft) = context.raft.get() else {
        return ReadIndexReply::NotLeader;
    };
    // A round sends heartbeats, which `elections` has stopped for a reason.
    if context.is_quorum_lost() {
        return ReadIndexReply::NoQuorum;
    }
    let timeout = deadline.saturating_duration_since(Instant::now());
    let option = LinearizerOption::from(ReadPolicy::ReadIndex).with_wait_timeout(timeout);
    match timeout_at(deadline, raft.get_read_log_id(option)).await {
        Ok(Ok((read, _))) => ReadIndexReply::At(formats::LogId::from(*read.log_id())),
        Ok(Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)))) | Err(_) => {
            ReadIndexReply::NoQuorum
        }
        Ok(Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(_)) | RaftError::Fatal(_))) => {
            ReadIndexReply::NotLeader
        }
    }
}

async fn ask_leader(context: &NodeContext, leader: NodeId, deadline: Instant) -> ReadIndexReply {
    let Some(peer) = context.peers.get(leader) else {
        return ReadIndexReply::NotLeader;
    };
    let timeout_ms = millis(deadline.saturating_duration_since(Instant::now()));
    match peer.work.call(Request::ReadIndex { timeout_ms }, deadline).await {
        Ok(Response::ReadIndex(reply)) => reply,
        Ok(Response::Busy) => ReadIndexReply::Busy,
        Ok(_) | Err(RequestError::NotSent | RequestError::Lost) => ReadIndexReply::NotLeader,
    }
}
