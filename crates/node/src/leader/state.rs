//! In-memory state of one leadership: lease deadlines, the last contact with agents, and session activity.
//!
//! None of it is replicated. A new leadership starts with full TTLs and without history. This module is pure: it
//! receives the replicated state and the time. Invariant: the lease clock contains every lease that is held in the
//! replicated state it last followed, so a lease that is missing from the clock has ended and must not be renewed.

use std::collections::{BTreeMap, BTreeSet};

use regent_state::record::{Lease, RenewedBy, WaiterLocation};
use regent_state::{AnyRecord, EventKind, Leadership, State};
use regent_types::{AgentId, FencingToken, LeaseName, Revision};

use super::activity::{CLEANUP_THRESHOLD, SessionActivity};
use super::lease_clock::LeaseClock;
use super::waiter_liveness::WaiterLiveness;
use crate::event_cursor::{EventCursor, NewEvents};

/// Leases expired by one operation. Bounds the time for which other writes wait.
const MAX_EXPIRED_LEASES: usize = 256;
/// Candidates removed by one operation, about 200 KiB at most. The remaining ones follow a second later.
const MAX_EXPIRED_CANDIDATES: usize = 1_024;

/// The state of one leadership. Unless stated otherwise, times are milliseconds of the boot clock, which keeps running
/// during suspend.
pub(super) struct LeaderState {
    pub(super) clock: LeaseClock,
    cursor: EventCursor,
    pub(super) activity: SessionActivity,
    /// Wall-clock time of the last contact with each agent.
    last_contact: BTreeMap<AgentId, u64>,
    pub(super) waiters: WaiterLiveness,
    /// Last time at which the leader was seen with a quorum. `None` if it has been seen without one since.
    quorum_seen_at: Option<u64>,
    /// Start of the leadership, or end of the last gap in the quorum.
    quorum_since: u64,
}

/// Leases and candidates that have expired.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Expired {
    pub(super) leases: Vec<(LeaseName, FencingToken)>,
    /// Lease, position in its queue, and the server process at which the candidate waited.
    pub(super) candidates: Vec<(LeaseName, Revision, WaiterLocation)>,
}

impl LeaderState {
    /// Starts with the full TTL for each lease that is held.
    pub(super) fn new(leadership: Leadership, state: &State, now: u64) -> Self {
        let held = state
            .leases()
            .values()
            .map(|lease| (lease.name.clone(), lease.token, lease.ttl_ms));
        let mut new = Self {
            clock: LeaseClock::new(leadership, held, now),
            cursor: EventCursor::at_end_of(state),
            activity: SessionActivity::new(state.log_time()),
            last_contact: BTreeMap::new(),
            waiters: WaiterLiveness::default(),
            quorum_seen_at: Some(now),
            quorum_since: now,
        };
        new.expect_waiters(state, now);
        new
    }

    /// Records whether the leader has a quorum. Restarts all deadlines after a gap, in which no holder could renew. More
    /// than `max_pause_ms` between two calls is a gap too: the leader itself was frozen.
    pub(super) fn observe_quorum(&mut self, has_quorum: bool, now: u64, max_pause_ms: u64) {
        let had_gap = self
            .quorum_seen_at
            .is_none_or(|at| now.saturating_sub(at) > max_pause_ms);
        if has_quorum && had_gap {
            tracing::info!("the quorum is back; restarted the TTLs of all leases");
            self.clock.restart(now);
            self.waiters.restart(now);
            self.quorum_since = now;
        }
        self.quorum_seen_at = has_quorum.then_some(now);
    }

    /// Returns for how long the leader has had a quorum without a gap.
    pub(super) fn quorum_age(&self) -> u64 {
        self.quorum_seen_at
            .map_or(0, |at| at.saturating_sub(self.quorum_since))
    }

    /// Returns false during a gap in the quorum. Nothing expires then.
    pub(super) fn has_quorum(&self) -> bool {
        self.quorum_seen_at.is_some()
    }

    /// Applies the events that are new since the last call.
    pub(super) fn follow(&mut self, state: &State, now: u64) {
        let events = match self.cursor.advance(state) {
            NewEvents::Lagged => return self.resync(state, now),
            NewEvents::Events(events) => events,
        };
        // A grant in the same log entry that ended the previous grant is a promotion from the queue.
        let mut ended = BTreeSet::new();
        for (id, event) in events {
            match &event.record {
                AnyRecord::Lease(lease) if event.kind == EventKind::LeaseGranted => {
                    let is_promotion = ended.contains(&(id.0, lease.name.clone()));
                    self.record_grant(lease, is_promotion, now);
                }
                // A revoked lease keeps its deadline.
                AnyRecord::Lease(lease)
                    if state
                        .lease(&lease.name)
                        .is_some_and(|now| now.token == lease.token) => {}
                AnyRecord::Lease(lease) => {
                    self.clock.remove(&lease.name, lease.token);
                    ended.insert((id.0, lease.name.clone()));
                }
                AnyRecord::Candidate(candidate) if event.kind == EventKind::LeaseQueued => {
                    self.waiters.expect(candidate.at, now);
                }
                _ => {}
            }
        }
    }

    fn record_grant(&mut self, lease: &Lease, is_promotion: bool, now: u64) {
        let name = lease.name.clone();
        let token = lease.token;
        let ttl_ms = lease.ttl_ms;
        match lease.renewed_by {
            RenewedBy::Candidacy(..) | RenewedBy::Replica(_) if is_promotion => {
                self.clock.promote(name, token, ttl_ms, now);
            }
            // A gateway is never a waiting candidate. It replaces its own lease when its agent reconnects.
            RenewedBy::Gateway(..)
            | RenewedBy::Holder
            | RenewedBy::Candidacy(..)
            | RenewedBy::Replica(_)
            | RenewedBy::Revoked => {
                self.clock.grant(name, token, ttl_ms, now);
                if let Some(agent) = lease.name.agent() {
                    self.record_contact(agent);
                }
            }
        }
    }

    /// Compares the clock with all leases, in case an event was missed.
    pub(super) fn resync(&mut self, state: &State, now: u64) {
        let held = state
            .leases()
            .values()
            .map(|lease| (lease.name.clone(), (lease.token, lease.ttl_ms)))
            .collect();
        self.clock.resync(&held, now);
        self.expect_waiters(state, now);
    }

    fn expect_waiters(&mut self, state: &State, now: u64) {
        for candidate in state.candidates().values() {
            self.waiters.expect(candidate.at, now);
        }
    }

    /// Renews the leases that are held under the given tokens. Returns the TTL of each, or `None` if it is lost.
    /// `state` must be the one that was last followed.
    pub(super) fn renew(
        &mut self,
        state: &State,
        leases: &[(LeaseName, FencingToken)],
        now: u64,
    ) -> Vec<Option<u64>> {
        let mut ttls = Vec::with_capacity(leases.len());
        for (name, token) in leases {
            let ttl = state
                .lease(name)
                .filter(|lease| lease.is_held_under(*token))
                .and_then(|_| self.clock.renew(name, *token, now));
            if ttl.is_some()
                && let Some(agent) = name.agent()
            {
                self.record_contact(agent);
            }
            ttls.push(ttl);
        }
        if self.last_contact.len() > state.agents().len() + CLEANUP_THRESHOLD {
            self.last_contact.retain(|agent, _| state.agent(agent).is_some());
        }
        ttls
    }

    fn record_contact(&mut self, agent: AgentId) {
        self.last_contact
            .insert(agent, regent_raft::time::system::wall_ms());
    }

    /// Returns the wall-clock time of the last contact under this leadership.
    pub(super) fn last_contact(&self, agent: &AgentId) -> Option<u64> {
        self.last_contact.get(agent).copied()
    }

    /// Returns the leases and candidates that have expired. They are returned again later if they still exist by then.
    pub(super) fn take_expired(&mut self, state: &State, now: u64) -> Expired {
        let mut expired = Expired {
            leases: self.clock.take_expired(now, MAX_EXPIRED_LEASES),
            candidates: Vec::new(),
        };
        for process in self.waiters.take_expired(now) {
            let before = expired.candidates.len();
            // Scans all candidates, which is acceptable because server processes rarely fail.
            let candidates = state
                .candidates()
                .values()
                .filter(|candidate| candidate.at == process);
            expired.candidates.extend(
                candidates
                    .take(MAX_EXPIRED_CANDIDATES)
                    .map(|candidate| (candidate.lease.clone(), candidate.place, process)),
            );
            if expired.candidates.len() == before {
                self.waiters.forget(process);
            }
        }
        expired.candidates.truncate(MAX_EXPIRED_CANDIDATES);
        expired
    }

    /// Returns the earliest deadline of a lease or of a server process with candidates.
    pub(super) fn next_deadline(&self) -> Option<u64> {
        self.clock
            .next_deadline()
            .into_iter()
            .chain(self.waiters.next_deadline())
            .min()
    }
}

#[cfg(test)]
mod tests;
