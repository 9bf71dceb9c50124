//! Decides when leases expire. Pure: the time is a parameter.
//!
//! Only the leader's clock expires leases. It belongs to one leadership and starts with full TTLs, because a new leader
//! does not know when its predecessor last renewed a lease. A gap in the quorum restarts them, too.
//!
//! Clock rates may differ by [`MAX_CLOCK_DRIFT_PERCENT`], called rho below. The leader expires a lease at
//! TTL * (1 + 2 rho) after it received the last renewal. The holder stops at TTL * (1 - 2 rho) after it sent that renewal,
//! so the holder always stops first.
//!
//! Invariants:
//! - A lease whose deadline has passed takes no more renewals, because its expiry may already be in the log.
//! - A candidate that was promoted from a queue acts only after its first renewal. Until then, its lease may be taken back
//!   at any time. This happens after [`FIRST_RENEWAL_TIMEOUT_MS`], so that an unreachable candidate does not block the
//!   next one for a whole TTL.

use std::collections::{BTreeMap, BTreeSet};

use regent_state::Leadership;
use regent_types::{FencingToken, LeaseName};

/// Maximum difference between the rates of two clocks (docs/reference/leases.md, clock model).
pub(crate) const MAX_CLOCK_DRIFT_PERCENT: u64 = 1;
/// Time after which an expired lease is returned again, in case the proposal to end it failed.
pub(crate) const EXPIRY_RETRY_MS: u64 = 1_000;
/// Time that a promoted candidate has for its first renewal. Many times the round trip to it.
pub(crate) const FIRST_RENEWAL_TIMEOUT_MS: u64 = 2_000;

/// Deadlines of all held leases. Times are milliseconds of a clock that keeps running during suspend.
#[derive(Debug)]
pub(crate) struct LeaseClock {
    leadership: Leadership,
    entries: BTreeMap<LeaseName, Entry>,
    /// The deadline of each entry.
    deadlines: BTreeSet<(u64, LeaseName)>,
}

#[derive(Debug, Clone)]
struct Entry {
    token: FencingToken,
    ttl_ms: u64,
    renewed_at: u64,
    deadline: u64,
    is_expiring: bool,
    /// Whether the holder may act under the lease. False for a promoted candidate until its first renewal.
    is_confirmed: bool,
}

impl LeaseClock {
    /// Starts a clock with the full TTL for each held lease.
    pub(crate) fn new(
        leadership: Leadership,
        held: impl IntoIterator<Item = (LeaseName, FencingToken, u64)>,
        now: u64,
    ) -> Self {
        let mut clock = Self {
            leadership,
            entries: BTreeMap::new(),
            deadlines: BTreeSet::new(),
        };
        for (name, token, ttl_ms) in held {
            clock.grant(name, token, ttl_ms, now);
        }
        clock
    }

    /// Returns the leadership that the clock belongs to.
    pub(crate) fn leadership(&self) -> Leadership {
        self.leadership
    }

    /// Keeps the deadlines under another leadership. This is a fault that tests inject; see [`regent_faults`].
    pub(crate) fn continue_under(&mut self, leadership: Leadership) {
        self.leadership = leadership;
    }

    /// Records a lease that was acquired. Ignores grants that are older than the recorded one.
    pub(crate) fn grant(&mut self, name: LeaseName, token: FencingToken, ttl_ms: u64, now: u64) {
        self.insert(name, token, ttl_ms, now, true);
    }

    /// Records a lease that went to the next candidate in its queue. The candidate must renew it before acting.
    pub(crate) fn promote(&mut self, name: LeaseName, token: FencingToken, ttl_ms: u64, now: u64) {
        self.insert(name, token, ttl_ms, now, false);
    }

    fn insert(&mut self, name: LeaseName, token: FencingToken, ttl_ms: u64, now: u64, is_confirmed: bool) {
        if self.entries.get(&name).is_some_and(|entry| entry.token >= token) {
            return;
        }
        let mut deadline = expires_at(now, ttl_ms);
        if !is_confirmed {
            deadline = deadline.min(now + FIRST_RENEWAL_TIMEOUT_MS);
        }
        let entry = Entry {
            token,
            ttl_ms,
            renewed_at: now,
            deadline,
            is_expiring: false,
            is_confirmed,
        };
        self.put(name, entry);
    }

    /// Renews a lease. Returns its TTL, or `None` if it is not held under this token or has expired.
    pub(crate) fn renew(&mut self, name: &LeaseName, token: FencingToken, now: u64) -> Option<u64> {
        let entry = self.entries.get(name).filter(|entry| {
            // The deadline may have passed without `take_expired` having run.
            entry.token == token && !entry.is_expiring && entry.deadline > now
        })?;
        let ttl_ms = entry.ttl_ms;
        let renewed = Entry {
            renewed_at: now,
            deadline: expires_at(now, ttl_ms),
            is_confirmed: true,
            ..entry.clone()
        };
        self.put(name.clone(), renewed);
        Some(ttl_ms)
    }

    /// Restarts all TTLs, because holders could not renew for some time. Leases whose expiry may be in the log stay expired.
    pub(crate) fn restart(&mut self, now: u64) {
        let running = self.entries.iter().filter(|(_, entry)| !entry.is_expiring);
        let running: Vec<_> = running
            .map(|(name, entry)| (name.clone(), entry.clone()))
            .collect();
        for (name, entry) in running {
            self.delete(&name);
            self.insert(name, entry.token, entry.ttl_ms, now, entry.is_confirmed);
        }
    }

    /// Expires a promoted candidate's lease now, if the candidate has not renewed it yet. Returns whether it did so.
    pub(crate) fn abandon(&mut self, name: &LeaseName, token: FencingToken, now: u64) -> bool {
        let entry = self
            .entries
            .get(name)
            .filter(|entry| entry.token == token && !entry.is_confirmed && !entry.is_expiring);
        let Some(mut entry) = entry.cloned() else {
            return false;
        };
        entry.deadline = now;
        self.put(name.clone(), entry);
        true
    }

    /// Removes a lease that ended under this token or an older one.
    pub(crate) fn remove(&mut self, name: &LeaseName, token: FencingToken) {
        if self.entries.get(name).is_some_and(|entry| entry.token <= token) {
            self.delete(name);
        }
    }

    /// Adds missing leases and removes ended ones, without changing known deadlines.
    pub(crate) fn resync(&mut self, held: &BTreeMap<LeaseName, (FencingToken, u64)>, now: u64) {
        let ended: Vec<LeaseName> = self
            .entries
            .keys()
            .filter(|name| !held.contains_key(*name))
            .cloned()
            .collect();
        for name in ended {
            self.delete(&name);
        }
        for (name, (token, ttl_ms)) in held {
            self.grant(name.clone(), *token, *ttl_ms, now);
        }
    }

    /// Returns up to `limit` leases whose deadline has passed. They take no more renewals, and are returned again after
    /// [`EXPIRY_RETRY_MS`] unless they were removed.
    pub(crate) fn take_expired(&mut self, now: u64, limit: usize) -> Vec<(LeaseName, FencingToken)> {
        let names: Vec<LeaseName> = self
            .deadlines
            .iter()
            .take_while(|(at, _)| *at <= now)
            .take(limit)
            .map(|(_, name)| name.clone())
            .collect();
        let mut expired = Vec::with_capacity(names.len());
        for name in names {
            let mut entry = self
                .entries
                .get(&name)
                .expect("each deadline has an entry")
                .clone();
            entry.is_expiring = true;
            entry.deadline = now + EXPIRY_RETRY_MS;
            expired.push((name.clone(), entry.token));
            self.put(name, entry);
        }
        expired
    }

    pub(crate) fn next_deadline(&self) -> Option<u64> {
        self.deadlines.first().map(|(at, _)| *at)
    }

    /// Returns the milliseconds until the TTL ends, without the safety margin for clock drift. `None` if the lease is not
    /// held.
    pub(crate) fn remaining(&self, name: &LeaseName, now: u64) -> Option<u64> {
        let entry = self.entries.get(name)?;
        Some(if entry.is_expiring {
            0
        } else {
            (entry.renewed_at + entry.ttl_ms).saturating_sub(now)
        })
    }

    fn put(&mut self, name: LeaseName, entry: Entry) {
        self.delete(&name);
        self.deadlines.insert((entry.deadline, name.clone()));
        self.entries.insert(name, entry);
        debug_assert_eq!(self.entries.len(), self.deadlines.len(), "one deadline per lease");
    }

    fn delete(&mut self, name: &LeaseName) {
        if let Some(entry) = self.entries.remove(name) {
            self.deadlines.remove(&(entry.deadline, name.clone()));
        }
    }
}

/// Returns `now` + TTL * (1 + 2 rho), rounded up.
fn expires_at(now: u64, ttl_ms: u64) -> u64 {
    now + ttl_ms + (ttl_ms * 2 * MAX_CLOCK_DRIFT_PERCENT).div_ceil(100)
}

#[cfg(test)]
mod tests {
    use regent_client::guard::validity_ms;
    use regent_types::lease::{MAX_TTL_MS, MIN_TTL_DEV_MS, MIN_TTL_MS};

    use super::*;

    const LEADERSHIP: Leadership = Leadership {
        term: 3,
        node: regent_types::NodeId(1),
    };

    fn name(text: &str) -> LeaseName {
        LeaseName::new(text).unwrap()
    }

    fn clock(now: u64) -> LeaseClock {
        LeaseClock::new(LEADERSHIP, [(name("a"), FencingToken(5), 1_000)], now)
    }

    #[test]
    fn new_leadership_starts_with_full_ttls() {
        let mut clock = clock(10_000);
        assert_eq!(clock.take_expired(11_019, 10), []);
        assert_eq!(clock.next_deadline(), Some(11_020));
        assert_eq!(clock.take_expired(11_020, 10), [(name("a"), FencingToken(5))]);
    }

    /// Covers the worst case: a slow clock of the holder, a fast clock of the leader, and a renewal without latency.
    #[test]
    fn holder_stops_before_the_lease_expires() {
        // In real time: hold / (1 - drift) < expiry / (1 + drift).
        let holder_stops_first = |ttl_ms, drift_percent| {
            validity_ms(ttl_ms) * (100 + drift_percent) < expires_at(0, ttl_ms) * (100 - drift_percent)
        };
        for ttl_ms in [MIN_TTL_DEV_MS, 999, MIN_TTL_MS, 7_001, MAX_TTL_MS] {
            assert!(holder_stops_first(ttl_ms, MAX_CLOCK_DRIFT_PERCENT), "{ttl_ms}");
            assert!(
                !holder_stops_first(ttl_ms, 3 * MAX_CLOCK_DRIFT_PERCENT),
                "{ttl_ms}: the margin covers more drift than documented"
            );
        }
    }

    #[test]
    fn renewal_extends_the_deadline_and_needs_the_current_token() {
        let mut clock = clock(0);
        assert_eq!(clock.renew(&name("a"), FencingToken(5), 900), Some(1_000));
        assert_eq!(clock.renew(&name("a"), FencingToken(4), 901), None);
        assert_eq!(clock.renew(&name("b"), FencingToken(5), 901), None);
        assert_eq!(clock.remaining(&name("a"), 1_000), Some(900));
        assert_eq!(clock.take_expired(1_919, 10), []);
        assert_eq!(clock.take_expired(1_920, 10).len(), 1);
    }

    #[test]
    fn expiring_lease_takes_no_more_renewals() {
        let mut clock = clock(0);
        assert_eq!(clock.take_expired(1_020, 10).len(), 1);
        assert_eq!(clock.renew(&name("a"), FencingToken(5), 1_021), None);
        assert_eq!(clock.remaining(&name("a"), 1_021), Some(0));
        // If the proposal failed, the lease is returned again and still takes no renewals.
        assert_eq!(clock.take_expired(1_021, 10), []);
        assert_eq!(clock.take_expired(1_020 + EXPIRY_RETRY_MS, 10).len(), 1);
        assert_eq!(clock.renew(&name("a"), FencingToken(5), 2_021), None);
    }

    #[test]
    fn renewal_after_the_deadline_is_rejected() {
        let mut clock = clock(0);
        assert_eq!(clock.renew(&name("a"), FencingToken(5), 1_020), None);
        assert_eq!(clock.take_expired(1_020, 10).len(), 1);
    }

    /// An unreachable candidate, for example on a frozen node, must not block the next one for a whole TTL.
    #[test]
    fn promoted_candidate_must_renew_soon() {
        let mut clock = clock(0);
        clock.promote(name("b"), FencingToken(6), 60_000, 0);
        clock.promote(name("c"), FencingToken(7), 60_000, 0);
        clock.promote(name("d"), FencingToken(8), 100, 0);
        assert_eq!(clock.renew(&name("c"), FencingToken(7), 10), Some(60_000));
        assert_eq!(clock.take_expired(102, 10), [(name("d"), FencingToken(8))]);
        clock.remove(&name("d"), FencingToken(8));
        clock.remove(&name("a"), FencingToken(5));
        assert_eq!(clock.take_expired(FIRST_RENEWAL_TIMEOUT_MS - 1, 10), []);
        assert_eq!(
            clock.take_expired(FIRST_RENEWAL_TIMEOUT_MS, 10),
            [(name("b"), FencingToken(6))]
        );
        assert_eq!(
            clock.renew(&name("b"), FencingToken(6), FIRST_RENEWAL_TIMEOUT_MS),
            None
        );
        clock.remove(&name("b"), FencingToken(6));
        assert_eq!(clock.take_expired(61_209, 10), []);
        assert_eq!(clock.take_expired(61_210, 10), [(name("c"), FencingToken(7))]);
    }

    #[test]
    fn only_unconfirmed_grants_can_be_abandoned() {
        let mut clock = clock(0);
        assert!(
            !clock.abandon(&name("a"), FencingToken(5), 1),
            "its holder may act"
        );
        clock.promote(name("b"), FencingToken(6), 60_000, 0);
        assert!(!clock.abandon(&name("b"), FencingToken(4), 1));
        assert!(clock.abandon(&name("b"), FencingToken(6), 1));
        assert_eq!(clock.renew(&name("b"), FencingToken(6), 1), None);
        assert_eq!(clock.take_expired(1, 10), [(name("b"), FencingToken(6))]);
        clock.promote(name("c"), FencingToken(7), 60_000, 2);
        clock.renew(&name("c"), FencingToken(7), 3);
        assert!(!clock.abandon(&name("c"), FencingToken(7), 4));
    }

    #[test]
    fn late_events_of_an_older_grant_are_ignored() {
        let mut clock = clock(0);
        assert_eq!(clock.take_expired(1_020, 10).len(), 1);
        clock.grant(name("a"), FencingToken(9), 2_000, 1_100);
        clock.remove(&name("a"), FencingToken(5));
        clock.grant(name("a"), FencingToken(5), 1_000, 1_200);
        assert_eq!(clock.renew(&name("a"), FencingToken(9), 1_300), Some(2_000));
        clock.remove(&name("a"), FencingToken(9));
        assert_eq!(clock.next_deadline(), None);
    }

    #[test]
    fn resync_adds_missing_leases_without_extending_known_ones() {
        let mut clock = clock(0);
        let held = BTreeMap::from([
            (name("a"), (FencingToken(5), 1_000)),
            (name("b"), (FencingToken(7), 500)),
        ]);
        clock.resync(&held, 600);
        assert_eq!(clock.take_expired(1_020, 10), [(name("a"), FencingToken(5))]);
        assert_eq!(clock.take_expired(1_110, 10), [(name("b"), FencingToken(7))]);
        clock.resync(&BTreeMap::new(), 700);
        assert_eq!(clock.next_deadline(), None);
    }

    #[test]
    fn expired_leases_are_returned_in_bounded_batches() {
        let held = (0..10).map(|n| (name(&format!("l{n}")), FencingToken(n), 100));
        let mut clock = LeaseClock::new(LEADERSHIP, held, 0);
        assert_eq!(clock.take_expired(200, 4).len(), 4);
        assert_eq!(clock.take_expired(200, 100).len(), 6);
        assert_eq!(clock.take_expired(200, 100).len(), 0);
        assert_eq!(clock.leadership(), LEADERSHIP);
    }
}
