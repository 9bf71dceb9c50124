//! Extracts authenticated requests: a [`ReadRequest`] or a [`WriteRequest`].
//!
//! `auth` validates the token against the state of this node, which may lag. A read therefore validates it
//! again in the state that it returns, and a write when the operation is evaluated. A revoked token can thus
//! neither read nor change anything, even through a node that lags.

pub mod authenticate;

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{FromRef, FromRequest, FromRequestParts};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, Request, StatusCode, header};
use axum::response::Response;
use bytes::Bytes;
use regent_raft::ReadError;
use regent_state::operation::AuditedRequest;
use regent_state::{
    Caller, Idempotency, Operation, Outcome, Permission, Rejection, Request as Proposal, State, Stored,
};
use regent_types::Revision;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use crate::api::error::{ApiError, Result, not_serving};
use crate::api::query::{Consistency, Read};
use crate::api::{Api, body, idempotency, response};
use crate::auth::caller::AuthenticatedCaller;
use crate::replica::{Proposed, View};

/// Time that a request waits for this node to catch up. A stale read with `min_index` then reads from the cluster.
pub const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// An authenticated read.
pub struct ReadRequest {
    pub api: Api,
    caller: AuthenticatedCaller,
}

/// The state that a read returns, and its caller.
pub struct ReadView {
    pub view: View,
    /// The caller, with its role in this state.
    pub caller: AuthenticatedCaller,
    /// Whether to ask the leader for values that are not replicated.
    pub ask_leader: bool,
}

impl<S: Send + Sync> FromRequestParts<S> for ReadRequest
where
    Api: FromRef<S>,
{
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self> {
        let api = Api::from_ref(state);
        let caller = AuthenticatedCaller::authenticate(&api, &parts.headers).await?;
        Ok(Self { api, caller })
    }
}

impl ReadRequest {
    /// Returns the caller, with its role in the state of this node.
    pub fn caller(&self) -> &AuthenticatedCaller {
        &self.caller
    }

    /// Records a request in the log before it is executed. See [`WriteRequest::audit`].
    pub async fn audit(&self, requested: AuditedRequest) -> Result<()> {
        audit(&self.api, &self.caller, requested).await
    }

    /// Returns the state with the requested consistency.
    pub async fn view(&self, read: Read) -> Result<ReadView> {
        let node = self.api.node();
        // A stale response may be old, but never wrong. A node that diverged from the majority must not answer.
        if let Some(why) = node.out_of_service() {
            return Err(not_serving(why));
        }
        let fresh = match read.consistency {
            Consistency::Linearizable => Some(self.api.read().await?),
            Consistency::Stale => None,
        };
        let mut view = fresh.unwrap_or_else(|| node.view());
        if let Some(index) = read.min_index.filter(|index| *index > view.revision) {
            view = self.at_least(index, read.consistency).await?;
        }
        let caller = self.caller.revalidate(&view.state, node.cluster_now())?;
        Ok(ReadView {
            view,
            caller,
            ask_leader: read.consistency == Consistency::Linearizable,
        })
    }

    /// Returns a state with at least this revision. Waits for a node that lags. Does not wait for a revision
    /// that the cluster has not reached, because it belongs to another cluster or was never assigned.
    async fn at_least(&self, index: Revision, consistency: Consistency) -> Result<View> {
        if consistency == Consistency::Stale {
            match self
                .api
                .node()
                .wait_for(index, Instant::now() + CATCH_UP_TIMEOUT)
                .await
            {
                Err(ReadError::Timeout) => {}
                waited => return Ok(waited?),
            }
        }
        let view = self.api.read().await?;
        if view.revision < index {
            let message = format!("the cluster has only reached revision {}", view.revision);
            return Err(ApiError::field("min_index", message).at(view.revision));
        }
        Ok(view)
    }
}

impl ReadView {
    /// Returns the state.
    pub fn state(&self) -> &State {
        &self.view.state
    }

    /// Returns true if the caller has the permission in this state.
    pub fn may(&self, permission: Permission<'_>) -> bool {
        self.caller.may(self.state(), permission)
    }

    /// Answers 403 unless the caller has the permission in this state.
    pub fn authorize(&self, permission: Permission<'_>) -> Result<()> {
        self.caller.authorize(self.state(), permission)
    }

    /// Returns the revision of the state.
    pub fn revision(&self) -> Revision {
        self.view.revision
    }

    /// Answers 200 with a body that describes this state.
    pub fn json<T: Serialize>(&self, body: &T) -> Response {
        response::read(&self.caller.principal, self.revision(), body)
    }

    /// Answers 200 with one record of this state, whose last change was at `changed`.
    pub fn record<T: Serialize>(&self, changed: Revision, body: &T) -> Response {
        response::with_tag(self.json(body), changed)
    }
}

/// An authenticated write with its unparsed body.
pub struct WriteRequest {
    pub api: Api,
    /// The caller, with its role in the state of this node. Evaluating the operation checks the permission again.
    pub caller: AuthenticatedCaller,
    headers: HeaderMap,
    body: Bytes,
    pub idempotency: Option<Idempotency>,
}

impl<S: Send + Sync> FromRequest<S> for WriteRequest
where
    Api: FromRef<S>,
{
    type Rejection = ApiError;

    async fn from_request(request: Request<Body>, state: &S) -> Result<Self> {
        let api = Api::from_ref(state);
        // Authenticates first, so that no large body is read from an unknown client.
        let caller = AuthenticatedCaller::authenticate(&api, request.headers()).await?;
        let (
            Parts {
                method, uri, headers, ..
            },
            body,
        ) = request.into_parts();
        let body = body::read(&headers, body, &caller.principal).await?;
        let idempotency = if method == Method::POST {
            idempotency::of(&headers, &caller.principal, &uri, &body)?
        } else {
            None // PUT, PATCH and DELETE are idempotent or use If-Match
        };
        Ok(Self {
            api,
            caller,
            headers,
            body,
            idempotency,
        })
    }
}

impl WriteRequest {
    /// Answers 403 unless the caller has the permission in the state of this node. For requests that do expensive work before
    /// they propose their operation, or have none.
    pub fn authorize(&self, permission: Permission<'_>) -> Result<()> {
        self.caller.authorize(&self.api.node().view().state, permission)
    }

    /// Parses the required body.
    pub fn json<T: Serialize + DeserializeOwned>(&self) -> Result<T> {
        body::parse(&self.headers, &self.body)
    }

    /// See [`body::parse_except`].
    pub fn json_except<T: Serialize + DeserializeOwned>(&self, field: &str) -> Result<(T, &str)> {
        body::parse_except(&self.headers, &self.body, field)
    }

    /// Parses the optional body. Returns the default if it is empty.
    pub fn json_or_default<T: Serialize + DeserializeOwned + Default>(&self) -> Result<T> {
        body::parse_optional(&self.headers, &self.body)
    }

    /// Returns the revision in `If-Match`, or `None` if the header is missing or `*`.
    pub fn if_match(&self) -> Result<Option<Revision>> {
        revision_of(&self.headers)
    }

    /// Proposes an operation in the name of the caller. Returns its outcome, or the recorded outcome of an
    /// earlier request with the same idempotency key.
    pub async fn propose(&self, operation: Operation) -> Result<Committed> {
        let (rejection, revision) = match self.try_propose(operation).await? {
            Ok(done) => return Ok(done),
            Err(rejected) => rejected,
        };
        Err(ApiError::from(rejection).at(revision))
    }

    /// Proposes an operation that may take several turns, until it has finished.
    pub async fn propose_to_its_end(&self, operation: Operation) -> Result<Committed> {
        loop {
            let done = self.propose(operation.clone()).await?;
            if done.outcome != Outcome::Unfinished {
                return Ok(done);
            }
        }
    }

    /// Records a request in the log before it is executed, for operations that do not write an event
    /// themselves.
    pub async fn audit(&self, requested: AuditedRequest) -> Result<()> {
        audit(&self.api, &self.caller, requested).await
    }

    /// Proposes an operation, but returns a rejection separately, for handlers that react to it.
    pub async fn try_propose(
        &self,
        operation: Operation,
    ) -> Result<std::result::Result<Committed, (Rejection, Revision)>> {
        let request = Proposal {
            caller: Caller::Token(self.caller.token.clone()),
            idempotency: self.idempotency.clone(),
            operation,
        };
        Ok(Committed::from_proposal(self.api.propose(request).await?))
    }
}

/// See [`WriteRequest::audit`].
async fn audit(api: &Api, caller: &AuthenticatedCaller, requested: AuditedRequest) -> Result<()> {
    tracing::info!(by = %caller.principal, ?requested, "operator request");
    let proposal = Proposal {
        caller: Caller::Token(caller.token.clone()),
        idempotency: None,
        operation: Operation::AuditedRequest(requested),
    };
    match api.propose(proposal).await {
        Ok(proposed) => {
            let done = Committed::from_proposal(proposed)
                .map_err(|(rejection, revision)| ApiError::from(rejection).at(revision))?;
            debug_assert!(matches!(done.outcome, Outcome::Done));
            Ok(())
        }
        Err(error) => Err(error.into()),
    }
}

/// A committed write.
pub struct Committed {
    /// Revision of the write.
    pub revision: Revision,
    /// Outcome of the operation.
    pub outcome: Outcome,
    /// True if an earlier request with the same idempotency key wrote this.
    pub replayed: bool,
}

impl Committed {
    /// Answers 200 with a body that describes the state after this write.
    pub fn json<T: Serialize>(&self, body: &T) -> Response {
        response::json(StatusCode::OK, self.revision, body)
    }

    /// Converts the result of a proposal. A rejection contains the revision at which it was decided.
    pub fn from_proposal(proposed: Proposed) -> std::result::Result<Self, (Rejection, Revision)> {
        let revision = proposed.revision;
        match proposed.applied {
            Ok(Outcome::Replayed(outcome)) => Ok(Self {
                revision,
                outcome: *outcome,
                replayed: true,
            }),
            Ok(outcome) => Ok(Self {
                revision,
                outcome,
                replayed: false,
            }),
            Err(rejection) => Err((rejection, revision)),
        }
    }

    /// Returns the record in the outcome.
    pub fn record<R: Stored>(&self) -> Result<&Arc<R>> {
        self.outcome.record().ok_or_else(|| self.unexpected())
    }

    /// Returns 201 if the operation created its record, and 200 if it updated it.
    pub fn status(&self) -> StatusCode {
        if matches!(self.outcome, Outcome::Created(_)) {
            StatusCode::CREATED
        } else {
            StatusCode::OK
        }
    }

    /// Returns the error for an outcome that the operation cannot have.
    pub fn unexpected(&self) -> ApiError {
        tracing::error!(outcome = ?self.outcome, revision = self.revision.0, "unexpected outcome");
        ApiError::internal("the operation was committed, but its outcome has an unexpected type")
            .at(self.revision)
    }
}

/// Returns the revision in `If-Match`, or `None` if the header is missing or `*`.
pub fn revision_of(headers: &HeaderMap) -> Result<Option<Revision>> {
    let Some(value) = headers.get(header::IF_MATCH) else {
        return Ok(None);
    };
    let text = value.to_str().unwrap_or_default().trim();
    if text == "*" {
        return Ok(None);
    }
    let tag = text.strip_prefix("W/").unwrap_or(text);
    let tag = tag
        .strip_prefix('"')
        .and_then(|tag| tag.strip_suffix('"'))
        .unwrap_or(tag);
    tag.parse().map(Some).map_err(|_| {
        ApiError::field(
            "If-Match",
            "must be the ETag of an earlier answer, such as \"42\", or *",
        )
    })
}
