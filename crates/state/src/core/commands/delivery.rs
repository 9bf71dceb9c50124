//! Applies the reports of agents about commands, and the deadlines for those reports.
//!
//! A command is sent again in the same run if its connection was lost or if it was not acknowledged in time; the agent recognizes
//! duplicates by command id and run. Reports count only if they come from the leading connection and belong to the current run.
//! Deadlines for reports run only while the connection that carried the command is leading.

use std::sync::Arc;

use regent_faults::Fault;
use regent_types::duration::HumanDuration;
use regent_types::level::Since;
use regent_types::{AgentId, CommandId, Epoch, Revision};
use serde::{Deserialize, Serialize};

use super::{NO_CONNECTION, abort, delete_if_stray, execution, failure, finish, next_run, trim};
use crate::limits::{
    ABANDONED_TIMEOUT_MS, ACK_TIMEOUT_MS, ACK_TIMEOUT_V2_MS, MAX_AUTOMATIC_RUNS, MAX_STOP_RUNS,
    MAX_UNANSWERED, WAIT_INTERVAL_MS, backoff, cut, stop_backoff,
};
use crate::outcome::{Applied, Outcome, Rejection};
use crate::policy::Permission;
use crate::reactions;
use crate::record::{Action, Agent, Command, CommandState, Deadline, Progress, StopCause, Timestamp};
use crate::state::State;
use crate::store::tables::EventKind;
use crate::txn::Txn;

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

/// Arguments of [`Operation::CommandProgressed`](crate::Operation::CommandProgressed).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names and types say everything")]
pub struct CommandProgressed {
    pub report: CommandReport,
    pub progress: Progress,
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
    /// The handler of a custom action has given up after a request to stop, or was not started.
    #[serde(with = "Since::<3>")]
    pub is_stopped: bool,
    /// Last progress of a custom action, if it is not stored yet.
    #[serde(with = "Since::<3>")]
    pub progress: Option<Progress>,
}

impl OutcomeDetails {
    /// Feature level from which [`Self::omitted`] can be set.
    pub const OMITTED_LEVEL: u32 = trim::LEVEL;
}

/// Returns the time within which an agent must acknowledge a command, in milliseconds.
pub(super) fn ack_timeout_ms(agent: &Agent) -> u64 {
    if agent.is_streamspace() {
        ACK_TIMEOUT_V2_MS
    } else {
        ACK_TIMEOUT_MS
    }
}

impl State {
    /// Returns the time from the acknowledgement of a command after which the cluster fails it, in milliseconds.
    pub fn time_limit_ms(&self, command: &Command) -> Option<u64> {
        let is_unlimited = command.session.is_none() && execution::of(self, command).is_some();
        (!is_unlimited).then(|| command.action.timeout_ms())
    }
}

/// Returns the time at which the result of a command is overdue, if it is acknowledged now.
pub(super) fn result_deadline(txn: &Txn<'_>, command: &Command) -> Deadline {
    let limit = txn.state().time_limit_ms(command);
    limit.map_or(Deadline::NEVER, |ms| txn.now().after(ms))
}

/// Marks a command as acknowledged.
pub(crate) fn acked(txn: &mut Txn<'_>, report: &CommandReport) -> Applied {
    let Some(command) = current_in_flight(txn, report)? else {
        return Ok(Outcome::Stale);
    };
    // Only a hand-out begins an attempt.
    if execution::of(txn.state(), &command).is_some() && !command.is_out() {
        return Ok(Outcome::Stale);
    }
    let next = acknowledged(txn, &command, report.epoch);
    if next == *command {
        return Ok(Outcome::Stale);
    }
    Ok(txn.put(EventKind::CommandStatus, next).into())
}

/// Returns a command that was sent, as it is after an acknowledgement over the connection `epoch`.
fn acknowledged(txn: &Txn<'_>, command: &Command, epoch: Epoch) -> Command {
    let mut next = command.clone();
    if execution::of(txn.state(), command).is_some()
        && let Some(execution) = next.execution_mut()
    {
        execution.attempt.is_acknowledged = true;
    }
    let at = match command.state {
        CommandState::Acknowledged { epoch: known, .. } if known == epoch => return next,
        // Acknowledged again over a newer connection, so it need not be sent there.
        CommandState::Acknowledged { at, .. } => at,
        _ => txn.now(),
    };
    let deadline = result_deadline(txn, command);
    next.state = CommandState::Acknowledged { epoch, at, deadline };
    next.acknowledged_at = Some(at);
    next
}

/// Stores the progress of a command, which implies its acknowledgement.
pub(crate) fn progressed(txn: &mut Txn<'_>, op: &CommandProgressed) -> Applied {
    let command = current_run(txn, &op.report)?;
    let Some(command) = command.filter(|command| command.is_out() && command.custom().is_some()) else {
        return Ok(Outcome::Stale);
    };
    let mut next = acknowledged(txn, &command, op.report.epoch);
    let kind = if next.state.status() == command.state.status() {
        EventKind::CommandProgress
    } else {
        EventKind::CommandStatus
    };
    set_progress(txn, &mut next, &op.progress);
    txn.put(kind, next);
    Ok(Outcome::Done)
}

fn set_progress(txn: &Txn<'_>, command: &mut Command, progress: &Progress) {
    if let Some(execution) = command.execution_mut() {
        execution.attempt.progress = Some((progress.clone(), txn.now()));
    }
}

/// Returns a command with what each report of its outcome implies.
fn reported(txn: &Txn<'_>, command: &Command, details: &OutcomeDetails) -> Command {
    let mut next = command.clone();
    next.acknowledged_at = command.acknowledged_at.or(Some(txn.now()));
    if let Some(progress) = &details.progress {
        set_progress(txn, &mut next, progress);
    }
    next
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
        ..reported(txn, &command, details)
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
    let command = reported(txn, &command, details);
    if details.is_stopped
        && let Some(stop) = command.stop()
    {
        return Ok(execution::end_stopped(txn, &command, stop.cause, error).into());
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
        Some(Overdue::Stop(cause)) if execution::of(txn.state(), &command).is_some() => {
            Ok(execution::request_stop(txn, &command, cause).into())
        }
        Some(Overdue::Stop(_)) => {
            // Only custom actions expire, and no session waits for those.
            Ok(finish(txn, &command, CommandState::Expired { at: now }).into())
        }
        Some(Overdue::Acknowledgement) => Ok(resend_later(txn, &command).into()),
        Some(Overdue::Execution) => {
            let limit = command.action.timeout_ms() / 1000;
            // Another run would probably exceed the limit again, and this one may still be executing.
            let error = format!("the agent did not finish it within {limit} s");
            Ok(give_up(txn, &command, &error).into())
        }
        Some(Overdue::Abandoned) => {
            let error = format!(
                "no replica has continued it within {}",
                HumanDuration(ABANDONED_TIMEOUT_MS)
            );
            Ok(abort(txn, &command, &error).into())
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
    /// Its expiry or its timeout.
    Stop(StopCause),
    /// The acknowledgement is overdue.
    Acknowledgement,
    /// The result is overdue.
    Execution,
    /// It keeps a place of its rollout, and its agent has not been available for too long.
    Abandoned,
}

/// Returns the deadline that has passed. Those for reports run only while the connection that carried the command is leading.
pub(crate) fn due(state: &State, command: &Command, now: Timestamp) -> Option<Overdue> {
    if let Some((at, cause)) = command.next_stop()
        && at <= now.0
    {
        return Some(Overdue::Stop(cause));
    }
    if command.abandoned_at().is_some_and(|at| at <= now)
        && state.agent(&command.agent)?.unavailability().is_some()
    {
        return Some(Overdue::Abandoned);
    }
    let (overdue, deadline) = match command.state {
        CommandState::Sent { deadline, .. } => (Overdue::Acknowledgement, deadline),
        // A command from below feature level 3 can have a deadline that no longer applies.
        CommandState::Acknowledged { deadline, .. } if state.time_limit_ms(command).is_some() => {
            (Overdue::Execution, deadline)
        }
        CommandState::Pending { .. }
        | CommandState::Acknowledged { .. }
        | CommandState::Completed { .. }
        | CommandState::Failed { .. }
        | CommandState::Cancelled { .. }
        | CommandState::Expired { .. } => return None,
    };
    (deadline <= now && is_leading(state, &command.agent, command.connection()?)).then_some(overdue)
}

/// Sends a command again that was not acknowledged in time, up to a limit.
fn resend_later(txn: &mut Txn<'_>, command: &Command) -> Arc<Command> {
    let unanswered = command.unanswered.saturating_add(1);
    let error = format!("not acknowledged in time (attempt {unanswered} of {MAX_UNANSWERED})");
    let mut next = Command {
        unanswered,
        ..command.clone()
    };
    let now = txn.now();
    let is_custom = execution::of(txn.state(), command).is_some();
    let agent = txn.state().agent(&command.agent);
    let has_replica = agent.is_some_and(|agent| agent.leading_replica().is_some());
    let ack_ms = agent.map_or(ACK_TIMEOUT_MS, |agent| ack_timeout_ms(agent));
    let pause_ms = backoff(unanswered.into());
    if let CommandState::Sent { epoch, deadline, .. } = &mut next.state {
        if unanswered < MAX_UNANSWERED && is_custom {
            // It stays handed out, because the agent may have started it. The gateway sends it again for the new count.
            *deadline = now.after(ack_ms + pause_ms);
        } else if unanswered < MAX_UNANSWERED {
            *epoch = NO_CONNECTION;
            *deadline = now.after(pause_ms);
        } else if has_replica && txn.state().time_limit_ms(command).is_none() {
            *deadline = Deadline::NEVER;
        } else {
            return give_up(txn, &next, &error);
        }
    }
    next.last_error = Some(error.into());
    let command = txn.put(EventKind::CommandStatus, next);
    reactions::command_unanswered(txn, &command, now.after(pause_ms));
    command
}

/// Ends a run whose report is overdue.
fn give_up(txn: &mut Txn<'_>, command: &Command, error: &str) -> Arc<Command> {
    if execution::of(txn.state(), command).is_none() {
        return fail(txn, command, error, false);
    }
    let command = abort(txn, command, error);
    delete_if_stray(txn, &command);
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
            let is_wanted = reactions::is_wanted(txn.state(), command) && execution::allows_retry(command);
            (retryable && n <= MAX_AUTOMATIC_RUNS && is_wanted).then(|| backoff(n))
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
    let mut next = Command {
        automatic_runs,
        last_error: Some(cut(error.to_owned()).into()),
        ..next_run(command, not_before)
    };
    execution::close_run(txn, command, &failure(txn, error), &mut next);
    let command = txn.put(EventKind::CommandStatus, next);
    reactions::command_retried(txn, &command, error, not_before);
    command
}

/// Returns the command of a report if the report belongs to the current run. Rejects reports that do not come from the
/// leading connection.
fn current_run(txn: &Txn<'_>, report: &CommandReport) -> Result<Option<Arc<Command>>, Rejection> {
    txn.authorize(Permission::ActAsCluster)?;
    if !is_leading(txn.state(), &report.agent, report.epoch) && !regent_faults::seeded(Fault::EpochUnchecked)
    {
        return Err(Rejection::Superseded);
    }
    let command = txn
        .state()
        .command(&report.id)
        .filter(|command| command.agent == report.agent && report.run.is_none_or(|run| run == command.run));
    Ok(command.cloned())
}

/// Like [`current_run`], but only if the command was sent and has not ended.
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

fn is_leading(state: &State, agent: &AgentId, epoch: Epoch) -> bool {
    state.require_led_by(agent, epoch).is_ok()
}
