//! Decides whether this node can serve requests: it needs a quorum, a leader and a working disk.

use parking_lot::Mutex;
use regent_types::NodeId;
use tokio::time::Instant;

use super::failure_detector::LeaderState;
use crate::context::NodeContext;
use crate::error::Unavailable;
use crate::timing::HEARTBEAT_INTERVAL;

impl NodeContext {
    /// Returns true if no quorum is reachable at this moment.
    pub(crate) fn misses_quorum(&self) -> bool {
        !self.is_quorum(|id| self.peers.is_reachable(id))
            || self.leader_state() == LeaderState::LeadingWithoutQuorum
    }

    /// Returns true if no quorum has been reachable for longer than the election timeout.
    pub(crate) fn is_quorum_lost(&self) -> bool {
        self.has_lasted(&self.quorum_lost_since) && self.misses_quorum()
    }

    /// Returns true if this node has had no working leader for longer than the election timeout, and could not start an
    /// election. Usually the other members still reach the leader.
    pub(crate) fn is_leader_lost(&self) -> bool {
        self.has_lasted(&self.leader_lost_since) && self.leader_state() == LeaderState::Missing
    }

    fn has_lasted(&self, since: &Mutex<Option<Instant>>) -> bool {
        let since = *since.lock();
        since.is_some_and(|since| since.elapsed() > self.timing.election_timeout)
    }

    /// See [`crate::Node::check_available`].
    pub(crate) fn check_available(&self) -> Result<(), Unavailable> {
        if let Some(why) = self.halt_reason() {
            Err(Unavailable::Stopped(why))
        } else if self.must_yield_to_others() {
            Err(Unavailable::Stopped("its disk hangs".to_owned()))
        } else if self.is_quorum_lost() {
            Err(Unavailable::NoQuorum(self.peers.reachable()))
        } else if self.is_leader_lost() {
            Err(Unavailable::NoLeader(self.peers.reachable()))
        } else {
            Ok(())
        }
    }

    /// See [`crate::Node::leader_is_gone`].
    pub(crate) async fn leader_is_gone(&self, leader: NodeId) {
        let mut leadership = self.leadership.subscribe();
        while leadership
            .borrow_and_update()
            .leader
            .is_none_or(|current| current == leader)
            && !self.is_leader_lost()
            && !self.is_quorum_lost()
        {
            // Never fails with a closed channel: `self` holds the sender.
            let _ = tokio::time::timeout(HEARTBEAT_INTERVAL, leadership.changed()).await;
        }
    }
}
