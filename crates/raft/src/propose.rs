//! Writes: brings proposals from any node to the leader, in batches. `leader` evaluates and appends them.
//!
//! A proposal waits in one of two queues: `local` on the leader, `forward` on other nodes. All proposals
//! queued at the same time form one batch: one call to openraft, or one frame to the leader. There is no
//! artificial delay.
//!
//! Invariant: a proposal is only reported as refused if it certainly has no effect. That is the case if
//! the frame was not sent, if the proposal was not appended, or if its change set is void. All other
//! failures leave the outcome unknown. Refused proposals are retried until their deadline, because elections
//! and leadership transfers are short.

mod backlog;
pub(crate) mod leader;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use regent_types::{NodeId, Revision};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

use crate::context::NodeContext;
use crate::error::ProposeError;
use crate::gather::gather;
use crate::time::cluster_clock::ClusterClock;
use crate::time::system::millis;
use crate::timing::HEARTBEAT_INTERVAL;
use crate::transport::channel::RequestError;
use crate::transport::wire::{ProposeReply, Reply, Request as PeerRequest, Response};

/// Maximum size of an encoded request in bytes. A session with a full manifest, or an agent's first report with several thousand
/// sessions, stays below it. The changes of a request have no limit.
pub const MAX_PROPOSAL: usize = 1024 * 1024;

/// Maximum proposals in flight from this node's callers; further ones fail with `Busy`.
const MAX_OWN: usize = 8_192;

/// Maximum proposals in flight that other nodes forwarded to this node; further ones fail with `Busy`.
const MAX_FORWARDED: usize = 16_384;

/// A proposal counts once more against these limits for each this many bytes, so that they allow 16 and 32 MiB.
const BYTES_PER_PLACE: usize = 2 * 1024;

/// Maximum proposals per call to openraft and per frame.
const MAX_BATCH: usize = 512;

/// Maximum bytes of proposals per frame. The transport allows larger frames, because a single proposal may
/// exceed this.
const MAX_BATCH_BYTES: usize = 1024 * 1024;

/// Bytes of replies to one frame after which the leader evaluates no more of its proposals. It is half of the largest frame, because
/// the size of a reply is known only after its evaluation.
const MAX_REPLY_BYTES: usize = 2 * 1024 * 1024;

/// Maximum difference between the deadlines in one frame. The leader learns only the latest of them.
const MAX_DEADLINE_SPREAD: Duration = Duration::from_secs(1);

/// A proposal may wait in a queue for one part in this many of its time. The rest is for the commit.
const WAITING_PART: u32 = 3;

/// A shorter wait is no sign of overload. It matters to the retries after an election, which have little time left.
const MIN_WAIT: Duration = Duration::from_millis(250);

/// Maximum frames in flight to the leader. While this many are in flight, the next batch grows.
const MAX_FRAMES: usize = 16;

/// Delay before retrying a rejected proposal or read. A leadership change ends it early.
pub(crate) const RETRY_BACKOFF: Duration = Duration::from_millis(25);

/// Time for which a leader may still respond after another leader was elected. A running node responds
/// immediately. Waiting longer for a suspended one would delay the proposals queued behind its frames.
const DEPOSED_LEADER_TIMEOUT: Duration = Duration::from_millis(500);

/// An acknowledged write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proposed<A> {
    /// Revision of the operation.
    pub revision: Revision,
    /// Result of the operation. A rejection by a rule is also a result.
    pub applied: A,
}

/// A queued proposal.
pub(crate) struct PendingProposal {
    body: Bytes,
    deadline: Instant,
    /// Time after which it is refused, if it is still queued.
    late_at: Instant,
    reply: oneshot::Sender<ProposeReply>,
    /// Size of the replies to its frame so far, if another node has forwarded it.
    reply_bytes: Option<Arc<AtomicUsize>>,
    /// Counts towards the maximum in flight; released with the reply.
    _permit: OwnedSemaphorePermit,
}

impl PendingProposal {
    fn new(
        body: Bytes,
        deadline: Instant,
        permit: OwnedSemaphorePermit,
    ) -> (Self, oneshot::Receiver<ProposeReply>) {
        let (reply, response) = oneshot::channel();
        let now = Instant::now();
        let wait = (deadline.saturating_duration_since(now) / WAITING_PART).max(MIN_WAIT);
        let pending = Self {
            body,
            deadline,
            late_at: deadline.min(now + wait),
            reply,
            reply_bytes: None,
            _permit: permit,
        };
        (pending, response)
    }

    /// Returns true if the caller has stopped waiting, or might do so before the commit.
    fn is_late(&self, now: Instant) -> bool {
        self.reply.is_closed() || now >= self.late_at
    }

    fn has_room_for_reply(&self) -> bool {
        let bytes = self.reply_bytes.as_ref();
        bytes.is_none_or(|bytes| bytes.load(Ordering::Relaxed) < MAX_REPLY_BYTES)
    }

    fn count_reply(&self, reply: &Reply) {
        if let Some(bytes) = &self.reply_bytes {
            bytes.fetch_add(reply.applied.len(), Ordering::Relaxed);
        }
    }

    fn answer(self, reply: ProposeReply) {
        let _ = self.reply.send(reply);
    }
}

/// Accepts proposals from this node's callers and from other nodes.
pub(crate) struct Proposals {
    context: Arc<NodeContext>,
    clock: Arc<ClusterClock>,
    local: mpsc::Sender<PendingProposal>,
    forward: mpsc::Sender<PendingProposal>,
    own: Arc<Semaphore>,
    forwarded: Arc<Semaphore>,
}

/// Receiver halves of the proposal queues, for [`run`].
pub(crate) struct ProposalQueues {
    local: mpsc::Receiver<PendingProposal>,
    forward: mpsc::Receiver<PendingProposal>,
}

impl Proposals {
    /// Creates the queues. They have room for all permits, so they are never full.
    pub(crate) fn new(context: Arc<NodeContext>, clock: Arc<ClusterClock>) -> (Self, ProposalQueues) {
        let (local, local_queue) = mpsc::channel(MAX_OWN + MAX_FORWARDED);
        let (forward, forward_queue) = mpsc::channel(MAX_OWN);
        let proposals = Self {
            context,
            clock,
            local,
            forward,
            own: Arc::new(Semaphore::new(MAX_OWN)),
            forwarded: Arc::new(Semaphore::new(MAX_FORWARDED)),
        };
        let queues = ProposalQueues {
            local: local_queue,
            forward: forward_queue,
        };
        (proposals, queues)
    }

    /// Returns the number of proposals in flight from this node's callers.
    pub(crate) fn in_flight(&self) -> usize {
        MAX_OWN.saturating_sub(self.own.available_permits())
    }

    /// See [`crate::Node::propose`].
    pub(crate) async fn propose(&self, body: Bytes, deadline: Instant) -> Result<Reply, ProposeError> {
        if body.len() > MAX_PROPOSAL {
            return Err(ProposeError::TooLarge {
                size: body.len(),
                limit: MAX_PROPOSAL,
            });
        }
        let started = Instant::now();
        let result = self.propose_until_decided(body, deadline).await;
        metrics::histogram!("regent_raft_proposal_seconds").record(started.elapsed());
        let outcome = match &result {
            Ok(_) => "done",
            Err(ProposeError::NoLeader { .. }) => "no_leader",
            Err(ProposeError::NoQuorum { .. }) => "no_quorum",
            Err(ProposeError::Busy) => "busy",
            Err(ProposeError::TooLarge { .. }) => "too_large",
            Err(ProposeError::NeedsUpgrade(_)) => "needs_upgrade",
            Err(ProposeError::Panicked(_)) => "panicked",
            Err(ProposeError::OutcomeUnknown) => "unknown",
            Err(ProposeError::Stopped(_)) => "stopped",
        };
        metrics::counter!("regent_raft_proposals_total", "outcome" => outcome).increment(1);
        result
    }

    async fn propose_until_decided(&self, body: Bytes, deadline: Instant) -> Result<Reply, ProposeError> {
        let context = &self.context;
        let mut leadership = context.leadership.subscribe();
        let mut rejected_without_quorum = false;
        loop {
            context.check_available()?;
            let view = *leadership.borrow_and_update();
            let queue = match view.leader {
                Some(leader) if leader == context.node => view.own.map(|_| &self.local),
                // A leader that missed two heartbeats may have failed, and a proposal sent to it would have
                // an unknown outcome. Wait until it responds again or another leader is elected.
                Some(leader) => {
                    let silent = context.peers.is_silent(leader, 2 * HEARTBEAT_INTERVAL);
                    (!silent).then_some(&self.forward)
                }
                None => None,
            };
            if let Some(queue) = queue {
                let permit = self
                    .own
                    .clone()
                    .try_acquire_many_owned(places(&body))
                    .map_err(|_| ProposeError::Busy)?;
                let (pending, response) = PendingProposal::new(body.clone(), deadline, permit);
                if queue.try_send(pending).is_err() {
                    return Err(ProposeError::Busy);
                }
                match timeout_at(deadline, response).await {
                    Ok(Ok(ProposeReply::Done(reply))) => return Ok(reply),
                    Ok(Ok(ProposeReply::NotLeader)) => rejected_without_quorum = false,
                    Ok(Ok(ProposeReply::NoQuorum)) => rejected_without_quorum = true,
                    Ok(Ok(ProposeReply::Busy)) => return Err(ProposeError::Busy),
                    Ok(Ok(ProposeReply::NeedsUpgrade)) => return Err(ProposeError::NeedsUpgrade(Vec::new())),
                    Ok(Ok(ProposeReply::Panicked(operation))) => {
                        return Err(ProposeError::Panicked(operation));
                    }
                    // The outcome is reported as unknown, the task has ended, or the deadline has passed. In
                    // all cases the proposal may have been appended.
                    Ok(Ok(ProposeReply::Unknown) | Err(_)) | Err(_) => {
                        return Err(ProposeError::OutcomeUnknown);
                    }
                }
            }
            if Instant::now() >= deadline {
                let reachable = context.peers.reachable();
                return Err(if rejected_without_quorum {
                    ProposeError::NoQuorum { reachable }
                } else {
                    ProposeError::NoLeader { reachable }
                });
            }
            let retry_at = deadline.min(Instant::now() + RETRY_BACKOFF);
            let _ = timeout_at(retry_at, leadership.changed()).await;
        }
    }

    /// Queues proposals that another node forwarded, and returns one reply per proposal.
    pub(crate) async fn propose_forwarded(&self, timeout: Duration, bodies: Vec<Bytes>) -> Vec<ProposeReply> {
        let deadline = Instant::now() + timeout;
        let reply_bytes = Arc::new(AtomicUsize::new(0));
        let mut responses = Vec::with_capacity(bodies.len());
        for body in bodies {
            if body.len() > MAX_PROPOSAL
                || self.context.halt_reason().is_some()
                || self.context.leadership.borrow().own.is_none()
            {
                responses.push(Err(ProposeReply::NotLeader));
                continue;
            }
            let Ok(permit) = self.forwarded.clone().try_acquire_many_owned(places(&body)) else {
                responses.push(Err(ProposeReply::Busy));
                continue;
            };
            let (mut pending, response) = PendingProposal::new(body, deadline, permit);
            pending.reply_bytes = Some(reply_bytes.clone());
            responses.push(match self.local.try_send(pending) {
                Ok(()) => Ok(response),
                Err(_) => Err(ProposeReply::Busy),
            });
        }
        let mut replies = Vec::with_capacity(responses.len());
        for response in responses {
            replies.push(match response {
                Err(reply) => reply,
                Ok(response) => match timeout_at(deadline, response).await {
                    Ok(Ok(reply)) => reply,
                    Ok(Err(_)) | Err(_) => ProposeReply::Unknown,
                },
            });
        }
        replies
    }
}

fn places(body: &Bytes) -> u32 {
    u32::try_from(1 + body.len() / BYTES_PER_PLACE).unwrap_or(u32::MAX)
}

/// Processes both queues until the node stops.
pub(crate) async fn run(proposals: Arc<Proposals>, queues: ProposalQueues, lead: leader::Task) {
    let stop = proposals.context.stop.clone();
    tokio::select! {
        () = stop.cancelled() => {}
        () = lead(proposals.clone(), queues.local) => {}
        () = run_forward(&proposals.context, queues.forward) => {}
    }
}

/// Sends each batch to the leader in one frame.
async fn run_forward(context: &Arc<NodeContext>, mut queue: mpsc::Receiver<PendingProposal>) {
    let frames = Arc::new(Semaphore::new(MAX_FRAMES));
    let mut waiting = Vec::with_capacity(MAX_BATCH);
    loop {
        let frame = frames
            .clone()
            .acquire_owned()
            .await
            .expect("the semaphore is never closed");
        if waiting.is_empty() && gather(&mut queue, &mut waiting, MAX_BATCH).await == 0 {
            return;
        }
        let now = Instant::now();
        for late in waiting.extract_if(.., |pending| pending.is_late(now)) {
            late.answer(ProposeReply::Busy);
        }
        let batch = take_frame(&mut waiting);
        if batch.is_empty() {
            continue;
        }
        let leader = context.leadership.borrow().leader;
        let context = context.clone();
        tokio::spawn(async move {
            forward(&context, leader, batch).await;
            drop(frame);
        });
    }
}

/// Takes the first proposal, and those that fit into its frame and have a similar deadline.
fn take_frame(waiting: &mut Vec<PendingProposal>) -> Vec<PendingProposal> {
    let Some(first) = waiting.first().map(|pending| pending.deadline) else {
        return Vec::new();
    };
    let mut bytes = 0;
    let fits = |pending: &mut PendingProposal| {
        let distance = pending.deadline.max(first) - pending.deadline.min(first);
        if distance > MAX_DEADLINE_SPREAD / 2 {
            return false;
        }
        bytes += pending.body.len();
        bytes <= MAX_BATCH_BYTES.max(pending.body.len())
    };
    waiting.extract_if(.., fits).collect()
}

async fn forward(context: &NodeContext, leader: Option<NodeId>, batch: Vec<PendingProposal>) {
    let peer = leader.and_then(|leader| context.peers.get(leader));
    let deadline = batch
        .iter()
        .map(|pending| pending.deadline)
        .max()
        .unwrap_or_else(Instant::now);
    let timeout_ms = millis(deadline.saturating_duration_since(Instant::now()));
    let bodies: Vec<Bytes> = batch.iter().map(|pending| pending.body.clone()).collect();
    let result = match (peer, leader) {
        (Some(peer), Some(leader)) => tokio::select! {
            result = peer.work.call(PeerRequest::Propose { timeout_ms, bodies }, deadline) => result,
            () = deposed(context, leader) => Err(RequestError::Lost),
        },
        _ => Err(RequestError::NotSent),
    };
    let reply_to_all = match result {
        Ok(Response::Propose(replies)) if replies.len() == batch.len() => {
            for (pending, reply) in batch.into_iter().zip(replies) {
                pending.answer(reply);
            }
            return;
        }
        Ok(Response::Busy) => ProposeReply::Busy,
        Err(RequestError::NotSent) => ProposeReply::NotLeader,
        Ok(_) | Err(RequestError::Lost) => ProposeReply::Unknown,
    };
    for pending in batch {
        pending.answer(reply_to_all.clone());
    }
}

/// Waits until `leader` has been gone for so long that it will not respond anymore.
async fn deposed(context: &NodeContext, leader: NodeId) {
    context.leader_is_gone(leader).await;
    tokio::time::sleep(DEPOSED_LEADER_TIMEOUT).await;
}
