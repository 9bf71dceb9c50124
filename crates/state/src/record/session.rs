//! Sessions and their states.
//!
//! Data that exists only in some states is part of those states, so that a session cannot have, for example, a stop
//! command while it runs.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use arcstr::ArcStr;
use serde::{Deserialize, Serialize};

use regent_types::session::SessionState as StateKind;
use regent_types::{AgentId, CommandId, Revision, SessionName, TemplateName, UserId, UserName};

use super::{Action, Labels, Tags, Usage};
use crate::limits::cut;

/// A session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    /// Unique name.
    pub name: SessionName,
    /// Name of its owner.
    pub user: UserName,
    /// Id of its owner. A later user of the same name has another id and no rights to the session.
    pub user_id: UserId,
    /// Name of the template that it was created from.
    pub template: TemplateName,
    /// Manifest of the template at that time, as JSON text. Shared with the template to save memory.
    pub manifest: ArcStr,
    /// State, with the data that belongs to it.
    pub state: SessionState,
    /// Explanation of the state for users. Use [`Session::message`] to show it.
    pub reason: ArcStr,
    /// Why the session makes no progress, or what went wrong in the background.
    pub note: Option<Box<Note>>,
    /// True if `reason` says that the agent had lost the session, so that it was started again. Users still see that
    /// reason when the session runs.
    pub restarted: bool,
    /// Agent on which it is placed, also after its end. `None` while it waits for capacity.
    pub agent: Option<AgentId>,
    /// Number of its starts. Reports of earlier starts are stale.
    pub generation: u64,
    /// Reserved CPU in thousandths of a core.
    pub cpu: u64,
    /// Reserved memory in bytes.
    pub memory: u64,
    /// Keep the home directory when the session ends.
    pub persistent_home: bool,
    /// Hibernate after this many milliseconds without activity.
    pub idle_timeout: Option<u64>,
    /// Stop this many milliseconds after creation.
    pub max_duration: Option<u64>,
    /// User-defined tags.
    pub tags: Tags,
    /// Constraints on the agent. Sessions with equal constraints share them in memory.
    pub placement: Arc<Placement>,
    /// Address reported by the agent. `None` once the session has ended.
    pub url: Option<ArcStr>,
    /// JSON text reported by the agent.
    pub metadata: ArcStr,
    /// Time of creation.
    pub created_at: u64,
    /// Time of the last change.
    pub updated_at: u64,
    /// Revision of the last change.
    pub changed: Revision,
}

// With the two counters of its `Arc`, a session fits into an allocation of 256 bytes. The next size is 320.
const _: () = assert!(size_of::<Session>() <= 240);

impl Session {
    /// Returns the reason with its note, as shown to users.
    pub fn message(&self) -> Cow<'_, str> {
        match &self.note {
            None => Cow::Borrowed(&self.reason),
            Some(note) if self.reason.is_empty() => Cow::Owned(cut(note.to_string())),
            Some(note) => Cow::Owned(cut(format!("{}; {note}", self.reason))),
        }
    }

    /// Returns the resources that count against its owner's quota and its agent's capacity.
    pub fn taken(&self) -> Usage {
        if self.state.is_final() {
            Usage::default()
        } else {
            Usage {
                sessions: 1,
                cpu: self.cpu,
                memory: self.memory,
            }
        }
    }
}

/// Constraints on the agent of a session.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct Placement {
    /// Required platform.
    pub platform: Option<String>,
    /// Required region.
    pub region: Option<String>,
    /// Required labels.
    pub labels: Labels,
}

/// State of a session.
///
/// The `deadline` of a transitional state is `None` while the agent is offline, because the agent cannot act then, and
/// while the session waits for capacity.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionState {
    /// Waiting for capacity, or for the start command to be sent.
    Pending {
        /// Time at which the state is overdue.
        deadline: Option<u64>,
    },
    /// Start command sent.
    Starting {
        /// Time at which the state is overdue.
        deadline: Option<u64>,
    },
    /// Running.
    Running {
        /// Time at which it last started or woke.
        since: u64,
    },
    /// Waiting for its agent to hibernate it.
    Hibernating {
        /// Time at which the state is overdue.
        deadline: Option<u64>,
        /// Restored if hibernation fails.
        running_since: u64,
    },
    /// Hibernated: it keeps its resources and its home.
    Hibernated {
        /// True if the agent no longer has the session, so that waking it must start it again.
        needs_restart: bool,
    },
    /// Waiting for its agent to wake it, or to start it again.
    Waking {
        /// Time at which the state is overdue.
        deadline: Option<u64>,
        /// Restored if waking fails.
        needs_restart: bool,
    },
    /// Waiting for its agent to stop it.
    Terminating {
        /// Time at which the state is overdue.
        deadline: Option<u64>,
        /// The stop command.
        command: CommandId,
        /// State to return to if the stop command is cancelled before it is sent. `None` if the stop cannot be
        /// cancelled.
        previous: Option<PreviousState>,
    },
    /// Stopped, or exited successfully. Final.
    Terminated {
        /// Time of the end.
        at: u64,
        /// The stop command. `None` if the session exited without one.
        command: Option<CommandId>,
    },
    /// Failed to start, or exited with an error. Final.
    Failed {
        /// Time of the end.
        at: u64,
    },
    /// Lost with its agent, which was removed. Final.
    Lost {
        /// Time of the removal.
        at: u64,
        /// The stop command, if the session was being stopped.
        command: Option<CommandId>,
    },
}

/// State of a session before it was stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum PreviousState {
    /// See [`SessionState::Running`].
    Running {
        /// Time at which it last started or woke.
        since: u64,
    },
    /// See [`SessionState::Hibernated`].
    Hibernated {
        /// True if waking must start the session again.
        needs_restart: bool,
    },
}

impl From<PreviousState> for SessionState {
    fn from(previous: PreviousState) -> Self {
        match previous {
            PreviousState::Running { since } => Self::Running { since },
            PreviousState::Hibernated { needs_restart } => Self::Hibernated { needs_restart },
        }
    }
}

impl SessionState {
    /// Returns the state without its data, as the API shows it.
    pub fn kind(&self) -> StateKind {
        match self {
            Self::Pending { .. } => StateKind::Pending,
            Self::Starting { .. } => StateKind::Starting,
            Self::Running { .. } => StateKind::Running,
            Self::Hibernating { .. } => StateKind::Hibernating,
            Self::Hibernated { .. } => StateKind::Hibernated,
            Self::Waking { .. } => StateKind::Waking,
            Self::Terminating { .. } => StateKind::Terminating,
            Self::Terminated { .. } => StateKind::Terminated,
            Self::Failed { .. } => StateKind::Failed,
            Self::Lost { .. } => StateKind::Lost,
        }
    }

    /// Returns the name of the state, such as `running`.
    pub fn as_str(&self) -> &'static str {
        self.kind().as_str()
    }

    /// Returns true if the session has ended.
    pub fn is_final(&self) -> bool {
        self.ended_at().is_some()
    }

    /// Returns true if the session has ended or is being stopped.
    pub fn is_ending(&self) -> bool {
        self.is_final() || matches!(self, Self::Terminating { .. })
    }

    /// Returns true if the session waits for its agent, or for capacity.
    pub fn is_transitional(&self) -> bool {
        self.kind().is_transitional()
    }

    /// Returns the time at which the session ended.
    pub fn ended_at(&self) -> Option<u64> {
        match self {
            Self::Terminated { at, .. } | Self::Failed { at } | Self::Lost { at, .. } => Some(*at),
            Self::Pending { .. }
            | Self::Starting { .. }
            | Self::Running { .. }
            | Self::Hibernating { .. }
            | Self::Hibernated { .. }
            | Self::Waking { .. }
            | Self::Terminating { .. } => None,
        }
    }

    /// Returns the command that stops or stopped the session.
    pub fn stop_command(&self) -> Option<&CommandId> {
        match self {
            Self::Terminating { command, .. } => Some(command),
            Self::Terminated { command, .. } | Self::Lost { command, .. } => command.as_ref(),
            Self::Pending { .. }
            | Self::Starting { .. }
            | Self::Running { .. }
            | Self::Hibernating { .. }
            | Self::Hibernated { .. }
            | Self::Waking { .. }
            | Self::Failed { .. } => None,
        }
    }

    /// Returns the time at which a transitional state is overdue.
    pub fn deadline(&self) -> Option<u64> {
        match self {
            Self::Pending { deadline }
            | Self::Starting { deadline }
            | Self::Hibernating { deadline, .. }
            | Self::Waking { deadline, .. }
            | Self::Terminating { deadline, .. } => *deadline,
            Self::Running { .. }
            | Self::Hibernated { .. }
            | Self::Terminated { .. }
            | Self::Failed { .. }
            | Self::Lost { .. } => None,
        }
    }

    /// Sets the deadline of a transitional state. Other states have none.
    pub(crate) fn set_deadline(&mut self, at: Option<u64>) {
        match self {
            Self::Pending { deadline }
            | Self::Starting { deadline }
            | Self::Hibernating { deadline, .. }
            | Self::Waking { deadline, .. }
            | Self::Terminating { deadline, .. } => *deadline = at,
            Self::Running { .. }
            | Self::Hibernated { .. }
            | Self::Terminated { .. }
            | Self::Failed { .. }
            | Self::Lost { .. } => {}
        }
    }
}

/// Temporary addition to the reason of a session. Each note replaces the previous one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Note {
    /// The agent is offline, so the session's deadline does not run.
    AgentOffline {
        /// The agent.
        agent: AgentId,
        /// Why the agent is offline; may be empty.
        reason: String,
    },
    /// A command failed and is being retried.
    Retrying {
        /// Action of the command.
        action: Action,
        /// Error of the failed run.
        error: String,
        /// Number of the next run.
        run: u32,
    },
    /// The stop command is queued behind another command of the session.
    StopBlocked {
        /// Action and status of that command.
        by: String,
    },
    /// The agent has had the stop command for a long time.
    StopDelayed,
    /// The session has ended, but its agent failed to remove what remained of it.
    CleanupFailed {
        /// The agent.
        agent: AgentId,
        /// Error of the last attempt.
        error: String,
    },
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AgentOffline { agent, reason } => {
                write!(f, "waiting for agent {agent}, which is offline")?;
                if reason.is_empty() {
                    Ok(())
                } else {
                    write!(f, " ({reason})")
                }
            }
            Self::Retrying { action, error, run } => {
                write!(f, "retrying: {action} failed: {error} (next run: {run})")
            }
            Self::StopBlocked { by } => write!(f, "stop is queued behind {by}"),
            Self::StopDelayed => f.write_str("the agent has not stopped it yet"),
            Self::CleanupFailed { agent, error } => {
                write!(f, "cleanup on agent {agent} failed: {error}")
            }
        }
    }
}
