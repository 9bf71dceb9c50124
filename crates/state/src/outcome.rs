//! Results of operations. The leader sends them to the node of the request, and they are stored for idempotency keys.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use regent_types::level::Since;
use regent_types::{AgentId, CommandId, Epoch, FencingToken, HomeName, Revision, SessionName};

use crate::record::{Candidate, Session};
use crate::store::codec::{self, CodecError};
use crate::store::tables::{AnyRecord, RecordKind, Stored};

/// Result of an operation.
pub type Applied = Result<Outcome, Rejection>;

/// Result of a successful operation. It contains records as they are after the operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names and types say everything")]
pub enum Outcome {
    /// Succeeded; there is no record to return.
    Done,
    Record(AnyRecord),
    /// The record did not exist before. Only for operations that create or update.
    Created(AnyRecord),
    SessionAction {
        session: Arc<Session>,
        /// The command that executes the action. `None` if the agent has nothing to do.
        command: Option<CommandId>,
    },
    /// A connection of an agent was accepted.
    Connected {
        epoch: Epoch,
        /// Token of the lease `agent/{id}` if the connection leads.
        token: Option<FencingToken>,
    },
    /// Number of sessions placed, leases ended or records deleted.
    Count(u64),
    /// Nothing changed, because the operation was based on an outdated record.
    Stale,
    /// Outcome of an earlier request with the same idempotency key.
    Replayed(Box<Outcome>),
    /// The lease is held. The candidate waits in its queue.
    Queued(Arc<Candidate>),
    /// A part of the work is done. The caller repeats the operation for the rest, so that other writes get their turn.
    #[serde(serialize_with = "Since::<3>::unit_variant")]
    Unfinished,
}

impl Outcome {
    /// Returns the outcome of an operation that creates or updates a record.
    pub(crate) fn upserted<R: Stored>(record: Arc<R>, is_new: bool) -> Self {
        if is_new {
            Self::Created(record.into_any())
        } else {
            record.into()
        }
    }

    /// Returns the session in the outcome, if its manifest has variables of its creator.
    pub(crate) fn session_with_variables(&mut self) -> Option<&mut Session> {
        let (Self::SessionAction { session, .. } | Self::Record(AnyRecord::Session(session))) = self else {
            return None;
        };
        session.has_own_variables().then(|| Arc::make_mut(session))
    }

    /// Returns the record, if the outcome is one of this type.
    pub fn record<R: Stored>(&self) -> Option<&Arc<R>> {
        let (Self::Record(record) | Self::Created(record)) = self else {
            return None;
        };
        R::from_any(record)
    }
}

impl<R: Stored> From<Arc<R>> for Outcome {
    fn from(record: Arc<R>) -> Self {
        Self::Record(record.into_any())
    }
}

/// Reason why an operation was rejected. A rejected operation changes nothing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[allow(missing_docs, reason = "the names and messages say everything")]
pub enum Rejection {
    #[error("the token is unknown, expired or revoked")]
    Unauthenticated,
    #[error("{0}")]
    Forbidden(String),
    #[error("{noun:?} {name:?} does not exist")]
    NotFound { noun: RecordKind, name: String },
    #[error("{noun:?} {name:?} already exists")]
    AlreadyExists { noun: RecordKind, name: String },
    /// The state of the record does not allow the operation.
    #[error("{0}")]
    WrongState(String),
    /// The record has changed since the revision that the caller saw.
    #[error("the record has changed: its revision is {current}, not {expected}")]
    Changed { expected: u64, current: u64 },
    #[error("{field}: {message}")]
    Invalid {
        /// Name of the field in the request's body.
        field: String,
        message: String,
    },
    #[error("{0}")]
    QuotaExceeded(String),
    /// No agent can run the session. Lists the reason for each agent.
    #[error("no agent can run the session now")]
    NoAgents(Vec<(AgentId, String)>),
    #[error("the lease is held by {holder:?} under token {token}")]
    LeaseHeld { holder: String, token: FencingToken },
    #[error("the lease is not held under this token")]
    LeaseLost,
    #[error("the idempotency key was used before with another body")]
    IdempotencyKeyReused,
    /// The agent's connection was superseded by a newer one, or does not lead.
    #[error("the connection was superseded")]
    Superseded,
    /// A leader proposed the operation, and another one appended it.
    #[error("proposed under another leadership")]
    WrongLeadership,
    /// The cluster is not initialized yet, or already.
    #[error("{0}")]
    Identity(String),
    /// The generated session name is taken. The caller should generate another one.
    #[error("session {0} already exists")]
    NameTaken(SessionName),
    /// A queue or table is full. The caller may retry later.
    #[error("{0}")]
    Busy(String),
    /// The cluster was restored, and holders of leases of the old cluster may still act.
    #[error(
        "this cluster was restored, and clients of the old cluster may still hold leases; \
         try again in {} s",
        for_ms.div_ceil(1_000)
    )]
    LeasesFrozen {
        /// Cluster time from which leases are granted, in milliseconds.
        until: u64,
        /// Remaining time in milliseconds.
        for_ms: u64,
    },
    #[error("session {session} uses home {home}")]
    HomeInUse {
        home: HomeName,
        session: SessionName,
        /// The session is ending or has ended, but its program may still run.
        is_ending: bool,
    },
    /// The name belongs to a session that the new one cannot replace. Contains the reason and the remedy.
    #[error("{0}")]
    SessionExists(String),
}

impl Rejection {
    pub(crate) fn invalid(field: &str, message: impl Into<String>) -> Self {
        Self::Invalid {
            field: field.to_owned(),
            message: message.into(),
        }
    }
}

/// Rejects a request if the record has changed since the revision that the caller saw.
pub(crate) fn check_revision(current: Revision, expected: Option<Revision>) -> Result<(), Rejection> {
    match expected.filter(|expected| *expected != current) {
        Some(expected) => Err(Rejection::Changed {
            expected: expected.0,
            current: current.0,
        }),
        None => Ok(()),
    }
}

/// Rejects a request if a record has changed after the revision of the state that the caller has read.
pub(crate) fn check_unchanged(changed: Revision, since: Option<Revision>) -> Result<(), Rejection> {
    check_revision(changed, since.filter(|since| changed > *since))
}

/// Rejects a new record if its table is full. For tables in which only deleting records helps.
pub(crate) fn check_limit(count: usize, max: usize, what: &str) -> Result<(), Rejection> {
    if count < max {
        return Ok(());
    }
    Err(Rejection::QuotaExceeded(format!(
        "the cluster has {count} {what}, which is the maximum; delete some first"
    )))
}

/// Encodes a result, so that the leader can return it to the node that proposed the operation.
pub fn encode_applied(level: u32, applied: &Applied) -> Result<Vec<u8>, CodecError> {
    codec::encode(level, applied)
}

/// Decodes a result.
pub fn decode_applied(bytes: &[u8]) -> Result<Applied, CodecError> {
    codec::decode(bytes)
}
