//! Permit to act: the fencing token under which a replica may start actions, and until when.
//!
//! The main loop sets the permit and the executor checks it immediately before each action. A replica may be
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
pub struct NotPermitted {
    /// Token of the rejected action.
    pub requested: FencingToken,
}

/// Fencing token, and the time at which its lease guard expires.
type PermittedToken = Option<(FencingToken, Millis)>;

/// Permit to act. Clones share the same state.
#[derive(Debug, Clone)]
pub struct Permit {
    /// `None` for an agent without replicas. The gateway manages its lease.
    held: Option<Arc<Mutex<PermittedToken>>>,
}

impl Permit {
    /// Creates a permit for an agent without replicas. Only the fence restricts its actions.
    pub fn unlimited() -> Self {
        Self { held: None }
    }

    /// Creates a permit for a replica. It allows nothing until [`Permit::set`] is called.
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
    pub fn check(&self, token: FencingToken) -> Result<(), NotPermitted> {
        let Some(shared) = &self.held else { return Ok(()) };
        let held = *shared.lock();
        // Reads the clock after taking the lock, so that waiting for the lock counts.
        match held {
            Some((own, until)) if own == token && boot_ms() < until => Ok(()),
            Some(_) | None => Err(NotPermitted { requested: token }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permit_allows_only_the_held_token_while_its_guard_is_valid() {
        let permit = Permit::for_replica();
        let shared = permit.clone();
        assert!(permit.check(FencingToken(5)).is_err(), "no token was set");
        shared.set(Some((FencingToken(5), boot_ms() + 60_000)));
        permit.check(FencingToken(5)).unwrap();
        assert!(permit.check(FencingToken(4)).is_err() && permit.check(FencingToken(6)).is_err());
        shared.set(Some((FencingToken(5), boot_ms())));
        assert!(permit.check(FencingToken(5)).is_err(), "the guard has expired");
        shared.set(None);
        assert!(permit.check(FencingToken(5)).is_err());
        Permit::unlimited().check(FencingToken(1)).unwrap();
    }
}
