//! Transfers the leadership to another voter.

use openraft::async_runtime::watch::WatchReceiver;
use regent_types::NodeId;
use tokio::time::{Instant, timeout_at};

use crate::context::NodeContext;
use crate::error::TransferError;

/// Transfers the leadership to `to`, or to any reachable voter with a working disk that has caught up. See
/// [`crate::Node::transfer`].
pub(crate) async fn transfer(
    context: &NodeContext,
    to: Option<NodeId>,
    deadline: Instant,
) -> Result<(), TransferError> {
    let raft = context.raft.get().ok_or(TransferError::NotLeader)?;
    let mut metrics = raft.metrics();
    let mut leadership = context.leadership.subscribe();
    // Under load, followers with slow disks never have the latest entry. The target receives the rest during the transfer.
    let last = metrics.borrow_watched().last_log_index;
    let target = loop {
        let caught_up = {
            let metrics = metrics.borrow_and_update();
            if !metrics.state.is_leader() {
                return Err(TransferError::NotLeader);
            }
            let Some(replication) = &metrics.replication else {
                return Err(TransferError::NotLeader);
            };
            let candidates: Vec<u64> = metrics
                .membership_config
                .voter_ids()
                .filter(|id| *id != context.node.0 && to.is_none_or(|to| to.0 == *id))
                .filter(|id| context.has_working_disk(NodeId(*id)))
                .collect();
            if candidates.is_empty() {
                return Err(TransferError::NoCandidate);
            }
            let matched = |id: &u64| replication.get(id).and_then(|matched| matched.as_ref());
            candidates
                .into_iter()
                .find(|id| matched(id).map(|log_id| log_id.index) >= last)
        };
        if let Some(id) = caught_up {
            break id;
        }
        match timeout_at(deadline, metrics.changed()).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) => return Err(TransferError::Stopped("openraft has stopped".to_owned())),
            Err(_) => return Err(TransferError::NoCandidate),
        }
    };
    tracing::info!(node = %context.node, to = target, "transferring leadership");
    raft.trigger()
        .transfer_leader(target)
        .await
        .map_err(|error| TransferError::Stopped(error.to_string()))?;
    loop {
        if leadership
            .borrow_and_update()
            .leader
            .is_some_and(|leader| leader != context.node)
        {
            return Ok(());
        }
        match timeout_at(deadline, leadership.changed()).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) | Err(_) => return Err(TransferError::Timeout),
        }
    }
}
