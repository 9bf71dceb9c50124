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
            Some(received) if received.vote == vote => received.last_at = now,
            Some(received) if received.vote > vote => {}
            Some(_) | None => {
                *received = Some(Received {
                    vote,
                    first_at: now,
                    last_at: now,
                });
            }
        }
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Received {
    pub(crate) vote: Vote,
    pub(crate) first_at: Instant,
    pub(crate) last_at: Instant,
}
