//! All transitions of a session. No other module sets its state.
//!
//! A generation begins in [`start_generation`]. Every final state is set by [`end`], and every transition that does not
//! complete is undone by [`revert`]. [`exited`] applies the restart policy. The other functions are the steps between them.

use std::sync::Arc;

use arcstr::ArcStr;
use regent_types::duration::HumanDuration;
use regent_types::{AgentId, CommandId};

use super::exclusive::{self, PreviousAgent};
use super::reported::{ReportedSession, ReportedState};
use super::{placement, restart};
use crate::core::commands::{self, NewCommand};
use crate::limits::{
    HIBERNATE_TIMEOUT_MS, MAX_METADATA, SEND_TIMEOUT_MS, STOP_TIMEOUT_MS, WAKE_TIMEOUT_MS, cut,
    restart_backoff,
};
use crate::policy::exclusion;
use crate::record::{
    Action, AfterStop, Command, Deadline, Exit, Files, History, Note, Payload, PreviousState, Reservation,
    Session, SessionState, Sleep, Timestamp,
};
use crate::state::State;
use crate::store::tables::EventKind;
use crate::txn::Txn;
use crate::workloads::homes::{claim, saves};
use crate::workloads::secrets;

/// Reason why a generation starts.
#[derive(Debug, Clone, Copy)]
pub(super) enum StartCause<'a> {
    /// Contains a note for users, which may be empty.
    Created(&'a str),
    /// The session had no agent: it has waited for capacity, or has left its previous agent.
    Placed,
    /// A restart on the agent that has its files, by policy or by request. Contains the reason for users.
    Restarted(&'a str),
    /// The agent no longer has the running session.
    Missing,
    /// The agent no longer has the session that it should wake.
    MissingAtWake,
    /// A wake needs a new start. Contains the reason for users.
    Woken(&'a str),
}

/// Reason why a session ends.
#[derive(Debug, Clone, Copy)]
pub(super) enum EndCause<'a> {
    /// Its program exited by itself, or could not be started.
    Exited { failed: bool },
    /// Its agent was deleted or declared lost.
    AgentLost,
    /// It was stopped, by this command if one was needed.
    Stopped(Option<&'a Command>),
}

/// Starts the next generation of a session on an agent. The session fails instead if its owner has lost access to the
/// template or the agent, or if a secret is missing. If its home has to be restored first, `transfers` calls this again afterwards.
pub(super) fn start_generation(
    txn: &mut Txn<'_>,
    mut session: Session,
    agent: AgentId,
    command: CommandId,
    cause: StartCause<'_>,
) -> Arc<Session> {
    if let Some(why) = txn.state().start_refusal(&session, Some(&agent)) {
        return end(txn, session, EndCause::Exited { failed: true }, &why);
    }
    if saves::moves::fetch(txn, &session, &agent) {
        return restoring(txn, session, agent, cause);
    }

    let pending = SessionState::Pending {
        deadline: deadline(txn, Some(&agent), SEND_TIMEOUT_MS),
    };
    let waking = SessionState::Waking {
        deadline: deadline(txn, Some(&agent), WAKE_TIMEOUT_MS),
        from: None,
    };
    let again = |verb| format!("started again: agent {agent} no longer {verb} it");

    // Look at the place of the files before `for_start` can change it.
    let was_here = claim::Claim::of(txn.state(), &session)
        .place()
        .is_some_and(|place| *place.agent == agent);
    let (home, left_behind) = claim::for_start(txn, &mut session, &agent);
    let (kind, state, reason) = match cause {
        StartCause::Created(note) => (EventKind::SessionCreated, pending, note.to_owned()),
        StartCause::Placed if session.restarted => {
            let reason = match home {
                _ if was_here => format!("started again on agent {agent}"),
                Payload::UseHome(_) => format!("moved to agent {agent} with its home"),
                _ => format!("moved to agent {agent}"),
            };
            (EventKind::SessionUpdated, pending, reason)
        }
        StartCause::Restarted(reason) => (EventKind::SessionState, pending, reason.to_owned()),
        StartCause::Placed => (EventKind::SessionUpdated, pending, String::new()),
        StartCause::Missing => (EventKind::SessionState, pending, again("ran")),
        StartCause::MissingAtWake => (EventKind::SessionState, waking, again("had")),
        StartCause::Woken(reason) => (EventKind::SessionState, waking, reason.to_owned()),
    };
    let note = saves::started(txn, &session).or(left_behind);
    let is_plain_wake = matches!(cause, StartCause::Woken(_)) && note.is_none();
    let reason = match note {
        Some(note) if reason.is_empty() => format!("started {note}"),
        Some(note) => format!("{reason}, {note}"),
        None => reason,
    };

    if matches!(cause, StartCause::Missing) {
        restart::forget_failures(&mut session);
        restart::count(&mut session);
    }
    if session.options.is_exclusive() {
        exclusive::bind(txn, &mut session, &agent);
    }
    session.agent = Some(agent.clone());
    session.generation = session.generation.saturating_add(1);
    session.started = txn.revision();
    session.drain_deadline = txn.state().agent(&agent).and_then(|agent| agent.drain_deadline());
    session.url = None;
    set_state(txn, &mut session, state, &reason);
    session.restarted = !reason.is_empty() && !is_plain_wake;
    commands::queue(
        txn,
        NewCommand::for_session(command, agent, &session, Action::StartSession).with(home),
    );
    txn.put(kind, session)
}

/// Lets a session wait for its home. The session already takes capacity on the agent, and keeps the reason for its later start.
fn restoring(txn: &mut Txn<'_>, mut session: Session, agent: AgentId, cause: StartCause<'_>) -> Arc<Session> {
    let saves = txn.state().saves_of_session(&session);
    let is_move = match cause {
        StartCause::Placed => session.restarted,
        StartCause::Woken(_) => saves.is_some_and(|saves| saves.writer != agent),
        StartCause::Created(_)
        | StartCause::Restarted(_)
        | StartCause::Missing
        | StartCause::MissingAtWake => false,
    };
    let moved = format!("moved to agent {agent} with its home");
    let (kind, reason) = match cause {
        StartCause::Created(note) => (EventKind::SessionCreated, note.to_owned()),
        StartCause::Woken(_) if is_move => (EventKind::SessionState, moved),
        StartCause::Restarted(reason) | StartCause::Woken(reason) => {
            (EventKind::SessionState, reason.to_owned())
        }
        StartCause::Placed if is_move => (EventKind::SessionUpdated, moved),
        StartCause::Placed | StartCause::Missing | StartCause::MissingAtWake => {
            (EventKind::SessionUpdated, String::new())
        }
    };
    session.agent = Some(agent);
    session.url = None;
    set_state(txn, &mut session, SessionState::Restoring { is_move }, &reason);
    txn.put(kind, session)
}

/// Handles the exit of a session's program, or a failed start, which has no `report`. The session starts again or ends, by
/// its restart policy. One that its platform or its watchdog has ended starts again unless it runs once.
pub(super) fn exited(
    txn: &mut Txn<'_>,
    mut session: Session,
    report: Option<&ReportedSession>,
    reason: &str,
) {
    let failed = report.is_none_or(|report| report.state == ReportedState::Failed);
    let exit = report.and_then(|report| report.exit);
    let mut history = session.history();
    if let Some(report) = report {
        confirm_home(txn, &mut session);
        history.exit = report.exit.or((!failed).then_some(Exit::Code(0)));
        history.last_output = report
            .last_output
            .clone()
            .filter(|text| failed && text.len() <= MAX_METADATA);
    }

    if restart::has_run_long(&session.state, txn.now()) {
        history.reset_backoff();
    }
    let was_fenced = session.options.is_exclusive() && matches!(exit, Some(Exit::Fenced | Exit::Unknown));
    let was_interrupted = was_fenced || exit == Some(Exit::Evicted);
    let decision = if was_interrupted && session.options.may_start_elsewhere() {
        // The program has not ended by itself, so this is no failure.
        restart::Decision::After(restart_backoff(history.restarts_in_a_row))
    } else if exit == Some(Exit::OutOfDisk) {
        // The files that took the disk space are still there, so a restart would fail again.
        restart::Decision::End
    } else {
        restart::decide(&session.options, failed, &history)
    };
    if matches!(decision, restart::Decision::After(_)) {
        history.restarts = history.restarts.saturating_add(1);
        history.restarts_in_a_row = history.restarts_in_a_row.saturating_add(1);
        if !failed {
            history.restarts_at_last_success = history.restarts_in_a_row;
        }
    }
    let in_a_row = history.failures_in_a_row();
    session.history = (history != History::default()).then(|| Arc::new(history));

    match (decision, session.agent.clone()) {
        // A session that has given its room back starts again only by a wake.
        (restart::Decision::After(_), _) if session.state.sleep().is_some() => {
            remove_stopped_program(txn, &session);
            unassign(txn, session, &format!("{reason}; waking will start it again"));
        }
        (restart::Decision::After(0), Some(agent)) => {
            let command = commands::derived_id(txn);
            let reason = format!("restarted: {reason}");
            start_generation(txn, session, agent, command, StartCause::Restarted(&reason));
        }
        (restart::Decision::After(ms), Some(_)) => {
            let state = SessionState::Restarting {
                at: txn.now().after(ms),
            };
            session.url = None;
            enter(
                txn,
                session,
                state,
                &format!("{reason}; backoff of {}", HumanDuration(ms)),
            );
        }
        (restart::Decision::GiveUp, _) => {
            let reason = format!("{reason}; gave up after {in_a_row} restarts in a row");
            end(txn, session, EndCause::Exited { failed }, &reason);
        }
        (restart::Decision::End | restart::Decision::After(_), _) => {
            end(txn, session, EndCause::Exited { failed }, reason);
        }
    }
}

/// Ends a session that runs once, after its agent has lost the program without seeing its exit.
pub(super) fn vanished(txn: &mut Txn<'_>, mut session: Session, agent: &AgentId) {
    restart::set_exit(&mut session, Exit::Unknown);
    let reason = format!("agent {agent} no longer has its program; `restart: never` allows no second run");
    end(txn, session, EndCause::Exited { failed: true }, &reason);
}

/// Gives a lost session the exit that its agent reports later.
pub(super) fn exited_while_lost(txn: &mut Txn<'_>, mut session: Session, exit: Exit, reason: &str) {
    let at = txn.now();
    let state = if exit == Exit::Code(0) {
        SessionState::Terminated { at, command: None }
    } else {
        SessionState::Failed { at }
    };
    restart::set_exit(&mut session, exit);
    enter(txn, session, state, reason);
}

/// Ends a session. It keeps its files unless it was deleted.
pub(super) fn end(
    txn: &mut Txn<'_>,
    mut session: Session,
    cause: EndCause<'_>,
    reason: &str,
) -> Arc<Session> {
    let at = txn.now();
    let mut stop_payload = &Payload::None;
    let state = match cause {
        EndCause::Exited { failed: true } => SessionState::Failed { at },
        EndCause::Exited { failed: false } => SessionState::Terminated { at, command: None },
        EndCause::AgentLost => SessionState::Lost {
            at,
            command: session.state.stop_command().cloned(),
        },
        EndCause::Stopped(command) => {
            exclusive::confirm_end(txn.state(), &mut session);
            // Clear an earlier exit, because clients read `terminated` with an exit as a program that has completed.
            if let Some(history) = &mut session.history {
                Arc::make_mut(history).exit = None;
            }
            if let Some(command) = command {
                stop_payload = &command.payload;
            }
            SessionState::Terminated {
                at,
                command: command.map(|command| command.id.clone()),
            }
        }
    };
    if session.is_deleted {
        claim::release(txn, &mut session, stop_payload);
        session.forget_variables();
    }
    session.url = None;
    let session = enter(txn, session, state, reason);

    if let Some(grant) = session.host_grant() {
        // An exit does not prove the end of an exclusive session, because its start still has a permit. A stop revokes the
        // permit (decision 0042).
        if txn.state().copy_holds_lease(&session) {
            let id = commands::derived_id(txn);
            commands::queue(txn, NewCommand::stop(txn, id, grant.agent.clone(), &session));
        }
        exclusive::release_if_unused(txn, &grant.agent);
    }
    session
}

/// Takes a session from its agent. It then waits for capacity, unless it sleeps.
pub(super) fn unassign(txn: &mut Txn<'_>, mut session: Session, reason: &str) -> Arc<Session> {
    session.agent = None;
    session.drain_deadline = None;
    session.url = None;
    session.metadata = ArcStr::new();
    let next = session.state.after_stop();
    if next != AfterStop::Start {
        // The agent no longer lists the session, so only a record tells a drain that there are files.
        claim::record_temporary(txn, &mut session);
        let state = SessionState::Hibernated {
            sleep: Sleep::Stopped,
            stop_at: None,
            is_wanted: next == AfterStop::Wake,
        };
        return enter(txn, session, state, reason);
    }
    if matches!(
        session.state,
        SessionState::Running { .. } | SessionState::Moving { .. }
    ) {
        restart::count(&mut session);
    }
    set_state(
        txn,
        &mut session,
        SessionState::Pending { deadline: None },
        reason,
    );
    session.restarted = true;
    txn.put(EventKind::SessionState, session)
}

/// Takes a session from its agent and starts it on another one. It waits if none has capacity. A sleeping one stays asleep.
pub(super) fn move_away(txn: &mut Txn<'_>, session: &Session, reason: &str) {
    let session = unassign(txn, session.clone(), reason);
    // A wake takes its turn in the fair queue.
    if session.is_queued() {
        let command = commands::derived_id(txn);
        place(txn, &session, command, PreviousAgent::MayLeave);
    }
}

/// Continues after the program of a `Moving` session has ended. A revert keeps the agent, also if that is cordoned.
pub(super) fn stopped_for_move(txn: &mut Txn<'_>, session: &Session) {
    let is_revert = txn
        .state()
        .saves_of_session(session)
        .is_some_and(|saves| saves.requests.revert_to.is_some());
    if is_revert
        && session.state.after_stop() == AfterStop::Start
        && let Some(agent) = session.agent.clone()
    {
        let command = commands::derived_id(txn);
        let cause = StartCause::Restarted(&session.reason);
        start_generation(txn, session.clone(), agent, command, cause);
    } else {
        move_away(txn, session, &session.reason);
    }
}

/// Starts or wakes a waiting session. Returns false, and notes the reason, if it must keep waiting.
pub(super) fn place(
    txn: &mut Txn<'_>,
    session: &Session,
    command: CommandId,
    previous_agent: PreviousAgent,
) -> bool {
    match placement::choose_again(txn.state(), session, previous_agent) {
        Ok(agent) if session.state.sleep().is_some() => {
            wake_on(txn, session, agent, command, "");
            true
        }
        Ok(agent) => {
            start_generation(txn, session.clone(), agent, command, StartCause::Placed);
            true
        }
        Err(reason) => {
            if session.reason != reason {
                update(txn, session, |session| session.reason = reason.into());
            }
            false
        }
    }
}

/// Queues the command that ends the program of a session before it moves.
pub(super) fn moving(
    txn: &mut Txn<'_>,
    session: &Session,
    agent: AgentId,
    command: CommandId,
    then: AfterStop,
    reason: &str,
) -> Arc<Session> {
    let state = SessionState::Moving {
        deadline: deadline(txn, Some(&agent), STOP_TIMEOUT_MS),
        command: command.clone(),
        then,
    };
    commands::queue(txn, NewCommand::stop(txn, command, agent, session));
    enter(txn, session.clone(), state, reason)
}

/// Undoes a transition that failed or was cancelled. A start has no state to return to, so it counts as an exit.
/// Changes nothing if there is no transition, or if it is a stop that cannot be cancelled.
pub(super) fn revert(txn: &mut Txn<'_>, session: &Session, reason: &str) {
    let previous = match session.state {
        SessionState::Pending { .. } | SessionState::Starting { .. } => {
            return exited(txn, session.clone(), None, reason);
        }
        SessionState::Hibernating { running_since, .. } => PreviousState::Running { since: running_since },
        SessionState::Waking {
            from: Some(Sleep::Paused),
            ..
        } => PreviousState::Hibernated(Sleep::Paused),
        // The wake may have left a program behind, so the session keeps its room until a stop has ended that.
        SessionState::Waking {
            from: Some(Sleep::Stopped) | None,
            ..
        } => {
            if let Some(agent) = session.agent.clone() {
                let command = commands::derived_id(txn);
                moving(txn, session, agent, command, AfterStop::Sleep, reason);
            }
            return;
        }
        SessionState::Terminating {
            previous: Some(previous),
            ..
        } => previous,
        SessionState::Terminating { previous: None, .. }
        | SessionState::Running { .. }
        | SessionState::Hibernated { .. }
        | SessionState::Terminated { .. }
        | SessionState::Failed { .. }
        | SessionState::Restarting { .. }
        | SessionState::Restoring { .. }
        | SessionState::Moving { .. }
        | SessionState::Lost { .. } => return,
    };
    let mut session = session.clone();
    session.is_deleted = false;
    match previous {
        PreviousState::Running { since } => enter(
            txn,
            session,
            SessionState::Running {
                since,
                is_ready: true,
            },
            reason,
        ),
        PreviousState::Hibernated(sleep) => hibernated(txn, session, sleep, reason),
    };
}

/// Marks the start command of a pending session as sent. The reason stays.
pub(super) fn starting(txn: &mut Txn<'_>, mut session: Session, deadline: Option<Deadline>) {
    session.state = SessionState::Starting { deadline };
    txn.put(EventKind::SessionState, session);
}

/// Marks the program of a session as running from now on. It is ready unless it `waits_for` a condition.
pub(super) fn running(txn: &mut Txn<'_>, mut session: Session, reason: &str, waits_for: Option<&str>) {
    confirm_home(txn, &mut session);
    if session.state.sleep() == Some(Sleep::Stopped) {
        saves::started(txn, &session);
    }
    let since = txn.now();
    let is_ready = waits_for.is_none();
    let state = SessionState::Running { since, is_ready };
    let is_new = state.kind() != session.state.kind();
    let kind = if is_new {
        EventKind::SessionState
    } else {
        EventKind::SessionUpdated
    };
    set_state(txn, &mut session, state, reason);
    session.note = waits_for.map(|condition| Box::new(Note::NotReady(cut(condition.to_owned()))));
    txn.put(kind, session);
}

/// Marks a running session as not ready, because its platform waits for a condition before the program runs again.
pub(super) fn interrupted(txn: &mut Txn<'_>, mut session: Session, condition: &str) {
    let state = SessionState::Running {
        since: txn.now(),
        is_ready: false,
    };
    let kind = if state.kind() == session.state.kind() {
        EventKind::SessionUpdated
    } else {
        EventKind::SessionState
    };
    session.state = state;
    session.note = Some(Box::new(Note::Waiting(cut(condition.to_owned()))));
    txn.put(kind, session);
}

/// Records that the agent of a session has its files.
pub(super) fn confirm_home(txn: &mut Txn<'_>, session: &mut Session) {
    if let Some(agent) = session.agent.clone() {
        claim::advance(txn, session, Files::Created(agent));
    }
}

/// Lets a running session wait for its hibernate command.
pub(super) fn hibernating(
    txn: &mut Txn<'_>,
    session: &Session,
    running_since: Timestamp,
    reason: &str,
) -> Arc<Session> {
    let state = SessionState::Hibernating {
        deadline: deadline(txn, session.agent.as_ref(), HIBERNATE_TIMEOUT_MS),
        running_since,
    };
    enter(txn, session.clone(), state, reason)
}

/// Marks a session as hibernated on its agent.
pub(super) fn hibernated(txn: &mut Txn<'_>, session: Session, sleep: Sleep, reason: &str) -> Arc<Session> {
    let stop_at = match sleep {
        Sleep::Paused => session.options.stop_after.map(|ms| txn.now().after(ms)),
        Sleep::Stopped => None,
    };
    enter(
        txn,
        session,
        SessionState::Hibernated {
            sleep,
            stop_at,
            is_wanted: false,
        },
        reason,
    )
}

/// Puts the wake of a hibernated session into the fair queue.
pub(super) fn wait_for_room(txn: &mut Txn<'_>, session: Session, reason: &str) -> Arc<Session> {
    let mut state = session.state.clone();
    if let SessionState::Hibernated { is_wanted, .. } = &mut state {
        *is_wanted = true;
    }
    enter(txn, session, state, reason)
}

/// Wakes a hibernated session on the agent that placement has chosen.
pub(super) fn wake_on(
    txn: &mut Txn<'_>,
    session: &Session,
    agent: AgentId,
    command: CommandId,
    reason: &str,
) -> Arc<Session> {
    // The owner may have lost access while the wake was queued.
    if let Some(why) = exclusion(txn.state(), session, Some(&agent))
        && let Some(sleep) = session.state.sleep()
    {
        return hibernated(txn, session.clone(), sleep, &why);
    }
    if session.state.sleep() == Some(Sleep::Stopped) {
        if let Some(why) = secrets::missing(txn.state(), session) {
            return hibernated(txn, session.clone(), Sleep::Stopped, &why);
        }
        if !can_resume_stopped(txn.state(), session, &agent) {
            remove_stopped_program(txn, session);
            return start_generation(txn, session.clone(), agent, command, StartCause::Woken(reason));
        }
        saves::started(txn, session);
    }
    let state = SessionState::Waking {
        deadline: deadline(txn, Some(&agent), WAKE_TIMEOUT_MS),
        from: session.state.sleep(),
    };
    commands::queue(
        txn,
        NewCommand::for_session(command, agent, session, Action::WakeSession),
    );
    enter(txn, session.clone(), state, reason)
}

/// Returns true if an agent can run what it has kept of a stopped session.
pub(super) fn can_resume_stopped(state: &State, session: &Session, agent: &AgentId) -> bool {
    // Another session may have its GPUs by now.
    if session.agent.as_ref() != Some(agent) || session.options.gpu > 0 {
        return false;
    }
    // The agent has the values of the last start.
    if !secrets::are_unchanged(state, session) {
        return false;
    }
    let saves = claim::Claim::of(state, session).saves(state);
    saves.is_none_or(|saves| saves.is_ready_on(agent) && !state.is_waiting_for_stores(saves.id))
}

/// Lets the agent of a stopped session remove what it has kept, except the home. An offline agent does that when it returns and
/// reports a session that it should not have.
pub(super) fn remove_stopped_program(txn: &mut Txn<'_>, session: &Session) {
    if let Some(agent) = session.agent.clone()
        && txn.state().agent(&agent).is_some_and(|agent| agent.is_online())
    {
        let id = commands::derived_id(txn);
        commands::queue(txn, NewCommand::stop(txn, id, agent, session));
    }
}

/// Queues the stop command of a session that may run, or may have left something on its agent.
pub(super) fn terminate(
    txn: &mut Txn<'_>,
    session: &Session,
    agent: AgentId,
    command: CommandId,
    reason: &str,
) -> Arc<Session> {
    let mut stop = NewCommand::stop(txn, command.clone(), agent, session);
    if session.is_deleted {
        stop.payload = claim::for_deletion(txn.state(), session);
    }
    commands::queue(txn, stop);

    let previous = match session.state {
        // The stop of an exclusive session cannot be cancelled. The host lease may expire during the stop, and then nothing
        // would start the session again.
        _ if session.options.is_exclusive() => None,
        SessionState::Running { since, is_ready } => is_ready.then_some(PreviousState::Running { since }),
        SessionState::Hibernated { sleep, .. } => Some(PreviousState::Hibernated(sleep)),
        SessionState::Pending { .. }
        | SessionState::Starting { .. }
        | SessionState::Hibernating { .. }
        | SessionState::Waking { .. }
        | SessionState::Terminating { .. }
        | SessionState::Terminated { .. }
        | SessionState::Failed { .. }
        | SessionState::Restarting { .. }
        | SessionState::Restoring { .. }
        | SessionState::Moving { .. }
        | SessionState::Lost { .. } => None,
    };
    let terminating = SessionState::Terminating {
        deadline: deadline(txn, session.agent.as_ref(), STOP_TIMEOUT_MS),
        command,
        previous,
    };
    enter(txn, session.clone(), terminating, reason)
}

/// Changes fields of a session other than its state.
pub(crate) fn update(
    txn: &mut Txn<'_>,
    session: &Session,
    change: impl FnOnce(&mut Session),
) -> Arc<Session> {
    let mut session = session.clone();
    change(&mut session);
    txn.put(EventKind::SessionUpdated, session)
}

/// Returns the deadline of a state that begins now, or `None` while the agent is offline.
pub(super) fn deadline(txn: &Txn<'_>, agent: Option<&AgentId>, ms: u64) -> Option<Deadline> {
    let online = agent
        .and_then(|id| txn.state().agent(id))
        .is_some_and(|agent| agent.is_online());
    online.then(|| txn.now().after(ms))
}

/// Returns the note of a session that waits for an offline agent, or `None` if the agent is online.
pub(super) fn offline_note(state: &State, agent: Option<&AgentId>) -> Option<Box<Note>> {
    let agent = state.agent(agent?).filter(|agent| !agent.is_online())?;
    Some(Box::new(Note::AgentOffline {
        agent: agent.id.clone(),
        reason: agent.offline_reason.clone(),
    }))
}

fn enter(txn: &mut Txn<'_>, mut session: Session, state: SessionState, reason: &str) -> Arc<Session> {
    set_state(txn, &mut session, state, reason);
    txn.put(EventKind::SessionState, session)
}

/// Sets the state, and replaces the previous reason and note.
fn set_state(txn: &Txn<'_>, session: &mut Session, state: SessionState, reason: &str) {
    let is_suspended = matches!(
        state,
        SessionState::Hibernated { .. } | SessionState::Moving { .. }
    );
    if is_suspended || session.agent.is_none() {
        restart::forget_failures(session);
    }
    session.note = if state.is_transitional() {
        offline_note(txn.state(), session.agent.as_ref())
    } else {
        None
    };
    session.reserved = reservation(session, &state);
    session.state = state;
    session.reason = cut(reason.to_owned()).into();
    session.restarted = false;
}

/// Returns the room that a session holds in its next state.
fn reservation(session: &Session, state: &SessionState) -> Reservation {
    match state {
        SessionState::Pending { .. }
        | SessionState::Restoring { .. }
        | SessionState::Starting { .. }
        | SessionState::Running { .. }
        | SessionState::Restarting { .. }
        | SessionState::Hibernating { .. }
        | SessionState::Waking { .. } => session.options.reservation(),
        // The program that is being stopped may be asleep, or from before an update.
        SessionState::Terminating { .. } | SessionState::Moving { .. } => session.reserved,
        SessionState::Hibernated {
            sleep: Sleep::Paused, ..
        } => Reservation {
            cpu: 0,
            ..session.reserved
        },
        SessionState::Hibernated {
            sleep: Sleep::Stopped,
            ..
        }
        | SessionState::Terminated { .. }
        | SessionState::Failed { .. }
        | SessionState::Lost { .. } => Reservation::default(),
    }
}
