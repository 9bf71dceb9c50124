//! Rollouts, and the state of each of their agents.

use std::ops::Bound;
use std::sync::Arc;

use arcstr::ArcStr;
use regent_types::rollout::{RolloutAgentStatus, RolloutStatus};
use regent_types::{AgentId, CommandId, Revision, RolloutName, UserId, UserName};
use serde::{Deserialize, Serialize};

use crate::record::{Agent, ExecutionLimits, Labels};
use crate::store::record::Record;
use crate::time::{Correct, Correction, Deadline, Timestamp};

/// One custom action for the agents that matched at its start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollout {
    /// Unique name.
    pub name: RolloutName,
    /// Revision of its start. It orders rollouts, and is never used again.
    pub started: Revision,
    /// Name of the user who has started it.
    pub sender: UserName,
    /// Id of that user.
    pub sender_id: UserId,
    /// Content of the request. It never changes, so later change sets leave it out.
    pub plan: Arc<RolloutPlan>,
    /// State, with the data that belongs to it.
    pub state: RolloutState,
    /// Numbers of its recipients.
    pub counts: RecipientCounts,
    /// Time of its start.
    pub created_at: Timestamp,
    /// Time from which it waits neither for unavailable agents nor for a retry.
    pub expires_at: Deadline,
    /// Revision of the last change.
    pub changed: Revision,
}

impl Rollout {
    /// Returns true if none of its commands is open, and none will be without a retry.
    pub fn is_settled(&self) -> bool {
        self.state != RolloutState::Running && self.counts.running == 0
    }
}

impl Record for Rollout {
    type Key = RolloutName;

    fn key(&self) -> RolloutName {
        self.name.clone()
    }

    fn subject(&self) -> String {
        self.name.to_string()
    }

    fn stamp(&mut self, _: Option<&Self>, revision: Revision, _: Timestamp) {
        self.changed = revision;
    }
}

impl Correct for Rollout {
    fn correct(&mut self, correction: Correction) {
        self.created_at.correct(correction);
        match &mut self.state {
            RolloutState::Ended(_, at) => at.correct(correction),
            RolloutState::Running | RolloutState::Halted(_) | RolloutState::Cancelling(_) => {
                correction.pause(&mut self.expires_at);
            }
        }
    }
}

/// Content of the request for a rollout.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutPlan {
    /// Selects its agents.
    pub selector: AgentSelector,
    /// Custom action.
    pub action: ArcStr,
    /// JSON text. Its commands have none of their own.
    pub payload: ArcStr,
    /// Maximum number of open commands. `None` means no limit.
    pub max_parallel: Option<u32>,
    /// Number of failed recipients beyond which it halts. `None` means no limit.
    pub max_failures: Option<u32>,
    /// Time from its start or its last retry to [`Rollout::expires_at`], in milliseconds.
    pub expires_ms: u64,
    /// Limits of each command.
    pub limits: ExecutionLimits,
}

impl RolloutPlan {
    /// Returns the name of a field in which two plans differ, for users.
    pub(crate) fn first_difference(&self, other: &Self) -> Option<&'static str> {
        let Self {
            selector,
            action,
            payload,
            max_parallel,
            max_failures,
            expires_ms,
            limits,
        } = self;
        let fields = [
            ("selection of agents", *selector == other.selector),
            ("action", *action == other.action),
            (
                "payload, which is compared byte for byte",
                *payload == other.payload,
            ),
            ("`maxParallel`", *max_parallel == other.max_parallel),
            ("`maxFailures`", *max_failures == other.max_failures),
            ("`expiresIn`", *expires_ms == other.expires_ms),
            ("`timeout` or `maxAttempts`", *limits == other.limits),
        ];
        let (name, _) = fields.into_iter().find(|(_, is_equal)| !is_equal)?;
        Some(name)
    }
}

/// Conditions that an agent must all meet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentSelector {
    /// Labels that it must have.
    pub labels: Labels,
    /// Its region. `None` means any.
    pub region: Option<String>,
}

impl AgentSelector {
    /// Returns true if the agent meets all conditions.
    pub fn matches(&self, agent: &Agent) -> bool {
        let mut labels = self.labels.iter();
        self.region.as_ref().is_none_or(|region| *region == agent.region)
            && labels.all(|(key, value)| agent.label(key) == Some(value))
    }
}

/// State of a rollout. Each text is a reason for users.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RolloutState {
    /// It starts commands, or waits for agents.
    Running,
    /// It starts no command until it is retried. Those that have started go on.
    Halted(ArcStr),
    /// It was cancelled, and waits for the end of its commands.
    Cancelling(ArcStr),
    /// It has no open command since this time.
    Ended(RolloutEnding, Timestamp),
}

/// Outcome of a rollout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "they are the statuses of the API")]
pub enum RolloutEnding {
    Completed,
    Failed(ArcStr),
    Cancelled(ArcStr),
}

impl RolloutState {
    /// Returns the state without its data, as the API shows it.
    pub fn status(&self) -> RolloutStatus {
        match self {
            Self::Running => RolloutStatus::Running,
            Self::Halted(_) => RolloutStatus::Halted,
            Self::Cancelling(_) | Self::Ended(RolloutEnding::Cancelled(_), _) => RolloutStatus::Cancelled,
            Self::Ended(RolloutEnding::Completed, _) => RolloutStatus::Completed,
            Self::Ended(RolloutEnding::Failed(_), _) => RolloutStatus::Failed,
        }
    }

    /// Returns why it has halted, has failed or was cancelled.
    pub fn reason(&self) -> Option<&str> {
        match self {
            Self::Running | Self::Ended(RolloutEnding::Completed, _) => None,
            Self::Halted(reason)
            | Self::Cancelling(reason)
            | Self::Ended(RolloutEnding::Failed(reason) | RolloutEnding::Cancelled(reason), _) => {
                Some(reason)
            }
        }
    }

    /// Returns the time at which it has ended.
    pub fn ended_at(&self) -> Option<Timestamp> {
        match self {
            Self::Ended(_, at) => Some(*at),
            Self::Running | Self::Halted(_) | Self::Cancelling(_) => None,
        }
    }
}

/// Numbers of the recipients of a rollout in each state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "they are the states of a recipient")]
pub struct RecipientCounts {
    pub waiting: u32,
    pub running: u32,
    pub completed: u32,
    pub failed: u32,
    pub skipped: u32,
}

impl RecipientCounts {
    /// Returns the number of all recipients.
    pub fn total(self) -> u32 {
        self.waiting + self.running + self.completed + self.failed + self.skipped
    }

    pub(crate) fn of(&mut self, state: &RecipientState) -> &mut u32 {
        match state {
            RecipientState::Waiting => &mut self.waiting,
            RecipientState::Running => &mut self.running,
            RecipientState::Completed => &mut self.completed,
            RecipientState::Failed { .. } => &mut self.failed,
            RecipientState::Skipped(_) => &mut self.skipped,
        }
    }
}

/// One agent of a rollout. It is a record of its own, so that a change of it logs nothing about the other agents.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recipient {
    /// [`Rollout::started`] of its rollout.
    pub started: Revision,
    /// The agent. It may have been deleted.
    pub agent: AgentId,
    /// State of the action on this agent.
    pub state: RecipientState,
    /// Its command, from its first turn on. A further turn is a new run of that. It may have been deleted.
    pub command: Option<CommandId>,
}

/// Key of a recipient: [`Rollout::started`], and the agent. `None` is before all agents, and only for ranges.
pub type RecipientKey = (Revision, Option<AgentId>);

/// Returns the range of the recipients of a rollout after an agent, which continues into later rollouts.
pub(crate) fn after(started: Revision, agent: Option<AgentId>) -> (Bound<RecipientKey>, Bound<RecipientKey>) {
    (Bound::Excluded((started, agent)), Bound::Unbounded)
}

impl Record for Recipient {
    type Key = RecipientKey;

    fn key(&self) -> RecipientKey {
        (self.started, Some(self.agent.clone()))
    }

    fn subject(&self) -> String {
        self.agent.to_string()
    }
}

impl Correct for Recipient {}

/// State of a rollout's action on one agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecipientState {
    /// It has not had its turn.
    Waiting,
    /// Its command is open, and takes a place.
    Running,
    /// Its command has completed.
    Completed,
    /// Its command has ended in another way.
    Failed {
        /// Reason why a retry will skip it.
        obsolete: Option<ArcStr>,
    },
    /// It will not get the action, for this reason.
    Skipped(ArcStr),
}

impl RecipientState {
    /// Returns the state without its data, as the API shows it.
    pub fn status(&self) -> RolloutAgentStatus {
        match self {
            Self::Waiting => RolloutAgentStatus::Waiting,
            Self::Running => RolloutAgentStatus::Running,
            Self::Completed => RolloutAgentStatus::Completed,
            Self::Failed { .. } => RolloutAgentStatus::Failed,
            Self::Skipped(_) => RolloutAgentStatus::Skipped,
        }
    }

    /// Returns true if it has an open command, or can get one.
    pub(crate) fn can_run(&self) -> bool {
        matches!(
            self,
            Self::Waiting | Self::Running | Self::Failed { obsolete: None }
        )
    }
}
