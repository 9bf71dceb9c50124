//! Commands for agents.

use std::fmt;

use arcstr::ArcStr;
use serde::{Deserialize, Serialize};

use regent_types::{AgentId, CommandId, Epoch, Revision, SessionName};

/// A command. Each agent has a queue in the order of `seq`; commands of one session run strictly one after another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    /// Unique id.
    pub id: CommandId,
    /// Position in the queue. Unique and increasing.
    pub seq: (Revision, u32),
    /// Agent that runs it.
    pub agent: AgentId,
    /// Session that it acts on.
    pub session: Option<SessionName>,
    /// Generation of the session.
    pub generation: u64,
    /// Requested action.
    pub action: Action,
    /// JSON text. Empty for session actions: their payload is derived from the session when the command is sent.
    pub payload: ArcStr,
    /// State, with the data that belongs to it.
    pub state: CommandState,
    /// Number of the current run, from 1. A retry after a failure is a new run.
    pub run: u32,
    /// Number of times that it was sent in this run.
    pub attempts: u32,
    /// Number of attempts in this run that were not acknowledged although the connection stayed open. Attempts whose
    /// connection closed do not count, so an unstable connection does not make commands fail.
    pub unanswered: u32,
    /// Number of automatic retries after retryable failures.
    pub automatic_runs: u32,
    /// Error of the last attempt or run, while another one follows.
    pub last_error: Option<ArcStr>,
    /// Time at which it expires unless it is acknowledged.
    pub expires_at: Option<u64>,
    /// Time of creation.
    pub created_at: u64,
    /// Time at which it was last sent in this run.
    pub sent_at: Option<u64>,
    /// Time at which it was acknowledged in this run.
    pub acknowledged_at: Option<u64>,
    /// Revision of the last change.
    pub changed: Revision,
}

// With the two counters of its `Arc`, a command fits into an allocation of 224 bytes. The next size is 256.
const _: () = assert!(size_of::<Command>() <= 208);

impl Command {
    /// Returns the time from which it may be sent, if it waits to be sent or resent.
    pub fn backoff(&self) -> Option<u64> {
        match &self.state {
            CommandState::Pending { not_before } => Some(*not_before),
            CommandState::Sent {
                epoch: Epoch(0),
                deadline,
                ..
            } => Some(*deadline),
            CommandState::Sent { .. }
            | CommandState::Acknowledged { .. }
            | CommandState::Completed { .. }
            | CommandState::Failed { .. }
            | CommandState::Cancelled { .. }
            | CommandState::Expired { .. } => None,
        }
    }
}

/// Action of a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// Start a session.
    StartSession,
    /// Stop a session and remove what remains of it.
    StopSession,
    /// Hibernate a session.
    HibernateSession,
    /// Wake a session.
    WakeSession,
    /// An action that only the agent knows. It may run more than once.
    Custom(String),
}

impl Action {
    /// Returns the action's name in agent frames and in the API.
    pub fn as_str(&self) -> &str {
        match self {
            Self::StartSession => "start_session",
            Self::StopSession => "stop_session",
            Self::HibernateSession => "hibernate_session",
            Self::WakeSession => "wake_session",
            Self::Custom(name) => name,
        }
    }
}

impl From<String> for Action {
    /// Returns the action of that name.
    fn from(name: String) -> Self {
        match &*name {
            "start_session" => Self::StartSession,
            "stop_session" => Self::StopSession,
            "hibernate_session" => Self::HibernateSession,
            "wake_session" => Self::WakeSession,
            _ => Self::Custom(name),
        }
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// State of a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommandState {
    /// Queued.
    Pending {
        /// Earliest time at which it may be sent.
        not_before: u64,
    },
    /// Sent over a connection.
    Sent {
        /// Epoch of the connection. `Epoch(0)` means that the command was not acknowledged in time and will be sent
        /// again: its state does not go back to pending within a run.
        epoch: Epoch,
        /// Time at which it was sent.
        at: u64,
        /// Time at which the acknowledgement is overdue; with `Epoch(0)`, earliest time at which it may be sent again.
        deadline: u64,
    },
    /// Acknowledged by the agent; in progress.
    Acknowledged {
        /// Epoch of the connection over which it was last sent.
        epoch: Epoch,
        /// Time of the acknowledgement.
        at: u64,
        /// Time at which the result is overdue. Ignored while the agent is offline.
        deadline: u64,
    },
    /// Succeeded. Final.
    Completed {
        /// Result of the agent, as JSON text.
        result: String,
        /// Time of the end.
        at: u64,
    },
    /// Failed. Final unless an operator retries it.
    Failed {
        /// Error of the last run.
        error: String,
        /// Time of the end.
        at: u64,
    },
    /// Cancelled. Final unless an operator retries it.
    Cancelled {
        /// Explanation for users.
        reason: String,
        /// Time of the end.
        at: u64,
    },
    /// Not acknowledged before its expiry. Final unless an operator retries it.
    Expired {
        /// Time of the end.
        at: u64,
    },
}

impl CommandState {
    /// Returns true if the command has ended.
    pub fn is_final(&self) -> bool {
        self.ended_at().is_some()
    }

    /// Returns the time at which the command ended.
    pub fn ended_at(&self) -> Option<u64> {
        match self {
            Self::Pending { .. } | Self::Sent { .. } | Self::Acknowledged { .. } => None,
            Self::Completed { at, .. }
            | Self::Failed { at, .. }
            | Self::Cancelled { at, .. }
            | Self::Expired { at } => Some(*at),
        }
    }

    /// Returns the name of the state, such as `acknowledged`.
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::Pending { .. } => "pending",
            Self::Sent { .. } => "sent",
            Self::Acknowledged { .. } => "acknowledged",
            Self::Completed { .. } => "completed",
            Self::Failed { .. } => "failed",
            Self::Cancelled { .. } => "cancelled",
            Self::Expired { .. } => "expired",
        }
    }
}
