//! Limits the event streams and other long requests of a node, in total and per user or agent, so that no caller can exhaust
//! them.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use regent_state::policy;
use regent_types::Principal;

use crate::api::error::{ApiError, Result};
use crate::auth::caller::AuthenticatedCaller;

/// Concurrent streams per node.
const MAX_STREAMS: usize = 1_024;
/// Concurrent streams of one user or agent per node.
const MAX_STREAMS_PER_PRINCIPAL: usize = 128;
/// Streams reserved for operators and admins, who have no limit of their own.
const RESERVED: usize = 64;
/// `Retry-After` of a rejected request, in seconds.
const RETRY_AFTER: u64 = 5;

/// Open streams of this node, per user or agent.
#[derive(Debug)]
pub struct StreamLimiter {
    /// Name of the kind in errors, such as `event streams`.
    kind: &'static str,
    limit_each: usize,
    open: Mutex<BTreeMap<Principal, usize>>,
}

/// Permit for one stream, released on drop.
#[derive(Debug)]
pub struct Permit<'a> {
    streams: &'a StreamLimiter,
    principal: Principal,
}

impl StreamLimiter {
    pub const fn new(kind: &'static str) -> Self {
        Self {
            kind,
            limit_each: MAX_STREAMS_PER_PRINCIPAL,
            open: Mutex::new(BTreeMap::new()),
        }
    }

    /// Sets a lower limit per user or agent.
    #[must_use]
    pub const fn with_limit_each(mut self, limit: usize) -> Self {
        self.limit_each = limit;
        self
    }

    /// Reserves a stream for the caller, or answers 429.
    pub fn open(&self, caller: &AuthenticatedCaller) -> Result<Permit<'_>> {
        let mut open = self.open.lock();
        let has_limits = policy::has_limits(caller.role);
        let kind = self.kind;
        let own = open.get(&caller.principal).copied().unwrap_or_default();
        if has_limits && own >= self.limit_each {
            let detail = format!(
                "{} has {own} {kind} on this node, the limit for one user or agent; close some first",
                caller.principal
            );
            return Err(ApiError::busy(detail, RETRY_AFTER));
        }
        let max = if has_limits {
            MAX_STREAMS - RESERVED
        } else {
            MAX_STREAMS
        };
        if open.values().sum::<usize>() >= max {
            let detail = format!("this node has reached its limit of {max} {kind}; use another node");
            return Err(ApiError::busy(detail, RETRY_AFTER));
        }
        open.insert(caller.principal.clone(), own + 1);
        Ok(Permit {
            streams: self,
            principal: caller.principal.clone(),
        })
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        let mut open = self.streams.open.lock();
        if let Some(count) = open.get_mut(&self.principal) {
            *count -= 1;
            if *count == 0 {
                open.remove(&self.principal);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use regent_state::Identity;
    use regent_state::record::Role;
    use regent_types::{TokenId, UserName};

    use super::*;

    fn caller(name: &str, role: Role) -> AuthenticatedCaller {
        AuthenticatedCaller(Identity {
            token: TokenId::new(name).unwrap(),
            principal: Principal::User(UserName::new(name).unwrap()),
            role,
        })
    }

    /// One user could open all streams of a node and lock out administrators.
    #[test]
    fn users_cannot_exhaust_all_streams() {
        let streams = StreamLimiter::new("event streams");
        let mut open = Vec::new();
        for n in 0.. {
            let user = caller(&format!("user-{n}"), Role::User);
            let own: Vec<_> = std::iter::from_fn(|| streams.open(&user).ok()).collect();
            if own.is_empty() {
                break;
            }
            assert!(own.len() <= MAX_STREAMS_PER_PRINCIPAL);
            open.extend(own);
        }
        assert_eq!(open.len(), MAX_STREAMS - RESERVED);
        let admin = caller("admin", Role::Admin);
        let left: Vec<_> = std::iter::from_fn(|| streams.open(&admin).ok()).collect();
        assert_eq!(left.len(), RESERVED);
        open.pop();
        assert!(streams.open(&admin).is_ok());
    }
}
