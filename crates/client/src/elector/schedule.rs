//! Schedule of lease renewals: the time of the next renewal, and the server that receives it.
//!
//! Renewals are hedged ("The Tail at Scale", Dean and Barroso, 2013): if a server does not answer within a part of the
//! renewal interval, the next server receives a renewal too, while the first one stays in flight. A frozen node then
//! delays one renewal and does not cost the lease. Invariants: a failed server is asked again only after all others,
//! and there is a delay between two rounds without an answer. The module reads no clock.

use crate::guard::LeaseGuard;

/// The next server is asked after this part of the renewal interval (1/4).
const HEDGE_DELAY_PART: u64 = 4;
/// Maximum hedge delay in milliseconds. Detects unavailable servers early if the TTL is long.
const MAX_HEDGE_DELAY_MS: u64 = 1_000;
/// Minimum hedge delay in milliseconds. Without it, short TTLs would cause every renewal to be sent twice.
const MIN_HEDGE_DELAY_MS: u64 = 10;
/// Minimum delay between renewals after the guard has lapsed, in milliseconds. The renewals are no longer urgent.
const MIN_DELAY_AFTER_LAPSE_MS: u64 = 500;

/// Schedule of the renewals of one lease. A round starts when a renewal is due, and ends with the first
/// acknowledgement.
#[derive(Debug)]
pub(super) struct RenewalSchedule {
    servers: usize,
    /// First server of the next round: the one that answered last.
    first: usize,
    /// Number of servers asked in this round; 0 between rounds.
    asked: usize,
    /// Sequence number of the first renewal of the latest round.
    round_start: u64,
    /// Time at which the next server is asked, during a round.
    next_hedge_at: u64,
}

impl RenewalSchedule {
    pub(super) fn new(servers: usize, first: usize) -> Self {
        Self {
            servers,
            first,
            asked: 0,
            round_start: 0,
            next_hedge_at: 0,
        }
    }

    /// Follows a change of the number of servers.
    pub(super) fn set_servers(&mut self, servers: usize) {
        self.servers = servers;
        self.asked = self.asked.min(servers);
    }

    /// Returns the time at which the next renewal is due.
    pub(super) fn next_due(&self, guard: &LeaseGuard) -> u64 {
        if self.asked == 0 {
            guard.next_keepalive()
        } else {
            self.next_hedge_at
        }
    }

    /// Returns the server for the renewal with this sequence number, which is sent now.
    pub(super) fn next_server(&mut self, now: u64, seq: u64, guard: &LeaseGuard) -> usize {
        if self.asked == 0 {
            self.round_start = seq;
        }
        if self.asked == self.servers {
            self.asked = 0;
        }
        let server = (self.first + self.asked) % self.servers;
        self.asked += 1;
        self.next_hedge_at = now + hedge_delay(now, guard);
        server
    }

    /// Ends the round, because this server acknowledged the renewal. The next round starts with it. Acknowledgements
    /// of earlier rounds have no effect.
    pub(super) fn record_success(&mut self, server: usize, seq: u64) {
        if seq >= self.round_start {
            self.first = server;
            self.asked = 0;
        }
    }

    /// Makes the next renewal due immediately if this server was the last one asked.
    pub(super) fn record_failure(&mut self, server: usize, now: u64) {
        let was_last = self.asked > 0 && (self.first + self.asked - 1) % self.servers == server;
        if was_last && self.asked < self.servers {
            self.next_hedge_at = now;
        }
    }
}

fn hedge_delay(now: u64, guard: &LeaseGuard) -> u64 {
    let delay = (guard.interval() / HEDGE_DELAY_PART).clamp(MIN_HEDGE_DELAY_MS, MAX_HEDGE_DELAY_MS);
    if guard.valid_until() == 0 || guard.is_valid(now) {
        delay
    } else {
        delay.max(MIN_DELAY_AFTER_LAPSE_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a guard with a TTL of 5 s whose last acknowledged renewal was sent at time 0.
    fn guard() -> LeaseGuard {
        let mut guard = LeaseGuard::new(5_000);
        let seq = guard.record_sent(0);
        guard.record_ack(seq, 5_000);
        guard
    }

    #[test]
    fn unanswered_renewal_is_also_sent_to_the_next_server() {
        let guard = guard();
        let mut schedule = RenewalSchedule::new(3, 2);
        assert_eq!(
            schedule.next_due(&guard),
            1_000,
            "one interval after the last renewal"
        );
        let asked: Vec<(u64, usize)> = (2..7)
            .map(|seq| {
                let now = schedule.next_due(&guard);
                (now, schedule.next_server(now, seq, &guard))
            })
            .collect();
        assert_eq!(
            asked,
            [(1_000, 2), (1_250, 0), (1_500, 1), (1_750, 2), (2_000, 0)]
        );
        schedule.record_success(1, 1);
        assert_eq!(
            schedule.next_due(&guard),
            2_250,
            "acknowledgement of an earlier round"
        );
        schedule.record_success(1, 4);
        assert_eq!(
            (schedule.next_due(&guard), schedule.next_server(9_000, 7, &guard)),
            (1_000, 1)
        );
    }

    #[test]
    fn failed_server_is_skipped_immediately_but_rounds_have_a_delay() {
        let guard = guard();
        let mut schedule = RenewalSchedule::new(3, 0);
        for (now, server) in [(1_000, 0), (1_001, 1), (1_002, 2)] {
            assert_eq!(schedule.next_server(now, now, &guard), server);
            schedule.record_failure(server, now + 1);
            assert_eq!(
                schedule.next_due(&guard),
                if server == 2 { 1_252 } else { now + 1 }
            );
        }
        // A late failure of a server that was already skipped has no effect.
        assert_eq!(schedule.next_server(1_252, 1_252, &guard), 0);
        schedule.record_failure(1, 1_260);
        assert_eq!(schedule.next_due(&guard), 1_502);
    }

    #[test]
    fn renewals_slow_down_after_the_guard_has_lapsed() {
        let guard = guard();
        let mut schedule = RenewalSchedule::new(1, 0);
        schedule.next_server(4_000, 2, &guard);
        assert_eq!(schedule.next_due(&guard), 4_250);
        schedule.next_server(5_000, 3, &guard);
        assert_eq!(schedule.next_due(&guard), 5_500);
    }
}
