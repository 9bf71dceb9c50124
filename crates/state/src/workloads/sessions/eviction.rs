//! Limits the number of sessions, per user and in total, and their size per user.
//!
//! A new or larger session takes the place of those that ended first. It is rejected if sessions that are live or have
//! files fill the limit.

use imbl::OrdSet;
use regent_types::SessionName;

use crate::limits::{
    MAX_EVICTED, MAX_LIVE_EACH, MAX_SESSION_BYTES_EACH, MAX_SESSIONS, MAX_SESSIONS_EACH,
    SESSION_BYTES_PER_QUOTA,
};
use crate::outcome::Rejection;
use crate::policy::has_limits;
use crate::record::{Session, Timestamp};
use crate::state::State;

/// Returns the ended sessions to delete so that this one fits, in place of the session of the same name if there is one.
pub(super) fn select(state: &State, session: &Session) -> Result<Vec<SessionName>, Rejection> {
    let index = &state.index;
    let old = state.session(&session.name);
    let growth = session.bytes().saturating_sub(old.map_or(0, |old| old.bytes()));
    // If a limit is exceeded already, the session only has to make up for its own growth.
    let excess = |used: u64, max: u64| (used + growth).saturating_sub(max).min(growth);
    let adds_record = old.is_none();
    let mut selection = Selection {
        state,
        session,
        names: Vec::new(),
        bytes: 0,
    };

    if let Some(user) = state.owner_of(session).filter(|user| has_limits(user.role)) {
        let ended = index.ended_of_user.get(&user.id);
        let all = index.by_user.get(&user.id).map_or(0, OrdSet::len);
        // The quota limits the number of live sessions.
        let kept = all.saturating_sub(user.used.live() as usize);
        let needed = Room {
            record: adds_record && all >= MAX_SESSIONS_EACH,
            bytes: 0,
        };
        if !selection.free(ended, needed) && kept >= MAX_SESSIONS_EACH - MAX_LIVE_EACH as usize {
            return Err(Rejection::QuotaExceeded(format!(
                "{} has {kept} ended sessions whose files are still kept; `regent session list --all` shows them, \
                 `regent session delete` deletes them",
                user.name
            )));
        }
        let max =
            MAX_SESSION_BYTES_EACH.max(u64::from(user.quota.sessions.unwrap_or(0)) * SESSION_BYTES_PER_QUOTA);
        let used = index.session_bytes_of_user.get(&user.id).copied().unwrap_or(0);
        let needed = Room {
            record: false,
            bytes: excess(used, max),
        };
        if !selection.free(ended, needed) {
            return Err(Rejection::QuotaExceeded(format!(
                "the sessions of {} would have more than {max} bytes of manifests, variables, tags and labels; delete some \
                 first",
                user.name
            )));
        }
    }

    let needed = Room {
        record: adds_record && state.sessions().len() >= MAX_SESSIONS,
        bytes: 0,
    };
    if !selection.free(Some(&index.ended_sessions), needed) {
        return Err(Rejection::Busy(format!(
            "the cluster has its maximum of {MAX_SESSIONS} sessions; delete some, or try again later"
        )));
    }
    Ok(selection.names)
}

/// Room that must be freed to stay within one limit.
#[derive(Clone, Copy)]
struct Room {
    /// At least one session must go, whatever its size is.
    record: bool,
    bytes: u64,
}

/// Ended sessions that make room for `session`. Those selected for one limit also count for the next.
struct Selection<'a> {
    state: &'a State,
    session: &'a Session,
    names: Vec<SessionName>,
    /// Total size of the selected sessions.
    bytes: u64,
}

impl Selection<'_> {
    /// Adds the oldest of the `ended` sessions until the selection frees the needed room. Returns false if too few can go.
    fn free(&mut self, ended: Option<&OrdSet<(Timestamp, SessionName)>>, needed: Room) -> bool {
        let state = self.state;
        let oldest = ended.into_iter().flatten().take(MAX_EVICTED);
        let mut evictable = oldest
            .filter(|(_, name)| !state.copy_may_run(name))
            .filter_map(|(_, name)| state.session(name))
            .filter(|session| !session.has_temporary_files());
        while self.bytes < needed.bytes || (needed.record && self.names.is_empty()) {
            let Some(next) = evictable.next() else {
                return false;
            };
            if next.name != self.session.name && !self.names.contains(&next.name) {
                self.names.push(next.name.clone());
                self.bytes += next.bytes();
            }
        }
        true
    }
}
