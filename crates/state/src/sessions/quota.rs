//! Quotas of users.
//!
//! They are checked when a session is created, in the same step that changes the usage. A session that is being stopped
//! counts until its agent has stopped it. If the agent stays offline, the session stops counting after a while, because
//! its user cannot do anything about it.

use crate::limits::{MAX_LIVE_EACH, OFFLINE_QUOTA_TIMEOUT_MS};
use crate::outcome::Rejection;
use crate::policy::has_limits;
use crate::record::{Session, SessionState, Usage, User};
use crate::state::State;

/// Maximum number of sessions that a rejection lists.
const MAX_LISTED: usize = 10;

/// Rejects a new session that exceeds the user's quota.
pub(crate) fn check(state: &State, user: &User, cpu: u64, memory: u64) -> Result<(), Rejection> {
    let Err(_) = check_usage(user, user.used, cpu, memory) else {
        return Ok(());
    };
    let (mut used, mut names) = (Usage::default(), Vec::new());
    for session in state.sessions_of_user(&user.name) {
        if !session.state.is_final() && !is_abandoned(state, session) {
            used = used.plus(session.taken());
            names.push(session.name.as_str());
        }
    }
    check_usage(user, used, cpu, memory).map_err(|detail| {
        let more = match names.len().saturating_sub(MAX_LISTED) {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        names.truncate(MAX_LISTED);
        let sessions = match &*names {
            [] => String::new(),
            names => format!("; its sessions: {}{more}", names.join(", ")),
        };
        Rejection::QuotaExceeded(format!("{detail}{sessions}"))
    })
}

/// Returns true if the session is being stopped on an agent that has been offline for long.
fn is_abandoned(state: &State, session: &Session) -> bool {
    let agent = session.agent.as_ref().and_then(|id| state.agent(id));
    matches!(session.state, SessionState::Terminating { .. })
        && agent.is_some_and(|agent| {
            let since = session.updated_at.max(agent.offline_since);
            !agent.is_online() && state.now() >= since.plus(OFFLINE_QUOTA_TIMEOUT_MS).0
        })
}

fn check_usage(user: &User, used: Usage, cpu: u64, memory: u64) -> Result<(), String> {
    let name = &user.name;
    if user.quota.sessions.is_none() && has_limits(user.role) && used.sessions >= MAX_LIVE_EACH {
        return Err(format!(
            "{name} has {} sessions, which is the maximum for users without a quota for sessions; \
             delete some, or let an admin set the quota",
            used.sessions
        ));
    }
    if let Some(max) = user.quota.sessions.filter(|max| used.sessions >= *max) {
        return Err(format!("{name} has {} of {max} sessions", used.sessions));
    }
    if let Some(max) = user.quota.cpu.filter(|max| used.cpu.saturating_add(cpu) > *max) {
        return Err(format!(
            "{name} uses {}m of {max}m CPU; the session needs {cpu}m",
            used.cpu
        ));
    }
    if let Some(max) = user
        .quota
        .memory
        .filter(|max| used.memory.saturating_add(memory) > *max)
    {
        return Err(format!(
            "{name} uses {} of {max} bytes of memory; the session needs {memory}",
            used.memory
        ));
    }
    Ok(())
}
