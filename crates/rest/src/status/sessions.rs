//! Finds the sessions that are stuck between two states, or that could not start again.

use std::ops::Bound;
use std::sync::Arc;

use regent_node::problems::{Finding, MAX_FINDINGS, ProblemCode, Readers};
use regent_state::record::{self, Note, Session};
use regent_state::{SessionFilter, State};
use regent_types::session::SessionState;

/// Time in milliseconds after which a queued or unready session is a problem.
const LONG_WAIT_MS: u64 = 5 * 60_000;

/// `now` is cluster time.
pub(super) fn find(state: &State, now: u64) -> Vec<Finding> {
    let has_waited = |since: record::Timestamp| since.0.saturating_add(LONG_WAIT_MS) <= now;
    let mut found = waiting(state, ProblemCode::SessionWithoutAgent, |session| {
        session.generation > 0 && session.state.sleep().is_none()
    });
    found.extend(waiting(
        state,
        ProblemCode::SessionQueued,
        |session| match session.state.sleep() {
            Some(_) => has_waited(session.updated_at),
            None => session.generation == 0 && has_waited(session.created_at),
        },
    ));

    let starting = in_state(state, SessionState::Starting).chain(in_state(state, SessionState::Waking));
    // A start that alternates between waits and retries is one problem, so that its age goes on.
    let is_retried = |session: &Session| matches!(session.note.as_deref(), Some(Note::Retrying { .. }));
    for session in starting
        .filter(|session| session.waits_for_platform() || is_retried(session))
        .take(MAX_FINDINGS)
    {
        found.push(finding(
            ProblemCode::SessionWaiting,
            session,
            &format!("does not run: {}", session.message()),
        ));
    }

    // No idle timeout ends these.
    let unready = in_state(state, SessionState::Starting).filter(|session| !session.waits_for_platform()).filter(
        |session| matches!(session.state, record::SessionState::Running { since, .. } if has_waited(since)),
    );
    for session in unready.take(MAX_FINDINGS) {
        found.push(finding(
            ProblemCode::SessionNotReady,
            session,
            "does not become ready",
        ));
    }

    let stopping =
        in_state(state, SessionState::Terminating).chain(in_state(state, SessionState::Restarting));
    let delayed = stopping.filter(|session| {
        matches!(
            session.note.as_deref(),
            Some(Note::Retrying { .. } | Note::StopDelayed)
        )
    });
    for session in delayed.take(MAX_FINDINGS) {
        found.push(finding(
            ProblemCode::SessionNotStopping,
            session,
            &format!("does not stop: {}", session.message()),
        ));
    }
    found.extend(lacking_secrets(state).take(MAX_FINDINGS));
    found
}

fn lacking_secrets(state: &State) -> impl Iterator<Item = Finding> {
    state.sessions().values().filter_map(|session| {
        let why = state.lacking_secret(session)?;
        let fault = format!("cannot start again: {why}");
        Some(finding(ProblemCode::SessionLacksSecret, session, &fault))
    })
}

fn waiting(state: &State, code: ProblemCode, is_selected: impl Fn(&Session) -> bool) -> Vec<Finding> {
    let mut found = Vec::new();
    for session in state
        .waiting_sessions()
        .filter(|session| is_selected(session))
        .take(MAX_FINDINGS)
    {
        // The current reason needs a pass over all agents. The others get that of their last attempt.
        let current = if found.is_empty() {
            state.waiting_reason(session)
        } else {
            None
        };
        let reason = current.as_deref().unwrap_or(&session.reason);
        let previous = session.host_grant().and_then(|grant| state.agent(&grant.agent));
        let fault = if session.state.sleep().is_some() {
            "cannot wake"
        } else {
            "has no agent"
        };
        found.push(Finding {
            is_announced: previous.is_some_and(|agent| agent.is_shutting_down),
            ..finding(code, session, &format!("{fault}: {reason}"))
        });
    }
    found
}

fn in_state(state: &State, kind: SessionState) -> impl Iterator<Item = &Arc<Session>> {
    let filter = SessionFilter {
        state: Some(kind),
        ..SessionFilter::default()
    };
    state.find_sessions(filter, (Bound::Unbounded, Bound::Unbounded))
}

fn finding(code: ProblemCode, session: &Session, fault: &str) -> Finding {
    let name = &session.name;
    Finding::new(code, name, format!("session {name} {fault}")).shown_to(Readers::OfSession(name.clone()))
}
