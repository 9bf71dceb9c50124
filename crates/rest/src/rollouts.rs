//! Serves `/rollouts`: one custom action for many agents.
//!
//! Users see the rollouts that they have started. Operators see all.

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
use regent_node::request::{CATCH_UP_TIMEOUT, Committed, ReadRequest, ReadView, WriteRequest};
use regent_state::operation::StartRollout;
use regent_state::record::{self, AgentSelector, ExecutionLimits, RecipientState, RolloutPlan, RolloutState};
use regent_state::{Operation, Permission, State};
use regent_types::command::MAX_JSON_BYTES;
use regent_types::duration::HumanDuration;
use regent_types::json_text::JsonText;
use regent_types::rollout::{self as api, RolloutAgentStatus, RolloutStatus};
use regent_types::{AgentId, RolloutName, Time};
use tokio::time::Instant;

use crate::commands::{self, SendQuery};
use crate::search::Search;
use crate::wait::{GetQuery, Wait};

/// Time for which a rollout waits for unavailable agents, unless its sender sets another.
const DEFAULT_EXPIRY_MS: u64 = 24 * 3_600_000;

regent_node::list_query! {
    /// Query of `GET /rollouts`.
    pub(super) struct ListRollouts {
        /// Only rollouts with this status.
        #[param(inline)]
        status: Option<RolloutStatus>,
        /// Only rollouts with this text in their name, action or sender.
        #[serde(default)]
        #[param(value_type = Option<String>, max_length = 256)]
        search: Search,
        /// List the newest first.
        #[serde(default)]
        newest: bool,
    }
}

/// List rollouts
///
/// Sorted by their start, oldest first, without their payloads. Users see those that they have started, operators all.
#[utoipa::path(get, path = "/api/v1/rollouts", tag = "commands", operation_id = "listRollouts",
    params(ListRollouts),
    responses((status = 200, description = "One page", body = api::RolloutList), ReadProblems))]
pub(super) async fn list(request: ReadRequest, Query(query): Query<ListRollouts>) -> Result<Response> {
    let page = query.page("rollouts")?;
    let snapshot = request.view(query.read()).await?;
    let state = snapshot.state();
    let matches_query = |rollout: &&Arc<record::Rollout>| {
        snapshot.may(Permission::UseRollout(rollout))
            && query.status.is_none_or(|status| rollout.state.status() == status)
            && query.search.matches([
                rollout.name.as_str(),
                &rollout.plan.action,
                rollout.sender.as_str(),
            ])
    };
    let last = page.after(|key| key.parse().ok())?;
    let in_order: Box<dyn Iterator<Item = &Arc<record::Rollout>>> = if query.newest {
        Box::new(state.rollouts_before(last.unwrap_or(regent_types::Revision(u64::MAX))))
    } else {
        Box::new(state.rollouts_after(last.unwrap_or_default()))
    };
    let records = |_: Keys<'_>| in_order.filter(matches_query);
    let (records, total, next_cursor) =
        page.take(None, records, |rollout| rollout.started.to_string(), |_| 0);
    let without_payload = |rollout: &Arc<record::Rollout>| api::Rollout {
        payload: JsonText::default(),
        ..current_view(rollout, state)
    };
    Ok(snapshot.json(&api::RolloutList {
        rollouts: records.into_iter().map(without_payload).collect(),
        total,
        next_cursor,
    }))
}

/// Start a rollout
///
/// Sends a custom action to each agent that matches now, and lists the caller as a sender; for operators, to each one that matches. Available
/// agents go first. A request with the name and the content of an existing rollout of the caller returns that one. Other content answers 409.
#[utoipa::path(post, path = "/api/v1/rollouts", tag = "commands", operation_id = "startRollout",
    request_body = api::CreateRollout,
    params(SendQuery,
        ("Idempotency-Key" = Option<String>, Header, nullable = false, pattern = "^[!-~][ -~]{0,127}$", description = "Makes retries safe: for 24 h, the same key returns the original result")),
    responses((status = 201, description = "The new rollout", body = api::Rollout),
        (status = 200, description = "The existing rollout", body = api::Rollout), WriteProblems))]
pub(super) async fn start(
    Query(query): Query<SendQuery>,
    Handle(watch): Handle<RecordWatch>,
    request: WriteRequest,
) -> Result<Response> {
    let wait = Wait::admit(query.wait, &request.caller)?;
    let (body, payload) = request.json_except::<api::CreateRollout>("payload")?;
    let operation = StartRollout {
        name: body.name.clone().unwrap_or_else(ids::rollout_name),
        plan: Arc::new(plan(body, payload)?),
    };
    let done = request.propose(Operation::StartRollout(operation)).await?;
    let record::Rollout { name, changed, .. } = &**done.record()?;

    let is_settled = |state: &State| state.rollout(name).is_none_or(|rollout| rollout.is_settled());
    if let Some(wait) = wait
        && let changes = &mut watch.subscribe(Watched::Rollout(name.clone())).changes
        && let Some(latest) = wait
            .until(&request.api, &request.caller, changes, *changed, &is_settled)
            .await
        && let Some(rollout) = latest.state().rollout(name)
        && latest.may(Permission::UseRollout(rollout))
    {
        let body = current_view(rollout, latest.state());
        return Ok(response::record(
            done.status(),
            latest.revision(),
            rollout.changed,
            &body,
        ));
    }
    reply(done.status(), &request, &done).await
}

fn plan(body: api::CreateRollout, payload: &str) -> Result<RolloutPlan> {
    let payload = validate::json("payload", payload, MAX_JSON_BYTES)?;
    commands::check_action(&body.action, &payload, None)?;
    validate::labels("labels", &body.labels)?;
    validate::word("region", body.region.as_deref().unwrap_or_default())?;
    // An unset variable of a script would select all agents without a region.
    if body.region.as_deref() == Some("") {
        return Err(ApiError::field("region", "must not be empty"));
    }
    Ok(RolloutPlan {
        selector: AgentSelector {
            labels: body.labels,
            region: body.region,
        },
        action: body.action.into(),
        payload: payload.into(),
        max_parallel: body.max_parallel,
        // A sender who goes step by step wants to learn from the first agents.
        max_failures: body.max_failures.or(body.max_parallel.map(|_| 0)),
        expires_ms: validate::span("expiresIn", body.expires_in)?.unwrap_or(DEFAULT_EXPIRY_MS),
        limits: ExecutionLimits {
            timeout_ms: validate::span("timeout", body.timeout)?,
            max_attempts: body.max_attempts,
        },
    })
}

/// Get a rollout
///
/// With `wait`, it has ended for this purpose when its status is not `running`, and none of its commands runs. Requires its sender, or an operator.
#[utoipa::path(get, path = "/api/v1/rollouts/{name}", tag = "commands", operation_id = "getRollout",
    params(("name" = RolloutName, Path, description = "Rollout name"), GetQuery),
    responses((status = 200, description = "The rollout", body = api::Rollout), ReadProblems))]
pub(super) async fn get(
    request: ReadRequest,
    Name(name): Name<RolloutName>,
    Query(query): Query<GetQuery>,
    Handle(watch): Handle<RecordWatch>,
) -> Result<Response> {
    let authorize = |snapshot: &ReadView| readable(snapshot, &name).map(drop);
    let is_settled = |state: &State| {
        let rollout = state.rollout(&name);
        rollout.is_none_or(|rollout| rollout.is_settled() || query.is_newer(rollout.changed))
    };
    let watched = Watched::Rollout(name.clone());
    let snapshot = query
        .view(&request, &watch, watched, &authorize, &is_settled)
        .await?;
    let record = readable(&snapshot, &name)?;
    Ok(snapshot.record(record.changed, &current_view(record, snapshot.state())))
}

fn readable<'a>(snapshot: &'a ReadView, name: &RolloutName) -> Result<&'a record::Rollout> {
    let record = find::<record::Rollout>(snapshot.state(), name)?;
    snapshot.authorize(Permission::UseRollout(record))?;
    Ok(record)
}

regent_node::list_query! {
    /// Query of `GET /rollouts/{name}/agents`.
    pub(super) struct ListRolloutAgents {
        /// Only agents with this status.
        #[param(inline)]
        status: Option<RolloutAgentStatus>,
    }
}

/// List the agents of a rollout
///
/// Sorted by id, each with its result or error. A page ends before `limit` if its results have 2 MiB. Requires its sender, or an operator.
#[utoipa::path(get, path = "/api/v1/rollouts/{name}/agents", tag = "commands", operation_id = "listRolloutAgents",
    params(("name" = RolloutName, Path, description = "Rollout name"), ListRolloutAgents),
    responses((status = 200, description = "One page", body = api::RolloutAgentList), ReadProblems))]
pub(super) async fn agents(
    request: ReadRequest,
    Name(name): Name<RolloutName>,
    Query(query): Query<ListRolloutAgents>,
) -> Result<Response> {
    let page = query.page("rollout-agents")?;
    let snapshot = request.view(query.read()).await?;
    let state = snapshot.state();
    let rollout = readable(&snapshot, &name)?;
    let after = page.after(|key| AgentId::new(key).ok())?;
    let records = |_: Keys<'_>| {
        let all = state.recipients_of(rollout, after.as_ref());
        all.filter(|one| query.status.is_none_or(|status| one.state.status() == status))
    };
    let key = |one: &&Arc<record::Recipient>| one.agent.to_string();
    let bytes = |one: &&Arc<record::Recipient>| {
        command_of(one, state).map_or(0, |command| command.text_bytes() as u64)
    };
    let count = query.status.is_none().then(|| rollout.counts.total() as usize);
    let (records, total, next_cursor) = page.take(count, records, key, bytes);
    Ok(snapshot.json(&api::RolloutAgentList {
        agents: records
            .into_iter()
            .map(|one| agent_view(one, rollout, state))
            .collect(),
        total,
        next_cursor,
    }))
}

/// Cancel a rollout
///
/// No further agent gets the action, and the handlers that run are asked to stop. Answers 409 if it has ended. Requires its sender, or an operator.
#[utoipa::path(post, path = "/api/v1/rollouts/{name}/cancel", tag = "commands", operation_id = "cancelRollout",
    params(("name" = RolloutName, Path, description = "Rollout name"),
        ("Idempotency-Key" = Option<String>, Header, nullable = false, pattern = "^[!-~][ -~]{0,127}$", description = "Makes retries safe: for 24 h, the same key returns the original result")),
    responses((status = 200, description = "The rollout", body = api::Rollout), WriteProblems))]
pub(super) async fn cancel(
    Name(name): Name<RolloutName>,
    _: NoQuery,
    request: WriteRequest,
) -> Result<Response> {
    let done = request.propose(Operation::CancelRollout(name)).await?;
    reply(StatusCode::OK, &request, &done).await
}

/// Retry a rollout
///
/// Runs the action again where it has failed, and continues with the agents that have had no turn. Skips those that a newer rollout of the action has
/// reached. Answers 409 if it has completed. Requires its sender, or an operator.
#[utoipa::path(post, path = "/api/v1/rollouts/{name}/retry", tag = "commands", operation_id = "retryRollout",
    params(("name" = RolloutName, Path, description = "Rollout name"),
        ("Idempotency-Key" = Option<String>, Header, nullable = false, pattern = "^[!-~][ -~]{0,127}$", description = "Makes retries safe: for 24 h, the same key returns the original result")),
    responses((status = 200, description = "The rollout", body = api::Rollout), WriteProblems))]
pub(super) async fn retry(
    Name(name): Name<RolloutName>,
    _: NoQuery,
    request: WriteRequest,
) -> Result<Response> {
    let done = request.propose(Operation::RetryRollout(name)).await?;
    reply(StatusCode::OK, &request, &done).await
}

/// Delete a rollout
///
/// Also deletes its commands, and frees its name. Answers 409 unless it has ended. Requires its sender, or an operator.
#[utoipa::path(delete, path = "/api/v1/rollouts/{name}", tag = "commands", operation_id = "deleteRollout",
    params(("name" = RolloutName, Path, description = "Rollout name"),
        ("Idempotency-Key" = Option<String>, Header, nullable = false, pattern = "^[!-~][ -~]{0,127}$", description = "Makes retries safe: for 24 h, the same key returns the original result")),
    responses((status = 204, description = "The rollout was deleted"), WriteProblems))]
pub(super) async fn delete(
    Name(name): Name<RolloutName>,
    _: NoQuery,
    request: WriteRequest,
) -> Result<Response> {
    let done = request.propose(Operation::DeleteRollout(name)).await?;
    Ok(response::no_content(done.revision))
}

/// Returns the response to a write. The availability of agents is in the state, so this node first catches up with the write.
async fn reply(status: StatusCode, request: &WriteRequest, done: &Committed) -> Result<Response> {
    let record = done.record::<record::Rollout>()?;
    let node = request.api.node();
    // The write has succeeded, so a node that lags must not answer with an error.
    let _ = node
        .wait_for(done.revision, Instant::now() + CATCH_UP_TIMEOUT)
        .await;
    let body = current_view(record, &node.view().state);
    Ok(response::record(status, done.revision, record.changed, &body))
}

/// Converts a rollout. `state` provides the availability of its agents.
fn current_view<'a>(record: &'a record::Rollout, state: &State) -> api::Rollout<JsonText<'a>> {
    let mut rollout = view(record);
    // The state can be newer than the record.
    rollout.counts.unavailable = state.unavailable_in(record).min(rollout.counts.waiting);
    rollout
}

pub(super) fn view(record: &record::Rollout) -> api::Rollout<JsonText<'_>> {
    let plan = &record.plan;
    let counts = record.counts;
    api::Rollout {
        name: record.name.clone(),
        sender: record.sender.clone(),
        action: plan.action.to_string(),
        payload: JsonText::of(&plan.payload),
        labels: plan.selector.labels.clone(),
        region: plan.selector.region.clone(),
        max_parallel: plan.max_parallel,
        max_failures: plan.max_failures,
        timeout: plan.limits.timeout_ms.map(HumanDuration),
        max_attempts: plan.limits.max_attempts,
        status: record.state.status(),
        reason: record.state.reason().map(str::to_owned),
        counts: api::RolloutCounts {
            total: counts.total(),
            waiting: counts.waiting,
            unavailable: 0,
            running: counts.running,
            completed: counts.completed,
            failed: counts.failed,
            skipped: counts.skipped,
        },
        created_at: record.created_at.into(),
        expires_at: record.expires_at.into(),
        completed_at: record.state.ended_at().map(Time::from),
        revision: record.changed,
    }
}

fn command_of<'a>(recipient: &record::Recipient, state: &'a State) -> Option<&'a record::Command> {
    Some(state.command(recipient.command.as_ref()?)?)
}

fn agent_view<'a>(
    recipient: &record::Recipient,
    rollout: &record::Rollout,
    state: &'a State,
) -> api::RolloutAgent<JsonText<'a>> {
    let command = command_of(recipient, state).map(commands::view);
    let mut agent = api::RolloutAgent {
        agent_id: recipient.agent.clone(),
        status: recipient.state.status(),
        reason: None,
        command_id: command.as_ref().map(|command| command.command_id.clone()),
        result: JsonText::default(),
        trimmed: false,
        error: None,
    };
    let unavailability = || Some(state.agent(&recipient.agent)?.unavailability()?.to_owned());
    match (&recipient.state, command) {
        (RecipientState::Waiting, _) if rollout.state != RolloutState::Running => {
            agent.reason = unavailability().or_else(|| Some("had no turn".to_owned()));
        }
        (RecipientState::Waiting, _) => {
            let other = || Some(format!("behind rollout {}", state.rollout_before(recipient)?));
            agent.reason = unavailability().or_else(other);
        }
        (RecipientState::Running, _) => agent.reason = unavailability(),
        (RecipientState::Skipped(reason), _) => agent.reason = Some(reason.to_string()),
        (RecipientState::Completed, Some(command)) => {
            agent.result = command.result;
            agent.trimmed = command.trimmed;
        }
        (RecipientState::Completed, None) => agent.trimmed = true,
        (RecipientState::Failed { .. }, command) => agent.error = command.and_then(|command| command.error),
    }
    agent
}
