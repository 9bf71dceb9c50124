//! Commands for agents.

use std::sync::Arc;

use arcstr::ArcStr;
use regent_types::command::CommandStatus;
use regent_types::level::Since;
use regent_types::{
    AgentId, CommandId, Epoch, HomeId, Revision, RolloutName, SessionName, StartId, UserId, UserName,
};
use serde::{Deserialize, Serialize};

use super::NO_CONNECTION;
use super::execution::record::{Execution, Stop, StopCause};
use crate::limits::{
    ABANDONED_TIMEOUT_MS, CUSTOM_ACTION_TIMEOUT_MS, ENDED_RETENTION_MS, HIBERNATE_TIMEOUT_MS,
    ROUTINE_RETENTION_MS, START_TIMEOUT_MS, STOP_TIMEOUT_MS, WAKE_TIMEOUT_MS,
};
use crate::store::record::{OVERHEAD, Record};
use crate::time::{Correct, Correction, Deadline, Timestamp};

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
    /// Start that it applies to. The default if there is none, or if the agent has reported none.
    pub start: StartId,
    /// Generation of that start.
    pub generation: u32,
    /// Requested action.
    pub action: Action,
    /// Arguments of the action.
    pub payload: Payload,
    /// State, with the data that belongs to it.
    pub state: CommandState,
    /// Number of the current run, from 1. A retry after a failure is a new run.
    pub run: u32,
    /// Number of times that it was sent in this run. A custom action counts only once under each lease.
    pub attempts: u32,
    /// Number of attempts in this run that were not acknowledged although the connection stayed open. Attempts whose
    /// connection closed do not count, so an unstable connection does not make commands fail.
    pub unanswered: u16,
    /// Number of automatic retries after retryable failures.
    pub automatic_runs: u16,
    /// Error of the last attempt or run, while another one follows.
    pub last_error: Option<ArcStr>,
    /// Time at which it expires unless it is acknowledged.
    pub expires_at: Option<Timestamp>,
    /// Time of creation.
    pub created_at: Timestamp,
    /// Time at which it was last sent in this run.
    pub sent_at: Option<Timestamp>,
    /// Time at which it was acknowledged in this run.
    pub acknowledged_at: Option<Timestamp>,
    /// Revision of the last change.
    pub changed: Revision,
}

/// Arguments of a command. The decision about a home is made when the command is queued, and never changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Payload {
    /// No arguments.
    None,
    /// Arguments of a custom action.
    Custom(Arc<CustomPayload>),
    /// The start creates this home unless it exists.
    CreateHome(HomeId),
    /// The start fails unless this home exists.
    UseHome(HomeId),
    /// The command deletes this home.
    RemoveHome(HomeId),
    /// The stop deletes this home if it is empty, and otherwise reports its size.
    #[serde(serialize_with = "Since::<3>::variant")]
    MeasureHome(HomeId),
    /// An ended custom action whose arguments and result were removed to free memory. Its JSON is empty.
    #[serde(serialize_with = "Since::<3>::variant")]
    Trimmed(Arc<CustomPayload>),
}

impl Payload {
    /// Returns the home of [`Payload::MeasureHome`].
    pub fn measured_home(&self) -> Option<HomeId> {
        if let Self::MeasureHome(id) = self {
            Some(*id)
        } else {
            None
        }
    }
}

/// Arguments of a custom action, with the user who has sent it and the state of its execution.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CustomPayload {
    /// JSON text. All versions of the command share it.
    pub json: ArcStr,
    /// Name of the user.
    pub sender: UserName,
    /// Id of the user. A later user of that name has another one.
    pub sender_id: UserId,
    /// It is here, so that the commands of sessions stay small.
    #[serde(with = "Since::<3>")]
    pub execution: Execution,
    /// Rollout that it belongs to. That has the JSON text.
    #[serde(with = "Since::<3>")]
    pub rollout: Option<RolloutName>,
}

// With the two counters of its `Arc`, a command fits into an allocation of 224 bytes. The next size is 256.
const _: () = assert!(size_of::<Command>() <= 208);

impl Command {
    /// Returns the arguments and the sender of a custom action.
    pub fn custom(&self) -> Option<&CustomPayload> {
        match &self.payload {
            Payload::Custom(custom) | Payload::Trimmed(custom) => Some(custom),
            Payload::None
            | Payload::CreateHome(_)
            | Payload::UseHome(_)
            | Payload::RemoveHome(_)
            | Payload::MeasureHome(_) => None,
        }
    }

    pub(crate) fn custom_mut(&mut self) -> Option<&mut CustomPayload> {
        let (Payload::Custom(custom) | Payload::Trimmed(custom)) = &mut self.payload else {
            return None;
        };
        Some(Arc::make_mut(custom))
    }

    /// Returns the limits and the history of a custom action.
    pub fn execution(&self) -> Option<&Execution> {
        Some(&self.custom()?.execution)
    }

    pub(crate) fn execution_mut(&mut self) -> Option<&mut Execution> {
        Some(&mut self.custom_mut()?.execution)
    }

    /// Returns the rollout that it belongs to.
    pub fn rollout(&self) -> Option<&RolloutName> {
        self.custom()?.rollout.as_ref()
    }

    /// Returns true unless it is certain that no handler has started since it joined its queue.
    pub(crate) fn may_have_started(&self) -> bool {
        let has_lost_attempt = self.execution().is_some_and(|execution| execution.may_have_run);
        self.attempts > 0 || self.automatic_runs > 0 || has_lost_attempt
    }

    /// Returns the time at which a started command of a rollout fails, unless its agent can continue it.
    pub(crate) fn abandoned_at(&self) -> Option<Deadline> {
        if self.rollout().is_none() || !self.may_have_started() {
            return None;
        }
        Some(self.backoff()?.after(ABANDONED_TIMEOUT_MS))
    }

    /// Returns the end of its retention. A command of a rollout has none, because it is removed with that.
    pub(crate) fn kept_until(&self) -> Option<Timestamp> {
        if self.rollout().is_some() {
            return None;
        }
        let is_routine = self.custom().is_none() && matches!(self.state, CommandState::Completed { .. });
        let retention = if is_routine {
            ROUTINE_RETENTION_MS
        } else {
            ENDED_RETENTION_MS
        };
        Some(self.state.ended_at()?.plus(retention))
    }

    /// Returns the request to stop its current run.
    pub fn stop(&self) -> Option<Stop> {
        self.execution()?.stop
    }

    /// Returns the time at which it has joined the end of its queue.
    pub fn queued_at(&self) -> Timestamp {
        let retried_at = self.execution().and_then(|execution| execution.retried_at);
        retried_at.unwrap_or(self.created_at)
    }

    /// Returns the epoch of the connection to which it is handed out. That connection may have closed.
    pub fn connection(&self) -> Option<Epoch> {
        let (CommandState::Sent { epoch, .. } | CommandState::Acknowledged { epoch, .. }) = self.state else {
            return None;
        };
        (epoch != NO_CONNECTION).then_some(epoch)
    }

    /// Returns true if it is handed out, so that its agent may be executing it.
    pub fn is_out(&self) -> bool {
        self.connection().is_some()
    }

    /// Returns the time at which an open command expires or times out, whichever is first. Acknowledged commands do not expire.
    pub(crate) fn next_stop(&self) -> Option<(u64, StopCause)> {
        if self.state.is_final() || self.stop().is_some() {
            return None;
        }
        let expiry = match self.state {
            CommandState::Acknowledged { .. } => None,
            _ => self.expires_at.map(|at| (at.0, StopCause::Expiry)),
        };
        let timeout_at = self.execution().and_then(|execution| execution.timeout_at);
        let timeout = timeout_at.map(|at| (at.0, StopCause::Timeout));
        expiry.into_iter().chain(timeout).min_by_key(|(at, _)| *at)
    }

    /// Returns true if its payload and its result were removed.
    pub fn is_trimmed(&self) -> bool {
        matches!(self.payload, Payload::Trimmed(_))
    }

    /// Returns the size of its payload and its result.
    pub fn text_bytes(&self) -> usize {
        let payload = self.custom().map_or(0, |custom| custom.json.len());
        if let CommandState::Completed { result, .. } = &self.state {
            payload + result.len()
        } else {
            payload
        }
    }

    /// Returns the time from which it may be sent, if it waits to be sent or resent.
    pub fn backoff(&self) -> Option<Deadline> {
        match &self.state {
            CommandState::Pending { not_before } => Some(*not_before),
            CommandState::Sent { deadline, .. } | CommandState::Acknowledged { deadline, .. } => {
                (!self.is_out()).then_some(*deadline)
            }
            CommandState::Completed { .. }
            | CommandState::Failed { .. }
            | CommandState::Cancelled { .. }
            | CommandState::Expired { .. } => None,
        }
    }
}

impl Record for Command {
    type Key = CommandId;

    fn key(&self) -> CommandId {
        self.id.clone()
    }

    fn subject(&self) -> String {
        self.id.to_string()
    }

    fn memory(&self) -> u64 {
        let error = match &self.state {
            CommandState::Failed { error: text, .. } | CommandState::Cancelled { reason: text, .. } => {
                text.len()
            }
            _ => self.last_error.as_ref().map_or(0, ArcStr::len),
        };
        let custom = self
            .execution()
            .map_or(0, |execution| size_of::<CustomPayload>() + execution.heap_bytes());
        OVERHEAD + (size_of::<Self>() + self.text_bytes() + error + custom) as u64
    }

    fn stamp(&mut self, _: Option<&Self>, revision: Revision, _: Timestamp) {
        self.changed = revision;
    }
}

impl Correct for Command {
    fn correct(&mut self, correction: Correction) {
        match &mut self.state {
            CommandState::Pending { not_before } => correction.pause(not_before),
            CommandState::Sent { at, deadline, .. } | CommandState::Acknowledged { at, deadline, .. } => {
                at.correct(correction);
                deadline.correct(correction);
            }
            CommandState::Completed { at, .. }
            | CommandState::Failed { at, .. }
            | CommandState::Cancelled { at, .. }
            | CommandState::Expired { at } => at.correct(correction),
        }
        correction.expiry(self.queued_at(), &mut self.expires_at);
        if let Some(execution) = self.execution_mut() {
            execution.correct(correction);
        }
        self.created_at.correct(correction);
        self.sent_at.correct(correction);
        self.acknowledged_at.correct(correction);
    }
}

/// Position in the commands that are handed out to a connection. They are in the order of their last change.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ChangePosition(Revision, (Revision, u32));

impl ChangePosition {
    pub(crate) const LAST: Self = Self(Revision(u64::MAX), (Revision(u64::MAX), u32::MAX));

    /// Returns the position of a command.
    pub fn of(command: &Command) -> Self {
        Self(command.changed, command.seq)
    }
}

/// Action of a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[display("{}", self.as_str())]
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
    Custom(ArcStr),
    /// Delete a home.
    RemoveHome,
}

impl Action {
    /// Returns the time limit of the action in milliseconds, from its acknowledgement.
    pub fn timeout_ms(&self) -> u64 {
        match self {
            Self::StartSession => START_TIMEOUT_MS,
            Self::StopSession | Self::RemoveHome => STOP_TIMEOUT_MS,
            Self::HibernateSession => HIBERNATE_TIMEOUT_MS,
            Self::WakeSession => WAKE_TIMEOUT_MS,
            Self::Custom(_) => CUSTOM_ACTION_TIMEOUT_MS,
        }
    }

    /// Returns the action's name in agent frames and in the API.
    pub fn as_str(&self) -> &str {
        match self {
            Self::StartSession => "start_session",
            Self::StopSession => "stop_session",
            Self::HibernateSession => "hibernate_session",
            Self::WakeSession => "wake_session",
            Self::RemoveHome => "remove_home",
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
            "remove_home" => Self::RemoveHome,
            _ => Self::Custom(name.into()),
        }
    }
}

/// State of a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommandState {
    /// Queued.
    Pending {
        /// Earliest time at which it may be sent.
        not_before: Deadline,
    },
    /// Sent over a connection.
    Sent {
        /// Epoch of the connection. `Epoch(0)` means that the command will be handed out again: its state does not go back to
        /// pending within a run.
        epoch: Epoch,
        /// Time at which it was sent.
        at: Timestamp,
        /// Time at which the acknowledgement is overdue; with `Epoch(0)`, earliest time at which it may be sent again.
        deadline: Deadline,
    },
    /// Acknowledged by the agent; in progress.
    Acknowledged {
        /// Epoch of the connection over which it was last sent, or `Epoch(0)` as in [`CommandState::Sent`].
        epoch: Epoch,
        /// Time of the acknowledgement.
        at: Timestamp,
        /// Time at which the result is overdue, which is ignored while the agent is offline; with `Epoch(0)`, as in [`CommandState::Sent`].
        deadline: Deadline,
    },
    /// Succeeded. Final.
    Completed {
        /// Result of the agent, as JSON text.
        result: Box<str>,
        /// Time of the end.
        at: Timestamp,
    },
    /// Failed. Final unless an operator retries it.
    Failed {
        /// Error of the last run.
        error: Box<str>,
        /// Time of the end.
        at: Timestamp,
    },
    /// Cancelled. Final unless an operator retries it.
    Cancelled {
        /// Explanation for users.
        reason: Box<str>,
        /// Time of the end.
        at: Timestamp,
    },
    /// Expired. Final unless an operator retries it.
    Expired {
        /// Time of the end.
        at: Timestamp,
    },
}

impl CommandState {
    /// Returns true if the command has ended.
    pub fn is_final(&self) -> bool {
        self.ended_at().is_some()
    }

    /// Returns the time at which the command ended.
    pub fn ended_at(&self) -> Option<Timestamp> {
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
        self.status().as_str()
    }

    /// Returns the state without its data, as the API shows it.
    pub fn status(&self) -> CommandStatus {
        match self {
            Self::Pending { .. } => CommandStatus::Pending,
            Self::Sent { .. } => CommandStatus::Sent,
            Self::Acknowledged { .. } => CommandStatus::Acknowledged,
            Self::Completed { .. } => CommandStatus::Completed,
            Self::Failed { .. } => CommandStatus::Failed,
            Self::Cancelled { .. } => CommandStatus::Cancelled,
            Self::Expired { .. } => CommandStatus::Expired,
        }
    }
}
