//! Sends heartbeats, starts elections, and answers both for other nodes.
//!
//! openraft counts the votes and stores them. This module decides when they are requested, by the
//! [`LeaderState`] of the failure detector (docs/decisions/0032).
//!
//! Invariant: a leader that works for a quorum is never replaced. Each election begins with a pre-vote, which changes
//! nothing, and a member grants it only if it has no working leader itself. So a member that is wrong cannot win.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use openraft::error::RaftError;
use openraft::raft::{AppendEntriesRequest, AppendResult, TransferLeaderRequest, VoteRequest, VoteResponse};
use regent_dial::Backoff;
use regent_types::NodeId;
use tokio::time::sleep;

use super::failure_detector::{LeaderState, node_of};
use crate::config::{TypeConfig, Vote};
use crate::context::NodeContext;
use crate::machine::Raft;
use crate::timing::HEARTBEAT_INTERVAL;

/// Delay before the first repetition of a pre-vote; it doubles up to the longest round trip. The other members may notice
/// the failure of the leader some milliseconds later.
const MIN_PRE_VOTE_BACKOFF: Duration = Duration::from_millis(10);
/// Interval of checking connections while no quorum is connected.
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_millis(25);

/// Sends heartbeats and starts elections until the node stops.
pub(crate) async fn run(context: Arc<NodeContext>, raft: Raft) {
    let mut backoff = Backoff::new(MIN_PRE_VOTE_BACKOFF, context.timing.max_round_trip());
    let steps = async {
        loop {
            step(&context, &raft, &mut backoff).await;
        }
    };
    context.stop.run_until_cancelled(steps).await;
}

/// Does what is due, and waits for the next step. `backoff` delays pre-votes in a row.
async fn step(context: &NodeContext, raft: &Raft, backoff: &mut Backoff) {
    match context.leader_state() {
        // Heartbeats to a minority would keep it from electing another leader together with the rest.
        LeaderState::LeadingWithoutQuorum if !context.is_quorum(|id| context.peers.responds(id)) => {
            sleep(QUORUM_CHECK_INTERVAL).await;
        }
        LeaderState::Leading | LeaderState::LeadingWithoutQuorum => {
            // Fails only if openraft has stopped.
            let _ = raft.trigger().heartbeat().await;
            sleep(HEARTBEAT_INTERVAL).await;
        }
        LeaderState::Following(leader) => {
            if context.peers.is_silent(leader, context.timing.max_round_trip()) {
                context.peers.dial_spares();
            } else {
                context.peers.close_spares();
            }
            let _ = tokio::time::timeout(HEARTBEAT_INTERVAL, connection_changed(context, leader)).await;
        }
        LeaderState::Missing if may_campaign(context) => {
            if backoff.ceiling() == MIN_PRE_VOTE_BACKOFF && context.voters().contains(&context.node) {
                tracing::info!(node = %context.node, "no working leader; requesting pre-votes");
            }
            context.peers.dial_spares();
            request_pre_votes(context, raft).await;
            return sleep(backoff.next_ceiling()).await;
        }
        LeaderState::Electing | LeaderState::Missing => sleep(QUORUM_CHECK_INTERVAL).await,
    }
    backoff.reset();
}

/// Returns when the control connection to a peer breaks or an attempt to connect ends, as when its process has ended.
async fn connection_changed(context: &NodeContext, id: NodeId) {
    if let Some(peer) = context.peers.get(id) {
        let mut state = peer.control.state();
        state.mark_unchanged();
        if state.changed().await.is_ok() {
            return;
        }
    }
    std::future::pending::<()>().await;
}

fn may_campaign(context: &NodeContext) -> bool {
    let is_connected =
        |id| id == context.node || context.peers.get(id).is_some_and(|peer| peer.control.is_up());
    context.halt_reason().is_none() && !context.is_disk_hung() && context.is_quorum(is_connected)
}

/// Requests pre-votes. openraft starts an election once a quorum has granted them.
pub(crate) async fn request_pre_votes(context: &NodeContext, raft: &Raft) {
    let vote = context.log.position().vote;
    if let Some(vote) = vote.filter(|vote| vote.committed && node_of(*vote) != context.node) {
        end_lease(raft, vote).await;
    }
    let _ = raft.trigger().elect(true).await;
}

/// Ends openraft's leader lease on this node. openraft requests no pre-votes before that.
///
/// openraft has no call for this. But a leader that transfers its leadership asks all members to end its lease, and only
/// the new leader to start an election. Here the former leader is named as the new one, so no election starts.
async fn end_lease(raft: &Raft, vote: Vote) {
    let request = TransferLeaderRequest::new(vote, vote.leader_id.node_id, None);
    // Fails only if openraft has stopped.
    let _ = raft.handle_transfer_leader(request).await;
}

/// Answers whether this node would vote for a candidate.
pub(crate) fn answer_pre_vote(
    context: &NodeContext,
    request: &VoteRequest<TypeConfig>,
) -> VoteResponse<TypeConfig> {
    context.heartbeats.record_pre_vote(request.vote);
    let needs_leader = match context.leader_state() {
        LeaderState::Missing | LeaderState::LeadingWithoutQuorum => true,
        LeaderState::Leading | LeaderState::Following(_) | LeaderState::Electing => false,
    };
    let own = context.log.position();
    let is_granted = needs_leader
        && !context.is_disk_hung()
        && request.last_log_id >= own.last
        && Some(request.vote) >= own.vote;
    let vote = own.vote.unwrap_or_else(|| Vote::new(0, context.node.0));
    VoteResponse::new(vote, own.last, is_granted)
}

/// Answers a vote request, regardless of openraft's leader lease: a quorum has granted the candidate's pre-vote, or the
/// leader has chosen it.
///
/// That is safe because no read or renewal relies on the leader lease. openraft still compares the votes and the logs.
pub(crate) async fn answer_vote(
    context: &NodeContext,
    raft: &Raft,
    mut request: VoteRequest<TypeConfig>,
) -> Result<VoteResponse<TypeConfig>, RaftError<TypeConfig>> {
    // openraft ignores the lease only if the request names the leader that this node follows. The candidate may have missed
    // that leader, so this node names it. If it follows a newer one when openraft handles the request, the lease applies.
    request.leadership_transfer_from = context.log.position().vote;
    raft.vote(request).await
}

/// Returns true if a heartbeat proves that this node has lost entries. It names the last entry that the node has acknowledged to
/// that leader, and only a later leader can remove such an entry.
pub(crate) fn proves_lost_entries(
    context: &NodeContext,
    heartbeat: &AppendEntriesRequest<TypeConfig>,
) -> bool {
    let own = context.log.position();
    let is_current = Some(heartbeat.vote) >= own.vote;
    // A snapshot is acknowledged before the log has moved to its end.
    let last = own
        .last
        .map_or(0, |last| last.index)
        .max(context.published.load().applied_index);
    is_current
        && heartbeat
            .prev_log_id
            .is_some_and(|acknowledged| acknowledged.index > last)
}

/// Answers a heartbeat. If its leader is known, this does not wait for openraft, which a slow disk can block.
///
/// That is safe: the answer only confirms that this node has not voted for a later candidate. The leader commits no entry
/// because of it.
pub(crate) async fn answer_heartbeat(
    context: &NodeContext,
    raft: &Raft,
    request: AppendEntriesRequest<TypeConfig>,
) -> Result<AppendResult<TypeConfig>, RaftError<TypeConfig>> {
    context.heartbeats.record(request.vote);
    if !request.entries.is_empty() || context.log.position().vote != Some(request.vote) {
        return raft.append_entries(request).await;
    }
    let previous = request.prev_log_id;
    // Passes the commit index on. With a hung disk, the unanswered requests would pile up in openraft.
    if !context.is_disk_hung() {
        let _ = raft.append_entries(request).now_or_never();
    }
    Ok(Ok(previous))
}
