//! Serves `/commands`: commands for agents and their results.
//!
//! Users see the commands that they have sent and those of their own sessions. Operators see all.

use std::sync::Arc;

use axum::extract::State as Handle;
use axum::http::StatusCode;
use axum::response::Response;
use regent_node::api::error::{ApiError, Result, find};
use regent_node::api::openapi::{ReadProblems, WriteProblems};
use regent_node::api::paging::Keys;
use regent_node::api::query::{Name, NoQuery, Query};
use regent_node::api::{response, validate};
use regent_node::ids;
use regent_node::record_watch::{RecordWatch, Watched};
use regent_node::request::{Committed, ReadRequest, ReadView, WriteRequest};
use regent_state::limits::MAX_ACTION;
use regent_state::operation::CreateCommand;
use regent_state::record::{self, CommandState, ExecutionLimits};
use regent_state::{Operation, Permission, State};
use regent_types::command::{self as api, CommandStatus};
use regent_types::duration::HumanDuration;
use regent_types::json_text::{self, JsonText};
use regent_types::{AgentId, CommandId, Revision, RolloutName, SessionName, Time};
use serde::Deserialize;
use utoipa::IntoParams;

use crate::search::Search;
use crate::wait::{GetQuery, Wait};

regent_node::list_query! {
    /// Query of `GET /commands`.
    pub(super) struct ListCommands {
        /// Only commands for this agent.
        agent: Option<AgentId>,
        /// Only commands of this session.
        session: Option<SessionName>,
        /// Only commands of this rollout.
        rollout: Option<RolloutName>,
        /// Only commands with this status.
        #[param(inline)]
        status: Option<CommandStatus>,
        /// Only commands that have not ended, or with `false` only those that have.
        open: Option<bool>,
        /// Only commands that can be retried by themselves, or with `false` only the others.
        retryable: Option<bool>,
        /// Only commands with this text in their id, action, agent, session, sender or rollout.
        #[serde(default)]
        #[param(value_type = Option<String>, max_length = 256)]
        search: Search,
        /// List the newest first.
        #[serde(default)]
        newest: bool,
        /// Set each `payload` and `result` to `null`.
        #[serde(default)]
        brief: bool,
    }
}

/// List commands
///
/// Sorted by the time of their creation or their last retry, oldest first. Users see those that they have sent and those of their own sessions, operators all.
/// A page ends before `limit` if its payloads and results have 2 MiB.
#[utoipa::path(get, path = "/api/v1/commands", tag = "commands", operation_id = "listCommands",
    params(ListCommands),
    responses((status = 200, description = "One page", body = api::CommandList), ReadProblems))]
pub(super) async fn list(request: ReadRequest, Query(query): Query<ListCommands>) -> Result<Response> {
    let page = query.page("commands")?;
    let snapshot = request.view(query.read()).await?;
    let state = snapshot.state();
    let matches_query = |command: &&Arc<record::Command>| {
        snapshot.may(Permission::ReadCommand(command))
            && query.agent.as_ref().is_none_or(|agent| command.agent == *agent)
            && query
                .rollout
                .as_ref()
                .is_none_or(|name| command.rollout() == Some(name))
            && query.status.is_none_or(|status| command.state.status() == status)
            && query.open.is_none_or(|open| open != command.state.is_final())
            && query
                .retryable
                .is_none_or(|wanted| wanted == is_retryable(state, command))
            && query.search.matches(searched_texts(command))
    };
    let records = in_order(state, &query, page.after(parse_seq)?);
    let records = |_: Keys<'_>| records.filter(matches_query);
    let key = |command: &&Arc<record::Command>| format!("{:020}.{:010}", command.seq.0.0, command.seq.1);
    let bytes = |command: &&Arc<record::Command>| {
        let texts = command.text_bytes().max(state.payload_of(command).len());
        if query.brief { 0 } else { texts as u64 }
    };
    let (records, total, next_cursor) = page.take(None, records, key, bytes);
    let views = records.into_iter().map(|command| current_view(command, state));
    let mut commands: Vec<_> = views.collect();
    if query.brief {
        for command in &mut commands {
            command.payload = JsonText::default();
            command.result = JsonText::default();
        }
    }
    Ok(snapshot.json(&api::CommandList {
        commands,
        total,
        next_cursor,
    }))
}

/// Returns the commands that follow the last one of the previous page.
fn in_order<'a>(
    state: &'a State,
    query: &'a ListCommands,
    last: Option<(Revision, u32)>,
) -> Box<dyn Iterator<Item = &'a Arc<record::Command>> + 'a> {
    let after = last.unwrap_or_default();
    let before = last.unwrap_or((Revision(u64::MAX), 0));
    match &query.session {
        None if query.newest => Box::new(state.commands_before(before)),
        None => Box::new(state.commands_after(after)),
        Some(session) if query.newest => {
            let earlier = state
                .commands_named(session)
                .filter(|command| command.seq < before);
            Box::new(Vec::from_iter(earlier).into_iter().rev())
        }
        Some(session) => Box::new(
            state
                .commands_named(session)
                .filter(move |command| command.seq > after),
        ),
    }
}

/// Ignores temporary obstacles, such as a full queue.
fn is_retryable(state: &State, command: &record::Command) -> bool {
    command.state.is_final()
        && command.state.status() != CommandStatus::Completed
        && command.rollout().is_none()
        && !command.is_trimmed()
        && state.agent(&command.agent).is_some()
}

fn searched_texts(command: &record::Command) -> impl Iterator<Item = &str> {
    let optional = [
        command.session.as_ref().map(SessionName::as_str),
        command.custom().map(|custom| custom.sender.as_str()),
        command.rollout().map(RolloutName::as_str),
    ];
    let required = [
        command.id.as_str(),
        command.action.as_str(),
        command.agent.as_str(),
    ];
    required.into_iter().chain(optional.into_iter().flatten())
}

fn parse_seq(key: &str) -> Option<(Revision, u32)> {
    let (revision, number) = key.split_once('.')?;
    Some((revision.parse().ok()?, number.parse().ok()?))
}

/// Get a command
///
/// Requires the command's sender, the user of its session, or an operator.
#[utoipa::path(get, path = "/api/v1/commands/{id}", tag = "commands", operation_id = "getCommand",
    params(("id" = CommandId, Path, description = "Command id"), GetQuery),
    responses((status = 200, description = "The command", body = api::Command), ReadProblems))]
pub(super) async fn get(
    request: ReadRequest,
    Name(id): Name<CommandId>,
    Query(query): Query<GetQuery>,
    Handle(watch): Handle<RecordWatch>,
) -> Result<Response> {
    let authorize = |snapshot: &ReadView| readable(snapshot, &id).map(drop);
    let is_settled = |state: &State| {
        let command = state.command(&id);
        command.is_none_or(|command| command.state.is_final() || query.is_newer(command.changed))
    };
    let watched = Watched::Command(id.clone());
    let snapshot = query
        .view(&request, &watch, watched, &authorize, &is_settled)
        .await?;
    let record = readable(&snapshot, &id)?;
    Ok(snapshot.record(record.changed, &current_view(record, snapshot.state())))
}

fn readable<'a>(snapshot: &'a ReadView, id: &CommandId) -> Result<&'a record::Command> {
    let record = find::<record::Command>(snapshot.state(), id)?;
    snapshot.authorize(Permission::ReadCommand(record))?;
    Ok(record)
}

/// Query of a request that sends a command or a rollout.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct SendQuery {
    /// Answer when it has ended, but after this time at the latest: up to `5m` [default: immediately]. Check `status` in
    /// the response. To wait again, repeat the request with the same `Idempotency-Key`.
    #[param(value_type = Option<String>, example = "30s")]
    pub(super) wait: Option<HumanDuration>,
}

/// Send a command to an agent
///
/// Queues an action for the agent's leading replica. If that replica loses its lease before it reports, the next one runs it again,
/// up to `maxAttempts`. The agent's
/// `senders` may send custom actions, and name only their own sessions; all else requires the role operator.
#[utoipa::path(post, path = "/api/v1/agents/{id}/commands", tag = "commands", operation_id = "sendCommand",
    request_body = api::CreateCommand,
    params(("id" = AgentId, Path, description = "Agent id"), SendQuery,
        ("Idempotency-Key" = Option<String>, Header, nullable = false, pattern = "^[!-~][ -~]{0,127}$", description = "Makes retries safe: for 24 h, the same key returns the original result")),
    responses((status = 202, description = "The command: `pending` or `sent`, or its status after `wait`", body = api::Command), WriteProblems))]
pub(super) async fn send(
    Name(agent): Name<AgentId>,
    Query(query): Query<SendQuery>,
    Handle(watch): Handle<RecordWatch>,
    request: WriteRequest,
) -> Result<Response> {
    let wait = Wait::admit(query.wait, &request.caller)?;
    let (body, payload) = request.json_except::<api::CreateCommand>("payload")?;
    let payload = validate::json("payload", payload, api::MAX_JSON_BYTES)?;
    check_action(&body.action, &payload, body.session_id.as_ref())?;
    let operation = CreateCommand {
        id: ids::command_id(),
        agent,
        session: body.session_id,
        payload,
        expires_ms: validate::span("expiresIn", body.expires_in)?,
        limits: ExecutionLimits {
            timeout_ms: validate::span("timeout", body.timeout)?,
            max_attempts: body.max_attempts,
        },
        action: body.action.into(),
    };
    let done = request.propose(Operation::CreateCommand(operation)).await?;
    let record::Command { id, changed, .. } = &**done.record()?;

    let has_ended = |state: &State| state.command(id).is_none_or(|command| command.state.is_final());
    if let Some(wait) = wait
        && let changes = &mut watch.subscribe(Watched::Command(id.clone())).changes
        && let Some(latest) = wait
            .until(&request.api, &request.caller, changes, *changed, &has_ended)
            .await
        && let Some(command) = latest.state().command(id)
        && latest.may(Permission::ReadCommand(command))
    {
        return Ok(response::record(
            StatusCode::ACCEPTED,
            latest.revision(),
            command.changed,
            &view(command),
        ));
    }
    command_reply(StatusCode::ACCEPTED, &request, &done)
}

pub(super) fn check_action(action: &str, payload: &str, session: Option<&SessionName>) -> Result<()> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
    if !(1..=MAX_ACTION).contains(&action.len()) || !action.bytes().all(is_allowed) {
        let message = format!("must have 1 to {MAX_ACTION} characters: letters, digits, `.`, `_` or `-`");
        return Err(ApiError::field("action", message));
    }
    if action == "stop_session" && json_text::member(payload, "deletePVC") == Some("true") {
        return Err(ApiError::field(
            "payload.deletePVC",
            "is not supported; delete the session, and then its home",
        ));
    }

    // Agents read the session from this field, and those in Go ignore its case.
    let is_own = |value: &str| {
        let name = serde_json::from_str::<SessionName>(value);
        name.is_ok_and(|name| session == Some(&name))
    };
    let mut fields = json_text::members(payload);
    if fields.any(|(key, value)| key.to_uppercase() == "SESSIONID" && !is_own(&payload[value])) {
        return Err(ApiError::field(
            "payload.sessionId",
            "is reserved; name a session of this agent in `sessionId` of the command, or rename the field",
        ));
    }
    Ok(())
}

/// Cancel a command
///
/// A command that is not handed out ends immediately. For a custom action that is, this only asks the agent to stop: the response has
/// `stopRequested`, and the command can still complete. Answers 409 if the command has ended, or is an acknowledged action of a session.
/// Requires its sender, or an operator.
#[utoipa::path(post, path = "/api/v1/commands/{id}/cancel", tag = "commands", operation_id = "cancelCommand",
    params(("id" = CommandId, Path, description = "Command id"),
        ("Idempotency-Key" = Option<String>, Header, nullable = false, pattern = "^[!-~][ -~]{0,127}$", description = "Makes retries safe: for 24 h, the same key returns the original result")),
    responses((status = 200, description = "The command", body = api::Command), WriteProblems))]
pub(super) async fn cancel(Name(id): Name<CommandId>, _: NoQuery, request: WriteRequest) -> Result<Response> {
    let done = request.propose(Operation::CancelCommand { id }).await?;
    command_reply(StatusCode::OK, &request, &done)
}

/// Retry a command
///
/// Queues a failed, cancelled or expired command again, as a new run behind all open commands. Requires an operator, or its sender if she may
/// still send it. Answers 409 for a command of a rollout.
#[utoipa::path(post, path = "/api/v1/commands/{id}/retry", tag = "commands", operation_id = "retryCommand",
    params(("id" = CommandId, Path, description = "Command id"),
        ("Idempotency-Key" = Option<String>, Header, nullable = false, pattern = "^[!-~][ -~]{0,127}$", description = "Makes retries safe: for 24 h, the same key returns the original result")),
    responses((status = 202, description = "The command", body = api::Command), WriteProblems))]
pub(super) async fn retry(Name(id): Name<CommandId>, _: NoQuery, request: WriteRequest) -> Result<Response> {
    let done = request.propose(Operation::RetryCommand { id }).await?;
    command_reply(StatusCode::ACCEPTED, &request, &done)
}

/// Delete a command
///
/// Answers 409 unless the command has ended. Requires its sender, or an operator.
#[utoipa::path(delete, path = "/api/v1/commands/{id}", tag = "commands", operation_id = "deleteCommand",
    params(("id" = CommandId, Path, description = "Command id"),
        ("Idempotency-Key" = Option<String>, Header, nullable = false, pattern = "^[!-~][ -~]{0,127}$", description = "Makes retries safe: for 24 h, the same key returns the original result")),
    responses((status = 204, description = "The command was deleted"), WriteProblems))]
pub(super) async fn delete(Name(id): Name<CommandId>, _: NoQuery, request: WriteRequest) -> Result<Response> {
    let done = request.propose(Operation::DeleteCommand(id)).await?;
    Ok(response::no_content(done.revision))
}

fn command_reply(status: StatusCode, request: &WriteRequest, done: &Committed) -> Result<Response> {
    let record = done.record::<record::Command>()?;
    Ok(response::record(
        status,
        done.revision,
        record.changed,
        &current_view(record, &request.api.node().view().state),
    ))
}

/// Converts a command. `state` provides the payload of its rollout.
fn current_view<'a>(record: &'a record::Command, state: &'a State) -> api::Command<JsonText<'a>> {
    let mut command = view(record);
    if record.rollout().is_some() && !record.is_trimmed() {
        command.payload = JsonText::of(state.payload_of(record));
    }
    command
}

pub(super) fn view(record: &record::Command) -> api::Command<JsonText<'_>> {
    let status = record.state.status();
    // A pending retry shows why the last attempt failed. A completed command shows only why its result is missing.
    let last_error = || record.last_error.as_deref().map(str::to_owned);
    let (error, result) = match &record.state {
        CommandState::Completed { result, .. } => (last_error().filter(|_| record.is_trimmed()), &**result),
        CommandState::Failed { error, .. } => (Some(error.to_string()), ""),
        CommandState::Cancelled { reason, .. } if !reason.is_empty() => (Some(reason.to_string()), ""),
        CommandState::Pending { .. }
        | CommandState::Sent { .. }
        | CommandState::Acknowledged { .. }
        | CommandState::Cancelled { .. }
        | CommandState::Expired { .. } => (last_error(), ""),
    };
    let execution = record.execution();
    api::Command {
        command_id: record.id.clone(),
        agent_id: record.agent.clone(),
        session_id: record.session.clone(),
        action: record.action.as_str().to_owned(),
        payload: match &record.payload {
            record::Payload::None | record::Payload::Trimmed(_) => JsonText::default(),
            record::Payload::Custom(custom) => JsonText::of(&custom.json),
            record::Payload::CreateHome(id)
            | record::Payload::UseHome(id)
            | record::Payload::MeasureHome(id)
            | record::Payload::RemoveHome(id) => {
                JsonText(serde_json::json!({ "homeId": id }).to_string().into())
            }
        },
        sender: record.custom().map(|custom| custom.sender.clone()),
        rollout: record.rollout().cloned(),
        status,
        run: record.run,
        attempts: record.attempts,
        error,
        created_at: record.created_at.into(),
        sent_at: record.sent_at.map(Time::from),
        acknowledged_at: record.acknowledged_at.map(Time::from),
        completed_at: record.state.ended_at().map(Time::from),
        result: JsonText::of(result),
        trimmed: record.is_trimmed(),
        revision: record.changed,
        max_attempts: execution.map(record::Execution::max_attempts),
        timeout: execution.and_then(|one| one.limits.timeout_ms).map(HumanDuration),
        replica: execution.and_then(|one| one.attempt.replica.clone()),
        progress: execution.and_then(progress_view),
        stop_requested: record.stop().map(stop_view),
        runs: execution.map_or_default(|one| one.earlier_runs.iter().map(run_view).collect()),
    }
}

fn progress_view(execution: &record::Execution) -> Option<api::CommandProgress> {
    let (progress, at) = execution.attempt.progress.as_ref()?;
    Some(api::CommandProgress {
        message: progress.message.to_string(),
        percent: progress.percent,
        at: Time::from(*at),
    })
}

fn stop_view(stop: record::Stop) -> api::StopRequest {
    api::StopRequest {
        cause: match stop.cause {
            record::StopCause::Sender | record::StopCause::Operator => api::StopCause::Cancel,
            record::StopCause::Expiry => api::StopCause::Expiry,
            record::StopCause::Timeout => api::StopCause::Timeout,
        },
        at: stop.at.into(),
    }
}

fn run_view(run: &record::EndedRun) -> api::CommandRun {
    api::CommandRun {
        run: run.run,
        status: run.ending.into(),
        attempts: run.attempts,
        replica: run.replica.clone(),
        error: (!run.error.is_empty()).then(|| run.error.to_string()),
        sent_at: run.sent_at.map(Time::from),
        completed_at: run.ended_at.into(),
    }
}

#[cfg(test)]
mod tests {
    use regent_state::record::{Deadline, Timestamp};
    use regent_types::Revision;

    use super::*;

    fn command_record(state: CommandState, last_error: Option<&str>) -> record::Command {
        record::Command {
            id: CommandId::new("cmd-1").unwrap(),
            seq: (Revision(1), 0),
            agent: AgentId::new("dev").unwrap(),
            session: None,
            generation: 0,
            action: record::Action::Custom("ping".into()),
            payload: record::Payload::None,
            start: regent_types::StartId::default(),
            state,
            run: 1,
            attempts: 0,
            unanswered: 0,
            automatic_runs: 0,
            last_error: last_error.map(Into::into),
            expires_at: None,
            created_at: Timestamp(0),
            sent_at: None,
            acknowledged_at: None,
            changed: Revision(1),
        }
    }

    /// StreamSpace fault 2: a missing error message made all pending commands unreadable.
    #[test]
    fn pending_command_has_a_null_error() {
        let pending = command_record(
            CommandState::Pending {
                not_before: Deadline(0),
            },
            None,
        );
        let shown = serde_json::to_value(view(&pending)).unwrap();
        assert!(shown["error"].is_null() && shown.as_object().unwrap().contains_key("error"));
        assert_eq!(shown["status"], "pending");
    }

    #[test]
    fn completed_command_shows_no_earlier_error() {
        let done = CommandState::Completed {
            result: "{\"a\":1}".into(),
            at: Timestamp(5),
        };
        let done = command_record(done, Some("first run failed"));
        let shown = view(&done);
        assert_eq!((shown.error, shown.completed_at), (None, Some(Time(5))));
        assert_eq!(shown.result, JsonText::of("{\"a\":1}"));
        let again = command_record(
            CommandState::Pending {
                not_before: Deadline(0),
            },
            Some("first run failed"),
        );
        assert_eq!(view(&again).error.as_deref(), Some("first run failed"));
    }
}
