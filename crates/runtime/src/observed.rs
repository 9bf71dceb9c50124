//! State of sessions as a runtime reports it: in lists, in the results of actions, and in events.

use std::collections::BTreeMap;

use futures::stream::BoxStream;
use regent_types::frame::Exit;
use regent_types::{FencingToken, SessionName, StartId};
use serde::{Deserialize, Serialize};
use tokio::sync::broadcast;

use crate::error::RuntimeError;
use crate::spec::StartNotes;

/// State of a session as the backend reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", content = "exit", rename_all = "lowercase")]
pub enum ObservedState {
    /// The backend runs the program as soon as it can. See [`Scheduling::waits_for`].
    Starting,
    /// The program is running.
    Running,
    /// The session is paused, or stopped until a wake.
    Hibernated,
    /// The program exited. Its folder or container exists until the session is stopped.
    Exited(Exit),
}

impl ObservedState {
    /// Returns an error unless the session is running. `action` completes the sentence "cannot ... session".
    pub fn require_running(self, session: &SessionName, action: &'static str) -> Result<(), RuntimeError> {
        let state = match self {
            Self::Running => return Ok(()),
            Self::Starting => "does not run yet".to_owned(),
            Self::Hibernated => "is hibernated".to_owned(),
            Self::Exited(exit) => exit.to_string(),
        };
        let session = session.clone();
        Err(RuntimeError::WrongState {
            session,
            action,
            state,
        })
    }
}

/// A session that exists in the backend.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Observed {
    /// Name of the session.
    pub session: SessionName,
    /// Id of its start.
    pub start_id: StartId,
    /// Parts of its start that the agent needs later.
    pub notes: StartNotes,
    /// Fencing token of the session's start.
    pub token: FencingToken,
    /// Current state.
    #[serde(flatten)]
    pub state: ObservedState,
    /// Process id of the program, if the backend has one.
    pub pid: Option<u32>,
    /// Port that the session serves.
    pub port: Option<u16>,
    /// URL of the session.
    pub url: Option<String>,
    /// Start time in milliseconds since the Unix epoch, for display only.
    pub started_at_ms: Option<u64>,
    /// Details for users, such as applied limits (`cpuLimit`, `memoryLimit`) and the log
    /// file (`log`).
    pub metadata: BTreeMap<String, String>,
    /// Empty unless the backend has a scheduler of its own.
    #[serde(skip)]
    pub scheduling: Scheduling,
}

/// State of a session in a backend with its own scheduler, such as Kubernetes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Scheduling {
    /// Reason for [`ObservedState::Starting`]. It completes "waiting for".
    pub waits_for: Option<String>,
}

/// Event that no command has caused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RuntimeEvent {
    /// A session's program exited or was killed outside of Regent. Not sent for a stop, halt or hibernation.
    Exited {
        /// Name of the session.
        session: SessionName,
        /// Start that exited.
        start_id: StartId,
        /// Fencing token of the session's start.
        token: FencingToken,
        /// Exit status.
        exit: Exit,
        /// Cause of an end that the program has not chosen, for users.
        details: Option<String>,
    },
    /// A running session changed, for example its URL, or became unreachable.
    Changed {
        /// Current state of the session.
        observed: Box<Observed>,
        /// Reason for users.
        reason: String,
    },
    /// The memory limit has killed a process of a session, which may go on without it.
    OutOfMemory {
        /// Name of the session.
        session: SessionName,
        /// Its start.
        start_id: StartId,
    },
    /// The [`Scheduling`] of a started session may have changed.
    Rescheduled(Box<Observed>),
    /// Progress of a start that takes long.
    Progress {
        /// Name of the session.
        session: SessionName,
        /// Current step, for users.
        message: String,
        /// Completed part in percent, if known.
        percent: Option<u32>,
    },
    /// A start waits, because a limit of the backend leaves no room for its home.
    HomesAtLimit,
    /// Events were dropped because the receiver was too slow. Call [`Runtime::list`](crate::Runtime::list) for the current state.
    Lagged,
    /// The engine restarted, and sessions may have ended with it. They count as missing, not as exited: the
    /// agent reports all sessions again, and the control plane restarts the missing ones.
    Restarted {
        /// Reason for the log.
        reason: String,
    },
}

/// Returns the events of a channel for [`Runtime::watch`](crate::Runtime::watch). A receiver that falls behind gets [`RuntimeEvent::Lagged`].
pub fn subscribe(events: &broadcast::Sender<RuntimeEvent>) -> BoxStream<'static, RuntimeEvent> {
    Box::pin(futures::stream::unfold(
        events.subscribe(),
        |mut events| async move {
            match events.recv().await {
                Ok(event) => Some((event, events)),
                Err(broadcast::error::RecvError::Lagged(_)) => Some((RuntimeEvent::Lagged, events)),
                Err(broadcast::error::RecvError::Closed) => None,
            }
        },
    ))
}
