//! Delays of a replica that has no lease, between its attempts to connect.
//!
//! After an outage, a whole fleet connects at the same time. If the nodes are too slow for that, attempts time out after they have cost
//! work, and agents that had joined lose their leases again. Only longer delays end this. They therefore continue to grow across terms,
//! and a lease alone does not reset them. `_rejoin.py` of the Python client has the same rules.

use std::time::Duration;

use regent_dial::Backoff;

const INITIAL_BACKOFF: Duration = Duration::from_millis(200);
/// Weighs the load of a large fleet against the time that one agent needs to return after a long outage.
const MAX_BACKOFF: Duration = Duration::from_secs(10);
/// Lifetime from which a connection resets the delays.
const STABLE_CONNECTION: Duration = Duration::from_secs(15);

pub(super) struct Rejoin(Backoff);

impl Rejoin {
    pub(super) fn new() -> Self {
        Self(Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF))
    }

    /// Records the time for which the node has answered on a connection.
    pub(super) fn answered_for(&mut self, time: Duration) {
        if time >= STABLE_CONNECTION {
            self.0.reset();
        }
    }

    pub(super) fn next_delay(&mut self) -> Duration {
        self.0.next_delay()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_stable_connection_resets_the_delays() {
        let mut rejoin = Rejoin::new();
        for _ in 0..10 {
            rejoin.answered_for(STABLE_CONNECTION / 2);
            rejoin.next_delay();
        }
        assert_eq!(rejoin.0.ceiling(), MAX_BACKOFF);
        rejoin.answered_for(STABLE_CONNECTION);
        assert_eq!(rejoin.0.ceiling(), INITIAL_BACKOFF);
    }
}
