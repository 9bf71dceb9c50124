//! Error responses: `application/problem+json` documents (RFC 9457) with a stable `code`.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::lenient::{self, Fallback};
use crate::next_action::NextAction;

/// Stable error code. Programs should decide by this code; `title` and `detail` are for people and may change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum Code {
    /// 400: the request is invalid; `fields` lists the invalid fields.
    InvalidRequest,
    /// 401: the token is missing, unknown, expired or revoked.
    Unauthenticated,
    /// 403: the caller lacks the permission.
    Forbidden,
    /// 403: the request lacks the key of the connection that leads the agent.
    NotLeading,
    /// 403: the request would exceed the quota of the user.
    QuotaExceeded,
    /// 404: the API has no such path.
    RouteNotFound,
    /// 404: the session does not exist.
    SessionNotFound,
    /// 404: the home does not exist.
    HomeNotFound,
    /// 404: the home has no snapshot of this name.
    SnapshotNotFound,
    /// 404: the agent does not exist.
    AgentNotFound,
    /// 404: the command does not exist.
    CommandNotFound,
    /// 404: the lease is free.
    LeaseNotFound,
    /// 404: the lease prefix is not reserved.
    LeasePrefixNotFound,
    /// 404: the secret does not exist.
    SecretNotFound,
    /// 404: the rollout does not exist.
    RolloutNotFound,
    /// 404: the template does not exist.
    TemplateNotFound,
    /// 404: the user does not exist.
    UserNotFound,
    /// 404: the identity provider does not exist.
    ProviderNotFound,
    /// 404: the API token does not exist.
    TokenNotFound,
    /// 404: the cluster has no such member.
    MemberNotFound,
    /// 404: no node waits for the stream, because its client has gone or the id is wrong.
    StreamNotFound,
    /// 404: the agent has no log of the session, for example because it was deleted after a day.
    LogNotFound,
    /// 404: the session has no such file or directory.
    FileNotFound,
    /// 405: the path does not support this method.
    MethodNotAllowed,
    /// 409: the current state of the record does not allow the request.
    WrongState,
    /// 409: a record with this name already exists.
    AlreadyExists,
    /// 409: another session has this name.
    SessionExists,
    /// 409: a session uses the home; the response contains its name in `session`.
    HomeInUse,
    /// 409: the lease is already held; the response contains its `holder` and `token`.
    LeaseHeld,
    /// 409: the fencing token is no longer valid: the lease expired, was released or was taken away.
    LeaseLost,
    /// 410: the requested events are no longer available, or belong to another cluster.
    Gone,
    /// 412: the record has changed since the version in `If-Match`.
    Changed,
    /// 413: the request body is too large.
    TooLarge,
    /// 415: the request body is not `application/json`.
    UnsupportedMediaType,
    /// 422: the `Idempotency-Key` was already used with another request.
    IdempotencyKeyReused,
    /// 429: a queue is full or a limit is reached; retry after `Retry-After`. If the cause is overload, the member
    /// `retryAfterMs` has that time too, and clients repeat the request by themselves.
    Busy,
    /// 500: an internal error. The outcome of a write is unknown.
    Internal,
    /// 502: nothing in the session accepts connections on the port.
    PortUnreachable,
    /// 502: the identity provider does not answer, or its answer is invalid.
    ProviderUnreachable,
    /// 503: the node knows no leader. Nothing was changed.
    NoLeader,
    /// 503: the node cannot reach a quorum. Nothing was changed.
    NoQuorum,
    /// 503: no agent can run the session at the moment. Nothing was changed.
    NoAgentsAvailable,
    /// 503: the agent of the session is not connected, or does not answer. Retry after `Retry-After`.
    AgentUnreachable,
    /// 503: the session is hibernated, and a request that its page sends by itself does not wake it.
    SessionAsleep,
    /// 503: this node is starting, stopping or out of sync; ask another node. Nothing was changed.
    NotServing,
    /// 503: the cluster was restored recently and grants no leases yet, because holders may still act under leases of
    /// the former cluster. Retry after `Retry-After`.
    LeasesFrozen,
    /// 504: the outcome is unknown: the request may have been applied. Retry with the same `Idempotency-Key`.
    OutcomeUnknown,
    /// A code of a newer version: decide by [`Problem::status`]. Servers never send this value.
    #[serde(skip_deserializing)]
    Unknown,
}

impl Fallback for Code {
    const UNKNOWN: Self = Self::Unknown;
}

impl Code {
    /// Returns the HTTP status of the code.
    pub fn status(self) -> u16 {
        match self {
            Self::InvalidRequest => 400,
            Self::Unauthenticated => 401,
            Self::Forbidden | Self::NotLeading | Self::QuotaExceeded => 403,
            Self::RouteNotFound
            | Self::SessionNotFound
            | Self::HomeNotFound
            | Self::SnapshotNotFound
            | Self::AgentNotFound
            | Self::CommandNotFound
            | Self::LeaseNotFound
            | Self::LeasePrefixNotFound
            | Self::SecretNotFound
            | Self::RolloutNotFound
            | Self::TemplateNotFound
            | Self::UserNotFound
            | Self::ProviderNotFound
            | Self::TokenNotFound
            | Self::MemberNotFound
            | Self::StreamNotFound
            | Self::LogNotFound
            | Self::FileNotFound => 404,
            Self::MethodNotAllowed => 405,
            Self::WrongState
            | Self::AlreadyExists
            | Self::SessionExists
            | Self::HomeInUse
            | Self::LeaseHeld
            | Self::LeaseLost => 409,
            Self::Gone => 410,
            Self::Changed => 412,
            Self::TooLarge => 413,
            Self::UnsupportedMediaType => 415,
            Self::IdempotencyKeyReused => 422,
            Self::Busy => 429,
            Self::Internal | Self::Unknown => 500,
            Self::PortUnreachable | Self::ProviderUnreachable => 502,
            Self::NoLeader
            | Self::NoQuorum
            | Self::NoAgentsAvailable
            | Self::AgentUnreachable
            | Self::SessionAsleep
            | Self::NotServing
            | Self::LeasesFrozen => 503,
            Self::OutcomeUnknown => 504,
        }
    }

    /// Returns a short title.
    pub fn title(self) -> &'static str {
        match self {
            Self::InvalidRequest => "Invalid request",
            Self::Unauthenticated => "Not authenticated",
            Self::Forbidden => "Forbidden",
            Self::NotLeading => "Not leading",
            Self::QuotaExceeded => "Quota exceeded",
            Self::RouteNotFound => "No such route",
            Self::SessionNotFound => "No such session",
            Self::SnapshotNotFound => "Snapshot not found",
            Self::HomeNotFound => "No such home",
            Self::AgentNotFound => "No such agent",
            Self::CommandNotFound => "No such command",
            Self::LeaseNotFound => "No such lease",
            Self::LeasePrefixNotFound => "No such lease prefix",
            Self::SecretNotFound => "No such secret",
            Self::RolloutNotFound => "No such rollout",
            Self::TemplateNotFound => "No such template",
            Self::UserNotFound => "No such user",
            Self::ProviderNotFound => "No such identity provider",
            Self::TokenNotFound => "No such token",
            Self::MemberNotFound => "No such member",
            Self::StreamNotFound => "No such stream",
            Self::LogNotFound => "No log",
            Self::FileNotFound => "No such file",
            Self::MethodNotAllowed => "Method not allowed",
            Self::WrongState => "Not possible now",
            Self::AlreadyExists => "Already exists",
            Self::SessionExists => "Session exists",
            Self::HomeInUse => "Home in use",
            Self::LeaseHeld => "Lease held",
            Self::LeaseLost => "Lease lost",
            Self::Gone => "Gone",
            Self::Changed => "Record changed",
            Self::TooLarge => "Too large",
            Self::UnsupportedMediaType => "Unsupported media type",
            Self::IdempotencyKeyReused => "Idempotency key reused",
            Self::Busy => "Busy",
            Self::Internal => "Internal error",
            Self::PortUnreachable => "Port unreachable",
            Self::ProviderUnreachable => "Identity provider unreachable",
            Self::NoLeader => "No leader",
            Self::NoQuorum => "No quorum",
            Self::NoAgentsAvailable => "No agents available",
            Self::AgentUnreachable => "Agent unreachable",
            Self::SessionAsleep => "Session asleep",
            Self::NotServing => "Not serving",
            Self::LeasesFrozen => "Leases frozen",
            Self::OutcomeUnknown => "Outcome unknown",
            Self::Unknown => "Unknown error",
        }
    }

    /// Returns the JSON value of the code, such as `lease_held`.
    pub fn as_str(self) -> String {
        match serde_json::to_value(self) {
            Ok(serde_json::Value::String(text)) => text,
            _ => unreachable!("a unit variant serializes as a string"),
        }
    }
}

/// An invalid field of a request body or query.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct FieldError {
    /// Path of the field, such as `resources.cpu`.
    pub field: String,
    /// Description of the error and of valid values.
    pub message: String,
}

/// An error response: a problem document as defined by RFC 9457.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct Problem {
    /// URN of the error code: `urn:regent:problem:CODE`.
    #[serde(rename = "type")]
    pub kind: String,
    /// Short title of the error code.
    pub title: String,
    /// HTTP status.
    pub status: u16,
    /// Description of the error and how to resolve it.
    pub detail: String,
    /// Stable error code.
    #[serde(deserialize_with = "lenient::or_unknown")]
    pub code: Code,
    /// Id of the request, as in `X-Request-Id`. It also appears in the logs of the node.
    #[serde(default)]
    pub request_id: String,
    /// Invalid fields of the request; absent if the error does not concern fields.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fields: Vec<FieldError>,
    /// Additional members that depend on the code, for example `holder` and `token` for `lease_held`.
    #[serde(flatten)]
    pub extra: serde_json::Map<String, serde_json::Value>,
}

impl Problem {
    /// Returns the next action for the session that the request has not reached.
    pub fn next_action(&self) -> Option<NextAction> {
        NextAction::deserialize(self.extra.get(NextAction::KEY)?).ok()
    }

    /// Member of a `busy` error of an overloaded cluster: the milliseconds after which the request should be sent again.
    pub const RETRY_AFTER_MS: &str = "retryAfterMs";

    /// Returns the time after which to repeat a request that an overloaded cluster has refused. `None` for all other errors.
    pub fn retry_after(&self) -> Option<Duration> {
        self.extra
            .get(Self::RETRY_AFTER_MS)?
            .as_u64()
            .map(Duration::from_millis)
    }

    /// Creates a problem document with the title and status of the code.
    pub fn new(code: Code, detail: impl Into<String>) -> Self {
        Self {
            kind: format!("urn:regent:problem:{}", code.as_str()),
            title: code.title().to_owned(),
            status: code.status(),
            detail: detail.into(),
            code,
            request_id: String::new(),
            fields: Vec::new(),
            extra: serde_json::Map::new(),
        }
    }

    /// Adds an invalid field.
    #[must_use]
    pub fn field(mut self, field: impl Into<String>, message: impl Into<String>) -> Self {
        self.fields.push(FieldError {
            field: field.into(),
            message: message.into(),
        });
        self
    }

    /// Adds an additional member.
    #[must_use]
    pub fn with(mut self, name: &str, value: impl Into<serde_json::Value>) -> Self {
        self.extra.insert(name.to_owned(), value.into());
        self
    }
}

/// Truncates a text to `max` bytes and marks the truncation with `[...]`. Use it for errors that quote their input,
/// which can have any length.
pub fn cut(text: &mut String, max: usize) {
    const MARK: &str = " [...]";
    if text.len() > max {
        text.truncate(text.floor_char_boundary(max.saturating_sub(MARK.len())));
        text.push_str(MARK);
    }
}

/// Returns the text in quotes for an error message, truncated to 80 characters.
pub fn quoted(text: &str) -> String {
    match text.char_indices().nth(80) {
        None => format!("{text:?}"),
        Some((end, _)) => format!("{:?} [...]", &text[..end]),
    }
}

impl std::fmt::Display for Problem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // The URN also contains codes that this version does not know.
        let code = self.kind.rsplit(':').next().unwrap_or_default();
        write!(f, "{} ({code}): {}", self.title, self.detail)?;
        // The detail of a single invalid field already contains its message.
        if self.fields.len() > 1 {
            for field in &self.fields {
                write!(f, "\n  {}: {}", field.field, field.message)?;
            }
        }
        Ok(())
    }
}
