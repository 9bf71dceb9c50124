//! Serves `/sessions/{name}/timeline`: the retained events of a session, in words.
//!
//! Invariant: it shows nothing about an earlier session of the same name, which may have belonged to another user.

use axum::response::Response;
use regent_node::api::error::{Result, find};
use regent_node::api::openapi::ReadProblems;
use regent_node::api::query::{Name, Query, Read};
use regent_node::request::ReadRequest;
use regent_state::record::{Session, SessionState, Timestamp};
use regent_state::{AnyRecord, Event, EventId, EventKind, Permission};
use regent_types::observe::{Timeline, TimelineEntry};
use regent_types::{Revision, SessionName};
use std::collections::VecDeque;

/// Number of the latest changes that are shown. A session that restarts adds several each time.
const MAX_CHANGES: usize = 100;

/// Get the timeline of a session
///
/// Its creation and its last 100 changes, as far as their events are still stored. `GET /events` also shows who accessed it.
#[utoipa::path(get, path = "/api/v1/sessions/{name}/timeline", tag = "sessions", operation_id = "getSessionTimeline",
    params(("name" = SessionName, Path, description = "Session name"), Read),
    responses((status = 200, description = "The timeline", body = Timeline), ReadProblems))]
pub(crate) async fn get(
    request: ReadRequest,
    Name(name): Name<SessionName>,
    Query(read): Query<Read>,
) -> Result<Response> {
    let snapshot = request.view(read).await?;
    let session = find::<Session>(snapshot.state(), &name)?;
    snapshot.authorize(Permission::ReadSession(session))?;
    let start = EventId(Revision(session.id.0), 0);
    let events = snapshot.state().events().from(start).map(|(_, event)| &**event);
    let entries = entries(session, events);
    Ok(snapshot.json(&Timeline { entries }))
}

/// Describes the events that concern a session. The record replaces the first and the last one if they are no longer stored.
fn entries<'a>(session: &Session, events: impl Iterator<Item = &'a Event>) -> Vec<TimelineEntry> {
    let entry = |time: Timestamp, text| TimelineEntry {
        time: time.into(),
        text,
    };
    let mut created = None;
    let mut changes = VecDeque::new();
    let mut previous: Option<&Session> = None;
    let mut is_complete = true;
    let mut shown_state = None;
    for event in events {
        let text = match (&event.record, event.kind) {
            (AnyRecord::Session(then), kind) if then.id == session.id => {
                let before = previous.replace(then);
                if matches!(kind, EventKind::SessionCreated | EventKind::SessionState) {
                    shown_state = Some(then.state.kind());
                }
                if kind == EventKind::SessionCreated {
                    changes.clear();
                    created = Some(by(format!("created, {}", state_of(None, then)), event));
                    continue;
                }
                change(before, then, kind).map(|text| by(text, event))
            }
            (AnyRecord::Agent(agent), kind @ (EventKind::AgentOnline | EventKind::AgentOffline)) => {
                let status = if kind == EventKind::AgentOnline {
                    "is back"
                } else {
                    "went offline"
                };
                previous
                    .filter(|then| then.agent.as_ref() == Some(&agent.id) && !then.state.is_final())
                    .map(|_| format!("agent {} {status}", agent.id))
            }
            _ => None,
        };
        changes.extend(text.map(|text| entry(event.at, text)));
        if changes.len() > MAX_CHANGES {
            changes.pop_front();
            is_complete = false;
        }
    }
    if shown_state != Some(session.state.kind()) {
        let since = match session.state {
            SessionState::Running { since, .. } => Some(since),
            ref state => state.ended_at(),
        };
        changes.push_back(entry(
            since.unwrap_or(session.updated_at),
            state_of(None, session),
        ));
    }
    let created = if is_complete && let Some(created) = created {
        created
    } else {
        "created; some later changes are not shown".to_owned()
    };
    changes.push_front(entry(session.created_at, created));
    changes.make_contiguous().sort_by_key(|entry| entry.time);
    changes.into()
}

/// Describes the difference between two versions of a session, unless it is an access or a detail of the agent.
fn change(before: Option<&Session>, after: &Session, kind: EventKind) -> Option<String> {
    if kind == EventKind::SessionState {
        return Some(state_of(before, after));
    }
    if kind != EventKind::SessionUpdated {
        return None;
    }
    let before = before?;
    let settings = |s: &Session| (s.options.idle_timeout, s.options.max_duration, s.tags.clone());
    if (&before.agent, before.message()) != (&after.agent, after.message()) {
        Some(state_of(Some(before), after))
    } else if before.options.shared_with != after.options.shared_with {
        Some("sharing changed".to_owned())
    } else {
        (settings(before) != settings(after)).then(|| "tags or time limits changed".to_owned())
    }
}

/// Describes the state of a session, with its reason if that is new.
fn state_of(before: Option<&Session>, session: &Session) -> String {
    let state = match (&session.state, &session.agent) {
        (SessionState::Pending { .. }, None) => "waiting for an agent".to_owned(),
        (SessionState::Pending { .. }, Some(agent)) => format!("assigned to agent {agent}"),
        (state, _) => state.as_str().to_owned(),
    };
    let message = session.message();
    if message.is_empty() || before.is_some_and(|before| before.message() == message) {
        return state;
    }
    format!("{state}: {message}")
}

/// Adds the user that caused an event.
fn by(text: String, event: &Event) -> String {
    match event.actor.strip_prefix("user:") {
        Some(user) => format!("{text} (by {user})"),
        None => text,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use regent_state::record::{Manifest, Needs, Reservation, Tags};
    use regent_types::UserId;

    use super::*;

    fn session(user_id: u64, state: SessionState, reason: &str) -> Session {
        Session {
            name: "a".parse().unwrap(),
            user: "alice".parse().unwrap(),
            user_id: UserId(user_id),
            template: "demo".parse().unwrap(),
            manifest: Manifest {
                text: "".into(),
                needs: Needs::default(),
            },
            state,
            reason: reason.into(),
            note: None,
            restarted: false,
            agent: None,
            generation: 1,
            id: regent_types::SessionId(user_id),
            started: Revision(1),
            home: regent_state::record::SessionHome::Released,
            reserved: Reservation::default(),
            tags: Tags::default(),
            options: Arc::default(),
            url: None,
            metadata: "".into(),
            created_at: Timestamp(1),
            updated_at: Timestamp(9),
            changed: Revision(1),
            history: None,
            is_deleted: false,
            drain_deadline: None,
        }
    }

    #[test]
    fn record_replaces_lost_events_and_other_users_are_hidden() {
        let foreign = Event {
            token: None,
            kind: EventKind::SessionState,
            at: Timestamp(1),
            record: AnyRecord::Session(Arc::new(session(
                1,
                SessionState::Failed { at: Timestamp(1) },
                "secret",
            ))),
            actor: "system".to_owned(),
            reason: None,
        };
        let own = session(
            2,
            SessionState::Running {
                since: Timestamp(5),
                is_ready: true,
            },
            "",
        );
        let found = entries(&own, [&foreign].into_iter());
        let found: Vec<_> = found
            .iter()
            .map(|entry| (entry.time.0, entry.text.as_str()))
            .collect();
        assert_eq!(
            found,
            [(1, "created; some later changes are not shown"), (5, "running")]
        );
    }
}
