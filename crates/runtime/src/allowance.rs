//! Divides terminals, UDP ports and tracked connections among users. The kernel counts them only for the whole machine.
//!
//! A session can be limited only at its start. Equal limits would be too low for a developer's only session, or too high for a
//! user with hundreds. So each running session of a user has a slot, counted from 0, and higher slots get less.
//!
//! Tracked connections outlast their session, and each start allows a burst of them. So the burst is small if the user has
//! recently started many more sessions than the slot explains.
//!
//! Invariant: the sessions of a user leave a part of each quota to others. The tests name their number and the kernel's settings.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

/// Time for which the kernel tracks a closed connection.
const TRACKING_TIMEOUT: Duration = Duration::from_mins(2);
/// Number of restarts within [`TRACKING_TIMEOUT`] that get a full burst.
const FULL_BURSTS: usize = 8;
const SMALL_BURST: u32 = 128;

/// Amounts that one session can use.
#[derive(Debug, Clone, Copy)]
pub struct Allowance {
    /// Open pseudo-terminals.
    pub terminals: u16,
    /// Ports of the machine for the programs. The relay of DNS uses up to three more.
    pub udp_ports: u16,
    /// Applies only with `network: public`.
    pub connections: ConnectionLimit,
}

/// Limits of the connections that a session opens to other hosts. A UDP flow counts as a connection.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct ConnectionLimit {
    /// Maximum at the same time.
    pub open: u32,
    /// Number that the rate does not delay.
    pub burst: u32,
    /// Maximum average rate. The machine tracks a closed connection for two more minutes.
    pub per_second: u32,
}

impl Allowance {
    /// Returns the amounts of a slot. `recent_starts` is the result of [`RecentStarts::add`].
    #[must_use]
    pub fn of(slot: usize, recent_starts: usize) -> Self {
        let (terminals, udp_ports, open, per_second) = match slot {
            0..8 => (64, 512, 2048, 64),
            8..40 => (16, 128, 1024, 16),
            40..168 => (4, 32, 512, 8),
            168.. => (1, 8, 128, 2),
        };
        let restarts = recent_starts.saturating_sub(slot);
        let burst = if restarts <= FULL_BURSTS {
            open
        } else {
            SMALL_BURST
        };
        Self {
            terminals,
            udp_ports,
            connections: ConnectionLimit {
                open,
                burst,
                per_second,
            },
        }
    }
}

/// List of the starts on one agent in the last two minutes.
#[derive(Debug, Default)]
pub struct RecentStarts(Mutex<Vec<(Instant, String)>>);

impl RecentStarts {
    /// Records a start, and returns the number of the user's earlier ones.
    pub fn add(&self, user: &str, now: Instant) -> usize {
        let mut starts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        starts.retain(|(at, _)| now < *at + TRACKING_TIMEOUT);
        let earlier = starts.iter().filter(|(_, other)| other == user).count();
        starts.push((now, user.to_owned()));
        earlier
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sum(sessions: usize, amount: fn(Allowance) -> u32) -> u32 {
        (0..sessions).map(|slot| Allowance::of(slot, 0)).map(amount).sum()
    }

    #[test]
    fn thousand_sessions_leave_terminals_and_udp_ports() {
        // The defaults of `kernel.pty.max` less `kernel.pty.reserve`, and of `net.ipv4.ip_local_port_range`.
        assert!(sum(1_000, |one| one.terminals.into()) < 3_072 / 5 * 4);
        assert!(sum(1_000, |one| u32::from(one.udp_ports) + 3) < 28_232 / 5 * 4);
    }

    #[test]
    fn sandboxes_leave_an_eighth_of_the_tracked_connections() {
        // Open connections, a burst, those of the relay of DNS, and closed ones that a server keeps for ten minutes by not reading.
        let tracked = |one: Allowance| 2 * one.connections.open + 4_000 + 600 * one.connections.per_second;
        // Each further start has the largest burst that any slot below `sessions` gets.
        let bursts = |sessions: usize, starts: usize| -> u32 {
            let largest = |start| {
                (0..sessions)
                    .map(move |slot| Allowance::of(slot, start).connections.burst)
                    .max()
            };
            (0..starts).filter_map(largest).sum()
        };
        // The default of `net.netfilter.nf_conntrack_max`, and the value that the documents recommend.
        assert!(sum(4, tracked) + bursts(4, 120) < 262_144 / 8 * 7);
        assert!(sum(100, tracked) + bursts(100, 10 * 120) < 2_097_152 / 8 * 7);
    }

    #[test]
    fn starts_count_for_their_user_for_two_minutes() {
        let (starts, now) = (RecentStarts::default(), Instant::now());
        let add = |user, seconds| starts.add(user, now + Duration::from_secs(seconds));
        let counts = [
            add("ada", 0),
            add("bob", 1),
            add("ada", 2),
            add("ada", 119),
            add("ada", 121),
        ];
        assert_eq!(counts, [0, 0, 1, 2, 2]);
    }
}
