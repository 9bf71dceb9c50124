//! Checks that a replica still holds the agent's lease before it acts.
//!
//! The main loop sets the token and its expiry, and the executor checks them immediately before each action. A replica may be
//! suspended at any point, so the state from the start of the command is not enough. The clock keeps running
//! during suspend. Invariant: after a successful check on a replica, its lease guard
//! ([`LeaseGuard`](regent_client::guard::LeaseGuard)) for this token was valid at that moment, so no other
//! replica held the lease. The fence covers the time between the check and the action.

use std::sync::Arc;

use parking_lot::Mutex;
use regent_client::clock::boot_ms;
use regent_types::FencingToken;

use crate::clock::Millis;

/// The replica must not act under this token now.
#[derive(Debug, thiserror::Error)]
#[error("not started: this replica no longer holds the lease with token {requested}, or cannot confirm it")]
pub struct LeaseNotHeld {
    /// Token of the rejected action.
    pub requested: FencingToken,
}

/// Fencing token, and the time at which its lease guard expires.
type LeaseValidity = Option<(FencingToken, Millis)>;

/// Token under which this process may act, and until when. Clones share the same state.
#[derive(Debug, Clone)]
pub struct LeaseCheck {
    /// `None` for an agent without replicas. The gateway manages its lease.
    held: Option<Arc<Mutex<LeaseValidity>>>,
}

impl LeaseCheck {
    /// Creates a check for an agent without replicas. Only the fence restricts its actions.
    pub fn unlimited() -> Self {
        Self { held: None }
    }

    /// Creates a check for a replica. It allows nothing until [`LeaseCheck::set`] is called.
    pub fn for_replica() -> Self {
        Self {
            held: Some(Arc::default()),
        }
    }

    /// Allows actions under one token until a time of [`boot_ms`]. `None` allows nothing.
    pub fn set(&self, held: Option<(FencingToken, Millis)>) {
        if let Some(shared) = &self.held {
            *shared.lock() = held;
        }
    }

    /// Returns an error if an action under this token must not start now.
    pub fn check(&self, token: FencingToken) -> Result<(), LeaseNotHeld> {
        let Some(shared) = &self.held else { return Ok(()) };
        let held = *shared.lock();
        // Reads the clock after taking the lock, so that waiting for the lock counts.
        match held {
            Some((own, until)) if own == token && boot_ms() < until => Ok(()),
            Some(_) | None => Err(LeaseNotHeld { requested: token }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allows_only_the_held_token_while_its_guard_is_valid() {
        let lease_check = LeaseCheck::for_replica();
        let shared = lease_check.clone();
        assert!(lease_check.check(FencingToken(5)).is_err(), "no token was set");
        shared.set(Some((FencingToken(5), boot_ms() + 60_000)));
        lease_check.check(FencingToken(5)).unwrap();
        assert!(lease_check.check(FencingToken(4)).is_err() && lease_check.check(FencingToken(6)).is_err());
        shared.set(Some((FencingToken(5), boot_ms())));
        assert!(
            lease_check.check(FencingToken(5)).is_err(),
            "the guard has expired"
        );
        shared.set(None);
        assert!(lease_check.check(FencingToken(5)).is_err());
        LeaseCheck::unlimited().check(FencingToken(1)).unwrap();
    }
}
