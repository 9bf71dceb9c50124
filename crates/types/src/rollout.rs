//! REST bodies of `/rollouts`: one custom action for many agents.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::duration::HumanDuration;
use crate::lenient::{self, Fallback};
use crate::{AgentId, CommandId, Revision, RolloutName, Time, UserName};

/// Body of `POST /rollouts`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[cfg_attr(feature = "openapi", schema(bound = ""))]
pub struct CreateRollout<Json = Value> {
    /// Name of the rollout [default: a random one]. A request with the name and the content of an existing rollout returns that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<RolloutName>,
    /// Select the agents that have all these labels. Required without `region`.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Select only agents of this region.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    /// Custom action, of up to 64 bytes.
    pub action: String,
    /// Parameters of the action: custom JSON of up to 512 KiB. Each selected agent gets them.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(value_type = Value))]
    pub payload: Json,
    /// Number of agents that may run the action at the same time, from 1 [default: all].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_parallel: Option<u32>,
    /// Halt when more agents than this have failed [default: 0 with `maxParallel`, otherwise no limit].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_failures: Option<u32>,
    /// Stop waiting for offline and cordoned agents after this time, up to 366 days [default: 24h].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_in: Option<HumanDuration>,
    /// `timeout` of each command [default: no limit].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout: Option<HumanDuration>,
    /// `maxAttempts` of each command: 1 to 100 [default: 3].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_attempts: Option<u32>,
}

impl<Json> CreateRollout<Json> {
    /// Returns a rollout to all agents with these labels at the same time.
    pub fn new(labels: BTreeMap<String, String>, action: impl Into<String>, payload: Json) -> Self {
        Self {
            name: None,
            labels,
            region: None,
            action: action.into(),
            payload,
            max_parallel: None,
            max_failures: None,
            expires_in: None,
            timeout: None,
            max_attempts: None,
        }
    }
}

/// A rollout: one custom action for the agents that matched at its start.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
#[cfg_attr(feature = "openapi", schema(bound = ""))]
pub struct Rollout<Json = Value> {
    /// Unique name.
    pub name: RolloutName,
    /// User who has started it.
    pub sender: UserName,
    /// Custom action.
    pub action: String,
    /// Parameters of the action; `null` in lists and events.
    #[cfg_attr(feature = "openapi", schema(value_type = Value))]
    pub payload: Json,
    /// Labels by which its agents were selected.
    pub labels: BTreeMap<String, String>,
    /// Region by which its agents were selected; `null` for any.
    pub region: Option<String>,
    /// Number of agents that may run the action at the same time; `null` for all.
    pub max_parallel: Option<u32>,
    /// Number of failed agents beyond which it halts; `null` for no limit.
    pub max_failures: Option<u32>,
    /// `timeout` of each command; `null` if there is none.
    pub timeout: Option<HumanDuration>,
    /// `maxAttempts` of each command; `null` for the default.
    pub max_attempts: Option<u32>,
    /// Status.
    #[serde(deserialize_with = "lenient::or_unknown")]
    pub status: RolloutStatus,
    /// Why it has halted, has failed or was cancelled; `null` otherwise.
    pub reason: Option<String>,
    /// Numbers of its agents.
    pub counts: RolloutCounts,
    /// Time of its start.
    pub created_at: Time,
    /// Time from which it no longer waits for offline and cordoned agents, or for a retry while it is halted.
    pub expires_at: Time,
    /// Time of its end; `null` while it is halted, or a command runs.
    pub completed_at: Option<Time>,
    /// Revision of the last change. Pass it as `changedAfter` to wait for the next one.
    pub revision: Revision,
}

impl<Json> Rollout<Json> {
    /// Returns true if none of its commands runs, and none will start without a retry.
    pub fn is_settled(&self) -> bool {
        self.status != RolloutStatus::Running && self.counts.running == 0
    }
}

/// Status of a rollout. Commands that have started can still run after it has halted or was cancelled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum RolloutStatus {
    /// It starts commands, or waits for agents.
    Running,
    /// It starts no command until it is retried.
    Halted,
    /// Each agent has completed the action, or was skipped while others have completed it.
    Completed,
    /// An agent has failed or has had no turn, or all were skipped.
    Failed,
    /// It was cancelled.
    Cancelled,
    /// A status of a newer version. Servers never send this value.
    #[serde(skip_deserializing)]
    Unknown,
}

impl Fallback for RolloutStatus {
    const UNKNOWN: Self = Self::Unknown;
}

impl RolloutStatus {
    /// All statuses.
    pub const ALL: [Self; 5] = [
        Self::Running,
        Self::Halted,
        Self::Completed,
        Self::Failed,
        Self::Cancelled,
    ];

    /// Returns the JSON value of the status.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Halted => "halted",
            Self::Completed => "completed",
            Self::Failed => "failed",
            Self::Cancelled => "cancelled",
            Self::Unknown => "unknown",
        }
    }
}

/// Numbers of the agents of a rollout, by their status.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RolloutCounts {
    /// All agents.
    pub total: u32,
    /// Agents that have not had their turn, also after the end.
    pub waiting: u32,
    /// Part of `waiting` that is offline or cordoned now. 0 in events.
    pub unavailable: u32,
    /// Agents with an open command.
    pub running: u32,
    /// Agents that have completed the action.
    pub completed: u32,
    /// Agents at which the action has failed.
    pub failed: u32,
    /// Agents that were deleted, or that a newer rollout of the action has reached.
    pub skipped: u32,
}

/// Response to `GET /rollouts`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
#[cfg_attr(feature = "openapi", schema(bound = ""))]
pub struct RolloutList<Json = Value> {
    /// Rollouts on this page, oldest first.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<Rollout>))]
    pub rollouts: Vec<Rollout<Json>>,
    /// Number of matching rollouts on all pages.
    pub total: u64,
    /// Value of `cursor` for the next page; absent on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<String>,
}

/// One agent of a rollout.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
#[cfg_attr(feature = "openapi", schema(bound = ""))]
pub struct RolloutAgent<Json = Value> {
    /// Id of the agent.
    pub agent_id: AgentId,
    /// Status of the action on this agent.
    #[serde(deserialize_with = "lenient::or_unknown")]
    pub status: RolloutAgentStatus,
    /// Why it waits, such as `offline` or `cordoned`, or why it was skipped. `null` otherwise, and if it only waits for a free place.
    pub reason: Option<String>,
    /// Its command; `null` before its turn, and after the command was deleted.
    pub command_id: Option<CommandId>,
    /// Result of its command; `null` unless it has completed.
    #[cfg_attr(feature = "openapi", schema(value_type = Value))]
    pub result: Json,
    /// True if the result was removed to free memory, or was too large.
    pub trimmed: bool,
    /// Error of its command; `null` unless it has failed.
    pub error: Option<String>,
}

/// Status of a rollout's action on one agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum RolloutAgentStatus {
    /// It has not had its turn.
    Waiting,
    /// Its command is open.
    Running,
    /// Its command has completed.
    Completed,
    /// Its command has failed, or was cancelled.
    Failed,
    /// It will not get the action.
    Skipped,
    /// A status of a newer version. Servers never send this value.
    #[serde(skip_deserializing)]
    Unknown,
}

impl Fallback for RolloutAgentStatus {
    const UNKNOWN: Self = Self::Unknown;
}

impl RolloutAgentStatus {
    /// Returns the JSON value of the status.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::Running => "running",
            Self::Completed => "completed",
            Self::Failed => "failed",
            Self::Skipped => "skipped",
            Self::Unknown => "unknown",
        }
    }
}

/// Response to `GET /rollouts/{name}/agents`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
#[cfg_attr(feature = "openapi", schema(bound = ""))]
pub struct RolloutAgentList<Json = Value> {
    /// Agents on this page, sorted by id.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<RolloutAgent>))]
    pub agents: Vec<RolloutAgent<Json>>,
    /// Number of matching agents on all pages.
    pub total: u64,
    /// Value of `cursor` for the next page; absent on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<String>,
}
