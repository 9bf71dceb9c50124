//! Limits the number and the size of sessions, per user and in total.
//!
//! A new or larger session takes the place of those that ended first. It is rejected if sessions that are live or have
//! files fill the limit.

use imbl::OrdSet;
use regent_types::SessionName;

use crate::limits::{
    MAX_EVICTED, MAX_LIVE_EACH, MAX_SESSION_BYTES, MAX_SESSION_BYTES_EACH, MAX_SESSIONS, MAX_SESSIONS_EACH,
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
    let excess = |used: u64, max: u64| (used + growth).saturating_sub(max).min(growth);
    let mut names = Vec::new();
    let mut freed = 0;
    // Returns true if a record and these bytes are free, as far as they are needed.
    let mut free = |ended: Option<&OrdSet<(Timestamp, SessionName)>>, is_full: bool, bytes: u64| {
        let ended = ended.into_iter().flatten().take(MAX_EVICTED);
        let ended = ended.filter(|(_, name)| !state.copy_may_run(name));
        let ended = ended.filter_map(|(_, name)| state.session(name));
        let mut ended = ended.filter(|ended| !ended.has_temporary_files());
        while freed < bytes || (is_full && old.is_none() && names.is_empty()) {
            let Some(next) = ended.find(|next| next.name != session.name && !names.contains(&next.name))
            else {
                return false;
            };
            names.push(next.name.clone());
            freed += next.bytes();
        }
        true
    };
    if let Some(user) = state.owner_of(session).filter(|user| has_limits(user.role)) {
        let ended = index.ended_of_user.get(&user.id);
        let all = index.by_user.get(&user.id).map_or(0, OrdSet::len);
        // The quota limits the number of live sessions.
        let kept = all.saturating_sub(user.used.sessions as usize);
        if !free(ended, all >= MAX_SESSIONS_EACH, 0) && kept >= MAX_SESSIONS_EACH - MAX_LIVE_EACH as usize {
            return Err(Rejection::QuotaExceeded(format!(
                "{} has {kept} ended sessions whose files are still kept; `regent session list --all` shows them, \
                 `regent session delete` deletes them",
                user.name
            )));
        }
        let max =
            MAX_SESSION_BYTES_EACH.max(u64::from(user.quota.sessions.unwrap_or(0)) * SESSION_BYTES_PER_QUOTA);
        let used = index.session_bytes_of_user.get(&user.id).copied().unwrap_or(0);
        if !free(ended, false, excess(used, max)) {
            return Err(Rejection::QuotaExceeded(format!(
                "the sessions of {} would have more than {max} bytes of manifests, variables, tags and labels; delete some \
                 first",
                user.name
            )));
        }
    }
    let is_full = state.sessions().len() >= MAX_SESSIONS;
    if !free(
        Some(&index.ended_sessions),
        is_full,
        excess(index.session_bytes, MAX_SESSION_BYTES),
    ) {
        return Err(Rejection::Busy(format!(
            "the cluster has its maximum of {MAX_SESSIONS} sessions or {MAX_SESSION_BYTES} bytes in them; delete some, \
             or try again later"
        )));
    }
    Ok(names)
}
