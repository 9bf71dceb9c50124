//! Serves `/leases`: acquire, renew, release, verify and watch.
//!
//! Acquire and release are operations in the log. A renewal is confirmed by the leader without a log entry, so
//! this module checks the permissions of its caller against the state that this node has applied.

pub(crate) mod path;
pub(crate) mod prefixes;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use axum::extract;
use axum::http::StatusCode;
use axum::response::Response;
use regent_node::api::error::{ApiError, Result};
use regent_node::api::openapi::{ReadProblems, WriteProblems};
use regent_node::api::paging::Keys;
use regent_node::api::query::{Name, NoQuery, Query, Read};
use regent_node::api::response;
use regent_node::ids;
use regent_node::leases::keepalive::{KeepaliveBatcher, KeepaliveError};
use regent_node::leases::waiters::{AcquireOutcome, AcquireRequest, LeaseWaiters};
use regent_node::request::{ReadRequest, ReadView, WriteRequest};
use regent_raft::ReadError;
use regent_state::operation::Guarded;
use regent_state::{Operation, Permission, Record as _, Rejection, State, record};
use regent_types::{Code, FencingToken, LeaseName, Principal, Revision, lease as api};
use serde::Deserialize;
use utoipa::IntoParams;

use crate::search::Search;
use crate::unchanged;

/// Maximum length of a holder's description, in characters.
const MAX_HOLDER_CHARS: usize = 200;
/// Maximum length of the reason for a forced release, in characters.
const MAX_REASON_CHARS: usize = 200;
/// Candidates per lease in a list. A request for one lease returns all.
const LISTED_CANDIDATES: usize = 10;

regent_node::list_query! {
    /// Query of `GET /leases`.
    pub(super) struct ListLeases {
        /// Only leases with this text in their name, or in the holder or owner of their grant or of a candidate.
        #[serde(default)]
        #[param(value_type = Option<String>, max_length = 256)]
        search: Search,
    }
}

/// List leases
///
/// Returns the leases that are currently held, sorted by lease name. Users and agents see only their own;
/// operators see all. Each lease shows the first ten waiting candidates.
#[utoipa::path(get, path = "/api/v1/leases", tag = "leases", operation_id = "listLeases",
    params(ListLeases),
    responses((status = 200, description = "One page", body = api::LeaseList), ReadProblems))]
pub(super) async fn list(request: ReadRequest, Query(query): Query<ListLeases>) -> Result<Response> {
    let page = query.page("leases")?;
    let snapshot = request.view(query.read()).await?;
    let is_found = |holder: &str, owner: &Principal| query.search.matches([holder, &owner.to_string()]);
    let own = |lease: &&Arc<record::Lease>| {
        let mut candidates = snapshot.state().queue_of(&lease.name);
        snapshot.may(Permission::ReadLease(lease))
            && (query.search.matches([lease.name.as_str()])
                || is_found(&lease.holder, &lease.owner)
                || candidates.any(|candidate| is_found(&candidate.holder, &candidate.owner)))
    };
    let leases = snapshot.state().leases();
    let records = |keys: Keys<'_>| leases.range::<_, str>(keys).map(|(_, lease)| lease).filter(own);
    let bytes = |lease: &&Arc<record::Lease>| {
        let candidates = snapshot.state().queue_of(&lease.name);
        lease.memory() + candidates.map(|candidate| candidate.memory()).sum::<u64>()
    };
    let (records, total, next_cursor) = page.take(None, records, |lease| lease.name.to_string(), bytes);
    let names: Vec<LeaseName> = records.iter().map(|lease| lease.name.clone()).collect();
    let remaining = remaining(&request, &snapshot, &names).await;
    let state = snapshot.state();
    let leases = records
        .into_iter()
        .map(|lease| {
            let queue = state.queue_of(&lease.name).take(LISTED_CANDIDATES);
            view(lease, remaining.get(&lease.name).copied(), queue)
        })
        .collect();
    Ok(snapshot.json(&api::LeaseList {
        leases,
        total,
        next_cursor,
    }))
}

/// Get a lease
///
/// Answers 404 if the lease is not held. Requires the lease's owner, an operator, or a user or agent with a
/// reservation for the name.
#[utoipa::path(get, path = "/api/v1/leases/{name}", tag = "leases", operation_id = "getLease",
    params(("name" = LeaseName, Path, description = "Lease name, with `/` encoded as `%2F`"), Read),
    responses((status = 200, description = "The lease", body = api::Lease), ReadProblems))]
pub(super) async fn get(
    request: ReadRequest,
    Name(name): Name<LeaseName>,
    Query(read): Query<Read>,
) -> Result<Response> {
    let snapshot = request.view(read).await?;
    let record = snapshot.state().lease(&name).ok_or_else(|| {
        ApiError::new(Code::LeaseNotFound, format!("lease {name} is not held")).at(snapshot.revision())
    })?;
    snapshot.authorize(Permission::ReadLease(record))?;
    let remaining = remaining(&request, &snapshot, std::slice::from_ref(&name)).await;
    let queue = snapshot.state().queue_of(&name);
    let body = view(record, remaining.get(&name).copied(), queue);
    Ok(snapshot.record(Revision(record.token.0), &body))
}

/// Acquire a lease
///
/// Grants a free lease, or waits in a queue for up to `waitMs` milliseconds. If `waited` is false in the
/// response, the TTL counts from when the request was sent. If it is true, the TTL counts from the first
/// renewal: renew within 2 s and before acting under the lease. Answers 409 if another holder keeps the lease.
#[utoipa::path(post, path = "/api/v1/leases/{name}/acquire", tag = "leases", operation_id = "acquireLease",
    request_body = api::AcquireLease,
    params(("name" = LeaseName, Path, description = "Lease name, with `/` encoded as `%2F`"),
        ("Idempotency-Key" = Option<String>, Header, nullable = false, pattern = "^[!-~][ -~]{0,127}$",
            description = "Makes retries safe. A retry returns the same grant while it is valid, and keeps the place in the queue")),
    responses((status = 200, description = "The lease was granted", body = api::LeaseGrant), WriteProblems))]
pub(super) async fn acquire(
    extract::State(waiters): extract::State<LeaseWaiters>,
    extract::State(keepalives): extract::State<KeepaliveBatcher>,
    Name(name): Name<LeaseName>,
    _: NoQuery,
    request: WriteRequest,
) -> Result<Response> {
    let body: api::AcquireLease = request.json()?;
    if !(1..=MAX_HOLDER_CHARS).contains(&body.holder.chars().count())
        || body.holder.chars().any(char::is_control)
    {
        return Err(ApiError::field(
            "holder",
            format!("must be 1 to {MAX_HOLDER_CHARS} characters without control characters"),
        ));
    }
    let ttls = request.api.options().ttls();
    if !ttls.contains(&body.ttl_ms) {
        return Err(ApiError::field(
            "ttlMs",
            format!("must be between {} and {} ms", ttls.start(), ttls.end()),
        ));
    }
    let wait_ms = body.wait_ms.unwrap_or(0);
    if wait_ms > api::MAX_WAIT_MS {
        return Err(ApiError::field(
            "waitMs",
            format!("must be at most {} ms", api::MAX_WAIT_MS),
        ));
    }
    if wait_ms > 0 {
        return acquire_or_wait(&waiters, &request, name, body, Duration::from_millis(wait_ms)).await;
    }
    if let Some(outcome) = leave_queue(&waiters, &request, &name, &body).await? {
        return acquire_reply(outcome);
    }
    let operation = Operation::AcquireLease {
        name: name.clone(),
        holder: body.holder,
        ttl_ms: body.ttl_ms,
    };
    let done = request.propose(operation).await?;
    let lease = done.record::<record::Lease>()?;
    if done.replayed {
        // The recorded grant may have expired. It is returned only if the lease is still held, and this request
        // renews it.
        renew_lease(&keepalives, name, lease.token).await?;
    }
    Ok(grant_reply(lease, done.revision, false))
}

/// Acquires the lease or waits in its queue. The idempotency key identifies the candidate, so that a retry on
/// any node finds its place in the queue or its grant.
async fn acquire_or_wait(
    waiters: &LeaseWaiters,
    request: &WriteRequest,
    name: LeaseName,
    body: api::AcquireLease,
    wait: Duration,
) -> Result<Response> {
    let acquire = AcquireRequest {
        candidate: ids::candidate_id(request.idempotency.as_ref().map(|given| given.key)),
        name,
        holder: body.holder,
        ttl_ms: body.ttl_ms,
        token: request.caller.token.clone(),
    };
    acquire_reply(waiters.acquire(acquire, wait).await?)
}

/// Removes a candidate that waited under this idempotency key and now asks without waiting. Returns its grant
/// if it has received one.
async fn leave_queue(
    waiters: &LeaseWaiters,
    request: &WriteRequest,
    name: &LeaseName,
    body: &api::AcquireLease,
) -> Result<Option<AcquireOutcome>> {
    let Some(given) = &request.idempotency else {
        return Ok(None);
    };
    let acquire = AcquireRequest {
        candidate: ids::candidate_id(Some(given.key)),
        name: name.clone(),
        holder: body.holder.clone(),
        ttl_ms: body.ttl_ms,
        token: request.caller.token.clone(),
    };
    Ok(waiters.leave(&acquire).await?)
}

fn acquire_reply(outcome: AcquireOutcome) -> Result<Response> {
    match outcome {
        AcquireOutcome::Granted {
            lease,
            revision,
            waited,
        } => Ok(grant_reply(&lease, revision, waited)),
        AcquireOutcome::Held {
            holder,
            token,
            revision,
        } => Err(ApiError::from(Rejection::LeaseHeld { holder, token }).at(revision)),
        AcquireOutcome::Refused(rejection, revision) => Err(ApiError::from(rejection).at(revision)),
        AcquireOutcome::Full => Err(ApiError::busy(
            "too many requests are waiting for leases on this node; use another node",
            1,
        )),
    }
}

fn grant_reply(lease: &record::Lease, revision: Revision, waited: bool) -> Response {
    let grant = api::LeaseGrant {
        name: lease.name.clone(),
        holder: lease.holder.clone(),
        token: lease.token,
        ttl_ms: lease.ttl_ms,
        waited,
    };
    response::record(StatusCode::OK, revision, Revision(lease.token.0), &grant)
}

/// Renew a lease
///
/// Restarts the TTL, which counts from when the request was sent. Requires the lease's owner. Answers 409 if
/// the token is no longer current.
#[utoipa::path(post, path = "/api/v1/leases/{name}/renew", tag = "leases", operation_id = "renewLease",
    request_body = api::LeaseTokenBody,
    params(("name" = LeaseName, Path, description = "Lease name, with `/` encoded as `%2F`")),
    responses((status = 200, description = "The lease was renewed", body = api::LeaseConfirmed), WriteProblems))]
pub(super) async fn renew(
    extract::State(keepalives): extract::State<KeepaliveBatcher>,
    Name(name): Name<LeaseName>,
    _: NoQuery,
    request: WriteRequest,
) -> Result<Response> {
    let body: api::LeaseTokenBody = request.json()?;
    let owner = owner_of(&request, &name, body.token).await?;
    request.authorize(Permission::KeepLease(&name, &owner))?;
    let ttl_ms = renew_lease(&keepalives, name, body.token).await?;
    let revision = request.api.node().view().revision;
    Ok(response::json(
        StatusCode::OK,
        revision,
        &api::LeaseConfirmed {
            token: body.token,
            ttl_ms,
        },
    ))
}

/// Release a lease
///
/// Requires the lease's owner. Answers 409 if the token is no longer current.
#[utoipa::path(post, path = "/api/v1/leases/{name}/release", tag = "leases", operation_id = "releaseLease",
    request_body = api::LeaseTokenBody,
    params(("name" = LeaseName, Path, description = "Lease name, with `/` encoded as `%2F`"),
        ("Idempotency-Key" = Option<String>, Header, nullable = false, pattern = "^[!-~][ -~]{0,127}$", description = "Makes retries safe: for 24 h, the same key returns the original result")),
    responses((status = 200, description = "The lease was released", body = api::LeaseConfirmed), WriteProblems))]
pub(super) async fn release(
    Name(name): Name<LeaseName>,
    _: NoQuery,
    request: WriteRequest,
) -> Result<Response> {
    let body: api::LeaseTokenBody = request.json()?;
    let done = request
        .propose(Operation::ReleaseLease {
            name,
            token: body.token,
        })
        .await?;
    let lease = done.record::<record::Lease>()?;
    Ok(done.json(&api::LeaseConfirmed {
        token: lease.token,
        ttl_ms: lease.ttl_ms,
    }))
}

/// Verify a fencing token
///
/// Checks whether the token is the current one of the lease. A resource that is protected by the lease can use
/// this to reject requests with old tokens. Any valid API token suffices. Answers 409 if the token is no longer
/// current.
#[utoipa::path(post, path = "/api/v1/leases/{name}/verify", tag = "leases", operation_id = "verifyLease",
    request_body = api::LeaseTokenBody,
    params(("name" = LeaseName, Path, description = "Lease name, with `/` encoded as `%2F`")),
    responses((status = 200, description = "The token is current", body = api::LeaseConfirmed), WriteProblems))]
pub(super) async fn verify(
    Name(name): Name<LeaseName>,
    _: NoQuery,
    request: WriteRequest,
) -> Result<Response> {
    let body: api::LeaseTokenBody = request.json()?;
    let view = request.api.read().await?;
    request
        .caller
        .revalidate(&view.state, request.api.node().cluster_now())?;
    match view
        .state
        .lease(&name)
        .filter(|lease| lease.is_held_under(body.token))
    {
        Some(lease) => {
            let confirmed = api::LeaseConfirmed {
                token: lease.token,
                ttl_ms: lease.ttl_ms,
            };
            Ok(response::json(StatusCode::OK, view.revision, &confirmed))
        }
        None => Err(lost(&name).at(view.revision)),
    }
}

/// Query of `DELETE /leases/{name}`.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct ForceRelease {
    /// Reason to record in the event, up to 200 characters.
    reason: Option<String>,
    /// Promote the next candidate immediately, although the holder may act until its TTL is over.
    #[serde(default)]
    now: bool,
    /// Answer 412 if the lease was granted after this revision, such as the `X-Regent-Index` of a read.
    #[param(value_type = Option<u64>)]
    unchanged_since: Option<Revision>,
}

/// Force-release a lease
///
/// Takes the lease from its holder: renewals fail from now on. The lease shows `revoked` until its TTL is over, and
/// then goes to the next candidate. The event `lease.force_released` records the caller and the reason. Requires the
/// role operator.
#[utoipa::path(delete, path = "/api/v1/leases/{name}", tag = "leases", operation_id = "forceReleaseLease",
    params(("name" = LeaseName, Path, description = "Lease name, with `/` encoded as `%2F`"), ForceRelease),
    responses((status = 200, description = "The lease that was taken from its holder", body = api::Lease), WriteProblems))]
pub(super) async fn force_release(
    Name(name): Name<LeaseName>,
    Query(query): Query<ForceRelease>,
    request: WriteRequest,
) -> Result<Response> {
    let reason = query.reason.unwrap_or_default();
    if reason.chars().count() > MAX_REASON_CHARS || reason.chars().any(char::is_control) {
        return Err(ApiError::field(
            "reason",
            format!("must have at most {MAX_REASON_CHARS} characters and no control characters"),
        ));
    }
    let operation = if query.now {
        Guarded::ForceReleaseLease { name, reason }
    } else {
        Guarded::RevokeLease { name, reason }
    };
    let done = unchanged::propose(&request, operation, query.unchanged_since).await?;
    let lease = done.record::<record::Lease>()?;
    Ok(done.json(&view(lease, None, [])))
}

/// Returns the owner of the lease, if the token is current. If this node does not know the grant, it may lag
/// and reads a linearizable state.
async fn owner_of(request: &WriteRequest, name: &LeaseName, token: FencingToken) -> Result<Principal> {
    let owner = |state: &State| {
        state
            .lease(name)
            .filter(|lease| lease.token == token)
            .map(|lease| lease.owner.clone())
    };
    if let Some(owner) = owner(&request.api.node().view().state) {
        return Ok(owner);
    }
    let view = request.api.read().await?;
    owner(&view.state).ok_or_else(|| lost(name).at(view.revision))
}

/// Renews the lease and returns its TTL in milliseconds.
async fn renew_lease(keepalives: &KeepaliveBatcher, name: LeaseName, token: FencingToken) -> Result<u64> {
    match keepalives.renew(name.clone(), token).await {
        Ok(ttl_ms) => Ok(ttl_ms),
        Err(KeepaliveError::Lost) => Err(lost(&name)),
        // The leader may have applied the renewal before its answer was lost.
        Err(KeepaliveError::Unavailable(ReadError::Timeout)) => Err(ApiError::new(
            Code::OutcomeUnknown,
            "the renewal was not confirmed in time and may or may not have succeeded; renew the lease again",
        )),
        Err(KeepaliveError::Unavailable(error)) => Err(error.into()),
    }
}

fn lost(name: &LeaseName) -> ApiError {
    ApiError::new(
        Code::LeaseLost,
        format!("lease {name} is no longer held under this token"),
    )
}

/// Returns the remaining time of each lease in milliseconds, as known to the leader. The result is empty if the
/// leader cannot be reached.
async fn remaining(
    request: &ReadRequest,
    snapshot: &ReadView,
    names: &[LeaseName],
) -> HashMap<LeaseName, u64> {
    if !snapshot.ask_leader || names.is_empty() {
        return HashMap::new();
    }
    match request.api.leader().remaining(names).await {
        Ok(times) => names
            .iter()
            .cloned()
            .zip(times)
            .filter_map(|(name, ms)| Some((name, ms?)))
            .collect(),
        Err(error) => {
            tracing::debug!(%error, "failed to read remaining lease times from the leader; omitting them");
            HashMap::new()
        }
    }
}

/// Converts a lease. `remaining_ms` is measured by the leader's clock.
pub(super) fn view<'a>(
    record: &record::Lease,
    remaining_ms: Option<u64>,
    queue: impl IntoIterator<Item = &'a Arc<record::Candidate>>,
) -> api::Lease {
    api::Lease {
        name: record.name.clone(),
        holder: record.holder.clone(),
        owner: record.owner.to_string(),
        token: record.token,
        ttl_ms: record.ttl_ms,
        remaining_ms,
        revoked: record.renewed_by == record::RenewedBy::Revoked,
        granted_at: record.granted_at.into(),
        candidates: queue
            .into_iter()
            .map(|candidate| view_candidate(candidate))
            .collect(),
    }
}

pub(super) fn view_candidate(record: &record::Candidate) -> api::LeaseCandidate {
    api::LeaseCandidate {
        holder: record.holder.clone(),
        owner: record.owner.to_string(),
        since: record.since.into(),
    }
}
