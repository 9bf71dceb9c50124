//! Limits the request rate of each user and agent, so that one client in a tight loop cannot overload a node.
//!
//! All tokens of a user or agent share one limit. Admins are exempt: they must be able to act while others
//! flood the node. Each node counts in memory and independently.

use std::num::NonZeroU32;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use governor::clock::{Clock, DefaultClock};
use governor::middleware::NoOpMiddleware;
use governor::state::keyed::HashMapStateStore;
use governor::{Quota, RateLimiter};
use regent_state::record::Role;
use regent_types::Principal;

use crate::api::error::{ApiError, Result};

/// Number of requests after which inactive users and agents are removed from memory. The number of active ones
/// is bounded by the state.
const CLEANUP_INTERVAL: u32 = 65_536;

/// Request rate limiter per user and agent. Requests that were not used within a second may be sent in a burst.
pub(crate) struct RequestLimiter<C: Clock = DefaultClock> {
    per_second: NonZeroU32,
    callers: RateLimiter<Principal, HashMapStateStore<Principal>, C, NoOpMiddleware<C::Instant>>,
    clock: C,
    request_count: AtomicU32,
}

impl RequestLimiter {
    /// Creates a limiter with this number of requests per second.
    pub(crate) fn new(per_second: NonZeroU32) -> Self {
        Self::with_clock(DefaultClock::default(), per_second)
    }
}

impl<C: Clock + Clone> RequestLimiter<C> {
    fn with_clock(clock: C, per_second: NonZeroU32) -> Self {
        let quota = Quota::per_second(per_second);
        Self {
            per_second,
            callers: RateLimiter::new(quota, HashMapStateStore::default(), clock.clone()),
            clock,
            request_count: AtomicU32::new(0),
        }
    }

    /// Counts a request, or answers 429 if the caller exceeds its rate.
    pub(crate) fn admit(&self, caller: &Principal, role: Role) -> Result<()> {
        if !regent_state::policy::has_rate_limit(role) {
            return Ok(());
        }
        if self.request_count.fetch_add(1, Ordering::Relaxed) % CLEANUP_INTERVAL == CLEANUP_INTERVAL - 1 {
            self.callers.retain_recent();
        }
        self.callers.check_key(caller).map_err(|not_yet| {
            metrics::counter!("regent_requests_limited_total").increment(1);
            let wait: Duration = not_yet.wait_time_from(self.clock.now());
            let detail = format!(
                "{caller} sends more than {} requests per second, the limit for one user or agent on a node",
                self.per_second
            );
            ApiError::busy(detail, wait.as_secs() + 1)
        })
    }
}

#[cfg(test)]
mod tests {
    use governor::clock::FakeRelativeClock;
    use regent_types::UserName;

    use super::*;

    #[test]
    fn each_user_has_its_own_limit_and_admins_have_none() {
        let clock = FakeRelativeClock::default();
        let rates = RequestLimiter::with_clock(clock.clone(), NonZeroU32::new(3).unwrap());
        let admit = |name: &str, role| {
            let caller = Principal::User(UserName::new(name).unwrap());
            rates.admit(&caller, role).is_ok()
        };
        for _ in 0..3 {
            assert!(admit("alice", Role::User));
        }
        assert!(!admit("alice", Role::User));
        assert!(admit("olga", Role::Operator));
        clock.advance(Duration::from_millis(334));
        assert!(admit("alice", Role::User));
        assert!(!admit("alice", Role::User));
        for _ in 0..10 {
            assert!(admit("admin", Role::Admin));
        }
    }
}
