//! Records when each session was last used, which decides when idle sessions hibernate.
//!
//! Only the leader keeps this, in memory: replicating it would write a log entry for every keystroke. A new leader counts
//! each session as used at the start of its leadership, so a change of leader can only delay hibernation.

use std::collections::BTreeMap;

use regent_state::State;
use regent_types::SessionName;

/// Entries for deleted sessions or agents that are kept before a cleanup, which scans all entries.
pub(super) const CLEANUP_THRESHOLD: usize = 1_024;

/// Last use of each session. All times are log times, which corrections of cluster time do not affect.
#[derive(Debug, Clone)]
pub struct SessionActivity {
    leading_since: u64,
    last_used: BTreeMap<SessionName, u64>,
}

impl SessionActivity {
    pub(super) fn new(leading_since: u64) -> Self {
        Self {
            leading_since,
            last_used: BTreeMap::new(),
        }
    }

    /// Records that a session is in use. Ignores sessions that do not exist.
    pub fn touch(&mut self, session: SessionName, state: &State, now: u64) {
        if state.session(&session).is_some() {
            self.last_used.insert(session, now);
        }
        if self.last_used.len() > state.sessions().len() + CLEANUP_THRESHOLD {
            self.last_used
                .retain(|session, _| state.session(session).is_some());
        }
    }

    /// Returns the last use under this leadership.
    pub(super) fn last_used(&self, session: &SessionName) -> Option<u64> {
        self.last_used.get(session).copied()
    }

    /// Returns the time since which the session may be idle.
    pub fn idle_since(&self, session: &SessionName) -> u64 {
        self.last_used(session).unwrap_or(0).max(self.leading_since)
    }
}
