//! Timeouts of consensus. All follow from one setting, the election timeout.
//!
//! Detecting a failed leader and waiting for a slow disk are separate timeouts. Heartbeats never wait for a disk, so the
//! first can be short while the second is generous (docs/decisions/0032).

use std::ops::RangeInclusive;
use std::time::Duration;

/// Interval of the leader's heartbeats. Independent of the election timeout, so that nodes with different timeouts work
/// together while an operator changes it.
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(75);

/// Interval between status reports, which members exchange in every role.
pub(crate) const REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// Default of [`Timing::election_timeout`]. Tolerates one retransmission at a round trip of 200 ms.
pub const DEFAULT_ELECTION_TIMEOUT: Duration = Duration::from_millis(750);

/// Election timeouts that an operator may set. Below, a few late heartbeats start an election. Above, an election takes
/// longer than requests wait for it.
pub const ELECTION_TIMEOUTS: RangeInclusive<Duration> = Duration::from_millis(300)..=Duration::from_secs(10);

/// Raft timeouts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Time without a heartbeat after which a follower starts an election. A leader whose process has ended is replaced
    /// immediately.
    pub election_timeout: Duration,
    /// Timeout for sending and installing one snapshot.
    pub snapshot_timeout: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            election_timeout: DEFAULT_ELECTION_TIMEOUT,
            // openraft's default of 200 ms is too short for a snapshot of several hundred megabytes.
            snapshot_timeout: Duration::from_mins(5),
        }
    }
}

impl Timing {
    /// Returns the longest round trip that these timeouts support. The latest answer to a heartbeat can be two round
    /// trips and one interval old, and must be younger than the election timeout.
    pub(crate) fn max_round_trip(&self) -> Duration {
        self.election_timeout / 3
    }

    /// Returns the longest sync that these timeouts support.
    pub(crate) fn max_sync(&self) -> Duration {
        self.election_timeout * 2
    }

    /// Returns the duration of a running sync after which the disk counts as hung.
    pub(crate) fn hung_sync(&self) -> Duration {
        self.max_sync() * 2
    }

    /// Returns the timeout of a vote request. The voter completes a running sync, and then syncs its vote.
    pub(crate) fn vote_timeout(&self) -> Duration {
        self.max_sync() * 3
    }

    /// Returns the time that a candidate has until its first heartbeat, if syncs take `sync`. The voter and the candidate
    /// each sync once in that time, and one of them may have to complete a running sync first.
    pub(crate) fn candidate_timeout(&self, sync: Duration) -> Duration {
        self.election_timeout + sync * 3
    }

    /// Returns the timeout of a replication request; the connection is then replaced. Far longer than a slow sync, because
    /// all requests in flight must be sent again.
    pub(crate) fn replication_timeout(&self) -> Duration {
        self.max_sync() * 4
    }

    /// Returns the timeout of one round of linearizable reads. A follower's round takes up to five round trips: one to the
    /// leader, and two each for the leader's running round and its next one.
    pub(crate) fn read_round_timeout(&self) -> Duration {
        self.max_round_trip() * 6
    }

    /// Returns the time without contact after which a connected peer counts as unreachable.
    pub(crate) fn peer_timeout(&self) -> Duration {
        REPORT_INTERVAL + self.election_timeout
    }
}
