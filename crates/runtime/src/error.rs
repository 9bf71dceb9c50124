//! Errors of all runtimes.

use regent_types::stream::PortTarget;
use regent_types::{HomeId, SessionName, StartId};

use crate::fence::FenceError;

/// Reason why an action failed.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the names of most fields say everything")]
pub enum RuntimeError {
    /// The session does not exist.
    #[error("session {session} does not exist on this agent")]
    NotFound { session: SessionName },
    /// A newer start exists, so the request is outdated.
    #[error("session {session} is at start {have}, newer than {requested}")]
    StaleStart {
        session: SessionName,
        /// Existing start.
        have: StartId,
        /// Requested start.
        requested: StartId,
    },
    /// Only an older start exists, so the requested one cannot be hibernated or woken.
    #[error("session {session} is at start {have}, older than {requested}")]
    StartNotFound {
        session: SessionName,
        /// Existing start.
        have: StartId,
        /// Requested start.
        requested: StartId,
    },
    /// The start needs a home that this agent does not have.
    #[error(
        "the home of session {session} (id {home}) is not on this agent; put its files back, or restart the session with an \
         empty home"
    )]
    HomeNotFound { session: SessionName, home: HomeId },
    /// The log was restored from a backup that is older than the last assignment of the home.
    #[error(
        "home {home} was assigned after the backup from which the cluster was restored, so it may have the files of another user \
         or of a restricted template; an operator must find its last owner in the audit log, and run `regent home assign` again"
    )]
    StaleAssignment { home: HomeId },
    /// The fence rejected the token or is unusable.
    #[error(transparent)]
    Fence(#[from] FenceError),
    /// The session's state does not allow the action, for example waking an exited session.
    #[error("cannot {action} session {session}: it {state}")]
    WrongState {
        session: SessionName,
        /// Requested action, as a verb.
        action: &'static str,
        /// Description of the state, which completes "it".
        state: String,
    },
    /// No program of the session accepts connections on the port.
    #[error("cannot connect to {target} of session {session}: {reason}")]
    PortUnreachable {
        session: SessionName,
        target: PortTarget,
        reason: String,
    },
    /// The session can never start: its program or image does not exist or is not usable, or its settings are
    /// invalid.
    #[error("cannot start session {session}: {reason}")]
    InvalidSpec { session: SessionName, reason: String },
    /// The start failed and was rolled back. A retry may succeed.
    #[error("failed to start session {session}: {reason}")]
    StartFailed { session: SessionName, reason: String },
    /// The start or wake goes on in the backend. Repeat the call to wait for it, or stop the session.
    #[error("waiting for {condition}")]
    Waiting { condition: String },
    /// Parts of the session still exist after a stop.
    #[error("failed to stop session {session}: {left}")]
    StopIncomplete {
        session: SessionName,
        /// Description of the remaining parts or of the error.
        left: String,
    },
    /// A file operation or a system call failed.
    #[error("{what}")]
    Io {
        /// Description of the failed operation.
        what: String,
        #[source]
        source: std::io::Error,
    },
    /// The engine rejected a request or is unreachable.
    #[error("{what}")]
    Engine {
        /// Description of the failed operation.
        what: String,
        /// True if a retry may succeed.
        retryable: bool,
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

impl RuntimeError {
    /// Returns an error unless the existing start of a session is the requested one.
    pub fn check_start(session: &SessionName, have: StartId, requested: StartId) -> Result<(), Self> {
        let session = session.clone();
        match have.cmp(&requested) {
            std::cmp::Ordering::Equal => Ok(()),
            std::cmp::Ordering::Greater => Err(Self::StaleStart {
                session,
                have,
                requested,
            }),
            std::cmp::Ordering::Less => Err(Self::StartNotFound {
                session,
                have,
                requested,
            }),
        }
    }

    /// Returns whether a retry may succeed without any other change.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::NotFound { .. }
            | Self::StaleStart { .. }
            | Self::StartNotFound { .. }
            | Self::HomeNotFound { .. }
            | Self::StaleAssignment { .. }
            | Self::WrongState { .. }
            | Self::InvalidSpec { .. } => false,
            Self::Fence(error) => error.is_retryable(),
            Self::PortUnreachable { .. }
            | Self::StartFailed { .. }
            | Self::Waiting { .. }
            | Self::StopIncomplete { .. }
            | Self::Io { .. } => true,
            Self::Engine { retryable, .. } => *retryable,
        }
    }
}
