//! Heartbeats that this node has received from the leader.

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::config::Vote;

/// The heartbeats that this node has received from the latest leader.
#[derive(Default)]
pub(crate) struct Heartbeats(pub(crate) Mutex<Option<Received>>);

impl Heartbeats {
    /// Records a heartbeat, unless a later leader has already sent one.
    pub(crate) fn record(&self, vote: Vote) {
        let now = Instant::now();
        let mut received = self.0.lock();
        match &mut *received {
            Some(received) if received.vote == vote => {
                received.last_at = now;
                received.has_stepped_down = false;
            }
            Some(received) if received.vote > vote => {}
            Some(_) | None => {
                *received = Some(Received {
                    vote,
                    first_at: now,
                    last_at: now,
                    has_stepped_down: false,
                });
            }
        }
    }

    /// Records a request for a pre-vote. A leader that campaigns for a later term no longer leads.
    ///
    /// This reveals a leader that was restarted so quickly that this node never saw its port closed.
    pub(crate) fn record_pre_vote(&self, candidate: Vote) {
        if let Some(received) = &mut *self.0.lock()
            && candidate.leader_id.node_id == received.vote.leader_id.node_id
            && candidate.leader_id.term > received.vote.leader_id.term
        {
            received.has_stepped_down = true;
        }
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Received {
    pub(crate) vote: Vote,
    pub(crate) first_at: Instant,
    pub(crate) last_at: Instant,
    /// True if the leader has requested a pre-vote since its last heartbeat.
    pub(crate) has_stepped_down: bool,
}
