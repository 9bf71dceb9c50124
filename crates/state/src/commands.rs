//! Commands for agents.
//!
//! Each agent has a queue; commands of one session run strictly one after another. Within a run, the state of a command
//! only moves forward: pending, sent, acknowledged, ended (`delivery`). A new run starts after a retryable failure, or
//! when an operator retries the command. `sessions::commands` applies the outcome to the session.

use std::sync::Arc;

use regent_types::{AgentId, CommandId, Revision, SessionName, StartId};
use serde::{Deserialize, Serialize};

use crate::limits::{MAX_ACTION, MAX_COMMANDS, MAX_COMMANDS_EACH, MAX_JSON, MAX_QUEUE, MAX_SPAN_MS, cut};
use crate::outcome::{Applied, Outcome, Rejection};
use crate::policy::Permission;
use crate::record::{
    Action, Agent, Command, CommandFields, CommandState, Deadline, Payload, Session, SessionState, Timestamp,
};
use crate::sessions::commands as effects;
use crate::sessions::requests::{self, RequestFields, SessionOperation};
use crate::state::State;
use crate::store::tables::EventKind;
use crate::store::txn::Txn;

pub(crate) mod delivery;
pub(crate) mod record;

/// Arguments of [`Operation::CreateCommand`](crate::Operation::CreateCommand).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names and types of most fields say everything")]
pub struct CreateCommand {
    pub id: CommandId,
    pub agent: AgentId,
    pub session: Option<SessionName>,
    /// Session actions are handled like a request to the session itself; `stop_session` keeps the files.
    pub action: Action,
    /// JSON text.
    pub payload: String,
    /// The command expires after this many milliseconds unless it is acknowledged.
    pub expires_ms: Option<u64>,
}

/// Queues a command for an operator. Session actions are handled like a request to the session itself.
pub(crate) fn create(txn: &mut Txn<'_>, op: &CreateCommand) -> Applied {
    txn.authorize(Permission::SendCommand)?;
    txn.state().require::<Agent>(&op.agent)?;
    if op.payload.len() > MAX_JSON {
        return Err(Rejection::invalid(
            "payload",
            format!("larger than {MAX_JSON} bytes"),
        ));
    }
    if op.expires_ms.is_some_and(|ms| ms == 0 || ms > MAX_SPAN_MS) {
        return Err(Rejection::invalid(
            "expiresMs",
            format!("must be between 1 and {MAX_SPAN_MS}"),
        ));
    }
    txn.state().require_absent::<Command>(&op.id)?;
    match &op.action {
        Action::StartSession => Err(Rejection::invalid(
            "action",
            "cannot be start_session; create a session instead".to_owned(),
        )),
        Action::RemoveHome => Err(Rejection::invalid(
            "action",
            "cannot be remove_home; delete the home instead",
        )),
        Action::StopSession => session_action(txn, op, requests::end),
        Action::HibernateSession => session_action(txn, op, requests::hibernate),
        Action::WakeSession => session_action(txn, op, requests::wake),
        Action::Custom(name) => custom(txn, op, name),
    }
}

fn session_action(
    txn: &mut Txn<'_>,
    op: &CreateCommand,
    act: fn(&mut Txn<'_>, &SessionOperation) -> Applied,
) -> Applied {
    if op.expires_ms.is_some() {
        return Err(Rejection::invalid(
            "expiresMs",
            format!("{} cannot expire; remove the field", op.action),
        ));
    }
    let Some(name) = &op.session else {
        return Err(Rejection::invalid(
            "sessionId",
            format!("is required for {}", op.action),
        ));
    };
    require_session_on(txn.state(), name, &op.agent)?;
    let operation = SessionOperation {
        name: name.clone(),
        command: op.id.clone(),
        reason: String::new(),
        if_match: None,
        optional: RequestFields::default(),
    };
    match act(txn, &operation)? {
        Outcome::SessionAction { session, command } => {
            match command.and_then(|id| txn.state().command(&id).cloned()) {
                Some(command) => Ok(command.into()),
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
        return Err(Rejection::invalid(
            "action",
            format!("must have 1 to {MAX_ACTION} bytes"),
        ));
    }
    let mut new = NewCommand::new(
        op.id.clone(),
        op.agent.clone(),
        op.session.clone(),
        op.action.clone(),
    );
    if let Some(name) = &op.session {
        let session = require_session_on(txn.state(), name, &op.agent)?;
        if session.state.is_final() {
            return Err(Rejection::WrongState(format!(
                "session {name} is {}",
                session.state.as_str()
            )));
        }
        (new.start, new.generation) = (session.start(), session.generation);
    }
    if txn.state().queued(&op.agent) >= MAX_QUEUE {
        return Err(Rejection::Busy(format!(
            "{MAX_QUEUE} commands are queued for agent {}, which is the maximum; try again later",
            op.agent
        )));
    }
    new.expires_at = op.expires_ms.map(|ms| txn.now().plus(ms));
    Ok(queue(txn, new.with(Payload::Json(op.payload.as_str().into()))).into())
}

/// Cancels a command before it is acknowledged. Of the session actions, only a start can be cancelled after it was
/// sent, and the session is then stopped: the agent may be executing the command already.
pub(crate) fn cancel(txn: &mut Txn<'_>, id: &CommandId) -> Applied {
    txn.authorize(Permission::CancelCommand)?;
    let command = txn.state().require::<Command>(id)?.clone();
    if !matches!(
        command.state,
        CommandState::Pending { .. } | CommandState::Sent { .. }
    ) {
        return Err(Rejection::WrongState(format!(
            "command {id} is {} and cannot be cancelled: only commands that are not acknowledged yet can",
            command.state.as_str()
        )));
    }
    effects::may_cancel(txn.state(), &command)?;
    let state = cancelled(txn, "cancelled by an operator");
    let command = finish(txn, &command, state);
    effects::cancelled(txn, &command);
    Ok(command.into())
}

/// Retries a command that failed, expired or was cancelled.
pub(crate) fn retry(txn: &mut Txn<'_>, id: &CommandId) -> Applied {
    txn.authorize(Permission::RetryCommand)?;
    let command = txn.state().require::<Command>(id)?.clone();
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
    effects::may_retry(txn.state(), &command)?;
    let now = txn.now();
    let next = Command {
        automatic_runs: 0,
        // The command gets its full time again.
        expires_at: command
            .expires_at
            .map(|at| now.plus(at.0.saturating_sub(command.created_at.0))),
        last_error: None,
        ..next_run(&command, now.after(0))
    };
    let command = txn.put(EventKind::CommandStatus, next);
    effects::rerun(txn, &command);
    Ok(command.into())
}

/// Properties of a new command.
#[derive(Debug)]
pub(crate) struct NewCommand {
    pub(crate) id: CommandId,
    pub(crate) agent: AgentId,
    pub(crate) session: Option<SessionName>,
    pub(crate) start: StartId,
    pub(crate) generation: u32,
    pub(crate) action: Action,
    pub(crate) payload: Payload,
    pub(crate) expires_at: Option<Timestamp>,
}

impl NewCommand {
    /// Returns a command that applies to no start.
    pub(crate) fn new(id: CommandId, agent: AgentId, session: Option<SessionName>, action: Action) -> Self {
        Self {
            id,
            agent,
            session,
            start: StartId::default(),
            generation: 0,
            action,
            payload: Payload::None,
            expires_at: None,
        }
    }

    /// Returns a command for the current start of a session.
    pub(crate) fn for_session(id: CommandId, agent: AgentId, session: &Session, action: Action) -> Self {
        Self {
            start: session.start(),
            generation: session.generation,
            ..Self::new(id, agent, Some(session.name.clone()), action)
        }
    }

    /// Returns the stop of all starts of a session until now. After a restore, the agent may have one that the log does not know.
    pub(crate) fn stop(txn: &Txn<'_>, id: CommandId, agent: AgentId, session: &Session) -> Self {
        let mut stop = Self::for_session(id, agent, session, Action::StopSession);
        stop.start.revision = txn.revision();
        stop
    }

    pub(crate) fn with(self, payload: Payload) -> Self {
        Self { payload, ..self }
    }
}

/// Appends a command to its agent's queue. If too many are stored, the oldest ended command is deleted.
pub(crate) fn queue(txn: &mut Txn<'_>, new: NewCommand) -> Arc<Command> {
    if let Some(id) = command_to_evict(txn.state(), new.session.as_ref()) {
        txn.remove::<Command>(EventKind::CommandDeleted, &id, "");
    }
    let now = txn.now();
    let seq = txn.next_seq();
    let command = Command {
        id: new.id,
        seq,
        agent: new.agent,
        session: new.session,
        start: new.start,
        generation: new.generation,
        action: new.action,
        payload: new.payload,
        state: CommandState::Pending {
            not_before: now.after(0),
        },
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
        optional: CommandFields {},
    };
    txn.put(EventKind::CommandCreated, command)
}

fn command_to_evict(state: &State, session: Option<&SessionName>) -> Option<CommandId> {
    let of_session = session.map_or(0, |name| state.index.commands_of(name).count());
    if of_session >= MAX_COMMANDS_EACH {
        let mut commands = state.commands_named(session?);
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
        txn.remove::<Command>(EventKind::CommandDeleted, &command.id, "");
    }
}

/// Sets the final state of a command.
pub(crate) fn finish(txn: &mut Txn<'_>, command: &Command, state: CommandState) -> Arc<Command> {
    txn.put(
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
        reason: reason.into(),
        at: txn.now(),
    }
}

/// Returns the state of a command that fails now.
pub(crate) fn failure(txn: &Txn<'_>, error: &str) -> CommandState {
    CommandState::Failed {
        error: cut(error.to_owned()).into(),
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

/// Returns the session's open command with this action.
pub(crate) fn open_command(state: &State, session: &Session, action: &Action) -> Option<Arc<Command>> {
    state
        .session_commands(session)
        .filter(|command| command.action == *action && !command.state.is_final())
        .last()
        .cloned()
}

fn next_run(command: &Command, not_before: Deadline) -> Command {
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

fn require_session_on(state: &State, name: &SessionName, agent: &AgentId) -> Result<Arc<Session>, Rejection> {
    let session = state.require::<Session>(name)?;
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
