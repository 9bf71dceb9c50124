//! The leader's half of a write: evaluates requests, and appends their change sets to the log.
//!
//! Only the leader runs rules. It runs them on a draft: a private copy of its state that also has the changes of all sets that
//! are still in flight. So it can evaluate the next request without waiting for the last one.
//!
//! The draft is a guess that these sets will be installed. If openraft refuses one, the later ones have an unknown parent, and are
//! void on every node. Their requests are answered like those that were never appended, so their nodes propose them again.
//!
//! The draft is replaced after such a refusal, after a failed evaluation, and when it has grown. The leader then waits until no
//! set is in flight, and copies its state again. Safety does not depend on that moment: a wrong draft gives only void sets.
//!
//! Invariants:
//! - Only the leadership that evaluated a set appends it. An equal parent is not enough, because renewals of leases are not in
//!   the log: another leader may have renewed a lease without changing the state.
//! - No result leaves this module before its set is installed. That includes rejections, which may rest on other sets in flight.

use std::pin::pin;
use std::sync::Arc;

use futures::future::BoxFuture;
use futures::{Stream, StreamExt};
use openraft::error::ClientWriteError;
use openraft::raft::{WriteOption, WriteResponse};
use regent_types::consensus::{EvaluationError, Installation, Leadership, Meta};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::backlog::Backlog;
use super::{MAX_BATCH, PendingProposal, Proposals};
use crate::config::{LeaderId, TypeConfig};
use crate::context::NodeContext;
use crate::disturbances;
use crate::gather::gather;
use crate::health::failure_detector::LeaderState;
use crate::machine::Raft;
use crate::offload::Offload;
use crate::parts::{self, Part};
use crate::state::{Evaluation, Rules};
use crate::timing::HEARTBEAT_INTERVAL;
use crate::transport::wire::{ProposeReply, Reply};

/// Bytes of change sets after which a draft is replaced. The draft and the state each build their own copy of what changes, so an
/// old draft would double the memory of the leader.
const MAX_DRAFT_BYTES: usize = 512 * 1024;

/// [`run`] for the rules of a node.
pub(crate) type Task = fn(Arc<Proposals>, mpsc::Receiver<PendingProposal>) -> BoxFuture<'static, ()>;

/// Answers the proposals of the queue until it is closed.
pub(crate) async fn run<S: Rules>(proposals: Arc<Proposals>, mut queue: mpsc::Receiver<PendingProposal>) {
    let context = &proposals.context;
    let mut leadership = context.leadership.subscribe();
    let mut pipeline: Option<Pipeline<S>> = None;
    let mut gathered = Vec::with_capacity(MAX_BATCH);
    let mut waiting = Backlog::new();
    loop {
        if waiting.is_empty() {
            tokio::select! {
                biased;
                count = gather(&mut queue, &mut gathered, MAX_BATCH) => if count == 0 { return },
                // A former leader gets no more proposals, and must not keep its draft.
                _ = leadership.changed() => {}
            }
        }
        // All of them, so that urgent ones can overtake.
        let queued = (0..queue.len()).map_while(|_| queue.try_recv().ok());
        for pending in gathered.drain(..).chain(queued) {
            waiting.push(pending);
        }
        let own = leadership.borrow_and_update().own;
        if pipeline.as_ref().map(|pipeline| pipeline.leadership) != own {
            pipeline = own.map(Pipeline::new);
        }
        if waiting.is_empty() {
            continue;
        }

        let (Some(pipeline), Some(raft)) = (&mut pipeline, context.raft.get()) else {
            waiting.refuse_all(&ProposeReply::NotLeader);
            continue;
        };
        if context.leader_state() != LeaderState::Leading {
            waiting.refuse_all(&ProposeReply::NoQuorum);
            continue;
        }
        waiting.refuse_late();
        let Some(draft) = pipeline.take_draft(context).await else {
            continue;
        };
        let meta = Meta {
            leadership: pipeline.leadership,
            at: proposals.clock.stamp(),
        };
        let batch = pipeline
            .evaluate(context.offload, draft, meta, &mut waiting)
            .await;
        pipeline.append(context, raft, batch).await;
    }
}

/// Evaluates one request. Unless it is small, another thread does that, so that the runtime can still send heartbeats.
async fn evaluate<S: Rules>(
    offload: Offload,
    draft: S::Draft,
    meta: Meta,
    request: S::Request,
) -> Result<(S::Draft, Evaluation), ProposeReply> {
    let offload = if S::is_small(&request) {
        Offload::InPlace
    } else {
        offload
    };
    match offload.run(move || S::evaluate(draft, &meta, &request)).await {
        Ok(Ok(evaluated)) => Ok(evaluated),
        Ok(Err(EvaluationError::NeedsUpgrade)) => {
            tracing::debug!("failed to encode the changes of a request; it needs a higher feature level");
            Err(ProposeReply::NeedsUpgrade)
        }
        Ok(Err(EvaluationError::Panicked(operation))) => Err(ProposeReply::Panicked(operation)),
        // The runtime is shutting down.
        Err(_) => Err(ProposeReply::NotLeader),
    }
}

/// The draft of one leadership, and its sets in flight.
struct Pipeline<S: Rules> {
    leadership: Leadership,
    /// `None` if a new one is needed.
    draft: Option<S::Draft>,
    /// Feature level of the state that the draft began with.
    draft_level: u32,
    /// Size of the sets that were evaluated on the draft.
    draft_bytes: usize,
    /// One task per batch. It answers the proposals, and returns true if all their sets were installed.
    in_flight: JoinSet<bool>,
}

/// Change sets that are appended with one call.
#[derive(Default)]
struct Batch {
    parts: Vec<Part>,
    proposals: Vec<EvaluatedProposal>,
}

struct EvaluatedProposal {
    pending: PendingProposal,
    /// Number of entries of its set.
    parts: usize,
    /// The answer, if the set is installed.
    reply: Reply,
}

impl<S: Rules> Pipeline<S> {
    fn new(leadership: Leadership) -> Self {
        Self {
            leadership,
            draft: None,
            draft_level: 0,
            draft_bytes: 0,
            in_flight: JoinSet::new(),
        }
    }

    /// Returns the draft, or a new one. That needs an empty pipeline; until then, this waits a little and returns `None`, so that the
    /// caller notices if the quorum is lost.
    async fn take_draft(&mut self, context: &NodeContext) -> Option<S::Draft> {
        while let Some(is_installed) = self.in_flight.try_join_next() {
            if !is_installed.unwrap_or(false) {
                self.draft = None;
            }
        }
        if let Some(draft) = self.draft.take() {
            return Some(draft);
        }
        if !self.in_flight.is_empty() {
            let _ = timeout(HEARTBEAT_INTERVAL, self.in_flight.join_next()).await;
            return None;
        }
        self.draft_bytes = 0;
        // The state is published before a write is answered, and a leadership begins after its first entry is applied. So this
        // state has all sets of the log.
        let state = context.published.load().typed::<S>().state;
        self.draft_level = state.feature_level();
        Some(state.draft())
    }

    /// Evaluates the waiting proposals, until the batch is full or the draft must be replaced.
    async fn evaluate(
        &mut self,
        offload: Offload,
        mut draft: S::Draft,
        meta: Meta,
        waiting: &mut Backlog<S>,
    ) -> Batch {
        let mut batch = Batch::default();
        while batch.proposals.len() < MAX_BATCH
            && let Some((pending, request)) = waiting.pop()
        {
            let evaluation;
            (draft, evaluation) = match evaluate::<S>(offload, draft, meta, request).await {
                Ok(evaluated) => evaluated,
                Err(reply) => {
                    pending.answer(reply);
                    return batch;
                }
            };
            self.draft_bytes += evaluation.changes.len();
            let has_new_level = evaluation.feature_level != self.draft_level;
            batch.add(pending, evaluation);
            // Nothing is encoded at a new level before that is committed: an older version could not even skip such a set.
            if self.draft_bytes >= MAX_DRAFT_BYTES || has_new_level {
                return batch;
            }
        }
        self.draft = Some(draft);
        batch
    }

    /// Passes a batch to openraft, and does not wait for its results.
    async fn append(&mut self, context: &NodeContext, raft: &Raft, batch: Batch) {
        if batch.proposals.is_empty() {
            return;
        }
        let leader = LeaderId {
            term: self.leadership.term,
            node_id: self.leadership.node.0,
        };
        let disturbances = &context.disturbances;
        disturbances.note_draft::<S>(self.draft.as_ref());
        let option = disturbances
            .before_append(WriteOption::expect_leader(leader))
            .await;
        if let Ok(results) = raft.client_write_many(batch.parts, option).await {
            let answered = answer(results, batch.proposals);
            self.in_flight.spawn(disturbances.delay_answers(answered));
            return;
        }
        // openraft has shut down, and has accepted nothing.
        self.draft = None;
        for proposal in batch.proposals {
            proposal.pending.answer(ProposeReply::NotLeader);
        }
    }
}

impl<S: Rules> Drop for Pipeline<S> {
    /// The sets of a former leader can still be installed, and their callers wait for that.
    fn drop(&mut self) {
        self.in_flight.detach_all();
    }
}

impl Batch {
    fn add(&mut self, mut pending: PendingProposal, evaluation: Evaluation) {
        let reply = Reply {
            revision: evaluation.revision.0,
            applied: evaluation.result.into(),
        };
        pending.count_reply(&reply);
        if evaluation.is_rejection {
            disturbances::answer_early(&mut pending.reply, &reply);
        }
        let before = self.parts.len();
        self.parts
            .extend(parts::split(evaluation.digest, evaluation.changes.into()));
        self.proposals.push(EvaluatedProposal {
            pending,
            parts: self.parts.len() - before,
            reply,
        });
    }
}

/// Answers the proposals of a batch in order. `results` has one item per entry. Returns true if all sets were installed.
async fn answer<E>(
    results: impl Stream<Item = Result<Result<WriteResponse<TypeConfig>, ClientWriteError<TypeConfig>>, E>>,
    proposals: Vec<EvaluatedProposal>,
) -> bool {
    // The stream ends early if openraft shuts down, and panics if it is polled again after that.
    let mut results = pin!(results.fuse());
    let mut are_installed = true;
    for proposal in proposals {
        // A set takes effect with its last part, so only that result counts.
        let mut last = None;
        for _ in 0..proposal.parts {
            last = results.next().await;
        }
        let reply = match last {
            Some(Ok(Ok(written))) => match written.response {
                Some(Installation::Installed) => ProposeReply::Done(proposal.reply),
                Some(Installation::Void) | None => {
                    tracing::debug!(
                        index = written.log_id.index,
                        "change set is void; its node proposes the request again"
                    );
                    ProposeReply::NotLeader
                }
            },
            Some(Ok(Err(ClientWriteError::ForwardToLeader(_)))) => ProposeReply::NotLeader,
            // Another leader discarded the entry here, but may get it from another node. Or openraft has shut down.
            Some(Ok(Err(_)) | Err(_)) | None => ProposeReply::Unknown,
        };
        are_installed &= matches!(reply, ProposeReply::Done(_));
        proposal.pending.answer(reply);
    }
    are_installed
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures::stream;
    use tokio::sync::Semaphore;
    use tokio::time::Instant;

    use super::*;

    /// A node that stopped with a batch in flight polled openraft's stream after its end, which panics.
    #[tokio::test]
    async fn proposals_without_result_have_an_unknown_outcome() {
        let one_failure = stream::unfold(0, |n| async move { (n == 0).then_some((Err(()), 1)) });
        let permits = Arc::new(Semaphore::new(3));
        let mut proposals = Vec::new();
        let mut responses = Vec::new();
        for _ in 0..3 {
            let permit = permits.clone().try_acquire_owned().unwrap();
            let (pending, response) = PendingProposal::new(Bytes::new(), Instant::now(), permit);
            proposals.push(EvaluatedProposal {
                pending,
                parts: 2,
                reply: Reply {
                    revision: 1,
                    applied: Bytes::new(),
                },
            });
            responses.push(response);
        }
        assert!(!answer(one_failure, proposals).await);
        for response in responses {
            assert!(matches!(response.await, Ok(ProposeReply::Unknown)));
        }
    }
}
