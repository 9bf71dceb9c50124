//! REST bodies of `/commands`: instructions that the control plane sends to agents.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::lenient::{self, Fallback};
use crate::{AgentId, CommandId, SessionName, Time, UserName};

/// Maximum size of a payload or result, in bytes of JSON.
pub const MAX_JSON_BYTES: usize = 512 << 10;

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
    /// Cancelled before the agent acknowledged it. Final unless the command is retried.
    Cancelled,
    /// Not acknowledged before its expiry. Final unless the command is retried.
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
    pub expires_in: Option<crate::duration::HumanDuration>,
}

impl CreateCommand {
    /// Returns a command without a session and without an expiry.
    pub fn new(action: impl Into<String>, payload: Value) -> Self {
        Self {
            action: action.into(),
            session_id: None,
            payload,
            expires_in: None,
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
    /// Status of the current run.
    #[serde(deserialize_with = "lenient::or_unknown")]
    pub status: CommandStatus,
    /// Number of the current run, starting at 1. Each retry starts a new run.
    pub run: u32,
    /// Number of times that the command was sent in the current run.
    pub attempts: u32,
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
