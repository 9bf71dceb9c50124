//! Decides whether this node has a working leader.
//!
//! This replaces openraft's leader lease, which lasts as long as a vote request may take. It cannot be shortened, and once
//! ended it stays ended for the whole term. Here every heartbeat restores the trust in the leader.
//!
//! Only availability depends on these decisions. A wrong one causes or delays an election, which Raft keeps safe.

use std::time::Duration;

use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use regent_types::NodeId;

use super::heartbeats::Received;
use crate::config::Vote;
use crate::context::NodeContext;
use crate::log::LogPosition;

/// State of the leader, as seen by one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaderState {
    /// This node leads, and a quorum has confirmed that within the election timeout.
    Leading,
    /// This node leads, but another leader may exist. Entries that are appended now may never be committed.
    LeadingWithoutQuorum,
    /// This leader sends heartbeats and responds to requests.
    Following(NodeId),
    /// This node has voted, and the candidate still has time to win.
    Electing,
    /// An election is needed.
    Missing,
}

impl NodeContext {
    /// Returns the state of the leader at this moment.
    pub(crate) fn leader_state(&self) -> LeaderState {
        let position = self.log.position();
        let received = *self.heartbeats.0.lock();
        if let Some(received) = received.filter(|received| Some(received.vote) >= position.vote) {
            return self.state_of_sender(received);
        }
        self.own_leadership(&position)
            .unwrap_or_else(|| self.state_of_election(&position))
    }

    fn state_of_sender(&self, received: Received) -> LeaderState {
        let leader = node_of(received.vote);
        // A leader that sends heartbeats, but receives no requests, serves no client of this node.
        let is_connecting = received.first_at.elapsed() <= self.timing.peer_timeout();
        let works = received.last_at.elapsed() <= self.timing.election_timeout
            && (is_connecting || self.peers.responds(leader))
            && !received.has_stepped_down
            && !self.has_ended(leader);
        if works {
            LeaderState::Following(leader)
        } else {
            LeaderState::Missing
        }
    }

    /// Returns `None` if this node does not lead.
    fn own_leadership(&self, position: &LogPosition) -> Option<LeaderState> {
        let metrics = self.raft.get()?.metrics();
        let metrics = metrics.borrow_watched();
        // The metrics are outdated while openraft syncs a vote for another node.
        if !metrics.state.is_leader() || position.vote.map(node_of) != Some(self.node) {
            return None;
        }
        let has_quorum = match metrics.last_quorum_acked {
            _ if metrics.membership_config.voter_ids().eq([self.node.0]) => true,
            Some(at) => at.elapsed() <= self.timing.election_timeout,
            // A quorum has just elected this node.
            None => has_voted_within(position, self.timing.vote_timeout()),
        };
        Some(if has_quorum {
            LeaderState::Leading
        } else {
            LeaderState::LeadingWithoutQuorum
        })
    }

    fn state_of_election(&self, position: &LogPosition) -> LeaderState {
        let timeout = self.timing.candidate_timeout(self.slowest_sync());
        let has_ended = position.vote.is_some_and(|vote| self.has_ended(node_of(vote)));
        if has_voted_within(position, timeout) && !has_ended {
            LeaderState::Electing
        } else {
            LeaderState::Missing
        }
    }

    fn has_ended(&self, id: NodeId) -> bool {
        self.peers.get(id).is_some_and(|peer| peer.has_ended())
    }
}

fn has_voted_within(position: &LogPosition, time: Duration) -> bool {
    position.voted_at.is_some_and(|at| at.elapsed() <= time)
}

/// Returns the leader or candidate of a vote.
pub(crate) fn node_of(vote: Vote) -> NodeId {
    NodeId(vote.leader_id.node_id)
}
