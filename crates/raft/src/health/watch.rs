//! Background tasks that watch openraft, the quorum and the log store.
//!
//! They publish changes in the [`NodeContext`] and stop the node if openraft or the log store fails.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use metrics::{Gauge, gauge};
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftMetrics;
use parking_lot::Mutex;
use regent_types::NodeId;
use regent_types::consensus::Leadership;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

use super::failure_detector::LeaderState;
use crate::config::{TypeConfig, leadership_of};
use crate::context::{Halt, LeadershipView, NodeContext};
use crate::machine::Raft;
use crate::membership::member_table::RaftMember;
use crate::time::cluster_clock::ClusterClock;
use crate::timing::HEARTBEAT_INTERVAL;

type Metrics = RaftMetrics<TypeConfig>;

/// Publishes leadership, Raft membership and gauges from openraft's metrics. Stops the node if openraft
/// fails.
pub(crate) async fn follow_raft(context: Arc<NodeContext>, clock: Arc<ClusterClock>, raft: Raft) {
    let mut metrics = raft.metrics();
    let gauges = RaftGauges::new();
    let mut membership = None;
    loop {
        let (view, fatal) = {
            let current = metrics.borrow_and_update();
            if membership.as_ref() != Some(&current.membership_config) {
                context.member_table.set_raft_members(raft_members(&current));
                membership = Some(current.membership_config.clone());
            }
            gauges.set(&current);
            (
                leadership(context.node, &current),
                current.running_state.as_ref().err().map(ToString::to_string),
            )
        };
        if let Some(why) = fatal {
            if !context.stop.is_cancelled() && *context.halt.borrow() != Some(Halt::Stopping) {
                context.halt(Halt::Failed(why));
            }
            context.leadership.send_replace(LeadershipView {
                leader: None,
                own: None,
                ..view
            });
            return;
        }
        let changed = context.leadership.borrow().own != view.own;
        if changed {
            // The state now contains all stamps of earlier leaders, so log time continues from the last one.
            clock.follow(context.published.load().state.log_time());
            tracing::info!(node = %context.node, term = view.term, leading = view.own.is_some(), "leadership changed");
        }
        context.leadership.send_if_modified(|current| {
            let changed = *current != view;
            *current = view;
            changed
        });
        if metrics.changed().await.is_err() {
            if *context.halt.borrow() != Some(Halt::Stopping) {
                context.halt(Halt::Failed("openraft has stopped".to_owned()));
            }
            return;
        }
    }
}

fn leadership(node: NodeId, metrics: &Metrics) -> LeadershipView {
    let term = metrics.current_term;
    // openraft updates `last_applied` after the view with that entry is published, so `mine` is never set
    // before the state is complete.
    let own = Leadership { term, node };
    let applied_own_entry = metrics
        .last_applied
        .as_ref()
        .is_some_and(|last| leadership_of(last) == own);
    LeadershipView {
        leader: metrics.current_leader.map(NodeId),
        term,
        own: (metrics.state == ServerState::Leader && applied_own_entry).then_some(own),
    }
}

fn raft_members(metrics: &Metrics) -> BTreeMap<NodeId, RaftMember> {
    let membership = metrics.membership_config.membership();
    let voters: BTreeSet<u64> = membership.voter_ids().collect();
    let members = membership.nodes().map(|(id, member)| {
        let member = RaftMember {
            peer: member.peer.clone(),
            http: member.http.clone(),
            voter: voters.contains(id),
        };
        (NodeId(*id), member)
    });
    members.collect()
}

/// Gauges of openraft's metrics. They change several times per write, so they are looked up only once.
struct RaftGauges([(Gauge, ReadMetric); 7]);

type ReadMetric = fn(&Metrics) -> u64;

impl RaftGauges {
    fn new() -> Self {
        Self([
            (gauge!("regent_raft_term"), |raft| raft.current_term),
            (gauge!("regent_raft_is_leader"), |raft| {
                raft.state.is_leader().into()
            }),
            (gauge!("regent_raft_leader_id"), |raft| {
                raft.current_leader.unwrap_or(0)
            }),
            (gauge!("regent_raft_last_log_index"), |raft| {
                raft.last_log_index.unwrap_or(0)
            }),
            (gauge!("regent_raft_applied_index"), |raft| {
                raft.last_applied.map_or(0, |last| last.index)
            }),
            (gauge!("regent_raft_snapshot_index"), |raft| {
                raft.snapshot.map_or(0, |last| last.index)
            }),
            (gauge!("regent_log_entries"), |raft| {
                let next = raft.last_log_index.map_or(0, |last| last + 1);
                next.saturating_sub(raft.purged.map_or(0, |purged| purged.index + 1))
            }),
        ])
    }

    #[allow(clippy::cast_precision_loss)] // gauges are floats; terms and indexes stay far below 2^53
    fn set(&self, metrics: &Metrics) {
        for (gauge, read) in &self.0 {
            gauge.set(read(metrics) as f64);
        }
    }
}

/// Periodically checks whether a quorum and the leader are reachable, and compares the wall clocks.
pub(crate) async fn watch_quorum(context: Arc<NodeContext>, clock: Arc<ClusterClock>) {
    let mut tick = interval(HEARTBEAT_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = tick.tick() => {}
            () = context.stop.cancelled() => return,
        }
        clock.compare_wall_clocks();
        let reachable = context
            .voters()
            .into_iter()
            .filter(|id| context.peers.is_reachable(*id));
        #[allow(clippy::cast_precision_loss)] // a cluster has few voters
        gauge!("regent_raft_reachable_voters").set(reachable.count() as f64);
        let misses_quorum = context.misses_quorum();
        track(&context.quorum_lost_since, misses_quorum);
        // No election can start without a quorum, so that time does not count.
        let misses_leader =
            !misses_quorum && context.raft.get().is_some() && context.leader_state() == LeaderState::Missing;
        track(&context.leader_lost_since, misses_leader);
    }
}

/// Keeps the time since which a condition holds.
fn track(since: &Mutex<Option<Instant>>, holds: bool) {
    let mut since = since.lock();
    *since = holds.then(|| since.unwrap_or_else(Instant::now));
}

/// Marks the node as failed if its log store fails.
pub(crate) async fn watch_store(context: Arc<NodeContext>, mut failed: watch::Receiver<Option<String>>) {
    loop {
        if let Some(why) = failed.borrow_and_update().clone() {
            context.halt(Halt::Failed(why));
            return;
        }
        tokio::select! {
            changed = failed.changed() => if changed.is_err() { return },
            () = context.stop.cancelled() => return,
        }
    }
}

/// Stops openraft and closes the peer port once the node has failed.
///
/// openraft does not notice if the log fails in a write that openraft does not wait for. As a leader it would
/// continue to send heartbeats without committing anything, and prevent the election of another leader.
pub(crate) async fn stop_on_failure(context: Arc<NodeContext>) {
    /// openraft normally stops immediately. If it hangs in the log store, the process must still exit.
    const STOP_TIMEOUT: Duration = Duration::from_secs(2);
    let mut halt = context.halt.subscribe();
    tokio::select! {
        _ = halt.wait_for(|halt| matches!(halt, Some(Halt::Failed(_)))) => {}
        () = context.stop.cancelled() => return,
    }
    if let Some(raft) = context.raft.get() {
        let _ = timeout(STOP_TIMEOUT, raft.shutdown()).await;
    }
    context.stop.cancel();
}
