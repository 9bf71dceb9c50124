//! The clock of a node: log time, cluster time, and the comparison of the members' wall clocks.
//!
//! Every node compares the wall clocks, but only the leader stamps entries and corrects cluster time. `clock`
//! contains the rules.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use regent_types::NodeId;
use tokio::time::Instant;

use super::log_clock::{ClockMajority, LogClock, STEP_MS, WrongClock};
use super::system;
use super::system::{millis, signed};
use crate::context::NodeContext;

/// Wall clocks of the members. Values are wall clock minus this node's monotonic clock in milliseconds, so
/// that they stay valid between two reports.
#[derive(Debug, Default)]
struct WallClocks {
    /// Clocks of the other members, from their latest reports.
    others: BTreeMap<NodeId, i64>,
    /// The clocks that cluster time follows; `None` if no majority agrees.
    majority: Option<ClockMajority>,
    /// Clocks that differ from the correct time; empty on a node that does not lead.
    wrong: Vec<WrongClock>,
}

/// The clock of a node.
pub(crate) struct ClusterClock {
    context: Arc<NodeContext>,
    started: Instant,
    log_clock: Mutex<LogClock>,
    wall_clocks: Mutex<WallClocks>,
}

impl ClusterClock {
    /// Continues from the last log time in the applied state.
    pub(crate) fn new(context: Arc<NodeContext>) -> Self {
        let applied = context.published.load().state.log_time();
        Self {
            context,
            started: Instant::now(),
            log_clock: Mutex::new(LogClock::new(applied, Duration::ZERO)),
            wall_clocks: Mutex::default(),
        }
    }

    /// Returns the log time for new entries. Only the leader may call this.
    pub(crate) fn stamp(&self) -> u64 {
        let view = self.context.published.load();
        let applied = view.state.log_time();
        let offset_ms = view.state.time_offset();
        let monotonic = self.started.elapsed();
        let wall = match self.wall_clocks.lock().majority {
            Some(majority) => Some(majority.middle_ms.saturating_add_unsigned(millis(monotonic))),
            None if applied == 0 => i64::try_from(system::wall_ms()).ok(),
            None => None,
        };
        let mut clock = self.log_clock.lock();
        match wall {
            Some(wall) => {
                let target = u64::try_from(wall.saturating_sub(offset_ms)).unwrap_or(0);
                clock.read(monotonic, target, applied)
            }
            None => clock.follow(monotonic, applied),
        }
    }

    /// See [`crate::Node::log_now`].
    pub(crate) fn log_now(&self) -> u64 {
        if self.context.leadership.borrow().own.is_some() {
            return self.stamp();
        }
        self.follow(self.context.published.load().state.log_time())
    }

    /// See [`crate::Node::cluster_now`].
    pub(crate) fn cluster_now(&self) -> u64 {
        let log_now = self.log_now();
        log_now.saturating_add_signed(self.context.published.load().state.time_offset())
    }

    /// Advances log time to at least `log_time`, which another node's clock has reached. Returns the new
    /// time.
    pub(crate) fn follow(&self, log_time: u64) -> u64 {
        self.log_clock.lock().follow(self.started.elapsed(), log_time)
    }

    /// See [`crate::Node::time_correction`].
    pub(crate) fn time_correction(&self) -> Option<i64> {
        self.context.leadership.borrow().own?;
        let log_now = self.log_now();
        let majority = self.wall_clocks.lock().majority?;
        let offset_ms = self.context.published.load().state.time_offset();
        let correct = majority.middle_ms.saturating_add(self.since_start());
        let wanted = correct.saturating_sub(signed(log_now));
        let step_ms = wanted.saturating_sub(offset_ms);
        if regent_faults::is_time_lapse(step_ms) {
            self.follow(log_now.saturating_add_signed(step_ms));
            return None;
        }
        majority.is_step(step_ms).then_some(wanted)
    }

    /// Records the wall clock from a member's response, unless its delay alone could cause a correction.
    ///
    /// The age of a request is unknown: it can arrive after a partition has ended.
    pub(crate) fn record_wall_clock(&self, from: NodeId, wall_ms: u64, round_trip: Duration) {
        if millis(round_trip) < STEP_MS {
            let value = signed(wall_ms) - self.since_start();
            self.wall_clocks.lock().others.insert(from, value);
        }
    }

    /// Removes the wall clocks of nodes that are no longer members.
    pub(crate) fn retain_members(&self, is_member: impl Fn(NodeId) -> bool) {
        self.wall_clocks.lock().others.retain(|id, _| is_member(*id));
    }

    /// Returns the wrong clocks that this node has found as the leader.
    pub(crate) fn wrong_clocks(&self) -> Vec<WrongClock> {
        self.wall_clocks.lock().wrong.clone()
    }

    /// Compares the wall clocks of the reachable voters.
    pub(crate) fn compare_wall_clocks(&self) {
        let voters = self.context.voters();
        let own = signed(system::wall_ms()) - self.since_start();
        let leads = self.context.leadership.borrow().own.is_some();
        let cluster_now = signed(self.cluster_now()) - self.since_start();
        let mut known = self.wall_clocks.lock();
        let clocks: Vec<(NodeId, i64)> = voters
            .iter()
            .filter(|id| self.context.peers.is_reachable(**id))
            .filter_map(|id| {
                let value = if *id == self.context.node {
                    Some(own)
                } else {
                    known.others.get(id).copied()
                };
                Some((*id, value?))
            })
            .collect();
        known.majority = ClockMajority::of(clocks.iter().map(|(_, clock)| *clock).collect(), voters.len());
        let correct = known.majority.map_or(cluster_now, |majority| majority.middle_ms);
        // After an outage, cluster time is behind until a majority has reported its clocks. Until then, every clock would
        // look wrong.
        let majority_has_reported = clocks.len() > voters.len() / 2;
        let wrong = if leads && majority_has_reported {
            WrongClock::find(&clocks, correct)
        } else {
            Vec::new()
        };
        for found in &wrong {
            if !known.wrong.iter().any(|known| known.node == found.node) {
                let WrongClock { node, offset_ms } = found;
                tracing::error!(
                    node,
                    offset_ms,
                    "wall clock of a node is wrong; check that NTP is running"
                );
            }
        }
        known.wrong = wrong;
    }

    /// Returns the milliseconds since this node started.
    fn since_start(&self) -> i64 {
        signed(millis(self.started.elapsed()))
    }
}
