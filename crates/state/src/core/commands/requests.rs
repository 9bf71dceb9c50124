//! Requests of operators and senders about commands: create, cancel, retry and delete.

use std::sync::Arc;

use regent_types::command::MAX_JSON_BYTES;
use regent_types::level::Since;
use regent_types::{AgentId, CommandId, Principal, SessionName, UserId, UserName};
use serde::{Deserialize, Serialize};

use super::{NewCommand, cancelled, execution, finish, next_run, queue, trim};
use crate::limits::{
    MAX_ACTION, MAX_ATTEMPTS, MAX_OPEN_COMMANDS_EACH, MAX_QUEUE, MAX_QUEUE_FOR_SENDERS,
    MAX_SENT_COMMANDS_EACH, MAX_SPAN_MS,
};
use crate::outcome::{Applied, Outcome, Rejection};
use crate::policy::Permission;
use crate::reactions;
use crate::record::{
    Action, Agent, Command, CommandState, CustomPayload, Execution, ExecutionLimits, Payload, StopCause, User,
};
use crate::state::State;
use crate::store::tables::EventKind;
use crate::txn::Txn;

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
    #[serde(with = "Since::<3>")]
    pub limits: ExecutionLimits,
}

/// Queues a command. Session actions are handled like a request to the session itself.
pub(crate) fn create(txn: &mut Txn<'_>, op: &CreateCommand) -> Applied {
    if matches!(op.action, Action::Custom(_)) {
        txn.authorize(Permission::SendCustomAction(&op.agent))?;
    } else {
        txn.authorize(Permission::SendSessionAction)?;
    }
    check_limits_for(txn.state().require::<Agent>(&op.agent)?, op)?;
    if op.payload.len() > MAX_JSON_BYTES {
        return Err(Rejection::invalid(
            "payload",
            format!("larger than {MAX_JSON_BYTES} bytes"),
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
        Action::StopSession | Action::HibernateSession | Action::WakeSession => {
            reactions::action_requested(txn, op)
        }
        Action::Custom(name) => custom(txn, op, name),
    }
}

/// Rejects limits that are out of range.
pub(crate) fn check_limits(limits: ExecutionLimits) -> Result<(), Rejection> {
    for (field, value, max) in [
        ("timeout", limits.timeout_ms, MAX_SPAN_MS),
        (
            "maxAttempts",
            limits.max_attempts.map(u64::from),
            MAX_ATTEMPTS.into(),
        ),
    ] {
        if value.is_some_and(|value| value == 0 || value > max) {
            return Err(Rejection::invalid(field, format!("must be between 1 and {max}")));
        }
    }
    Ok(())
}

fn check_limits_for(agent: &Agent, op: &CreateCommand) -> Result<(), Rejection> {
    let ExecutionLimits {
        timeout_ms,
        max_attempts,
    } = op.limits;
    if op.limits != ExecutionLimits::default() && !matches!(op.action, Action::Custom(_)) {
        let field = if timeout_ms.is_some() {
            "timeout"
        } else {
            "maxAttempts"
        };
        return Err(Rejection::invalid(
            field,
            "is only for custom actions; remove the field",
        ));
    }
    check_limits(op.limits)?;
    // For an agent that is offline, the hand-out checks this.
    let has_no_name = agent.leading().is_some() && agent.leading_replica().is_none();
    match execution::refusal_without_replica(&agent.id, max_attempts) {
        Some(refusal) if has_no_name => Err(Rejection::invalid("maxAttempts", refusal)),
        Some(_) | None => Ok(()),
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
        reactions::address_session(txn, name, &mut new)?;
    }

    check_queue(txn, &op.agent)?;
    let sender = sender(txn)?;
    check_sender_limits(txn, sender.id, &sender.name, op.payload.len())?;
    let payload = CustomPayload {
        json: op.payload.as_str().into(),
        sender: sender.name.clone(),
        sender_id: sender.id,
        execution: Execution {
            limits: op.limits,
            ..Execution::default()
        },
        rollout: None,
    };
    if txn.has_limits() {
        make_room_for(txn, sender.id);
    }

    new.expires_at = op.expires_ms.map(|ms| txn.now().plus(ms));
    Ok(queue(txn, new.with(Payload::Custom(Arc::new(payload)))).into())
}

/// Returns the user who sends a custom action.
pub(crate) fn sender(txn: &Txn<'_>) -> Result<Arc<User>, Rejection> {
    let Some(Principal::User(name)) = txn.actor.principal() else {
        return Err(Rejection::Forbidden(
            "only users can send custom actions".to_owned(),
        ));
    };
    Ok(txn.state().require::<User>(&name)?.clone())
}

fn check_queue(txn: &Txn<'_>, agent: &AgentId) -> Result<(), Rejection> {
    let limit = if txn.has_limits() {
        MAX_QUEUE_FOR_SENDERS
    } else {
        MAX_QUEUE
    };
    if txn.state().queued(agent) >= limit {
        return Err(Rejection::Busy(format!(
            "{limit} commands are queued for agent {agent}, which is the maximum; try again later"
        )));
    }
    Ok(())
}

/// Rejects one more open command of a sender, with a payload of this size, beyond her limits. A rollout counts as one command.
pub(crate) fn check_sender_limits(
    txn: &Txn<'_>,
    sender: UserId,
    name: &UserName,
    bytes: usize,
) -> Result<(), Rejection> {
    let state = txn.state();
    trim::check_room(state, sender, name, bytes)?;
    if !txn.has_limits() {
        return Ok(());
    }
    let commands = sent_by(state, sender).filter(|command| !command.state.is_final());
    if commands.count() + state.index.rollouts.open_payloads(sender).count() >= MAX_OPEN_COMMANDS_EACH {
        return Err(Rejection::Busy(format!(
            "user {name} has {MAX_OPEN_COMMANDS_EACH} open commands, which is the maximum; wait for their end, or cancel some"
        )));
    }
    Ok(())
}

/// Deletes the oldest ended command of a sender with too many.
fn make_room_for(txn: &mut Txn<'_>, sender: UserId) {
    let state = txn.state();
    let count = state.index.by_sender.get(&sender).map_or(0, imbl::OrdMap::len);
    if count < MAX_SENT_COMMANDS_EACH {
        return;
    }
    let oldest = sent_by(state, sender).find(|command| command.state.is_final());
    if let Some(id) = oldest.map(|command| command.id.clone()) {
        txn.remove::<Command>(EventKind::CommandDeleted, &id, "");
    }
}

/// Returns the commands of a sender with limits, oldest first. A former operator can have many more, which are left out.
fn sent_by(state: &State, sender: UserId) -> impl Iterator<Item = &Arc<Command>> {
    let ids = state
        .index
        .by_sender
        .get(&sender)
        .into_iter()
        .flat_map(imbl::OrdMap::values);
    ids.take(MAX_SENT_COMMANDS_EACH)
        .filter_map(|id| state.command(id))
}

/// Cancels a custom action, or asks its agent to stop it. Other commands can be cancelled until they are acknowledged, and only a
/// start after it was sent. Its session is then stopped: the agent may be executing the command already.
pub(crate) fn cancel(txn: &mut Txn<'_>, id: &CommandId) -> Applied {
    let command = txn.state().require::<Command>(id)?.clone();
    txn.authorize(Permission::CancelCommand(&command))?;
    let refusal = |why| {
        let status = command.state.as_str();
        Err(Rejection::WrongState(format!(
            "command {id} is {status} and cannot be cancelled: {why}"
        )))
    };
    if command.state.is_final() {
        return refusal("it has ended");
    }
    let cause = if txn.has_limits() {
        StopCause::Sender
    } else {
        StopCause::Operator
    };
    if execution::of(txn.state(), &command).is_some() {
        return Ok(execution::request_stop(txn, &command, cause).into());
    }
    // Below feature level 3, the record cannot say that a custom action was asked to stop.
    let may_run = command.custom().is_some() && command.attempts > 0;
    if may_run || matches!(command.state, CommandState::Acknowledged { .. }) {
        return refusal("its agent may be executing it");
    }
    reactions::check_cancel(txn.state(), &command)?;
    let state = cancelled(txn, &cause.to_string());
    let command = finish(txn, &command, state);
    reactions::command_cancelled(txn, &command);
    Ok(command.into())
}

/// Queues a command again that failed, expired or was cancelled, behind all others.
pub(crate) fn retry(txn: &mut Txn<'_>, id: &CommandId) -> Applied {
    let command = txn.state().require::<Command>(id)?.clone();
    txn.authorize(Permission::RetryCommand(&command))?;
    if let Some(rollout) = command.rollout() {
        return Err(Rejection::WrongState(format!(
            "command {id} belongs to rollout {rollout}, which decides when it runs; use `regent command retry --rollout {rollout}`"
        )));
    }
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
    if command.is_trimmed() {
        return Err(Rejection::WrongState(format!(
            "the payload of command {id} was removed to free memory; send it again"
        )));
    }
    if let Some(payload) = command.custom() {
        check_queue(txn, &command.agent)?;
        check_sender_limits(txn, payload.sender_id, &payload.sender, payload.json.len())?;
    }
    reactions::check_retry(txn.state(), &command)?;
    let command = queue_again(txn, &command);
    reactions::command_rerun(txn, &command);
    Ok(command.into())
}

/// Begins a new run of an ended command, behind all others.
pub(crate) fn queue_again(txn: &mut Txn<'_>, command: &Command) -> Arc<Command> {
    let now = txn.now();
    let mut next = Command {
        seq: txn.next_seq(),
        automatic_runs: 0,
        // The command gets its full time again.
        expires_at: command
            .expires_at
            .map(|at| now.plus(at.0.saturating_sub(command.queued_at().0))),
        last_error: None,
        ..next_run(command, now.after(0))
    };
    execution::close_run(txn, command, &command.state, &mut next);
    txn.put(EventKind::CommandStatus, next)
}

/// Deletes a command that has ended.
pub(crate) fn delete(txn: &mut Txn<'_>, id: &CommandId) -> Applied {
    let command = txn.state().require::<Command>(id)?.clone();
    txn.authorize(Permission::DeleteCommand(&command))?;
    if !command.state.is_final() {
        return Err(Rejection::WrongState(format!(
            "command {id} is {} and cannot be deleted: cancel it, or wait for its end",
            command.state.as_str()
        )));
    }
    txn.remove::<Command>(EventKind::CommandDeleted, id, "");
    Ok(Outcome::Done)
}
