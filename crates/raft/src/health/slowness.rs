//! Detects disks and networks that are too slow for the timeouts, and hands the leadership over if the disk hangs.
//!
//! A node with a hung disk stops serving only while the other voters form a quorum with working disks. If all disks stall
//! together, the cluster still renews leases.

use std::sync::Arc;
use std::time::Duration;

use regent_types::NodeId;
use tokio::time::{Instant, sleep};

use super::failure_detector::LeaderState;
use super::leadership_transfer::transfer;
use crate::context::NodeContext;
use crate::status::Alarm;
use crate::timing::REPORT_INTERVAL;
use crate::transport::speed::PeerSpeed;

impl NodeContext {
    pub(crate) fn is_disk_hung(&self) -> bool {
        self.log.sync_times().running > self.timing.hung_sync()
    }

    /// Returns true if the disk of this node hangs, and the other voters can serve without it.
    pub(crate) fn must_yield_to_others(&self) -> bool {
        self.is_disk_hung() && self.is_quorum(|id| self.has_working_disk(id))
    }

    /// Returns true if a member is reachable and its syncs are within the limit.
    pub(crate) fn has_working_disk(&self, id: NodeId) -> bool {
        self.speed_of(id)
            .is_some_and(|speed| speed.syncs.longest() <= self.timing.max_sync())
    }

    /// Returns the longest recent sync of the voters that can take part in an election.
    pub(crate) fn slowest_sync(&self) -> Duration {
        let speeds = self.voters().into_iter().filter_map(|id| self.speed_of(id));
        let syncs = speeds.map(|speed| speed.syncs.longest());
        syncs
            .filter(|sync| *sync <= self.timing.hung_sync())
            .max()
            .unwrap_or_default()
    }

    /// Returns an alarm for each disk and each connection of this node that is too slow.
    pub(crate) fn slowness_alarms(&self) -> Vec<Alarm> {
        let mut alarms = Vec::new();
        for node in self.known_members().into_keys() {
            let Some(speed) = self.speed_of(node) else {
                continue;
            };
            let sync = speed.syncs.longest();
            let limit = self.timing.max_sync();
            if speed.syncs.running > self.timing.hung_sync() {
                let running = speed.syncs.running;
                alarms.push(Alarm::HungDisk { node, running });
            } else if sync > limit {
                alarms.push(Alarm::SlowDisk { node, sync, limit });
            }
            let round_trip = speed.round_trip();
            let limit = self.timing.max_round_trip();
            if round_trip > limit {
                alarms.push(Alarm::SlowNetwork {
                    node,
                    round_trip,
                    limit,
                });
            }
        }
        alarms
    }

    /// Returns `None` if the member is unreachable.
    fn speed_of(&self, id: NodeId) -> Option<PeerSpeed> {
        if id == self.node {
            return Some(PeerSpeed {
                syncs: self.log.sync_times(),
                ..PeerSpeed::default()
            });
        }
        let peer = self.peers.get(id)?;
        if !self.peers.is_reachable(id) {
            return None;
        }
        Some(*peer.speed.lock())
    }
}

/// Logs new alarms, and transfers the leadership while the disk hangs, until the node stops.
pub(crate) async fn run(context: Arc<NodeContext>) {
    let checks = async {
        let mut known: Vec<Alarm> = Vec::new();
        loop {
            sleep(REPORT_INTERVAL).await;
            let alarms = context.slowness_alarms();
            for alarm in alarms
                .iter()
                .filter(|alarm| !known.iter().any(|old| old.is_same_problem(alarm)))
            {
                tracing::warn!(node = %context.node, "{alarm}; repair that, or raise --election-timeout on all nodes");
            }
            known = alarms;
            if context.must_yield_to_others() && context.leader_state() == LeaderState::Leading {
                // Times out even if it succeeds: this node cannot store its vote for the next leader.
                let _ = transfer(&context, None, Instant::now() + context.timing.election_timeout).await;
            }
        }
    };
    context.stop.run_until_cancelled(checks).await;
}
