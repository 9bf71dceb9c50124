//! Requests about an existing session: change, share, delete, end and restart.

use std::sync::Arc;

use regent_types::{AgentId, CommandId, Revision, SessionId, SessionName};
use serde::{Deserialize, Serialize};

use super::lifecycle::{self, EndCause, StartCause};
use super::placement::{self, Demand};
use super::validate::{check_span, check_tags};
use super::{admission, eviction, exclusive, queue, quota, resolve};
use crate::core::commands::{self, NewCommand};
use crate::limits::MAX_GROUP_NAME;
use crate::outcome::{Applied, Outcome, Rejection, check_revision};
use crate::policy::Permission;
use crate::record::{
    Action, AfterStop, Audience, Command, CommandState, Payload, Session, SessionOptions, SessionState,
    Sleep, Tags, User,
};
use crate::state::State;
use crate::store::tables::{EventKind, RecordKind};
use crate::txn::Txn;
use crate::workloads::homes::claim::{self, Claim};

/// Arguments of [`Operation::PatchSession`](crate::Operation::PatchSession). `None` leaves a field unchanged,
/// `Some(None)` removes a limit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names and types of most fields say everything")]
pub struct PatchSession {
    pub name: SessionName,
    /// Reject if the session has changed since this revision.
    pub if_match: Option<Revision>,
    /// Replaces all tags.
    pub tags: Option<Tags>,
    /// Hibernate after this many milliseconds without activity.
    pub idle_timeout: Option<Option<u64>>,
    /// End this many milliseconds after creation.
    pub max_duration: Option<Option<u64>>,
}

/// Arguments of the operations that delete, end, restart, move, hibernate or wake a session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names and types of most fields say everything")]
pub struct SessionOperation {
    pub name: SessionName,
    /// Id for the command, if one is needed.
    pub command: CommandId,
    /// Explanation for users, such as `idle for 30m`. Empty if the user asked for it.
    pub reason: String,
    /// Reject if the session has changed since this revision. Set by reconcilers.
    pub if_match: Option<Revision>,
    /// A restart gets a new home. A deletion erases a temporary home, which otherwise goes to the trash.
    pub empty_home: bool,
    /// Id that the session must have. A later session of the same name then counts as not found.
    pub id: Option<SessionId>,
    /// A restart does not wait for the offline agent, and uses the last save.
    pub from_save: bool,
}

/// Fate of a session that is stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ending {
    /// It keeps its files, and can be restarted.
    Keep,
    /// It is deleted with its temporary home.
    Delete,
}

/// Changes the tags and time limits of a session.
pub(crate) fn patch(txn: &mut Txn<'_>, op: &PatchSession) -> Applied {
    let session = find(
        txn,
        &op.name,
        |session| Permission::ChangeSession(session),
        op.if_match,
    )?;
    if session.state.is_final() {
        return Err(wrong_state(&session, "it can no longer be changed"));
    }
    if let Some(tags) = &op.tags {
        check_tags(tags)?;
    }
    check_span("idleTimeout", op.idle_timeout.flatten())?;
    if let Some(duration) = op.max_duration {
        resolve::check_max_duration(
            txn.state().template(&session.template).map(AsRef::as_ref),
            duration,
        )?;
    }
    let mut session = Session::clone(&session);
    if let Some(tags) = &op.tags {
        session.tags = tags.clone();
    }
    if op.idle_timeout.is_some() || op.max_duration.is_some() {
        let mut options = SessionOptions::clone(&session.options);
        if let Some(timeout) = op.idle_timeout {
            options.idle_timeout = timeout;
            options.chosen.idle_timeout = Some(timeout);
        }
        if let Some(duration) = op.max_duration {
            options.max_duration = duration;
            options.chosen.max_duration = duration;
        }
        session.options = Arc::new(options);
    }
    make_room(txn, &session)?;
    Ok(txn.put(EventKind::SessionUpdated, session).into())
}

/// Lets users and groups open the pages of a session, or takes that back.
pub(crate) fn share(txn: &mut Txn<'_>, name: &SessionName, with: &Audience, is_shared: bool) -> Applied {
    let session = find(txn, name, |session| Permission::ShareSession(session), None)?;
    let mut options = SessionOptions::clone(&session.options);
    let mut guests = options.shared_with.take().unwrap_or_default();
    if is_shared {
        for user in with.users.keys() {
            guests
                .users
                .insert(user.clone(), Some(txn.state().require::<User>(user)?.id));
        }
        guests.groups.extend(with.groups.iter().cloned());
        guests.check("user", "group")?;
    } else {
        guests.users.retain(|user, _| !with.users.contains_key(user));
        guests.groups.retain(|group| !with.groups.contains(group));
    }
    options.shared_with = guests.non_empty();
    if options == *session.options {
        return Ok(session.into());
    }
    let session = Session {
        options: Arc::new(options),
        ..Session::clone(&session)
    };
    make_room(txn, &session)?;

    let users = with.users.keys().map(|name| format!("user {name}"));
    let groups = with
        .groups
        .iter()
        .map(|name| format!("group {name:.MAX_GROUP_NAME$}"));
    let names: Vec<_> = users.chain(groups).collect();
    let change = if is_shared { "shared" } else { "no longer shared" };
    let reason = format!("{change} with {}", names.join(", "));
    Ok(txn
        .put_with_reason(EventKind::SessionUpdated, session, &reason)
        .into())
}

/// Starts the next generation of a session, with its files unless the request asks for an empty home. The
/// cluster does that at the end of a backoff.
pub(crate) fn restart(txn: &mut Txn<'_>, op: &SessionOperation) -> Applied {
    let session = find_target(txn, op, |session| Permission::RestartSession(session))?;
    require_restartable(txn, &session, op)?;

    let home = claim::select_again(txn.state(), &session, op.empty_home)?;
    // A live session that keeps its home already counts against the disk quota.
    let needs_disk_quota = op.empty_home || session.state.is_final();
    if needs_disk_quota && let Some(owner) = txn.state().owner_of(&session) {
        quota::check_disk(txn.state(), owner, &session, &home)?;
    }
    let holds_its_room = !session.state.is_final() && session.state.sleep().is_none();
    let agent = match session.agent.clone() {
        Some(agent) if holds_its_room => agent,
        Some(_) | None => find_room(txn.state(), &session, &home)?,
    };

    let mut session = Session::clone(&session);
    let is_manual = !txn.may(Permission::ActAsCluster);
    if is_manual {
        admission::require_startable(txn.state(), &session, Some(&agent))?;
        if txn.state().agent(&agent).is_some_and(|agent| agent.is_broken()) {
            return Err(wrong_state(
                &session,
                &format!("agent {agent} cannot start sessions now; try again later"),
            ));
        }
        count_manual_restart(&mut session);
    }

    let reason = if op.empty_home {
        "restarted with an empty home"
    } else {
        &op.reason
    };
    Ok(start_again(txn, session, home, agent, &op.command, reason))
}

/// Performs a restart that has passed all checks. `agent` is the result of its placement.
pub(super) fn start_again(
    txn: &mut Txn<'_>,
    mut session: Session,
    home: Claim,
    agent: AgentId,
    command: &CommandId,
    reason: &str,
) -> Outcome {
    if session.waits_for_platform() {
        cancel_wait(txn, &session);
    }
    claim::take(txn, &mut session, home);

    if let Some(own) = session.agent.clone()
        && own != agent
        && !session.state.is_final()
    {
        // The program must end before the session leaves, so the session is placed again after that.
        if session.state.sleep() != Some(Sleep::Stopped) {
            let session = lifecycle::moving(txn, &session, own, command.clone(), AfterStop::Wake, reason);
            return Outcome::SessionAction {
                session,
                command: None,
            };
        }
        lifecycle::remove_stopped_program(txn, &session);
    }
    let session = lifecycle::start_generation(
        txn,
        session,
        agent,
        command.clone(),
        StartCause::Restarted(reason),
    );
    // A session that waits for its files has no start command yet.
    let command = (!session.state.is_restoring()).then(|| command.clone());
    Outcome::SessionAction { session, command }
}

/// Counts a restart that a user has requested, and resets the backoff.
pub(super) fn count_manual_restart(session: &mut Session) {
    let mut history = session.history();
    // A session in its backoff has counted this restart already.
    if !matches!(session.state, SessionState::Restarting { .. }) {
        history.restarts = history.restarts.saturating_add(1);
    }
    history.reset_backoff();
    session.history = Some(Arc::new(history));
}

/// Cancels the start or wake that a session waits for, so that its next start is not queued behind it.
fn cancel_wait(txn: &mut Txn<'_>, session: &Session) {
    for action in [Action::StartSession, Action::WakeSession] {
        if let Some(command) = queue::open_command(txn.state(), session, &action) {
            let cancelled = commands::cancelled(txn, "the session was restarted");
            commands::finish(txn, &command, cancelled);
        }
    }
}

/// Rejects the restart of a session that was deleted or is changing its state, or that needs more than its quota has.
pub(super) fn require_restartable(
    txn: &Txn<'_>,
    session: &Session,
    op: &SessionOperation,
) -> Result<(), Rejection> {
    let state = txn.state();
    state.require_absent::<Command>(&op.command)?;
    if session.is_deleted {
        return Err(wrong_state(session, "it was deleted; create a new session"));
    }
    if session.state.is_restoring() && !op.empty_home {
        return Err(wrong_state(
            session,
            "it starts when its files have arrived, or at once with an empty home",
        ));
    }
    if session.state.is_final() || session.sleeps_without_agent() {
        exclusive::require_ended(state, session)?;
        require_time_left(txn, session)?;
    } else if !session.state.is_settled() && !session.waits_for_platform() {
        return Err(wrong_state(session, "wait until that has finished"));
    }
    quota::check_growth(state, session)
}

/// Rejects a start after the maximum duration.
pub(super) fn require_time_left(txn: &Txn<'_>, session: &Session) -> Result<(), Rejection> {
    let limit = session.options.max_duration;
    if limit.is_none_or(|limit| txn.now() < session.created_at.plus(limit)) {
        return Ok(());
    }
    let why = if session.state.is_final() {
        "its maximum duration is over; create a session of the same name, which takes over its files"
    } else {
        "it is older than its maximum duration would be; create a new session"
    };
    Err(wrong_state(session, why))
}

/// Returns the agent for a restart that needs more room than the session holds, or other abilities.
pub(super) fn find_room(state: &State, session: &Session, home: &Claim) -> Result<AgentId, Rejection> {
    placement::choose(state, &Demand::requested(session, home)).map_err(|reasons| {
        if !session.state.is_final() || home.place().is_none_or(|place| !place.is_binding) {
            return Rejection::NoAgents(reasons);
        }
        let why = placement::describe(&reasons);
        wrong_state(
            session,
            &format!("{why}; try again when that has changed, or restart it with an empty home"),
        )
    })
}

/// Ends a session and gives up its temporary home. Idempotent: later calls return the stop command of the first one.
pub(crate) fn delete(txn: &mut Txn<'_>, op: &SessionOperation) -> Applied {
    stop(txn, op, Ending::Delete)
}

/// Ends a session and keeps its files.
pub(crate) fn end(txn: &mut Txn<'_>, op: &SessionOperation) -> Applied {
    stop(txn, op, Ending::Keep)
}

fn stop(txn: &mut Txn<'_>, op: &SessionOperation, ending: Ending) -> Applied {
    let mut session = find_target(txn, op, |session| Permission::DeleteSession(session))?;
    let is_deletion = ending == Ending::Delete;
    let is_new_deletion = is_deletion && !session.is_deleted;

    if is_deletion && op.empty_home {
        txn.state().require_absent::<Command>(&op.command)?;
        session = mark_for_erasure(txn, session);
    }

    // An ended session only needs a cleanup. A repeated deletion cleans up again while an exclusive copy may still run, because
    // a completed stop proves its end.
    let may_run = txn.state().copy_holds_lease(&session);
    let needs_cleanup = is_new_deletion || (is_deletion && may_run);
    if session.state.is_final() && needs_cleanup {
        txn.state().require_absent::<Command>(&op.command)?;
        let mut session = Session::clone(&session);
        let command = remove_remains(txn, &mut session, Some(&op.command));
        session.is_deleted = true;
        session.forget_variables();
        let session = txn.put(EventKind::SessionUpdated, session);
        return Ok(Outcome::SessionAction { session, command });
    }

    // A session that is already being stopped gets another stop only if the first one would keep its files.
    if is_new_deletion || !session.state.is_ending() {
        txn.state().require_absent::<Command>(&op.command)?;
        session = stop_live(txn, &session, &op.command, ending, &op.reason);
    }
    Ok(Outcome::SessionAction {
        command: session.state.stop_command().cloned(),
        session,
    })
}

/// Keeps the temporary home of a session out of the trash, or erases it there after an earlier deletion.
fn mark_for_erasure(txn: &mut Txn<'_>, mut session: Arc<Session>) -> Arc<Session> {
    if session.has_temporary_files() && session.options.chosen.persistent_home != Some(false) {
        let options = Arc::make_mut(&mut Arc::make_mut(&mut session).options);
        options.chosen.persistent_home = Some(false);
        if session.is_deleted {
            return txn.put(EventKind::SessionUpdated, Session::clone(&session));
        }
    } else if session.is_deleted {
        crate::workloads::homes::discarded::erase_of_session(txn, &session);
    }
    session
}

/// Lets the agent remove what remains of an ended session, and its temporary home. Returns the stop command, with the given
/// or a derived id. An agent that is offline gets its commands when it connects.
fn remove_remains(txn: &mut Txn<'_>, session: &mut Session, id: Option<&CommandId>) -> Option<CommandId> {
    let agent = session.agent.as_ref().and_then(|id| txn.state().agent(id));
    let mut stop_id = None;
    if let Some(agent) = agent
        && agent.leading().is_some()
    {
        let agent = agent.id.clone();
        let id = id.cloned().unwrap_or_else(|| commands::derived_id(txn));
        let stop = NewCommand::stop(txn, id, agent, session).with(claim::for_deletion(txn.state(), session));
        stop_id = Some(commands::queue(txn, stop).id.clone());
    }
    claim::release(txn, session, &Payload::None);
    stop_id
}

/// Deletes an ended session after its retention.
pub(crate) fn expire(txn: &mut Txn<'_>, name: &SessionName) {
    if let Some(session) = txn.state().session(name).filter(|session| !session.is_deleted) {
        let mut session = Session::clone(session);
        remove_remains(txn, &mut session, None);
    }
    txn.remove::<Session>(EventKind::SessionDeleted, name, "");
}

/// Deletes ended sessions until this one fits, in place of the session of the same name if there is one. Changes nothing if
/// it rejects the session, so it must be the last check of an operation.
pub(super) fn make_room(txn: &mut Txn<'_>, session: &Session) -> Result<(), Rejection> {
    for name in eviction::select(txn.state(), session)? {
        evict(txn, &name);
    }
    Ok(())
}

/// Deletes an ended session and its ended commands.
pub(super) fn evict(txn: &mut Txn<'_>, name: &SessionName) {
    let commands = txn.state().commands_named(name);
    let ended: Vec<_> = commands
        .filter(|command| command.state.is_final())
        .map(|command| command.id.clone())
        .collect();
    for id in ended {
        txn.remove::<Command>(EventKind::CommandDeleted, &id, "");
    }
    txn.remove::<Session>(EventKind::SessionDeleted, name, "");
}

/// Stops a live session.
///
/// A start command that the agent has not acknowledged is cancelled. If the agent is already starting the session, the
/// stop command waits for that, because only then is it known what must be removed. If the start command was never
/// sent, the session ends immediately.
pub(crate) fn stop_live(
    txn: &mut Txn<'_>,
    session: &Session,
    command: &CommandId,
    ending: Ending,
    reason: &str,
) -> Arc<Session> {
    let mut session = session.clone();
    session.is_deleted = ending == Ending::Delete;
    let session = &session;
    let reason_or = |default| if reason.is_empty() { default } else { reason };
    let Some(agent) = session.agent.clone() else {
        let reason = if session.is_queued() {
            reason_or("stopped while waiting for capacity")
        } else {
            reason
        };
        return lifecycle::end(txn, session.clone(), EndCause::Stopped(None), reason);
    };

    if let Some(start) = queue::open_command(txn.state(), session, &Action::StartSession)
        && start.start == session.start()
        && !matches!(start.state, CommandState::Acknowledged { .. })
    {
        let cancelled = commands::cancelled(txn, "the session is being stopped");
        commands::finish(txn, &start, cancelled);
        let never_reached_agent = !commands::was_sent(&start) && session.generation == 1;
        if never_reached_agent {
            // The stop command is recorded as completed, so that callers can look it up like any other.
            let stop = queue(txn, session, agent, command, Action::StopSession);
            let result = "{\"message\":\"the session had not been started\"}".into();
            commands::finish(
                txn,
                &stop,
                CommandState::Completed {
                    result,
                    at: txn.now(),
                },
            );
            let reason = reason_or("stopped before it started");
            return lifecycle::end(txn, session.clone(), EndCause::Stopped(Some(&stop)), reason);
        }
    }
    lifecycle::terminate(txn, session, agent, command.clone(), reason)
}

/// Returns a rejection that names the current state and a possible action.
pub(super) fn wrong_state(session: &Session, possible: &str) -> Rejection {
    Rejection::WrongState(format!(
        "session {} is {}: {possible}",
        session.name,
        session.state.as_str()
    ))
}

/// Returns the session of a request, like [`find`].
pub(super) fn find_target(
    txn: &Txn<'_>,
    op: &SessionOperation,
    permission: fn(&Session) -> Permission<'_>,
) -> Result<Arc<Session>, Rejection> {
    let session = txn.state().require::<Session>(&op.name)?;
    if let Some(id) = op.id.filter(|id| *id != session.id) {
        let noun = RecordKind::Session;
        let name = format!("{} with id {id}", op.name);
        return Err(Rejection::NotFound { noun, name });
    }
    find(txn, &op.name, permission, op.if_match)
}

/// Returns a session if the caller has the permission and has seen its current revision.
fn find(
    txn: &Txn<'_>,
    name: &SessionName,
    permission: fn(&Session) -> Permission<'_>,
    if_match: Option<Revision>,
) -> Result<Arc<Session>, Rejection> {
    let session = txn.state().require::<Session>(name)?;
    txn.authorize(permission(session))?;
    check_revision(session.changed, if_match)?;
    Ok(session.clone())
}

pub(super) fn queue(
    txn: &mut Txn<'_>,
    session: &Session,
    agent: AgentId,
    id: &CommandId,
    action: Action,
) -> Arc<Command> {
    commands::queue(txn, NewCommand::for_session(id.clone(), agent, session, action))
}
