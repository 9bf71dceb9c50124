//! Life cycle of sessions.
//!
//! A request (create, stop, hibernate, wake) changes the session's state and queues a command in the same step. The
//! outcome of the command changes the state again (`effects`), and so do unsolicited reports of the agent (`report`).
//! Each transitional state has a deadline (`overdue`), which does not run while the agent is offline.
//!
//! Invariant: a transitional session either has the open command that it waits for, or waits for capacity.

use std::sync::Arc;

use arcstr::ArcStr;
use imbl::OrdSet;
use regent_types::{AgentId, CommandId, Revision, SessionName};

use crate::commands::{self, NewCommand};
use crate::event::{EventKind, EventRecord};
use crate::limits::{
    MAX_JSON, MAX_PLACED_AT_ONCE, MAX_SESSIONS, MAX_SESSIONS_EACH, MAX_SPAN_MS, MAX_TAG, MAX_TAGS,
    MAX_WAITING, MAX_WAITING_EACH, SEND_TIMEOUT_MS, cut,
};
use crate::operation::{CreateSession, CustomSession, PatchSession};
use crate::outcome::{Applied, Outcome, RecordKind, Rejection};
use crate::record::{Action, Note, Role, Session, SessionState, Tags, User};
use crate::state::State;
use crate::txn::Txn;
use crate::{placement, quota};

pub(crate) mod effects;
mod hibernation;
mod overdue;
mod report;
mod stopping;
pub(crate) mod summary;

pub(crate) use hibernation::{hibernate, wake};
pub(crate) use overdue::{is_due, overdue};
pub(crate) use report::{apply_report, report};
pub(crate) use stopping::{end, stop};

/// Creates a session, places it on an agent and queues its start command. If no agent has capacity, the session waits
/// or is rejected, as requested.
pub(crate) fn create(txn: &mut Txn<'_>, op: &CreateSession) -> Applied {
    create_with(txn, op, None)
}

/// Like [`create`], with a name or settings that the caller chose.
pub(crate) fn create_custom(txn: &mut Txn<'_>, op: &CustomSession) -> Applied {
    create_with(txn, &op.session, Some(op))
}

fn create_with(txn: &mut Txn<'_>, op: &CreateSession, custom: Option<&CustomSession>) -> Applied {
    txn.actor
        .require_user(&op.user, "create sessions for other users")?;
    let (tags, placement) = (txn.share_tags(&op.tags), txn.share_placement(&op.placement));
    if txn.actor.principal().is_none() {
        return Err(Rejection::Forbidden("only users can create sessions".to_owned()));
    }
    let state = txn.state();
    let user = state.user(&op.user).ok_or_else(|| Rejection::NotFound {
        noun: RecordKind::User,
        name: op.user.to_string(),
    })?;
    let template = state.template(&op.template).ok_or_else(|| Rejection::NotFound {
        noun: RecordKind::Template,
        name: op.template.to_string(),
    })?;
    let replaced = match state.session(&op.name) {
        Some(existing) if custom.is_some_and(|custom| custom.is_named) => {
            require_replaceable(state, existing, user)?;
            Some(existing.generation)
        }
        Some(_) => return Err(Rejection::NameTaken(op.name.clone())),
        None => None,
    };
    let manifest = match custom.and_then(|custom| custom.manifest.as_ref()) {
        Some((_, based_on)) if *based_on != template.changed => {
            return Err(Rejection::Changed {
                expected: based_on.0,
                current: template.changed.0,
            });
        }
        Some((manifest, _)) => ArcStr::from(&**manifest),
        None => template.manifest.clone(),
    };
    commands::require_unused(state, &op.command)?;
    check_tags(&op.tags)?;
    check_span("idleTimeout", op.idle_timeout)?;
    check_span("maxSessionDuration", op.max_duration)?;
    let cpu = op.cpu.unwrap_or(template.cpu);
    let memory = op.memory.unwrap_or(template.memory);
    quota::check(state, user, cpu, memory)?;
    let place = placement::choose(state, cpu, memory, &op.placement, &manifest);
    let agent = match place {
        Ok(agent) => Ok(agent),
        Err(reasons) if op.queue => {
            check_waiting_limits(state, user)?;
            Err(no_capacity_reason(&reasons))
        }
        Err(reasons) => return Err(Rejection::NoAgents(reasons)),
    };
    let evicted = match replaced {
        Some(_) => Some(op.name.clone()),
        None => session_to_evict(state, user)?,
    };
    let now = txn.now();
    let session = Session {
        name: op.name.clone(),
        user: user.name.clone(),
        user_id: user.id,
        template: template.name.clone(),
        manifest,
        state: SessionState::Pending { deadline: None },
        reason: ArcStr::new(),
        note: None,
        restarted: false,
        agent: None,
        // Agents ignore commands for generations that they have seen.
        generation: replaced.unwrap_or(0),
        cpu,
        memory,
        persistent_home: op.persistent_home,
        idle_timeout: op.idle_timeout,
        max_duration: op.max_duration,
        tags,
        placement,
        url: None,
        metadata: ArcStr::new(),
        created_at: now,
        updated_at: now,
        changed: Revision(0),
    };
    if let Some(name) = evicted {
        evict(txn, &name);
    }
    let session = match agent {
        Ok(agent) => start(
            txn,
            EventKind::SessionCreated,
            session,
            agent,
            op.command.clone(),
            None,
        ),
        Err(reason) => txn.put_session(
            EventKind::SessionCreated,
            Session {
                reason: reason.into(),
                ..session
            },
        ),
    };
    Ok(Outcome::Session(session))
}

/// Rejects a new session unless it may replace the existing one of the same name.
fn require_replaceable(state: &State, existing: &Session, user: &User) -> Result<(), Rejection> {
    if !existing.state.is_final() || existing.user_id != user.id {
        return Err(Rejection::AlreadyExists {
            noun: RecordKind::Session,
            name: existing.name.to_string(),
        });
    }
    let is_cleaned_up = state
        .session_commands(&existing.name)
        .all(|command| command.state.is_final());
    if is_cleaned_up {
        return Ok(());
    }
    Err(Rejection::Busy(format!(
        "the previous session {} is still being removed; try again later",
        existing.name
    )))
}

/// Records that the caller uses a session.
pub(crate) fn access(txn: &mut Txn<'_>, name: &SessionName, purpose: &str) -> Applied {
    let session = get(txn.state(), name)?;
    require_owner(txn, &session, "use sessions of other users")?;
    txn.emit_with_reason(
        EventKind::SessionAccessed,
        EventRecord::Session(session),
        &cut(purpose.to_owned()),
    );
    Ok(Outcome::Done)
}

/// Rejects a session that would have to wait if the cluster or the user has too many waiting sessions.
fn check_waiting_limits(state: &State, user: &User) -> Result<(), Rejection> {
    if state.waiting_count() >= MAX_WAITING {
        return Err(Rejection::Busy(format!(
            "{MAX_WAITING} sessions are waiting for capacity, which is the maximum of the cluster; try again later"
        )));
    }
    let own = state.index.waiting_of_user.get(&user.id).map_or(0, OrdSet::len);
    if user.role < Role::Operator && own >= MAX_WAITING_EACH {
        return Err(Rejection::QuotaExceeded(format!(
            "{} has {MAX_WAITING_EACH} sessions waiting for capacity, which is the maximum per user; stop some first",
            user.name
        )));
    }
    Ok(())
}

/// Returns the session to delete for a new one: the one that ended first, if the user or the cluster has reached its
/// maximum.
fn session_to_evict(state: &State, user: &User) -> Result<Option<SessionName>, Rejection> {
    let own = state.index.by_user.get(&user.id).map_or(0, OrdSet::len);
    let is_full = user.role < Role::Operator && own >= MAX_SESSIONS_EACH;
    let ended = match state.index.ended_of_user.get(&user.id).filter(|_| is_full) {
        Some(ended) => ended,
        None if state.sessions().len() >= MAX_SESSIONS => &state.index.ended_sessions,
        None => return Ok(None),
    };
    match ended.get_min() {
        Some((_, name)) => Ok(Some(name.clone())),
        None => Err(Rejection::Busy(format!(
            "there are {MAX_SESSIONS} live sessions, which is the maximum of the cluster; stop some, or try again later"
        ))),
    }
}

/// Deletes an ended session and its ended commands.
fn evict(txn: &mut Txn<'_>, name: &SessionName) {
    let commands = txn.state().session_commands(name);
    let ended: Vec<_> = commands
        .filter(|command| command.state.is_final())
        .map(|command| command.id.clone())
        .collect();
    for id in ended {
        txn.remove_command(&id);
    }
    txn.remove_session(name);
}

/// Changes the tags and time limits of a session.
pub(crate) fn patch(txn: &mut Txn<'_>, op: &PatchSession) -> Applied {
    let session = get(txn.state(), &op.name)?;
    require_owner(txn, &session, "change sessions of other users")?;
    check_revision(&session, op.if_match)?;
    if session.state.is_final() {
        return Err(wrong_state(&session, "it can no longer be changed"));
    }
    if let Some(tags) = &op.tags {
        check_tags(tags)?;
    }
    check_span("idleTimeout", op.idle_timeout.flatten())?;
    check_span("maxSessionDuration", op.max_duration.flatten())?;
    let tags = op.tags.as_ref().map(|tags| txn.share_tags(tags));
    let session = change(txn, &session, EventKind::SessionUpdated, |session| {
        if let Some(tags) = tags {
            session.tags = tags;
        }
        session.idle_timeout = op.idle_timeout.unwrap_or(session.idle_timeout);
        session.max_duration = op.max_duration.unwrap_or(session.max_duration);
    });
    Ok(Outcome::Session(session))
}

/// Tries to place waiting sessions in the given order.
pub(crate) fn place_queued(txn: &mut Txn<'_>, waiting: &[(SessionName, CommandId)]) -> Applied {
    txn.actor.require_node()?;
    let mut placed = 0;
    for (name, command) in waiting.iter().take(MAX_PLACED_AT_ONCE) {
        let state = txn.state();
        let Some(session) = state
            .session(name)
            .filter(|s| matches!(s.state, SessionState::Pending { .. }) && s.agent.is_none())
        else {
            continue;
        };
        if state.command(command).is_some() {
            continue;
        }
        let session = session.clone();
        match placement::choose(
            state,
            session.cpu,
            session.memory,
            &session.placement,
            &session.manifest,
        ) {
            Ok(agent) => {
                start(
                    txn,
                    EventKind::SessionUpdated,
                    (*session).clone(),
                    agent,
                    command.clone(),
                    None,
                );
                placed += 1;
            }
            Err(reasons) => {
                let reason = no_capacity_reason(&reasons);
                if session.reason != reason {
                    change(txn, &session, EventKind::SessionUpdated, |session| {
                        session.reason = reason.into();
                    });
                }
            }
        }
    }
    Ok(Outcome::Count(placed))
}

/// Starts a new generation of a session on an agent. `restart_reason` explains why a session is started again that the
/// agent has lost.
pub(crate) fn start(
    txn: &mut Txn<'_>,
    kind: EventKind,
    session: Session,
    agent: AgentId,
    command: CommandId,
    restart_reason: Option<String>,
) -> Arc<Session> {
    let session = Session {
        state: SessionState::Pending {
            deadline: deadline(txn, Some(&agent), SEND_TIMEOUT_MS),
        },
        restarted: restart_reason.is_some(),
        reason: restart_reason.unwrap_or_default().into(),
        note: offline_note(txn.state(), Some(&agent)),
        agent: Some(agent.clone()),
        generation: session.generation.saturating_add(1),
        url: None,
        ..session
    };
    commands::queue(
        txn,
        NewCommand::for_session(command, agent, &session, Action::StartSession),
    );
    txn.put_session(kind, session)
}

/// Moves a session to another state. Its previous reason and note are replaced.
pub(crate) fn enter(txn: &mut Txn<'_>, session: &Session, state: SessionState, reason: &str) -> Arc<Session> {
    enter_with(txn, session, state, reason, |_| ())
}

/// Like [`enter`], and changes further fields in the same step.
pub(crate) fn enter_with(
    txn: &mut Txn<'_>,
    session: &Session,
    state: SessionState,
    reason: &str,
    more: impl FnOnce(&mut Session),
) -> Arc<Session> {
    let reason = cut(reason.to_owned());
    let note = if state.is_transitional() {
        offline_note(txn.state(), session.agent.as_ref())
    } else {
        None
    };
    change(txn, session, EventKind::SessionState, |session| {
        if state.is_final() {
            session.url = None;
        }
        session.state = state;
        session.reason = reason.into();
        session.note = note;
        session.restarted = false;
        more(session);
    })
}

/// Changes fields of a session.
pub(crate) fn change(
    txn: &mut Txn<'_>,
    session: &Session,
    kind: EventKind,
    f: impl FnOnce(&mut Session),
) -> Arc<Session> {
    let mut session = session.clone();
    f(&mut session);
    txn.put_session(kind, session)
}

/// Returns the deadline of a state that begins now, or `None` while the agent is offline.
pub(crate) fn deadline(txn: &Txn<'_>, agent: Option<&AgentId>, ms: u64) -> Option<u64> {
    let online = agent
        .and_then(|id| txn.state().agent(id))
        .is_some_and(|agent| agent.is_online());
    online.then(|| txn.now().saturating_add(ms))
}

/// Returns the note of a session that waits for an offline agent, or `None` if the agent is online.
pub(crate) fn offline_note(state: &State, agent: Option<&AgentId>) -> Option<Box<Note>> {
    let agent = state.agent(agent?).filter(|agent| !agent.is_online())?;
    Some(Box::new(Note::AgentOffline {
        agent: agent.id.clone(),
        reason: agent.offline_reason.clone(),
    }))
}

/// Returns a session, or a rejection if it does not exist.
pub(crate) fn get(state: &State, name: &SessionName) -> Result<Arc<Session>, Rejection> {
    state.session(name).cloned().ok_or_else(|| Rejection::NotFound {
        noun: RecordKind::Session,
        name: name.to_string(),
    })
}

/// Rejects callers that are neither the owner nor operators.
pub(crate) fn require_owner(txn: &Txn<'_>, session: &Session, what: &str) -> Result<(), Rejection> {
    match txn.state().owner_of(session) {
        Some(owner) => txn.actor.require_user(&owner.name, what),
        None => txn.actor.require(Role::Operator, what),
    }
}

/// Rejects the request if the session has changed since the revision that the caller saw.
pub(crate) fn check_revision(session: &Session, expected: Option<Revision>) -> Result<(), Rejection> {
    match expected {
        Some(expected) if expected != session.changed => Err(Rejection::Changed {
            expected: expected.0,
            current: session.changed.0,
        }),
        _ => Ok(()),
    }
}

/// Returns a rejection that names the current state and a possible action.
pub(crate) fn wrong_state(session: &Session, possible: &str) -> Rejection {
    Rejection::WrongState(format!(
        "session {} is {}: {possible}",
        session.name,
        session.state.as_str()
    ))
}

/// Updates URL and metadata from a report of the agent. Ignores metadata that is too large.
pub(crate) fn update_details(session: &mut Session, url: Option<&str>, metadata: Option<&str>) {
    if let Some(url) = url {
        session.url = (!url.is_empty()).then(|| cut(url.to_owned()).into());
    }
    if let Some(metadata) = metadata.filter(|text| !text.is_empty() && text.len() <= MAX_JSON) {
        session.metadata = metadata.into();
    }
}

/// Returns the reason that was given, or the default one.
pub(crate) fn or_default<'a>(given: &'a str, default: &'a str) -> &'a str {
    if given.is_empty() { default } else { given }
}

fn no_capacity_reason(reasons: &[(AgentId, String)]) -> String {
    cut(format!("waiting for capacity: {}", placement::describe(reasons)))
}

fn check_tags(tags: &Tags) -> Result<(), Rejection> {
    let count = tags.iter().count();
    if count > MAX_TAGS {
        return Err(invalid(
            "tags",
            format!("must have at most {MAX_TAGS} tags, not {count}"),
        ));
    }
    match tags.iter().find(|tag| tag.is_empty() || tag.len() > MAX_TAG) {
        Some(tag) => Err(invalid(
            "tags",
            format!("each tag must have 1 to {MAX_TAG} bytes, not {}", tag.len()),
        )),
        None => Ok(()),
    }
}

fn check_span(field: &str, span: Option<u64>) -> Result<(), Rejection> {
    match span {
        Some(ms) if ms == 0 || ms > MAX_SPAN_MS => {
            Err(invalid(field, format!("must be between 1 and {MAX_SPAN_MS} ms")))
        }
        _ => Ok(()),
    }
}

fn invalid(field: &str, message: String) -> Rejection {
    Rejection::Invalid {
        field: field.to_owned(),
        message,
    }
}
