//! Commands for agents.
//!
//! Each agent has a queue; commands of one session run strictly one after another. Within a run, the state of a command
//! only moves forward: pending, sent, acknowledged, ended (`delivery`). A new run starts after a retryable failure, or
//! when an operator retries the command. `sessions::effects` applies the outcome to the session.

use std::sync::Arc;

use regent_types::{AgentId, CommandId, Revision, SessionName};

use crate::event::EventKind;
use crate::limits::{MAX_ACTION, MAX_COMMANDS, MAX_COMMANDS_EACH, MAX_JSON, MAX_QUEUE, MAX_SPAN_MS, cut};
use crate::operation::{CreateCommand, SessionOperation};
use crate::outcome::{Applied, Outcome, RecordKind, Rejection};
use crate::record::{Action, Command, CommandState, Role, Session, SessionState};
use crate::sessions;
use crate::state::State;
use crate::txn::Txn;

mod delivery;

pub(crate) use delivery::{CommandReport, acked, completed, due, failed, overdue, sent};

/// Queues a command for an operator. Session actions are handled like a request to the session itself.
pub(crate) fn create(txn: &mut Txn<'_>, op: &CreateCommand) -> Applied {
    txn.actor.require(Role::Operator, "send commands")?;
    if txn.state().agent(&op.agent).is_none() {
        return Err(Rejection::NotFound {
            noun: RecordKind::Agent,
            name: op.agent.to_string(),
        });
    }
    if op.payload.len() > MAX_JSON {
        return Err(invalid("payload", format!("larger than {MAX_JSON} bytes")));
    }
    if op.expires_ms.is_some_and(|ms| ms == 0 || ms > MAX_SPAN_MS) {
        return Err(invalid(
            "expiresMs",
            format!("must be between 1 and {MAX_SPAN_MS}"),
        ));
    }
    require_unused(txn.state(), &op.id)?;
    match &op.action {
        Action::StartSession => Err(invalid(
            "action",
            "cannot be start_session; create a session instead".to_owned(),
        )),
        Action::StopSession => session_action(txn, op, sessions::stop),
        Action::HibernateSession => session_action(txn, op, sessions::hibernate),
        Action::WakeSession => session_action(txn, op, sessions::wake),
        Action::Custom(name) => custom(txn, op, name),
    }
}

fn session_action(
    txn: &mut Txn<'_>,
    op: &CreateCommand,
    act: fn(&mut Txn<'_>, &SessionOperation) -> Applied,
) -> Applied {
    if op.expires_ms.is_some() {
        return Err(invalid(
            "expiresMs",
            format!("{} cannot expire; remove the field", op.action),
        ));
    }
    let Some(name) = &op.session else {
        return Err(invalid("sessionId", format!("is required for {}", op.action)));
    };
    require_session_on(txn.state(), name, &op.agent)?;
    let operation = SessionOperation {
        name: name.clone(),
        command: op.id.clone(),
        reason: String::new(),
        if_match: None,
    };
    match act(txn, &operation)? {
        Outcome::SessionAction { session, command } => {
            match command.and_then(|id| txn.state().command(&id).cloned()) {
                Some(command) => Ok(Outcome::Command(command)),
                // The session exited without a stop command, or that was pruned.
                None => Err(Rejection::WrongState(format!(
                    "session {} is {}: no command is needed",
                    session.name,
                    session.state.as_str()
                ))),
            }
        }
        other => Ok(other),
    }
}

fn custom(txn: &mut Txn<'_>, op: &CreateCommand, name: &str) -> Applied {
    if name.is_empty() || name.len() > MAX_ACTION {
        return Err(invalid("action", format!("must have 1 to {MAX_ACTION} bytes")));
    }
    let mut generation = 0;
    if let Some(name) = &op.session {
        let session = require_session_on(txn.state(), name, &op.agent)?;
        if session.state.is_final() {
            return Err(Rejection::WrongState(format!(
                "session {name} is {}",
                session.state.as_str()
            )));
        }
        generation = session.generation;
    }
    if txn.state().queued(&op.agent) >= MAX_QUEUE {
        return Err(Rejection::Busy(format!(
            "{MAX_QUEUE} commands are queued for agent {}, which is the maximum; try again later",
            op.agent
        )));
    }
    let expires_at = op.expires_ms.map(|ms| txn.now().saturating_add(ms));
    let command = queue(
        txn,
        NewCommand {
            id: op.id.clone(),
            agent: op.agent.clone(),
            session: op.session.clone(),
            generation,
            action: op.action.clone(),
            payload: op.payload.clone(),
            expires_at,
        },
    );
    Ok(Outcome::Command(command))
}

/// Cancels a command before it is acknowledged. Of the session actions, only a start can be cancelled after it was
/// sent, and the session is then stopped: the agent may be executing the command already.
pub(crate) fn cancel(txn: &mut Txn<'_>, id: &CommandId) -> Applied {
    txn.actor.require(Role::Operator, "cancel commands")?;
    let command = get(txn.state(), id)?;
    if !matches!(
        command.state,
        CommandState::Pending { .. } | CommandState::Sent { .. }
    ) {
        return Err(Rejection::WrongState(format!(
            "command {id} is {} and cannot be cancelled: only commands that are not acknowledged yet can",
            command.state.as_str()
        )));
    }
    sessions::effects::may_cancel(txn.state(), &command)?;
    let state = cancelled(txn, "cancelled by an operator");
    let command = finish(txn, &command, state);
    sessions::effects::cancelled(txn, &command);
    Ok(Outcome::Command(command))
}

/// Retries a command that failed, expired or was cancelled.
pub(crate) fn retry(txn: &mut Txn<'_>, id: &CommandId) -> Applied {
    txn.actor.require(Role::Operator, "retry commands")?;
    let command = get(txn.state(), id)?;
    match command.state {
        CommandState::Failed { .. } | CommandState::Cancelled { .. } | CommandState::Expired { .. } => {}
        CommandState::Pending { .. }
        | CommandState::Sent { .. }
        | CommandState::Acknowledged { .. }
        | CommandState::Completed { .. } => {
            return Err(Rejection::WrongState(format!(
                "command {id} is {} and cannot be retried: only failed, cancelled or expired commands can",
                command.state.as_str()
            )));
        }
    }
    if txn.state().agent(&command.agent).is_none() {
        return Err(Rejection::WrongState(format!(
            "agent {} was deleted",
            command.agent
        )));
    }
    sessions::effects::may_retry(txn.state(), &command)?;
    let now = txn.now();
    let next = Command {
        automatic_runs: 0,
        // The command gets its full time again.
        expires_at: command
            .expires_at
            .map(|at| now.saturating_add(at.saturating_sub(command.created_at))),
        last_error: None,
        ..next_run(&command, now)
    };
    let command = txn.put_command(EventKind::CommandStatus, next);
    sessions::effects::rerun(txn, &command);
    Ok(Outcome::Command(command))
}

/// Properties of a new command.
#[derive(Debug)]
pub(crate) struct NewCommand {
    pub(crate) id: CommandId,
    pub(crate) agent: AgentId,
    pub(crate) session: Option<SessionName>,
    pub(crate) generation: u64,
    pub(crate) action: Action,
    pub(crate) payload: String,
    pub(crate) expires_at: Option<u64>,
}

impl NewCommand {
    /// Returns a session command. Its payload is derived from the session when it is sent.
    pub(crate) fn for_session(id: CommandId, agent: AgentId, session: &Session, action: Action) -> Self {
        Self {
            id,
            agent,
            session: Some(session.name.clone()),
            generation: session.generation,
            action,
            payload: String::new(),
            expires_at: None,
        }
    }
}

/// Appends a command to its agent's queue. If too many are stored, the oldest ended command is deleted.
pub(crate) fn queue(txn: &mut Txn<'_>, new: NewCommand) -> Arc<Command> {
    if let Some(id) = command_to_evict(txn.state(), new.session.as_ref()) {
        txn.remove_command(&id);
    }
    let now = txn.now();
    let seq = txn.next_seq();
    let command = Command {
        id: new.id,
        seq,
        agent: new.agent,
        session: new.session,
        generation: new.generation,
        action: new.action,
        payload: new.payload.into(),
        state: CommandState::Pending { not_before: now },
        run: 1,
        attempts: 0,
        unanswered: 0,
        automatic_runs: 0,
        last_error: None,
        expires_at: new.expires_at,
        created_at: now,
        sent_at: None,
        acknowledged_at: None,
        changed: Revision(0),
    };
    txn.put_command(EventKind::CommandCreated, command)
}

fn command_to_evict(state: &State, session: Option<&SessionName>) -> Option<CommandId> {
    let of_session = session.map_or(0, |name| state.index.commands_of(name).count());
    if of_session >= MAX_COMMANDS_EACH {
        let mut commands = state.session_commands(session?);
        return commands
            .find(|command| command.state.is_final())
            .map(|command| command.id.clone());
    }
    let is_full = state.commands().len() >= MAX_COMMANDS;
    let ended = state.index.ended_commands.get_min().filter(|_| is_full);
    ended.map(|(_, id)| id.clone())
}

/// Deletes an ended command of an unknown session. An agent can report any number of sessions that do not exist, and
/// each of them is answered with a stop command.
pub(crate) fn delete_if_stray(txn: &mut Txn<'_>, command: &Command) {
    let is_stray = |name: &SessionName| txn.state().session(name).is_none();
    if command.state.is_final() && command.session.as_ref().is_some_and(is_stray) {
        txn.remove_command(&command.id);
    }
}

/// Sets the final state of a command.
pub(crate) fn finish(txn: &mut Txn<'_>, command: &Command, state: CommandState) -> Arc<Command> {
    txn.put_command(
        EventKind::CommandStatus,
        Command {
            state,
            ..command.clone()
        },
    )
}

/// Returns the state of a command that is cancelled now.
pub(crate) fn cancelled(txn: &Txn<'_>, reason: &str) -> CommandState {
    CommandState::Cancelled {
        reason: reason.to_owned(),
        at: txn.now(),
    }
}

/// Returns the state of a command that fails now.
pub(crate) fn failure(txn: &Txn<'_>, error: &str) -> CommandState {
    CommandState::Failed {
        error: cut(error.to_owned()),
        at: txn.now(),
    }
}

/// Returns true if the agent may have received the command.
pub(crate) fn was_sent(command: &Command) -> bool {
    command.run > 1 || command.attempts > 0
}

/// Returns a unique id for a command that was not requested by a caller.
pub(crate) fn derived_id(txn: &mut Txn<'_>) -> CommandId {
    let (revision, n) = txn.next_seq();
    CommandId::new(format!("auto-{revision}-{n}")).expect("digits and dashes make a command id")
}

/// Rejects an id that is in use.
pub(crate) fn require_unused(state: &State, id: &CommandId) -> Result<(), Rejection> {
    match state.command(id) {
        None => Ok(()),
        Some(_) => Err(Rejection::AlreadyExists {
            noun: RecordKind::Command,
            name: id.to_string(),
        }),
    }
}

/// Returns the session's open command with this action.
pub(crate) fn open_command(state: &State, session: &SessionName, action: &Action) -> Option<Arc<Command>> {
    state
        .session_commands(session)
        .filter(|command| command.action == *action && !command.state.is_final())
        .last()
        .cloned()
}

fn next_run(command: &Command, not_before: u64) -> Command {
    Command {
        state: CommandState::Pending { not_before },
        run: command.run.saturating_add(1),
        attempts: 0,
        unanswered: 0,
        sent_at: None,
        acknowledged_at: None,
        ..command.clone()
    }
}

fn get(state: &State, id: &CommandId) -> Result<Arc<Command>, Rejection> {
    state.command(id).cloned().ok_or_else(|| Rejection::NotFound {
        noun: RecordKind::Command,
        name: id.to_string(),
    })
}

fn require_session_on(state: &State, name: &SessionName, agent: &AgentId) -> Result<Arc<Session>, Rejection> {
    let session = state.session(name).ok_or_else(|| Rejection::NotFound {
        noun: RecordKind::Session,
        name: name.to_string(),
    })?;
    match &session.agent {
        Some(current) if current == agent => Ok(session.clone()),
        Some(current) => Err(Rejection::WrongState(format!(
            "session {name} is on agent {current}, not on {agent}"
        ))),
        None => {
            debug_assert!(matches!(session.state, SessionState::Pending { .. }) || session.state.is_final());
            Err(Rejection::WrongState(format!("session {name} has no agent yet")))
        }
    }
}

fn invalid(field: &str, message: String) -> Rejection {
    Rejection::Invalid {
        field: field.to_owned(),
        message,
    }
}
