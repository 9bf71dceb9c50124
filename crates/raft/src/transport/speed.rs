//! Measured speed of the disk of another member, and of the network to it.

use std::time::Duration;

use crate::log::SyncTimes;

/// Number of measured round trips of which the shortest counts, so that a busy moment raises no alarm.
const ROUND_TRIP_SAMPLES: usize = 4;

/// Speed of another member, from the exchange of status reports.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct PeerSpeed {
    pub(crate) syncs: SyncTimes,
    pub(crate) round_trips: [Duration; ROUND_TRIP_SAMPLES],
}

impl PeerSpeed {
    pub(crate) fn record_round_trip(&mut self, time: Duration) {
        self.round_trips.rotate_right(1);
        self.round_trips[0] = time;
    }

    pub(crate) fn round_trip(&self) -> Duration {
        self.round_trips.into_iter().min().unwrap_or_default()
    }
}
