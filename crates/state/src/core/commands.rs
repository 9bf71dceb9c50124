//! Commands for agents.
//!
//! Each agent has a queue with *lines*: one for each session, and one for the commands without a session. Commands of a line run
//! strictly one after another. Within a run, the state of a command only moves forward: pending, sent (`hand_out`), acknowledged,
//! ended (`delivery`). A new run starts after a retryable failure, or when an operator retries the command (`requests`).
//! `execution` decides what can end a custom action, and `reactions` applies the outcome of any other to its session.

use std::sync::Arc;

use regent_types::{AgentId, CommandId, Epoch, Revision, SessionName, StartId};

use crate::limits::{MAX_COMMANDS, MAX_COMMANDS_EACH, cut};
use crate::reactions;
use crate::record::{Action, Command, CommandState, Deadline, Payload, Timestamp};
use crate::state::State;
use crate::store::tables::EventKind;
use crate::txn::Txn;

pub(crate) mod delivery;
pub(crate) mod execution;
pub(crate) mod hand_out;
pub(crate) mod record;
pub(crate) mod requests;
pub(crate) mod trim;

/// Feature level from which change sets hand commands out by themselves, and custom actions follow `execution`. A gateway of an
/// earlier version sends only the commands that it has asked for.
pub const LEVEL: u32 = 3;
/// Epoch of a command that was sent before, and waits to be handed out again.
const NO_CONNECTION: Epoch = Epoch(0);
/// End of the error of a custom action whose outcome the cluster cannot know.
pub(crate) const MAY_HAVE_RUN: &str = "it may have run";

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
    if state.commands().len() < MAX_COMMANDS {
        return None;
    }
    let ended = state.index.ended_commands.get_min();
    ended.map(|(_, id)| id.clone())
}

/// Deletes an ended command of an unknown session. An agent can report any number of sessions that do not exist, and
/// each of them is answered with a stop command.
pub(crate) fn delete_if_stray(txn: &mut Txn<'_>, command: &Command) {
    let is_stray = |name: &SessionName| !reactions::has_session(txn.state(), name);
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

/// Fails an open command without a report of its agent. The error of a custom action says if it may have run.
pub(crate) fn abort(txn: &mut Txn<'_>, command: &Command, error: &str) -> Arc<Command> {
    let is_lost = command
        .execution()
        .is_some_and(|execution| execution.may_have_run);
    let state = if command.custom().is_some() && (command.attempts > 0 || is_lost) {
        failure(txn, &format!("{error}; {MAY_HAVE_RUN}"))
    } else {
        failure(txn, error)
    };
    finish(txn, command, state)
}

/// Returns the state of a command that is cancelled now.
pub(crate) fn cancelled(txn: &Txn<'_>, reason: &str) -> CommandState {
    CommandState::Cancelled {
        reason: cut(reason.to_owned()).into(),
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
