//! REST bodies of `/commands`: instructions that the control plane sends to agents.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::duration::HumanDuration;
use crate::lenient::{self, Fallback};
use crate::{AgentId, CommandId, ReplicaName, Revision, RolloutName, SessionName, Time, UserName};

/// Maximum size of a payload or result, in bytes of JSON.
pub const MAX_JSON_BYTES: usize = 512 << 10;
/// Maximum length of a progress message, in characters. Longer ones are cut.
pub const MAX_PROGRESS_CHARS: usize = 500;

/// Status of a command: `pending`, `sent`, `acknowledged`, and finally `completed`, `failed`, `cancelled` or `expired`.
/// The status never moves backwards within a run; a retry starts a new run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum CommandStatus {
    /// Queued. Commands for an offline agent wait until it connects.
    Pending,
    /// Sent to the agent, which has not acknowledged it yet.
    Sent,
    /// Acknowledged by the agent; in progress.
    Acknowledged,
    /// Succeeded. Final.
    Completed,
    /// Failed. Final unless the command is retried.
    Failed,
    /// Cancelled: it never started, or its handler has given up. Final unless the command is retried.
    Cancelled,
    /// Expired: it never started, or its handler has given up. Final unless the command is retried.
    Expired,
    /// A status of a newer version. Servers never send this value.
    #[serde(skip_deserializing)]
    Unknown,
}

impl Fallback for CommandStatus {
    const UNKNOWN: Self = Self::Unknown;
}

impl CommandStatus {
    /// All statuses, in the order of the life cycle.
    pub const ALL: [Self; 7] = [
        Self::Pending,
        Self::Sent,
        Self::Acknowledged,
        Self::Completed,
        Self::Failed,
        Self::Cancelled,
        Self::Expired,
    ];

    /// Returns whether the status is final. A final status changes only if the command is retried.
    pub fn is_final(self) -> bool {
        matches!(
            self,
            Self::Completed | Self::Failed | Self::Cancelled | Self::Expired
        )
    }

    /// Returns the JSON value of the status.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Pending => "pending",
            Self::Sent => "sent",
            Self::Acknowledged => "acknowledged",
            Self::Completed => "completed",
            Self::Failed => "failed",
            Self::Cancelled => "cancelled",
            Self::Expired => "expired",
            Self::Unknown => "unknown",
        }
    }
}

/// Body of `POST /agents/{id}/commands`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[cfg_attr(feature = "openapi", schema(bound = ""))]
pub struct CreateCommand<Json = Value> {
    /// Action: `stop_session`, `hibernate_session`, `wake_session`, or a custom action of the agent (up to 64 bytes).
    /// `start_session` is rejected; create a session instead.
    pub action: String,
    /// Session that the action applies to. Required for the three session actions; must be placed on this agent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session_id: Option<SessionName>,
    /// Parameters of the action: custom JSON of up to 512 KiB, which is passed on unchanged. It must not have a field `sessionId`, in which the cluster tells
    /// the agent the session.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(value_type = Value))]
    pub payload: Json,
    /// Expire the command if the agent does not acknowledge it within this time, up to 366 days [default: no expiry].
    /// Not allowed for session actions, which have fixed timeouts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_in: Option<HumanDuration>,
    /// Ask the handler to stop this long after the command was first handed out, up to 366 days [default: no limit]. Only for custom
    /// actions. Those that name a session fail after five minutes in any case.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout: Option<HumanDuration>,
    /// Number of times that the command may start, if the agent loses its lease meanwhile: 1 to 100 [default: 3]. 1 means at most
    /// once, and needs an agent with a replica name. Only for custom actions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_attempts: Option<u32>,
}

impl<Json> CreateCommand<Json> {
    /// Returns a command without a session, an expiry or a timeout.
    pub fn new(action: impl Into<String>, payload: Json) -> Self {
        Self {
            action: action.into(),
            session_id: None,
            payload,
            expires_in: None,
            timeout: None,
            max_attempts: None,
        }
    }
}

/// A command: an instruction to an agent.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
#[cfg_attr(feature = "openapi", schema(bound = ""))]
pub struct Command<Json = Value> {
    /// Id of the command.
    pub command_id: CommandId,
    /// Agent that executes the command.
    pub agent_id: AgentId,
    /// Session that the command applies to; `null` if none.
    pub session_id: Option<SessionName>,
    /// Action, such as `start_session`.
    pub action: String,
    /// Parameters of the action.
    #[cfg_attr(feature = "openapi", schema(value_type = Value))]
    pub payload: Json,
    /// User who has sent it; `null` unless its action is a custom one.
    #[serde(default)]
    pub sender: Option<UserName>,
    /// Rollout that it belongs to; `null` if none.
    #[serde(default)]
    pub rollout: Option<RolloutName>,
    /// Status of the current run.
    #[serde(deserialize_with = "lenient::or_unknown")]
    pub status: CommandStatus,
    /// Number of the current run, starting at 1. Each retry starts a new run.
    pub run: u32,
    /// Number of attempts in the current run. A custom action has one for each lease under which it was handed out; other actions have
    /// one for each time that they were sent.
    pub attempts: u32,
    /// Limit of `attempts`; `null` unless the action is a custom one.
    #[serde(default)]
    pub max_attempts: Option<u32>,
    /// Time after its first hand-out at which its handler is asked to stop; `null` if there is none.
    #[serde(default)]
    pub timeout: Option<HumanDuration>,
    /// Replica to which a custom action was last handed out in the current run; `null` if there is none, or if it has no name.
    #[serde(default)]
    pub replica: Option<ReplicaName>,
    /// Last progress of a custom action in the current attempt; `null` if there is none.
    #[serde(default)]
    pub progress: Option<CommandProgress>,
    /// Request to stop a custom action that was handed out; `null` if there is none. The command stays open until its agent reports,
    /// or loses its lease. It can still complete.
    #[serde(default)]
    pub stop_requested: Option<StopRequest>,
    /// Earlier runs of a custom action, oldest first: the first one, and up to nine of the last ones.
    #[serde(default)]
    pub runs: Vec<CommandRun>,
    /// Error of the last failed attempt, or the reason of a cancellation; `null` if there was none.
    pub error: Option<String>,
    /// Time of creation.
    pub created_at: Time,
    /// Time at which the command was last sent; `null` if it was not sent.
    pub sent_at: Option<Time>,
    /// Time at which the agent acknowledged the command; `null` if it did not.
    pub acknowledged_at: Option<Time>,
    /// Time at which the status became final; `null` before.
    pub completed_at: Option<Time>,
    /// Result reported by the agent as custom JSON; `null` unless the command is `completed`.
    #[cfg_attr(feature = "openapi", schema(value_type = Value))]
    pub result: Json,
    /// True if `payload` and `result` were removed, and are `null` for that reason: to free memory, or because the result was too
    /// large. Then `error` says so.
    #[serde(default)]
    pub trimmed: bool,
    /// Revision of the last change. Pass it as `changedAfter` to wait for the next one.
    #[serde(default)]
    pub revision: Revision,
}

/// Progress that a handler has reported.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CommandProgress {
    /// Text of up to 500 characters; may be empty.
    pub message: String,
    /// 0 to 100; `null` if the handler has not said.
    pub percent: Option<u8>,
    /// Time at which it was stored.
    pub at: Time,
}

/// A request to stop a command that was handed out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StopRequest {
    /// Cause of the request.
    #[serde(deserialize_with = "lenient::or_unknown")]
    pub cause: StopCause,
    /// Time of the request.
    pub at: Time,
}

/// Cause of a request to stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum StopCause {
    /// Its sender or an operator has cancelled it.
    Cancel,
    /// The agent has not acknowledged it before its expiry.
    Expiry,
    /// Its timeout is over.
    Timeout,
    /// A cause of a newer version. Servers never send this value.
    #[serde(skip_deserializing)]
    Unknown,
}

impl Fallback for StopCause {
    const UNKNOWN: Self = Self::Unknown;
}

impl StopCause {
    /// Returns the JSON value of the cause.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Cancel => "cancel",
            Self::Expiry => "expiry",
            Self::Timeout => "timeout",
            Self::Unknown => "unknown",
        }
    }
}

/// An earlier run of a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct CommandRun {
    /// Number of the run, starting at 1.
    pub run: u32,
    /// `failed`, `cancelled` or `expired`.
    #[serde(deserialize_with = "lenient::or_unknown")]
    pub status: CommandStatus,
    /// Number of its attempts.
    pub attempts: u32,
    /// Replica to which it was last handed out; `null` if there is none, or if it has no name.
    pub replica: Option<ReplicaName>,
    /// Its error, or the reason of its cancellation, cut to 500 bytes; `null` if there was none.
    pub error: Option<String>,
    /// Time at which it was last sent; `null` if it was not sent.
    pub sent_at: Option<Time>,
    /// Time of its end.
    pub completed_at: Time,
}

/// Response to `GET /commands`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
#[cfg_attr(feature = "openapi", schema(bound = ""))]
pub struct CommandList<Json = Value> {
    /// Commands on this page, oldest first.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<Command>))]
    pub commands: Vec<Command<Json>>,
    /// Number of matching commands on all pages.
    pub total: u64,
    /// Value of `cursor` for the next page; absent on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<String>,
}
