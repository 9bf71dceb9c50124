//! Quotas of users.
//!
//! They are checked when a session is created, woken or updated, in the same step that changes the usage.
//! A session that is being stopped counts until its agent has stopped it. If the agent stays offline, the session stops
//! counting after a while, because its user cannot do anything about it.
//!
//! Files outlive sessions, so disk space is not part of [`Usage`]. It is added up when a user with such a quota starts a session.

use regent_types::Memory;

use crate::limits::{DEFAULT_DISK, MAX_LIVE_EACH, MIN_DISK, OFFLINE_QUOTA_TIMEOUT_MS};
use crate::outcome::Rejection;
use crate::policy::has_limits;
use crate::record::{Home, HomeState, Session, SessionOptions, SessionState, Usage, User};
use crate::state::State;
use crate::usage::exceeded;
use crate::workloads::homes::claim::Claim;

/// Maximum number of sessions that a rejection lists.
const MAX_LISTED: usize = 10;

/// Rejects a session that is new, or has ended, if it exceeds the user's quota.
pub(super) fn check_new(state: &State, user: &User, options: &SessionOptions) -> Result<(), Rejection> {
    check(state, user, options.reservation().into())?;
    // Stopped sessions are outside of the quota, but their records need a limit.
    let stopped = user.used.stopped;
    if has_limits(user.role) && stopped >= MAX_LIVE_EACH {
        return Err(Rejection::QuotaExceeded(format!(
            "{} has {stopped} stopped sessions; delete some",
            user.name
        )));
    }
    Ok(())
}

/// Rejects a session that needs more room than it holds, if that exceeds its owner's quota.
pub(super) fn check_growth(state: &State, session: &Session) -> Result<(), Rejection> {
    match state.owner_of(session) {
        Some(owner) if session.state.is_final() => check_new(state, owner, &session.options),
        Some(owner) => check(state, owner, session.missing_room()),
        None => Err(Rejection::WrongState(format!(
            "session {} is {}: its user was deleted",
            session.name,
            session.state.as_str()
        ))),
    }
}

fn check(state: &State, user: &User, more: Usage) -> Result<(), Rejection> {
    if check_usage(state, user, user.used, more).is_ok() {
        return Ok(());
    }

    // The stored usage includes sessions whose stop waits for an offline agent. Count again without those that have waited long.
    let mut used = Usage::default();
    let mut names = Vec::new();
    for session in state.sessions_of_user(&user.name) {
        if session.taken().sessions > 0 && !is_abandoned(state, session) {
            used = used.plus(session.taken());
            names.push(session.name.as_str());
        }
    }
    check_usage(state, user, used, more).map_err(|detail| {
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

impl State {
    /// Returns the disk space that counts against the quota of a user, in bytes.
    pub fn disk_of(&self, user: &User) -> u64 {
        let sessions = self
            .sessions_of_user(&user.name)
            .map(|session| disk_of_session(session));
        let homes = self.homes_of_user(user.id).map(|home| disk_of_home(self, home));
        sessions.chain(homes).fold(0, u64::saturating_add)
    }
}

/// A session counts with its limit for as long as it can have files.
fn disk_of_session(session: &Session) -> u64 {
    if session.state.is_final() && !session.has_temporary_files() {
        return 0;
    }
    session.options.disk.unwrap_or_default()
}

/// A home counts with the part of its size that its session does not cover.
fn disk_of_home(state: &State, home: &Home) -> u64 {
    if home.state == HomeState::Deleting || home.is_discarded() || state.is_only_in_stores(home) {
        return 0;
    }
    let covered = state
        .session_in(home)
        .map_or(0, |session| disk_of_session(session));
    home.bytes.unwrap_or_default().saturating_sub(covered)
}

/// Returns the disk limit of a session that is about to get this home, or rejects it. A session that needs no more than its
/// files take already is always allowed, so that a user above the quota can delete some.
pub(crate) fn check_disk(
    state: &State,
    user: &User,
    session: &Session,
    home: &Claim,
) -> Result<Option<u64>, Rejection> {
    let Some(max) = state.quota_of(user).disk else {
        return Ok(session.options.disk);
    };
    let held = match home {
        Claim::New => 0,
        Claim::Recorded(home) if !home.is_temporary() => {
            let before_update = state.session_in(home).map_or(0, |own| disk_of_session(own));
            disk_of_home(state, home).saturating_add(before_update)
        }
        Claim::Temporary(..) | Claim::Recorded(_) => state
            .session(&session.name)
            .map_or(0, |ended| disk_of_session(ended)),
    };
    let others = state.disk_of(user).saturating_sub(held);
    let free = max.saturating_sub(others);
    let default_limit = (free.min(DEFAULT_DISK) / MIN_DISK * MIN_DISK).max(MIN_DISK);
    let limit = session.options.disk.unwrap_or(default_limit);
    if limit <= free.max(Memory::rounded(held).0) {
        return Ok(Some(limit));
    }
    let trash_counts = state
        .homes_of_user(user.id)
        .any(|home| home.is_trashed() && disk_of_home(state, home) > 0);
    let remedy = if trash_counts {
        "ask an admin to erase the homes in the trash, which still count"
    } else {
        "delete sessions or homes"
    };
    Err(Rejection::QuotaExceeded(format!(
        "other sessions and homes of {} take {} of {} disk space, and the session needs {}; choose less disk space, or {remedy}",
        user.name,
        Memory::rounded(others),
        Memory(max >> 20 << 20),
        Memory(limit)
    )))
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

fn check_usage(state: &State, user: &User, used: Usage, more: Usage) -> Result<(), String> {
    let Usage {
        sessions,
        cpu,
        memory,
        gpu,
        ..
    } = more;
    let name = &user.name;
    let quota = state.quota_of(user);
    if quota.sessions.is_none()
        && has_limits(user.role)
        && exceeded(Some(MAX_LIVE_EACH), used.sessions, sessions).is_some()
    {
        return Err(format!(
            "{name} has {} sessions, which is the maximum for users without a quota for sessions; \
             delete some, or let an admin set the quota",
            used.sessions
        ));
    }
    if let Some(max) = exceeded(quota.sessions, used.sessions, sessions) {
        return Err(format!("{name} has {} of {max} sessions", used.sessions));
    }
    if let Some(max) = exceeded(quota.cpu, used.cpu, cpu) {
        return Err(format!(
            "{name} uses {}m of {max}m CPU; the session needs {cpu}m",
            used.cpu
        ));
    }
    if let Some(max) = exceeded(quota.gpu, used.gpu, gpu) {
        return Err(format!(
            "{name} uses {} of {max} GPUs; the session needs {gpu}",
            used.gpu
        ));
    }
    if let Some(max) = exceeded(quota.memory, used.memory, memory) {
        return Err(format!(
            "{name} uses {} of {} memory; the session needs {}",
            Memory::rounded(used.memory),
            Memory(max >> 20 << 20),
            Memory::rounded(memory)
        ));
    }
    Ok(())
}
