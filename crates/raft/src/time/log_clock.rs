//! Log time, and the comparison of the members' wall clocks that corrects it.
//!
//! All functions are pure and receive clock readings as arguments. The leader stamps entries with log time.
//! Log time continues from the last stamp in the state, advances with the leader's monotonic clock, and never
//! goes back. Cluster time is log time plus an offset stored in the state.
//!
//! Cluster time follows the wall clocks of a majority of voters. Small differences are removed by slewing
//! ([`SLEW_PERCENT`]), larger ones by a log entry that changes the offset ([`ClockMajority::is_step`]).
//! Therefore a single node with a wrong clock cannot expire deadlines early, and downtime of the whole
//! cluster is caught up at once.

use std::time::Duration;

use regent_types::NodeId;

/// Maximum difference between the speed of log time and of the monotonic clock, in percent. Leases allow for
/// the same clock rate error (rho), so slewing cannot break them.
pub(crate) const SLEW_PERCENT: u64 = 1;

/// Wall clock offset that raises an alarm, in milliseconds. Machines with NTP stay within a fraction of a
/// second, so ten seconds mean that NTP is not running.
pub(crate) const ALARM_OFFSET_MS: u64 = 10_000;

/// Maximum distance between wall clocks that agree, in milliseconds. Exceeds the drift of machines without
/// NTP in several days.
const AGREEMENT_MS: u64 = 5_000;

/// Minimum difference between cluster time and the wall clocks that is corrected in one step, in
/// milliseconds. Slewing removes smaller differences in less than two minutes.
pub(crate) const STEP_MS: u64 = 1_000;

/// Wall clocks of a majority of voters that agree.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ClockMajority {
    /// Midpoint between the earliest and the latest of these clocks.
    pub(crate) middle_ms: i64,
    /// Distance between the earliest and the latest of these clocks.
    pub(crate) spread_ms: u64,
}

impl ClockMajority {
    /// Returns the majority of `voters` clocks that are closest together, or `None` if they do not agree. All
    /// clocks must be read relative to the same moment.
    pub(crate) fn of(mut clocks: Vec<i64>, voters: usize) -> Option<Self> {
        clocks.sort_unstable();
        let closest = clocks
            .windows(voters / 2 + 1)
            .min_by_key(|clocks| clocks[clocks.len() - 1].abs_diff(clocks[0]))?;
        let first = closest[0];
        let last = closest[closest.len() - 1];
        let spread_ms = last.abs_diff(first);
        (spread_ms <= AGREEMENT_MS).then_some(Self {
            middle_ms: first.saturating_add_unsigned(spread_ms / 2),
            spread_ms,
        })
    }

    /// Returns true if a difference of `by_ms` is corrected in one step.
    ///
    /// The threshold includes the spread. Otherwise time could alternate between two overlapping majorities,
    /// with one log entry per change; this way it only moves towards clocks that are closer together.
    pub(crate) fn is_step(self, by_ms: i64) -> bool {
        by_ms.unsigned_abs() > STEP_MS + self.spread_ms
    }
}

/// A wall clock that differs from the majority's, or from cluster time if there is no majority.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct WrongClock {
    /// Id of the node.
    pub(crate) node: u64,
    /// Wall clock of the node minus the correct time, in milliseconds.
    pub(crate) offset_ms: i64,
}

impl WrongClock {
    /// Returns the clocks that differ from `right_ms` by more than [`ALARM_OFFSET_MS`].
    pub(crate) fn find(clocks: &[(NodeId, i64)], right_ms: i64) -> Vec<Self> {
        let offsets = clocks.iter().map(|(node, clock)| Self {
            node: node.0,
            offset_ms: clock.saturating_sub(right_ms),
        });
        offsets
            .filter(|wrong| wrong.offset_ms.unsigned_abs() > ALARM_OFFSET_MS)
            .collect()
    }
}

/// This node's copy of log time.
#[derive(Debug, Clone)]
pub(crate) struct LogClock {
    /// Monotonic time of the last reading.
    at: Duration,
    /// Log time at the last reading, in microseconds: in milliseconds, slewing by 1% would be lost to
    /// rounding. 0 until log time is known.
    micros: u64,
}

impl LogClock {
    /// Continues from `log_time` (in milliseconds) at the monotonic time `at`. A new cluster has log time 0;
    /// its first leader then starts with its wall clock.
    pub(crate) fn new(log_time: u64, at: Duration) -> Self {
        Self {
            at,
            micros: log_time.saturating_mul(1_000),
        }
    }

    /// Advances by the elapsed time, but at least to `seen`. Used by nodes that do not lead, which must not
    /// slew log time towards their own wall clock.
    ///
    /// `seen` is a lower bound of the current log time, taken from an applied entry or a report of the
    /// leader. It already includes the time that elapsed here, so the two are compared and not added.
    /// Otherwise a node that was suspended for an hour would count that hour twice.
    pub(crate) fn follow(&mut self, monotonic: Duration, seen: u64) -> u64 {
        let elapsed = self.elapsed(monotonic);
        if self.micros != 0 {
            self.micros = self.micros.saturating_add(elapsed);
        }
        self.see(seen)
    }

    /// Advances by the elapsed time and slews towards `target_ms`, but returns at least `seen` (see
    /// [`Self::follow`]). Used by the leader.
    pub(crate) fn read(&mut self, monotonic: Duration, target_ms: u64, seen: u64) -> u64 {
        let mut elapsed = self.elapsed(monotonic);
        if self.micros == 0 {
            let begin = if seen == 0 { target_ms } else { seen };
            self.micros = begin.saturating_mul(1_000);
            elapsed = 0;
        }
        let natural = self.micros.saturating_add(elapsed);
        let budget = elapsed / 100 * SLEW_PERCENT + elapsed % 100 * SLEW_PERCENT / 100;
        let target = target_ms.saturating_mul(1_000);
        self.micros = if target >= natural {
            natural + (target - natural).min(budget)
        } else {
            // Never goes back: `budget` is at most 1% of the time just added.
            natural - (natural - target).min(budget)
        };
        self.see(seen)
    }

    fn see(&mut self, ms: u64) -> u64 {
        self.micros = self.micros.max(ms.saturating_mul(1_000));
        self.micros / 1_000
    }

    /// Returns the microseconds since the last reading.
    fn elapsed(&mut self, monotonic: Duration) -> u64 {
        let elapsed = monotonic.saturating_sub(self.at);
        self.at = self.at.max(monotonic);
        u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 86_400_000;
    const HOUR: i64 = 3_600_000;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// Cluster time used to stay behind for weeks after downtime or after a start with a wrong clock. One
    /// wrong clock must not move it, or every deadline would expire at once.
    #[test]
    fn time_follows_majority_of_clocks() {
        let majority = ClockMajority::of(vec![HOUR, 20, -10], 3).unwrap();
        assert_eq!((majority.middle_ms, majority.spread_ms), (5, 30));
        assert!(majority.is_step(-HOUR) && majority.is_step(45_000) && !majority.is_step(1_000));
        assert_eq!(ClockMajority::of(vec![HOUR], 1).unwrap().middle_ms, HOUR);
        for (clocks, voters) in [(vec![0], 3), (vec![0, HOUR], 3), (vec![0, 0], 4), (vec![], 1)] {
            assert_eq!(ClockMajority::of(clocks, voters), None);
        }
    }

    /// Otherwise time would alternate between the two majorities, with one log entry per change.
    #[test]
    fn time_does_not_alternate_between_majorities() {
        let clocks = [0, 4_000, 4_500];
        let wide = ClockMajority::of(vec![clocks[0], clocks[1]], 3).unwrap();
        let narrow = ClockMajority::of(vec![clocks[1], clocks[2]], 3).unwrap();
        assert!(narrow.is_step(narrow.middle_ms - wide.middle_ms));
        assert!(!wide.is_step(wide.middle_ms - narrow.middle_ms));
    }

    #[test]
    fn clocks_far_from_correct_time_are_reported() {
        let clocks = [(NodeId(1), 9_000), (NodeId(2), -HOUR), (NodeId(3), 0)];
        let wrong = WrongClock {
            node: 2,
            offset_ms: -HOUR,
        };
        assert_eq!(WrongClock::find(&clocks, 0), [wrong]);
    }

    #[test]
    fn new_cluster_starts_with_wall_clock() {
        let mut clock = LogClock::new(0, ms(5));
        assert_eq!(clock.follow(ms(5), 0), 0, "only a leader sets the first time");
        assert_eq!(clock.read(ms(5), DAY, 0), DAY);
    }

    #[test]
    fn log_time_slews_by_at_most_one_percent() {
        let mut clock = LogClock::new(DAY, ms(0));
        assert_eq!(clock.read(ms(100_000), DAY + 105_000, 0), DAY + 101_000);
    }

    #[test]
    fn many_small_steps_slew_as_much_as_one_large_step() {
        let mut clock = LogClock::new(DAY, ms(0));
        let mut now = 0;
        for at in 1..=100_000 {
            now = clock.read(ms(at), DAY + 5_000 + at, 0);
        }
        assert_eq!(now, DAY + 101_000);
    }

    #[test]
    fn log_time_slows_down_but_never_goes_back() {
        let mut clock = LogClock::new(DAY, ms(0));
        let mut last = 0;
        for at in 0..5_000 {
            let now = clock.read(ms(at), 1, 0);
            assert!(now >= last, "{now} after {last}");
            last = now;
        }
        assert_eq!(last, DAY + 4_949);
    }

    #[test]
    fn log_time_is_never_behind_applied_entries() {
        let mut clock = LogClock::new(DAY, ms(0));
        assert_eq!(clock.read(ms(10), DAY + 10, DAY + 700), DAY + 700);
        assert_eq!(clock.read(ms(20), DAY + 710, DAY), DAY + 710);
    }

    /// A follower that was suspended for an hour then receives the leader's time, which includes that hour.
    /// Counting it twice would expire every deadline as soon as this follower leads.
    #[test]
    fn elapsed_time_is_counted_once() {
        const HOUR: u64 = 3_600_000;
        for lead in [false, true] {
            let mut clock = LogClock::new(DAY, ms(0));
            let now = if lead {
                clock.read(ms(HOUR), DAY + HOUR, DAY + HOUR)
            } else {
                clock.follow(ms(HOUR), DAY + HOUR)
            };
            assert_eq!(now, DAY + HOUR);
            assert_eq!(clock.follow(ms(HOUR), DAY + HOUR), DAY + HOUR);
        }
    }

    #[test]
    fn time_before_first_reading_is_not_added() {
        assert_eq!(LogClock::new(0, ms(0)).read(ms(9_000), DAY, 0), DAY);
        assert_eq!(LogClock::new(0, ms(0)).read(ms(9_000), DAY, 7), 7);
    }

    #[test]
    fn out_of_order_clock_reading_is_ignored() {
        let mut clock = LogClock::new(DAY, ms(50));
        let first = clock.read(ms(60), DAY + 10, 0);
        assert_eq!(clock.read(ms(55), DAY + 5, 0), first);
    }
}
