//! Keeps the record of a custom command in agreement with its agent's machine.
//!
//! Invariant: once a command is handed out, only two things end it: the agent's report, or the end of the lease under which it was
//! handed out. A cancel, an expiry or a timeout is then a request to stop. So `cancelled` and `expired` mean that the command never
//! started, or that its handler has given up. If the cluster cannot know that, the command fails, and says that it may have run.
//!
//! | event | entry | effect |
//! | --- | --- | --- |
//! | The connection breaks, and the lease holds. | | The next connection gets the same attempt. |
//! | The lease ends. | [`lose_if_orphaned`] | The command waits for the next holder, or fails. |
//! | A replica stops in order. | [`refund_unstarted`] | A command that it has not started goes back without an attempt. |
//! | Cancel, expiry, timeout. | [`request_stop`] | The command ends if it is not handed out. |
//!
//! A command that names a session has a time limit besides, because the stop of that session would wait behind it. Actions of
//! sessions have deadlines and retries (`delivery`), because reconciliation repairs them.

use std::sync::Arc;

use regent_faults::Fault;
use regent_types::duration::HumanDuration;
use regent_types::{AgentId, LeaseName};

use super::{LEVEL, failure, finish};
use crate::limits::{MAX_EARLIER_RUNS, MAX_RUN_ERROR};
use crate::record::{Agent, Attempt, Command, CommandState, EndedRun, Execution, RunEnding, Stop, StopCause};
use crate::state::State;
use crate::store::tables::{AnyKey, EventKind};
use crate::txn::Txn;

pub(crate) mod record;

/// Returns the execution of a command that follows the rules of this file.
pub(super) fn of<'a>(state: &State, command: &'a Command) -> Option<&'a Execution> {
    if state.feature_level() < LEVEL {
        return None;
    }
    command.execution()
}

/// Returns the reason why a command with this limit cannot go to an agent without a replica name.
pub(super) fn refusal_without_replica(agent: &AgentId, max_attempts: Option<u32>) -> Option<String> {
    (max_attempts == Some(1)).then(|| {
        format!(
            "agent {agent} has no replica name, so it gets a command again after each reconnect; allow 2 attempts, or give it a name"
        )
    })
}

/// Begins an attempt under the lease of the agent's leader. Returns the reason if the command must not go to that leader.
pub(super) fn begin_attempt(txn: &Txn<'_>, command: &mut Command, agent: &Agent) -> Result<(), String> {
    command.attempts = command.attempts.saturating_add(1);
    command.unanswered = 0;
    let Some(execution) = command.execution_mut() else {
        return Ok(());
    };
    let replica = agent.leading_replica();
    if replica.is_none()
        && let Some(refusal) = refusal_without_replica(&agent.id, execution.limits.max_attempts)
    {
        return Err(refusal);
    }
    execution.attempt = Attempt {
        replica: replica.cloned(),
        ..Attempt::default()
    };
    if execution.timeout_at.is_none() {
        execution.timeout_at = execution.limits.timeout_ms.map(|ms| txn.now().after(ms));
    }
    Ok(())
}

/// Ends a command that is not handed out, and asks the agent to stop any other.
pub(crate) fn request_stop(txn: &mut Txn<'_>, command: &Arc<Command>, cause: StopCause) -> Arc<Command> {
    let command = lose_if_orphaned(txn, command);
    if command.state.is_final() || command.stop().is_some() {
        return command;
    }
    let is_ended_early = match cause {
        StopCause::Sender | StopCause::Operator => regent_faults::seeded(Fault::CancelledWhileOut),
        StopCause::Timeout => regent_faults::seeded(Fault::TimedOutWhileOut),
        StopCause::Expiry => false,
    };
    if !command.is_out() || is_ended_early {
        return end_stopped(txn, &command, cause, "");
    }
    let mut next = Command::clone(&command);
    if let Some(execution) = next.execution_mut() {
        execution.stop = Some(Stop { cause, at: txn.now() });
    }
    txn.put_with_reason(EventKind::CommandStopRequested, next, &cause.to_string())
}

/// Ends a command whose last attempt has given up, or has not begun. `error` is that of its handler, or empty.
pub(super) fn end_stopped(
    txn: &mut Txn<'_>,
    command: &Command,
    cause: StopCause,
    error: &str,
) -> Arc<Command> {
    let mut text = describe_stop(command, cause);
    let earlier_attempts = command.attempts.saturating_sub(command.is_out().into());
    let may_have_run = earlier_attempts > 0 || command.execution().is_some_and(|one| one.may_have_run);
    if may_have_run {
        text += "; it may have run in an attempt that was not reported";
    }
    if !error.is_empty() {
        text = format!("{text}; its handler said: {error}");
    }

    let mut ended = command.clone();
    ended.last_error = None;
    let state = match cause {
        StopCause::Sender | StopCause::Operator if !may_have_run => super::cancelled(txn, &text),
        StopCause::Expiry if !may_have_run => CommandState::Expired { at: txn.now() },
        StopCause::Sender | StopCause::Operator | StopCause::Expiry | StopCause::Timeout => {
            failure(txn, &text)
        }
    };
    finish(txn, &ended, state)
}

fn describe_stop(command: &Command, cause: StopCause) -> String {
    match command.execution().and_then(|one| one.limits.timeout_ms) {
        Some(ms) if cause == StopCause::Timeout => format!("{cause} after {}", HumanDuration(ms)),
        Some(_) | None => cause.to_string(),
    }
}

/// Applies the ends of leases that a rule has caused to the commands that were handed out under them.
pub(crate) fn after_rule(txn: &mut Txn<'_>) {
    let with_changed_lease = txn.written().filter_map(|(key, _)| match key {
        AnyKey::Lease(name) => name.agent(),
        _ => None,
    });
    for agent in with_changed_lease.collect::<Vec<_>>() {
        for command in custom_commands_out(txn.state(), &agent) {
            lose_if_orphaned(txn, &command);
        }
    }
}

/// Ends the attempt of a command if the lease under which it was handed out has ended. Returns the current record.
pub(super) fn lose_if_orphaned(txn: &mut Txn<'_>, command: &Arc<Command>) -> Arc<Command> {
    let (Some(execution), Some(epoch)) = (of(txn.state(), command), command.connection()) else {
        return command.clone();
    };
    // Tokens and epochs are revisions. A connection leads only after the grant of its lease, and before the next grant.
    let lease = txn.state().lease(&LeaseName::of_agent(&command.agent));
    if lease.is_some_and(|lease| lease.token.0 <= epoch.0) {
        return command.clone();
    }

    let mut next = taken_back(txn, command);
    if let Some(execution) = next.execution_mut() {
        execution.may_have_run = true;
    }
    let lost = if let Some(replica) = &execution.attempt.replica {
        format!("replica {replica} lost its lease before it reported")
    } else {
        "the agent's connection ended before it reported".to_owned()
    };
    // Without a replica name, each reconnect ends the lease. An unstable connection alone must not use up the attempts.
    let is_free = execution.attempt.replica.is_none() && !execution.attempt.is_acknowledged;
    if is_free || regent_faults::seeded(Fault::AttemptsUncounted) {
        next.attempts = next.attempts.saturating_sub(1);
    }

    let attempt = format!("attempt {} of {}", command.attempts, execution.max_attempts());
    let error = match execution.stop {
        Some(stop) => format!("{}, and {lost}", describe_stop(command, stop.cause)),
        None if !has_attempts_left(&next) => format!("{lost} ({attempt})"),
        None => {
            next.last_error = Some(format!("{lost} ({attempt})").into());
            return txn.put_with_reason(EventKind::CommandStatus, next, &lost);
        }
    };
    super::abort(txn, &next, &error)
}

/// Returns true if a command may start once more.
fn has_attempts_left(command: &Command) -> bool {
    let Some(execution) = command.execution() else {
        return true;
    };
    // The sender's limit also covers the retries that the agent asks for. The default applies to each run.
    let earlier = execution
        .limits
        .max_attempts
        .map_or(0, |_| execution.earlier_attempts);
    earlier.saturating_add(command.attempts) < execution.max_attempts()
}

/// Returns true unless a request to stop, or the sender's limit, forbids the retry that an agent asks for.
pub(super) fn allows_retry(command: &Command) -> bool {
    let has_limit = command
        .execution()
        .is_some_and(|one| one.limits.max_attempts.is_some());
    command.stop().is_none() && (!has_limit || has_attempts_left(command))
}

/// Takes back the commands of an agent whose leader has reported all that it has started.
pub(crate) fn refund_unstarted(txn: &mut Txn<'_>, agent: &AgentId) {
    for command in custom_commands_out(txn.state(), agent) {
        refund(txn, &command);
    }
}

fn refund(txn: &mut Txn<'_>, command: &Command) {
    // An agent acknowledges a command when it starts it.
    if command.execution().is_some_and(|one| one.attempt.is_acknowledged) {
        return;
    }
    let mut next = taken_back(txn, command);
    next.attempts = next.attempts.saturating_sub(1);
    let is_unstarted = next.attempts == 0;
    let Some(execution) = next.execution_mut() else {
        return;
    };
    execution.attempt = Attempt::default();
    if is_unstarted && execution.earlier_attempts == 0 {
        execution.timeout_at = None;
    }
    if let Some(stop) = execution.stop {
        end_stopped(txn, &next, stop.cause, "");
    } else {
        let reason = "its replica has stopped without starting it";
        txn.put_with_reason(EventKind::CommandStatus, next, reason);
    }
}

/// Returns a command that waits for its next hand-out. Its status does not go back.
fn taken_back(txn: &Txn<'_>, command: &Command) -> Command {
    let mut next = command.clone();
    if let CommandState::Sent { epoch, deadline, .. } | CommandState::Acknowledged { epoch, deadline, .. } =
        &mut next.state
    {
        *epoch = super::NO_CONNECTION;
        *deadline = txn.now().after(0);
    }
    next
}

fn custom_commands_out(state: &State, agent: &AgentId) -> Vec<Arc<Command>> {
    let out = state.commands_out(agent);
    out.filter(|command| command.custom().is_some())
        .cloned()
        .collect()
}

/// Adds the run that has ended in `state` to the history of `next`, and clears what belongs to that run.
pub(super) fn close_run(txn: &Txn<'_>, ended: &Command, state: &CommandState, next: &mut Command) {
    let (ending, error, at) = match state {
        CommandState::Failed { error, at } => (RunEnding::Failed, &**error, *at),
        CommandState::Cancelled { reason, at } => (RunEnding::Cancelled, &**reason, *at),
        CommandState::Expired { at } => (RunEnding::Expired, "", *at),
        CommandState::Pending { .. }
        | CommandState::Sent { .. }
        | CommandState::Acknowledged { .. }
        | CommandState::Completed { .. } => return,
    };
    if of(txn.state(), ended).is_none() {
        return;
    }
    let Some(execution) = next.execution_mut() else {
        return;
    };
    if execution.earlier_runs.len() >= MAX_EARLIER_RUNS {
        // The first error usually explains the others.
        execution.earlier_runs.remove(1);
    }
    execution.earlier_runs.push(EndedRun {
        run: ended.run,
        ending,
        attempts: ended.attempts,
        replica: std::mem::take(&mut execution.attempt).replica,
        error: error[..error.floor_char_boundary(MAX_RUN_ERROR)].into(),
        sent_at: ended.sent_at,
        ended_at: at,
    });
    execution.stop = None;
    if ended.state.is_final() {
        // An operator's retry gets all attempts and the whole timeout again.
        execution.retried_at = Some(txn.now());
        execution.earlier_attempts = 0;
        execution.timeout_at = None;
        execution.may_have_run = false;
    } else {
        execution.earlier_attempts = execution.earlier_attempts.saturating_add(ended.attempts);
    }
}
