//! Delivery of commands to agents, and the agents' responses.
//!
//! Delivery is at least once. A command is sent again in the same run if its connection was lost or if it was not
//! acknowledged in time; the agent recognizes duplicates by command id and run. Responses count only if they come from
//! the leading connection and belong to the current run. Deadlines for responses run only while the connection that
//! carried the command is leading.

use std::sync::Arc;

use regent_faults::Fault;
use regent_types::level::Since;
use regent_types::{AgentId, CommandId, Epoch, Revision};
use serde::{Deserialize, Serialize};

use super::{delete_if_stray, failure, finish, next_run, trim};
use crate::limits::{
    ACK_TIMEOUT_MS, ACK_TIMEOUT_V2_MS, MAX_AUTOMATIC_RUNS, MAX_STOP_RUNS, MAX_UNANSWERED, WAIT_INTERVAL_MS,
    backoff, cut, stop_backoff,
};
use crate::outcome::{Applied, Outcome, Rejection};
use crate::policy::Permission;
use crate::reactions;
use crate::record::{Action, Command, CommandState, Connection, Timestamp};
use crate::state::State;
use crate::store::tables::EventKind;
use crate::txn::Txn;

/// Epoch of a command that was not acknowledged in time and will be sent again.
const NO_CONNECTION: Epoch = Epoch(0);

/// Fields that all reports about a command have.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandReport {
    /// Id of the command.
    pub id: CommandId,
    /// `None` means the current run.
    pub run: Option<u32>,
    /// Agent that reports.
    pub agent: AgentId,
    /// Epoch of the reporting connection.
    pub epoch: Epoch,
}

/// Details of a command's outcome.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutcomeDetails {
    /// Condition that keeps the program of a start or wake from being ready.
    pub waits_for: Option<String>,
    /// A start has failed because its home is not on the agent.
    pub is_home_missing: bool,
    /// A start or wake is still under way. The error completes "waiting for".
    pub is_waiting: bool,
    /// Answer to [`Payload::MeasureHome`](crate::record::Payload::MeasureHome). 0 if the home was empty, and is deleted.
    #[serde(with = "Since::<3>")]
    pub home_bytes: Option<u64>,
    /// Reason why the result of a custom action is missing.
    #[serde(with = "Since::<3>")]
    pub omitted: Option<String>,
}

impl OutcomeDetails {
    /// Feature level from which [`Self::omitted`] can be set.
    pub const OMITTED_LEVEL: u32 = trim::LEVEL;
}

/// Marks a command as sent. The gateway sends it once this was applied.
pub(crate) fn sent(txn: &mut Txn<'_>, id: &CommandId, run: u32, epoch: Epoch, attempt: u32) -> Applied {
    txn.authorize(Permission::ActAsCluster)?;
    let now = txn.now();
    let Some(command) = txn.state().command(id).cloned() else {
        return Ok(Outcome::Stale);
    };
    let agent = txn.state().require_led_by(&command.agent, epoch)?;
    let ack_ms = if agent.is_streamspace() {
        ACK_TIMEOUT_V2_MS
    } else {
        ACK_TIMEOUT_MS
    };
    let head = txn.state().head_of_line(&command.agent, command.session.as_ref());
    if command.run != run || command.attempts.saturating_add(1) != attempt || head.is_none_or(|h| h.id != *id)
    {
        return Ok(Outcome::Stale);
    }
    let expired = command.expires_at.is_some_and(|at| at <= now);
    let handed = CommandState::Sent {
        epoch,
        at: now,
        deadline: now.after(ack_ms),
    };
    let state = match command.state {
        CommandState::Pending { not_before }
        | CommandState::Sent {
            epoch: NO_CONNECTION,
            deadline: not_before,
            ..
        } if not_before <= now && !expired => handed,
        CommandState::Sent { epoch: earlier, .. }
            if earlier != epoch && earlier != NO_CONNECTION && !expired =>
        {
            handed
        }
        // Sent again after a reconnect, because the result may have been lost with the old connection.
        CommandState::Acknowledged {
            epoch: earlier, at, ..
        } if earlier != epoch => CommandState::Acknowledged {
            epoch,
            at,
            deadline: now.after(command.action.timeout_ms()),
        },
        CommandState::Pending { .. }
        | CommandState::Sent { .. }
        | CommandState::Acknowledged { .. }
        | CommandState::Completed { .. }
        | CommandState::Failed { .. }
        | CommandState::Cancelled { .. }
        | CommandState::Expired { .. } => return Ok(Outcome::Stale),
    };
    let next = Command {
        state,
        attempts: attempt,
        sent_at: Some(now),
        ..(*command).clone()
    };
    let command = txn.put(EventKind::CommandStatus, next);
    reactions::command_sent(txn, &command, ack_ms.saturating_add(command.action.timeout_ms()));
    Ok(command.into())
}

/// Marks a command as acknowledged.
pub(crate) fn acked(txn: &mut Txn<'_>, report: &CommandReport) -> Applied {
    let Some(command) = current_run(txn, report)? else {
        return Ok(Outcome::Stale);
    };
    let now = txn.now();
    let since = match command.state {
        CommandState::Sent { .. } => now,
        // Acknowledged again over a newer connection, so it need not be sent there.
        CommandState::Acknowledged { epoch, at, .. } if epoch != report.epoch => at,
        CommandState::Acknowledged { .. }
        | CommandState::Pending { .. }
        | CommandState::Completed { .. }
        | CommandState::Failed { .. }
        | CommandState::Cancelled { .. }
        | CommandState::Expired { .. } => return Ok(Outcome::Stale),
    };
    let deadline = now.after(command.action.timeout_ms());
    let next = Command {
        state: CommandState::Acknowledged {
            epoch: report.epoch,
            at: since,
            deadline,
        },
        acknowledged_at: Some(since),
        ..(*command).clone()
    };
    Ok(txn.put(EventKind::CommandStatus, next).into())
}

/// Marks a command as completed. `url` and `metadata` are new values for its session.
pub(crate) fn completed(
    txn: &mut Txn<'_>,
    report: &CommandReport,
    result: &str,
    url: Option<&str>,
    metadata: Option<&str>,
    details: &OutcomeDetails,
) -> Applied {
    let Some(command) = current_in_flight(txn, report)? else {
        return Ok(Outcome::Stale);
    };
    let now = txn.now();
    let mut next = Command {
        state: CommandState::Completed {
            result: result.into(),
            at: now,
        },
        last_error: None,
        // The result implies that the command was received.
        acknowledged_at: command.acknowledged_at.or(Some(now)),
        ..(*command).clone()
    };
    if let Some(why) = details
        .omitted
        .as_deref()
        .or_else(|| trim::refusal_of_result(txn.state(), result))
        && let Some(trimmed) = trim::without_texts(&next)
    {
        next = trimmed;
        next.last_error = Some(why.into());
    }
    let command = txn.put(EventKind::CommandStatus, next);
    reactions::command_completed(txn, &command, url, metadata, details);
    delete_if_stray(txn, &command);
    Ok(command.into())
}

/// Marks a run as failed.
pub(crate) fn failed(
    txn: &mut Txn<'_>,
    report: &CommandReport,
    error: &str,
    retryable: bool,
    details: &OutcomeDetails,
) -> Applied {
    let Some(command) = current_in_flight(txn, report)? else {
        return Ok(Outcome::Stale);
    };
    if is_duplicate_start(txn.state(), &command, error) {
        return completed(txn, report, "{}", None, None, &OutcomeDetails::default());
    }
    if let Some(command) = reactions::start_failed_here(txn, &command, error, details) {
        return Ok(command.into());
    }
    let may_wait = matches!(command.action, Action::StartSession | Action::WakeSession);
    if details.is_waiting && may_wait && reactions::is_wanted(txn.state(), &command) {
        return Ok(continue_waiting(txn, &command, error).into());
    }
    Ok(fail(txn, &command, error, retryable).into())
}

/// Schedules the next run of a command that waits, for example for a machine. This is not a retry, so it has no limit. A stop of
/// the session ends the wait between two runs.
fn continue_waiting(txn: &mut Txn<'_>, command: &Command, condition: &str) -> Arc<Command> {
    let not_before = txn.now().after(WAIT_INTERVAL_MS);
    let command = txn.put(EventKind::CommandStatus, next_run(command, not_before));
    reactions::command_waits(txn, &command, condition, not_before);
    command
}

/// Handles a command that a reconciler found to be overdue.
pub(crate) fn overdue(txn: &mut Txn<'_>, id: &CommandId, changed: Revision) -> Applied {
    txn.authorize(Permission::ActAsCluster)?;
    let now = txn.now();
    let Some(command) = txn.state().command(id).filter(|c| c.changed == changed).cloned() else {
        return Ok(Outcome::Stale);
    };
    match due(txn.state(), &command, now) {
        Some(Overdue::Expiry) => {
            // Only custom actions expire, and no session waits for those.
            Ok(finish(txn, &command, CommandState::Expired { at: now }).into())
        }
        Some(Overdue::Acknowledgement) => Ok(resend_later(txn, &command).into()),
        Some(Overdue::Execution) => {
            let limit = command.action.timeout_ms() / 1000;
            // Another run would probably exceed the limit again, and this one may still be executing.
            let error = format!("the agent did not finish it within {limit} s");
            Ok(fail(txn, &command, &error, false).into())
        }
        None => Ok(Outcome::Stale),
    }
}

/// Returns true if a start failed only because an earlier attempt had succeeded. Agents of `StreamSpace` do not
/// recognize duplicates.
fn is_duplicate_start(state: &State, command: &Command, error: &str) -> bool {
    let error = error.to_ascii_lowercase();
    command.action == Action::StartSession
        && (command.attempts > 1 || command.run > 1)
        && (error.contains("already exists") || error.contains("alreadyexists"))
        && state
            .agent(&command.agent)
            .is_some_and(|agent| agent.is_streamspace())
}

/// Deadline of a command that has passed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Overdue {
    /// The expiry of a command that was not acknowledged.
    Expiry,
    /// The acknowledgement is overdue.
    Acknowledgement,
    /// The result is overdue.
    Execution,
}

/// Returns the deadline that has passed. Except for the expiry, deadlines run only while the connection that carried
/// the command is leading.
pub(crate) fn due(state: &State, command: &Command, now: Timestamp) -> Option<Overdue> {
    let is_leading =
        |epoch: Epoch| leading_connection(state, &command.agent).is_some_and(|c| c.epoch == epoch);
    let expired = command.expires_at.is_some_and(|at| at <= now);
    match command.state {
        CommandState::Pending { .. } => expired.then_some(Overdue::Expiry),
        CommandState::Sent { .. } if expired => Some(Overdue::Expiry),
        CommandState::Sent { epoch, deadline, .. } => {
            (deadline <= now && is_leading(epoch)).then_some(Overdue::Acknowledgement)
        }
        CommandState::Acknowledged { epoch, deadline, .. } => {
            (deadline <= now && is_leading(epoch)).then_some(Overdue::Execution)
        }
        CommandState::Completed { .. }
        | CommandState::Failed { .. }
        | CommandState::Cancelled { .. }
        | CommandState::Expired { .. } => None,
    }
}

/// Schedules another attempt for a command that was not acknowledged in time, or fails it after too many attempts.
fn resend_later(txn: &mut Txn<'_>, command: &Command) -> Arc<Command> {
    let unanswered = command.unanswered.saturating_add(1);
    let error = format!("not acknowledged in time (attempt {unanswered} of {MAX_UNANSWERED})");
    if unanswered >= MAX_UNANSWERED {
        return fail(
            txn,
            &Command {
                unanswered,
                ..command.clone()
            },
            &error,
            false,
        );
    }
    let not_before = txn.now().after(backoff(unanswered.into()));
    let next = Command {
        state: CommandState::Sent {
            epoch: NO_CONNECTION,
            at: command.sent_at.unwrap_or_default(),
            deadline: not_before,
        },
        unanswered,
        last_error: Some(error.into()),
        ..command.clone()
    };
    let command = txn.put(EventKind::CommandStatus, next);
    reactions::command_unanswered(txn, &command, not_before);
    command
}

/// Ends a failed run. Retries the command if that can help and its outcome is still needed.
fn fail(txn: &mut Txn<'_>, command: &Command, error: &str, retryable: bool) -> Arc<Command> {
    let automatic_runs = command.automatic_runs.saturating_add(1);
    let n = u32::from(automatic_runs);
    let wait = match command.action {
        // A stop is always retried, because nothing else would remove the session from the agent. As long as the
        // session waits for it, there is no limit: the session still uses resources and quota.
        Action::StopSession | Action::RemoveHome => {
            (n < MAX_STOP_RUNS || reactions::is_awaited(txn.state(), command)).then(|| stop_backoff(n))
        }
        Action::StartSession | Action::HibernateSession | Action::WakeSession | Action::Custom(_) => {
            (retryable && n <= MAX_AUTOMATIC_RUNS && reactions::is_wanted(txn.state(), command))
                .then(|| backoff(n))
        }
    };
    let Some(wait) = wait else {
        let ended = Command {
            last_error: None,
            ..command.clone()
        };
        let command = finish(txn, &ended, failure(txn, error));
        reactions::command_failed(txn, &command, error);
        delete_if_stray(txn, &command);
        return command;
    };
    let not_before = txn.now().after(wait);
    let next = Command {
        automatic_runs,
        last_error: Some(cut(error.to_owned()).into()),
        ..next_run(command, not_before)
    };
    let command = txn.put(EventKind::CommandStatus, next);
    reactions::command_retried(txn, &command, error, not_before);
    command
}

/// Returns the command of a report if the report belongs to the current run. Rejects reports that do not come from the
/// leading connection.
fn current_run(txn: &Txn<'_>, report: &CommandReport) -> Result<Option<Arc<Command>>, Rejection> {
    txn.authorize(Permission::ActAsCluster)?;
    if leading_connection(txn.state(), &report.agent).is_none_or(|c| c.epoch != report.epoch)
        && !regent_faults::seeded(Fault::EpochUnchecked)
    {
        return Err(Rejection::Superseded);
    }
    let command = txn
        .state()
        .command(&report.id)
        .filter(|command| command.agent == report.agent && report.run.is_none_or(|run| run == command.run));
    Ok(command.cloned())
}

/// Like `current`, but only if the command was sent and has not ended.
fn current_in_flight(txn: &Txn<'_>, report: &CommandReport) -> Result<Option<Arc<Command>>, Rejection> {
    Ok(current_run(txn, report)?.filter(|command| match command.state {
        CommandState::Sent { .. } | CommandState::Acknowledged { .. } => true,
        CommandState::Pending { .. }
        | CommandState::Completed { .. }
        | CommandState::Failed { .. }
        | CommandState::Cancelled { .. }
        | CommandState::Expired { .. } => false,
    }))
}

fn leading_connection(state: &State, agent: &AgentId) -> Option<Connection> {
    state.agent(agent)?.leading().cloned()
}
