//! Converts errors into problem documents with a stable code.
//!
//! An [`ApiError`] stores its document in the extensions of the response. The `observe` middleware serializes
//! it, because only the middleware knows the request id. Every error response therefore contains the id.
//!
//! Invariant: 503 means that the operation was certainly not executed; 504 means that it may have been.

use std::fmt::Display;
use std::sync::Arc;

use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use regent_raft::{ProposeError, ReadError};
use regent_state::{RecordKind, Rejection, State, Stored};
use regent_types::cluster::INDEX_HEADER;
use regent_types::next_action::NextAction;
use regent_types::problem::cut;
use regent_types::{AgentId, Code, NodeId, Problem, Revision, Time};
use serde_json::json;

use crate::cluster::ClusterError;
use crate::leader::client::LeaderChangeError;

/// `Retry-After` without a leader, in seconds. An election takes less.
const RETRY_AFTER_ELECTION: u64 = 1;
/// `Retry-After` without a quorum, in seconds. An operator has to restore it.
const RETRY_AFTER_QUORUM: u64 = 2;
/// `Retry-After` when a queue is full, in seconds.
const RETRY_AFTER_BUSY: u64 = 1;
/// `Retry-After` when no agent has room or an agent's queue is full, in seconds.
const RETRY_AFTER_AGENTS: u64 = 5;
/// Maximum number of agents whose reasons are part of the detail of `no_agents_available`.
const MAX_REASONS_IN_DETAIL: usize = 3;

/// Maximum length of each text in an error, in bytes. An error may quote a whole invalid body.
const MAX_TEXT: usize = 1_000;

/// An error response.
#[derive(Debug)]
pub struct ApiError {
    problem: Box<Problem>,
    retry_after: Option<u64>,
    revision: Option<Revision>,
}

/// Result of a request handler.
pub type Result<T, E = ApiError> = std::result::Result<T, E>;

impl ApiError {
    /// Returns the error code.
    pub fn code(&self) -> Code {
        self.problem.code
    }

    /// Creates an error with this code.
    pub fn new(code: Code, detail: impl Into<String>) -> Self {
        Problem::new(code, detail).into()
    }

    /// Creates a 400 error for a field of the body or a parameter of the query, path or headers.
    pub fn field(field: impl Into<String>, message: impl Into<String>) -> Self {
        let field = field.into();
        let message = message.into();
        Problem::new(Code::InvalidRequest, format!("{field}: {message}"))
            .field(field, message)
            .into()
    }

    /// Creates a 403 error.
    pub fn forbidden(detail: impl Into<String>) -> Self {
        Self::new(Code::Forbidden, detail)
    }

    /// Creates a 404 error for a missing record.
    pub(crate) fn not_found(noun: RecordKind, name: impl Display) -> Self {
        Self::new(noun.not_found(), format!("{} {name} does not exist", noun.noun()))
    }

    /// Creates a 500 error for a bug or an unexpected failure. The caller logs the cause.
    pub fn internal(detail: impl Into<String>) -> Self {
        Self::new(Code::Internal, detail)
    }

    /// Creates a 429 error with `Retry-After`.
    pub fn busy(detail: impl Into<String>, retry_after_seconds: u64) -> Self {
        let mut failure = Self::new(Code::Busy, detail);
        failure.retry_after = Some(retry_after_seconds.max(1));
        failure
    }

    /// Creates a 429 error after which clients repeat the request.
    pub(crate) fn overloaded(detail: impl Into<String>) -> Self {
        let problem =
            Problem::new(Code::Busy, detail).with(Problem::RETRY_AFTER_MS, RETRY_AFTER_BUSY * 1_000);
        Self::from(problem).retry_after(RETRY_AFTER_BUSY)
    }

    /// Sets `Retry-After`, in seconds.
    #[must_use]
    pub fn retry_after(mut self, seconds: u64) -> Self {
        self.retry_after = Some(seconds);
        self
    }

    /// Appends advice to the detail.
    #[must_use]
    pub fn with_advice(mut self, advice: &str) -> Self {
        self.problem.detail = format!("{}; {advice}", self.problem.detail);
        self
    }

    /// Adds the next action for a session, which each client shows in its own way.
    #[must_use]
    pub fn with_next(mut self, next: Option<NextAction>) -> Self {
        let member = next.map(|next| (NextAction::KEY.to_owned(), serde_json::json!(next)));
        self.problem.extra.extend(member);
        self
    }

    /// Returns the problem document.
    pub fn problem(&self) -> &Problem {
        &self.problem
    }

    /// Sets the revision at which the request was decided, for `X-Regent-Index`.
    #[must_use]
    pub fn at(mut self, revision: Revision) -> Self {
        self.revision = Some(revision);
        self
    }
}

impl From<Problem> for ApiError {
    fn from(mut problem: Problem) -> Self {
        cut(&mut problem.detail, MAX_TEXT);
        for error in &mut problem.fields {
            cut(&mut error.field, MAX_TEXT);
            cut(&mut error.message, MAX_TEXT);
        }
        Self {
            retry_after: (problem.code == Code::AgentUnreachable).then_some(RETRY_AFTER_AGENTS),
            problem: Box::new(problem),
            revision: None,
        }
    }
}

/// Problem document that the `observe` middleware completes with the request id and serializes.
#[derive(Clone)]
pub struct Unrendered(pub Box<Problem>);

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.problem.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let mut response = status.into_response();
        if let Some(seconds) = self.retry_after {
            response
                .headers_mut()
                .insert(header::RETRY_AFTER, HeaderValue::from(seconds));
        }
        if self.problem.code == Code::Unauthenticated {
            response
                .headers_mut()
                .insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        if let Some(revision) = self.revision {
            set_index(&mut response, revision);
        }
        response.extensions_mut().insert(Unrendered(self.problem));
        response
    }
}

impl From<Rejection> for ApiError {
    fn from(rejection: Rejection) -> Self {
        let text = rejection.to_string();
        let problem = match rejection {
            Rejection::Unauthenticated => Problem::new(Code::Unauthenticated, text),
            Rejection::Forbidden(why) => Problem::new(Code::Forbidden, why),
            Rejection::NotFound { noun, name } => return Self::not_found(noun, name),
            Rejection::AlreadyExists { noun, name } => Problem::new(
                Code::AlreadyExists,
                format!("{} {name} exists already", noun.noun()),
            ),
            Rejection::WrongState(why) => Problem::new(Code::WrongState, why),
            Rejection::Changed { expected, current } => Problem::new(Code::Changed, text)
                .with("expected", expected)
                .with("current", current),
            Rejection::Invalid { field, message } => return Self::field(field, message),
            Rejection::QuotaExceeded(why) => Problem::new(Code::QuotaExceeded, why),
            Rejection::NoAgents(agents) => {
                let detail = no_agents_detail(&agents);
                let reasons: Vec<_> = agents
                    .into_iter()
                    .map(|(id, reason)| json!({ "agentId": id, "reason": reason }))
                    .collect();
                let mut failure: Self = Problem::new(Code::NoAgentsAvailable, detail)
                    .with("agents", reasons)
                    .into();
                failure.retry_after = Some(RETRY_AFTER_AGENTS);
                return failure;
            }
            Rejection::LeaseHeld { holder, token } => Problem::new(Code::LeaseHeld, text)
                .with("holder", holder)
                .with("token", token.0),
            Rejection::SessionExists(why) => Problem::new(Code::SessionExists, why),
            Rejection::HomeInUse {
                session, is_ending, ..
            } => {
                let remedy = if is_ending {
                    "wait until its agent has ended the program (`regent session describe` has advice if that is offline)"
                } else {
                    "delete that session first"
                };
                let detail = format!("{text}; {remedy} (a new session can choose another home with --home)");
                Problem::new(Code::HomeInUse, detail).with("session", session.as_str())
            }
            Rejection::LeaseLost => Problem::new(Code::LeaseLost, text),
            Rejection::Busy(why) => return Self::busy(why, RETRY_AFTER_AGENTS),
            Rejection::LeasesFrozen { until, for_ms } => {
                let until = Time(until).to_string();
                let mut failure: Self = Problem::new(Code::LeasesFrozen, text).with("until", until).into();
                failure.retry_after = Some(for_ms.div_ceil(1_000).max(1));
                return failure;
            }
            Rejection::IdempotencyKeyReused => Problem::new(Code::IdempotencyKeyReused, text),
            // Only gateways and reconcilers should receive these rejections. A REST request gets one only
            // because of a bug.
            Rejection::Superseded
            | Rejection::WrongLeadership
            | Rejection::Identity(_)
            | Rejection::NameTaken(_) => Problem::new(Code::WrongState, text),
        };
        problem.into()
    }
}

/// Returns the reasons of the first agents in one line. The field `agents` has all of them.
fn no_agents_detail(agents: &[(AgentId, String)]) -> String {
    if agents.is_empty() {
        return "no agent is registered".to_owned();
    }
    let mut reasons: Vec<_> = agents
        .iter()
        .take(MAX_REASONS_IN_DETAIL)
        .map(|(id, reason)| format!("{id}: {reason}"))
        .collect();
    if agents.len() > MAX_REASONS_IN_DETAIL {
        reasons.push("`agents` lists the others".to_owned());
    }
    format!("no agent can run the session now: {}", reasons.join("; "))
}

impl From<ProposeError> for ApiError {
    fn from(error: ProposeError) -> Self {
        let text = error.to_string();
        match error {
            ProposeError::NoLeader { reachable } => no_leader(text, &reachable),
            ProposeError::NoQuorum { reachable } => no_quorum(text, &reachable),
            ProposeError::Busy => Self::overloaded(text),
            ProposeError::TooLarge { .. } => Self::new(Code::TooLarge, text),
            ProposeError::NeedsUpgrade(_) => Self::new(Code::WrongState, text),
            ProposeError::Panicked(_) => Self::new(Code::Internal, text),
            ProposeError::OutcomeUnknown => Self::new(
                Code::OutcomeUnknown,
                "the write was sent to the leader, but its outcome is unknown: it may or may not have been executed; retry it \
                 with the same Idempotency-Key",
            ),
            ProposeError::Stopped(_) => not_serving(text),
        }
    }
}

impl From<ReadError> for ApiError {
    fn from(error: ReadError) -> Self {
        let text = error.to_string();
        match error {
            ReadError::NoLeader { reachable } => no_leader(text, &reachable),
            ReadError::NoQuorum { reachable } => no_quorum(text, &reachable),
            ReadError::Busy => Self::overloaded(text),
            ReadError::Timeout | ReadError::Stopped(_) => not_serving(text),
        }
    }
}

impl From<ClusterError> for ApiError {
    fn from(error: ClusterError) -> Self {
        match error {
            ClusterError::Propose(error) => error.into(),
            ClusterError::Read(error) => error.into(),
        }
    }
}

impl From<LeaderChangeError> for ApiError {
    fn from(error: LeaderChangeError) -> Self {
        let code = match error {
            LeaderChangeError::Unreachable | LeaderChangeError::NotLeading(_) => Code::NoLeader,
            LeaderChangeError::Busy => return Self::busy(error.to_string(), RETRY_AFTER_BUSY),
            LeaderChangeError::Refused(_) => Code::WrongState,
            LeaderChangeError::Unconfirmed => Code::OutcomeUnknown,
        };
        Self::new(code, error.to_string())
    }
}

/// Returns a record, or 404.
pub fn find<'a, R: Stored<Key: Display>>(state: &'a State, key: &R::Key) -> Result<&'a Arc<R>> {
    let found = state.require(key);
    found.map_err(|rejection| ApiError::from(rejection).at(state.revision()))
}

/// Creates a 503 error for a node that does not serve requests, or not yet.
pub fn not_serving(detail: impl Into<String>) -> ApiError {
    let mut failure = ApiError::new(Code::NotServing, detail);
    failure.retry_after = Some(RETRY_AFTER_ELECTION);
    failure
}

/// Sets `X-Regent-Index`.
pub fn set_index(response: &mut Response, revision: Revision) {
    response.headers_mut().insert(
        HeaderName::from_static(INDEX_HEADER),
        HeaderValue::from(revision.0),
    );
}

fn no_leader(detail: String, reachable: &[NodeId]) -> ApiError {
    let mut failure: ApiError = Problem::new(Code::NoLeader, detail)
        .with("reachable", ids(reachable))
        .into();
    failure.retry_after = Some(RETRY_AFTER_ELECTION);
    failure
}

fn no_quorum(detail: String, reachable: &[NodeId]) -> ApiError {
    let mut failure: ApiError = Problem::new(Code::NoQuorum, detail)
        .with("reachable", ids(reachable))
        .into();
    failure.retry_after = Some(RETRY_AFTER_QUORUM);
    failure
}

fn ids(nodes: &[NodeId]) -> Vec<u64> {
    nodes.iter().map(|node| node.0).collect()
}

/// Answers requests to unknown paths.
#[expect(clippy::unused_async, reason = "a handler of axum must be async")]
pub async fn no_route() -> ApiError {
    ApiError::new(
        Code::RouteNotFound,
        "unknown route; /openapi.json lists all routes",
    )
}

#[cfg(test)]
mod tests {
    use regent_types::{AgentId, FencingToken};

    use super::*;

    fn document(failure: ApiError) -> (Response, Problem) {
        let response = failure.into_response();
        let problem = response
            .extensions()
            .get::<Unrendered>()
            .unwrap()
            .0
            .as_ref()
            .clone();
        (response, problem)
    }

    #[test]
    fn rejected_placement_lists_a_reason_per_agent() {
        let dev = AgentId::new("dev").unwrap();
        let (response, problem) = document(Rejection::NoAgents(vec![(dev, "offline".to_owned())]).into());
        assert_eq!(response.status(), 503);
        assert!(response.headers().contains_key(header::RETRY_AFTER));
        assert_eq!(
            problem.extra["agents"],
            json!([{ "agentId": "dev", "reason": "offline" }])
        );
    }

    #[test]
    fn held_lease_error_contains_holder_and_token() {
        let (response, problem) = document(
            Rejection::LeaseHeld {
                holder: "h".to_owned(),
                token: FencingToken(7),
            }
            .into(),
        );
        assert_eq!(response.status(), 409);
        assert_eq!(
            (&problem.extra["holder"], &problem.extra["token"]),
            (&json!("h"), &json!(7))
        );
    }

    #[test]
    fn only_unknown_outcomes_return_504() {
        let reachable = vec![NodeId(1)];
        for (error, status) in [
            (
                ProposeError::NoLeader {
                    reachable: reachable.clone(),
                },
                503,
            ),
            (ProposeError::NoQuorum { reachable }, 503),
            (ProposeError::Busy, 429),
            (ProposeError::OutcomeUnknown, 504),
            (ProposeError::Stopped("x".to_owned()), 503),
        ] {
            let unknown = error.is_unknown();
            let (response, _) = document(error.into());
            assert_eq!(response.status(), status);
            assert_eq!(unknown, status == 504);
        }
    }
}
