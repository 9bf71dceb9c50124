//! Serves `/agents/{id}/homes`: the jobs with which agents save and restore homes, and the files of their repositories.
//!
//! Invariants: only the leading connection of an agent gets an answer. A request that changes nothing writes nothing to the log,
//! so an idle home costs no entry.

mod leading_connection;

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use regent_node::agents::work_watch::WorkWatch;
use regent_node::api::error::{ApiError, Result, not_serving};
use regent_node::api::openapi::{Binary, ReadProblems, WriteProblems};
use regent_node::api::query::{Name, Query, Read};
use regent_node::api::stream_limiter::{Permit, StreamLimiter};
use regent_node::api::{Api, body, response};
use regent_node::request::{ReadRequest, WriteRequest};
use regent_state::limits::cut;
use regent_state::operation::{self, MirrorResult, ReportJob, ReportMirror};
use regent_state::{Caller, Draft, Leadership, Meta, Operation, Outcome};
use regent_types::id::FileName;
use regent_types::save::{HomeJob, HomeWorkList, JobReport, JobRequest, JobResult, POLL_SECONDS};
use regent_types::{AgentId, Code, RepositoryId, Revision};
use serde::Deserialize;
use tokio::time::{Instant, sleep, timeout_at};
use utoipa::IntoParams;

use crate::jobs::leading_connection::PresentedKey;
use crate::mirrored::Mirrored;
use crate::store::{HomeStore, StoreError, hash_of};

/// Pause before a list of work is derived again: at least this, and a multiple of the time that it took.
const MIN_PAUSE: Duration = Duration::from_millis(10);
const PAUSE_FACTOR: u32 = 20;
/// Each file is in memory while it is transferred. An agent has at most 12 jobs, and each transfers one at a time.
static TRANSFERS: StreamLimiter = StreamLimiter::new("transfers of files").with_limit_each(16);

/// Query of `GET /agents/{id}/homes`.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct Seen {
    /// `version` of the last response. The node then waits up to 25 s for another one.
    seen: Option<String>,
}

/// Query of the requests for a file.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct File {
    /// Repository of the job.
    repository: RepositoryId,
    /// Path in the repository, such as `config` or `index/ID`.
    #[param(value_type = String)]
    name: FileName,
    /// First byte to read [default: 0].
    offset: Option<u32>,
    /// Maximum number of bytes to read [default: the whole file].
    length: Option<u32>,
    /// Adds the file of that name from the base of the repository, instead of the body.
    #[serde(default)]
    take: bool,
}

/// List an agent's work on homes
///
/// For agents. Lists the homes that need periodic saves, or have a job.
#[utoipa::path(get, path = "/api/v1/agents/{id}/homes", tag = "agents", operation_id = "listHomeWork",
    params(("id" = AgentId, Path, description = "Agent id"), PresentedKey, Seen),
    responses((status = 200, description = "The work", body = HomeWorkList), ReadProblems))]
pub async fn list_work(
    State(work): State<WorkWatch>,
    request: ReadRequest,
    Name(id): Name<AgentId>,
    key: PresentedKey,
    Query(Seen { seen }): Query<Seen>,
) -> Result<Response> {
    let api = &request.api;
    let deadline = Instant::now() + Duration::from_secs(POLL_SECONDS);
    {
        let view = request.view(Read::default()).await?;
        key.authorize(&request.api, view.state(), &view.caller, &id)?;
    }
    let mut changes = work.subscribe(&id);
    loop {
        let began = Instant::now();
        let view = api.node().view();
        let caller = request
            .caller()
            .revalidate(&view.state, api.node().cluster_now())?;
        key.authorize(api, &view.state, &caller, &id)?;
        let homes = view.state.home_work(&id);
        let revision = view.revision;
        drop(view);
        let version = format!(
            "{:x}",
            BuildHasherDefault::<DefaultHasher>::default().hash_one(&homes)
        );
        if seen.as_ref() != Some(&version) || began >= deadline {
            return Ok(response::json(
                StatusCode::OK,
                revision,
                &HomeWorkList { homes, version },
            ));
        }
        sleep((began.elapsed() * PAUSE_FACTOR).max(MIN_PAUSE)).await;
        let waited = api
            .stopping()
            .run_until_cancelled(timeout_at(deadline, changes.changed()))
            .await;
        waited
            .map(drop)
            .ok_or_else(|| not_serving("this node is stopping; use another node"))?;
    }
}

/// Begin a job on a home
///
/// For agents. Answers `null` if the agent has no job for the home. A job contains the password of a repository.
#[utoipa::path(post, path = "/api/v1/agents/{id}/homes/jobs", tag = "agents", operation_id = "beginHomeJob",
    request_body = JobRequest,
    params(("id" = AgentId, Path, description = "Agent id"), PresentedKey),
    responses((status = 200, description = "The job", body = Option<HomeJob>), WriteProblems))]
pub async fn begin_job(
    Name(agent): Name<AgentId>,
    key: PresentedKey,
    request: WriteRequest,
) -> Result<Response> {
    let mut view = request.api.read().await?;
    key.authorize(&request.api, &view.state, &request.caller, &agent)?;
    let JobRequest {
        home_id: home,
        periodic,
    } = request.json()?;
    let job_in = |state: &regent_state::State| state.home_job(&state.saved_home(home)?, &agent, periodic);
    if job_in(&view.state).is_some() {
        let prepare = Operation::PrepareSave {
            agent: agent.clone(),
            home,
        };
        if propose_if_needed(&request, &view.state, prepare).await? > view.revision {
            view = request.api.read().await?;
        }
    }
    Ok(response::json(
        StatusCode::OK,
        view.revision,
        &job_in(&view.state),
    ))
}

/// Report the result of a job
///
/// For agents. Answers 409 if the home was saved, moved or reverted after the job began, or if no store has all files of a new save.
#[utoipa::path(post, path = "/api/v1/agents/{id}/homes/reports", tag = "agents", operation_id = "reportHomeJob",
    request_body = JobReport,
    params(("id" = AgentId, Path, description = "Agent id"), PresentedKey),
    responses((status = 204, description = "The result is committed"), WriteProblems))]
pub async fn report_job(
    State(store): State<Option<Arc<HomeStore>>>,
    Name(agent): Name<AgentId>,
    key: PresentedKey,
    request: WriteRequest,
) -> Result<Response> {
    let view = request.api.read().await?;
    key.authorize(&request.api, &view.state, &request.caller, &agent)?;
    let JobReport {
        home_id: home,
        ticket,
        repository,
        list,
        origin,
        result,
    } = request.json()?;
    let mut upload = None;
    let mut size = None;
    if let Some(granted) = (repository.as_ref()).and_then(|id| view.state.writable_repository(&agent, id)) {
        let mut stores = Mirrored::new(request.api.node(), store.as_deref(), &view.state, granted);
        match (&result, list) {
            (JobResult::Saved { save, .. }, Some(list)) if list.is_list() => {
                let confirmed = stores.confirm(list, save).await;
                let confirmed = confirmed.map_err(|error| store_error(&view.state, &granted.id, error))?;
                size = stores.measure(Some(&confirmed.stores)).await;
                upload = Some(confirmed);
            }
            (JobResult::Progress(_) | JobResult::Failed { .. }, _) => size = stores.measure(None).await,
            _ => {}
        }
    }
    let result = match result {
        JobResult::Progress(bytes) => operation::JobResult::Progress(bytes),
        JobResult::Saved {
            save,
            bytes,
            used,
            exact,
            recent,
            read_errors,
            last,
            changing,
            skipped,
        } => operation::JobResult::Saved {
            save,
            bytes,
            used,
            exact,
            recent,
            read_errors,
            last,
            changing: cut(changing),
            skipped: skipped.map(cut),
        },
        JobResult::Behind => operation::JobResult::Behind,
        JobResult::Restored => operation::JobResult::Restored,
        JobResult::Missing => operation::JobResult::Missing,
        JobResult::Found => operation::JobResult::Found,
        JobResult::Failed { error, damaged } => operation::JobResult::Failed {
            error: cut(error),
            damaged,
        },
    };
    let report = Operation::ReportJob(ReportJob {
        agent,
        home,
        ticket,
        repository,
        size,
        upload,
        origin,
        result,
    });
    propose_if_needed(&request, &view.state, report)
        .await
        .map(response::no_content)
}

/// Tries an operation on a copy of the state, and proposes it if it has changed that. Returns a revision that has its result.
async fn propose_if_needed(
    request: &WriteRequest,
    state: &regent_state::State,
    operation: Operation,
) -> Result<Revision> {
    let meta = Meta {
        leadership: Leadership::default(),
        at: request.api.node().log_now(),
    };
    let trial = regent_state::Request {
        caller: Caller::Token(request.caller.token.clone()),
        idempotency: None,
        operation,
    };
    // If the trial fails, the leader reports why.
    if let Ok((_, evaluation)) = Draft::of(state).evaluate(&meta, &trial)
        && evaluation.applied? == Outcome::Stale
    {
        return Ok(state.revision());
    }
    Ok(request.propose(trial.operation).await?.revision)
}

/// Read a file of a repository
///
/// For the agent that has the home, or is getting it. The body is empty if the file does not exist.
#[utoipa::path(get, path = "/api/v1/agents/{id}/homes/files", tag = "agents", operation_id = "readRepositoryFile",
    params(("id" = AgentId, Path, description = "Agent id"), PresentedKey, File),
    responses((status = 200, description = "The bytes", body = inline(Binary), content_type = "application/octet-stream"), ReadProblems))]
pub async fn read_file(
    State(store): State<Option<Arc<HomeStore>>>,
    request: ReadRequest,
    Name(id): Name<AgentId>,
    key: PresentedKey,
    Query(file): Query<File>,
) -> Result<Response> {
    let permit = TRANSFERS.open(request.caller())?;
    let view = request.view(Read::default()).await?;
    key.authorize(&request.api, view.state(), &view.caller, &id)?;
    let state = view.state();
    let granted = state
        .readable_repository(&id, &file.repository)
        .ok_or_else(|| not_granted(&id))?;

    let is_part = file.offset.or(file.length).is_some();
    let range = is_part.then_some((file.offset.unwrap_or(0), file.length.unwrap_or(u32::MAX)));
    let mut stores = Mirrored::new(request.api.node(), store.as_deref(), state, granted);
    let content = stores.read(&file.name, range).await;
    for store in stores.damaged {
        tracing::warn!(repository = %granted.id, %store, "a file in a store is missing or damaged; using another store");
        let report = ReportMirror {
            repository: granted.id.clone(),
            store: store.clone(),
            ticket: state.revision(),
            result: MirrorResult::Damaged,
        };
        // If this fails, the next read or check finds the damage again.
        drop(request.api.propose_own(Operation::ReportMirror(report)).await);
    }
    let content = content.map_err(|error| store_error(state, &granted.id, error))?;
    Ok(Bytes::from_owner(Counted(content, permit)).into_response())
}

/// Add a file to a repository
///
/// For the agent that saves the home. A file has at most 64 MiB, and the SHA-256 that its name contains. An existing file stays as
/// it is. Answers 409 if the stores are full, and 404 if the base lacks a file to take.
#[utoipa::path(put, path = "/api/v1/agents/{id}/homes/files", tag = "agents", operation_id = "addRepositoryFile",
    params(("id" = AgentId, Path, description = "Agent id"), PresentedKey, File),
    request_body(content = inline(Binary), content_type = "application/octet-stream"),
    responses((status = 204, description = "The store has a file of this name, durably"), WriteProblems))]
pub async fn add_file(
    State(store): State<Option<Arc<HomeStore>>>,
    State(api): State<Api>,
    request: ReadRequest,
    Name(id): Name<AgentId>,
    key: PresentedKey,
    Query(file): Query<File>,
    upload: Request,
) -> Result<Response> {
    // Other holders of the token must not use up the agent's budget for bodies. This node may not know a new connection yet.
    if key
        .authorize(&api, &api.node().view().state, request.caller(), &id)
        .is_err()
        && let Err(refusal) = key.authorize(&api, &api.read().await?.state, request.caller(), &id)
    {
        body::discard_file(upload).await;
        return Err(refusal);
    }
    // Before the grant, because a client that is still sending would not see the refusal.
    let content = body::read_file(upload, &request.caller().principal).await?;
    let _permit = TRANSFERS.open(request.caller())?;
    let view = request.view(Read::default()).await?;
    key.authorize(&request.api, view.state(), &view.caller, &id)?;
    let state = view.state();
    let granted = state
        .writable_repository(&id, &file.repository)
        .ok_or_else(|| not_granted(&id))?;
    // The quota does not stop this, because a fork is how a home gets rid of its unused bytes. It adds at most the size of its base.
    if file.take {
        let (Some(base), true) = (granted.open_base(), file.name.is_shareable()) else {
            return Err(ApiError::field(
                "take",
                "is only for packs and index files of a first save with a base",
            ));
        };
        return match Mirrored::new(api.node(), store.as_deref(), state, granted)
            .take(&file.name, &base.repository)
            .await
        {
            Ok(()) => Ok(StatusCode::NO_CONTENT.into_response()),
            Err(error @ StoreError::Damaged) => Err(ApiError::new(Code::FileNotFound, error.to_string())),
            Err(error) => Err(store_error(state, &granted.id, error)),
        };
    }
    if state.is_at_store_quota(granted.payer) {
        let detail = "the saves of its owner have reached their quota in the store; delete snapshots, or let an admin \
                      empty the trash or raise the disk quota";
        return Err(ApiError::new(Code::QuotaExceeded, detail));
    }
    if let Some(hash) = file.name.content_hash()
        && hash != hash_of(&content).await
    {
        return Err(ApiError::field("name", "must contain the SHA-256 of the body"));
    }
    let added = Mirrored::new(api.node(), store.as_deref(), state, granted)
        .add(&file.name, &content)
        .await;
    added.map_err(|error| store_error(state, &granted.id, error))?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

fn not_granted(agent: &AgentId) -> ApiError {
    ApiError::forbidden(format!("agent {agent} has no job that needs this repository"))
}

fn store_error(state: &regent_state::State, repository: &RepositoryId, error: StoreError) -> ApiError {
    let code = match error {
        // Clients repeat a request with 503.
        StoreError::Failed | StoreError::Unreachable if state.is_online(repository) => Code::NotServing,
        StoreError::Failed | StoreError::Unreachable | StoreError::Full | StoreError::Damaged => {
            Code::WrongState
        }
    };
    ApiError::new(code, error.to_string())
}

/// A body that counts as a transfer until its client has read it.
struct Counted(
    Bytes,
    #[expect(dead_code, reason = "it is only dropped")] Permit<'static>,
);

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}
