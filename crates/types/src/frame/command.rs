//! Commands to agents, and the payloads of the actions on sessions. Field names are those of StreamSpace.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::session::Resources;
use crate::{
    CommandId, Cpu, FencingToken, HomeId, Memory, SessionName, StartId, TemplateName, UserId, UserName,
};

/// Payload of `command`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CommandFrame<Json = Value> {
    /// Id of the command. Agents execute each pair of command id and run once.
    pub command_id: CommandId,
    /// Number of the run; a retry has a greater number.
    pub run: u32,
    /// Action, such as `start_session`.
    pub action: String,
    /// [`StartSession`], [`StopSession`], [`RemoveHome`], a [`SessionTarget`], or any JSON for a custom action.
    pub payload: Json,
    /// Fencing token. The agent rejects the command if it has seen a greater token.
    pub token: FencingToken,
    /// Number of the attempt, starting at 1. A custom action keeps it when it is sent again under the same lease.
    pub attempt: u32,
    /// Timeout of the execution in milliseconds, starting at the acknowledgement. Absent if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deadline: Option<u64>,
    /// User who has sent a custom action.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sender: Option<UserName>,
    /// Reason of a request to stop, as in [`CommandStop`]. An agent that has not started the command does not start it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop: Option<String>,
}

/// Payload of `command_stop`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CommandStop {
    /// Id of the command.
    pub command_id: CommandId,
    /// Number of the run.
    pub run: u32,
    /// Human-readable reason.
    pub reason: String,
}

/// Payload of `hibernate_session` and `wake_session`, and part of every other command about a session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SessionTarget {
    /// Name of the session.
    pub session_id: SessionName,
    /// Start that the command applies to. A stop also applies to all earlier starts under this name.
    pub start_id: StartId,
    /// Number of that start within its session, for people and for agents that ignore `startId`.
    #[serde(default)]
    pub generation: u32,
}

/// Payload of `start_session`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StartSession {
    /// Session to start.
    #[serde(flatten)]
    pub target: SessionTarget,
    /// Owner of the session.
    pub user: UserName,
    /// Id of the owner, or 0 if it is unknown.
    #[serde(default)]
    pub user_id: UserId,
    /// Template that the session was created from.
    pub template: TemplateName,
    /// A [`Manifest`](crate::template::Manifest). Nodes pass it on unparsed, so that an older node drops no setting.
    /// A variable with `secret` has the value of that secret. It is null if the secret is missing, and the start must then fail.
    pub template_manifest: Value,
    /// Memory limit [default: none].
    #[serde(default)]
    pub memory: Option<Memory>,
    /// CPU limit [default: none].
    #[serde(default)]
    pub cpu: Option<Cpu>,
    /// Reserved CPU [default: the limit].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_request: Option<Cpu>,
    /// Number of GPUs [default: 0]. The start must not succeed without them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gpu: Option<u32>,
    /// Names of the `folders` of the manifest to which the session may write.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub writable_folders: Vec<String>,
    /// Limit of disk space [default: none].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<Memory>,
    /// The restart policy has caused this start. Other starts tolerate a home above `disk`, so that its owner can delete files.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub automatic_restart: bool,
    /// The session is not started again, so its exit must be reported even if a shutdown or an eviction has caused it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub runs_once: bool,
    /// Home of the session.
    pub home_id: HomeId,
    /// Create the home if it does not exist. Otherwise the start must fail without it.
    #[serde(default)]
    pub create_home: bool,
    /// A folder with a lower [origin](crate::save::HomeJob::origin) counts as missing. Absent if the home is not saved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub home_origin: Option<crate::Revision>,
    /// Revision of the last assignment of an existing home, or 0. The start must fail if the home was used under a higher one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub home_assignment: Option<crate::Revision>,
    /// The home outlives the session, and belongs on the agent's shared storage.
    #[serde(default)]
    pub persistent_home: bool,
    /// Present if the session is exclusive. Sent only to agents whose `hello` has a boot id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exclusive: Option<Exclusive>,
    /// `memory` and `cpu` again, for the Docker agent of StreamSpace.
    #[serde(skip_deserializing)]
    pub resources: Resources,
    /// Idle timeout, or an empty text. Only for StreamSpace agents: the control plane enforces it.
    #[serde(skip_deserializing)]
    pub idle_timeout: String,
    /// Maximum duration, or an empty text. Only for StreamSpace agents: the control plane enforces it.
    #[serde(skip_deserializing)]
    pub max_session_duration: String,
    /// Tags, for StreamSpace agents.
    #[serde(skip_deserializing)]
    pub tags: Vec<String>,
}

/// Condition under which an exclusive session runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Exclusive {
    /// Token of the lease `host/{id}`. The program must end before this grant does.
    pub host_token: FencingToken,
}

/// Field in the result of a stop. See [`StopSession::measure_home_id`].
pub const HOME_BYTES: &str = "homeBytes";

/// Payload of `stop_session`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StopSession {
    /// Session to stop.
    #[serde(flatten)]
    pub target: SessionTarget,
    /// Home to delete afterwards. A stop deletes no other files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub home_id: Option<HomeId>,
    /// Home to delete afterwards if it is empty. The result has its size as [`HOME_BYTES`], which is 0 only if it was deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub measure_home_id: Option<HomeId>,
    /// `true` if there is a home to delete. Only for StreamSpace agents.
    #[serde(skip_deserializing, rename = "deletePVC")]
    pub delete_pvc: bool,
    /// Shortens the `stopTimeout` of the session to this many milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grace_ms: Option<u64>,
}

/// Payload of `wake_session`. The agent checks the home as for a [start](StartSession).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct WakeSession {
    /// Start to continue.
    #[serde(flatten)]
    pub target: SessionTarget,
    /// Home of the session.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub home_id: Option<HomeId>,
    /// See [`StartSession::home_origin`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub home_origin: Option<crate::Revision>,
    /// See [`StartSession::home_assignment`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub home_assignment: Option<crate::Revision>,
}

/// Payload of `remove_home`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RemoveHome {
    /// Name of the last session that used the home. The command follows the earlier ones for that name.
    pub session_id: SessionName,
    /// Home to delete.
    pub home_id: HomeId,
}
