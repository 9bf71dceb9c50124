//! Reports of agents about commands and sessions.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::home::HomeReport;
use crate::lenient::{self, Fallback};
use crate::session::SessionState;
use crate::{CommandId, FencingToken, HomeId, SessionName, StartId};

/// Payload of `ack`. A missing run means the current one, because StreamSpace agents do not know runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Ack {
    /// Id of the command.
    pub command_id: CommandId,
    /// Number of the run [default: the current one].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run: Option<u32>,
}

/// Payload of `describe`. A field that is present replaces its former value.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Describe {
    /// Up to 64 labels. One that an operator has set keeps its value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub labels: Option<BTreeMap<String, String>>,
    /// Custom JSON of up to 64 KiB, such as the agent's version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metadata: Option<Value>,
}

/// Payload of `progress`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Progress {
    /// Id of the command.
    pub command_id: CommandId,
    /// Number of the run [default: the current one].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run: Option<u32>,
    /// Human-readable description of the progress.
    #[serde(default)]
    pub message: String,
    /// Progress in percent: 0 to 100.
    #[serde(default)]
    pub percent: Option<f64>,
}

/// Payload of `complete`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Complete {
    /// Id of the command.
    pub command_id: CommandId,
    /// Number of the run [default: the current one].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run: Option<u32>,
    /// Result of the action as custom JSON. For started sessions it contains `url` and `metadata`, and `waitsFor` as in
    /// [`SessionReport`] if the program is not ready yet.
    #[serde(default)]
    pub result: Value,
    /// Reason why the result of a custom action is missing, such as its size. The command counts as completed, and is trimmed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub omitted: Option<String>,
}

/// Payload of `failed`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct FailedFrame {
    /// Id of the command.
    pub command_id: CommandId,
    /// Number of the run [default: the current one].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run: Option<u32>,
    /// Human-readable error.
    #[serde(default)]
    pub error: String,
    /// `true` if a retry may succeed.
    #[serde(default)]
    pub retryable: bool,
    /// `true` if a start has failed because its home is not on the agent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub home_missing: bool,
    /// `true` if a start or wake is still under way, and `error` says what it waits for. The command runs again without limit.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub waiting: bool,
    /// `true` if the handler has given up after a request to stop, or was not started because of one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stopped: bool,
}

impl FailedFrame {
    /// Returns the report of a failure that is not retried.
    pub fn permanent(command_id: CommandId, run: Option<u32>, error: String) -> Self {
        Self {
            command_id,
            run,
            error,
            retryable: false,
            home_missing: false,
            waiting: false,
            stopped: false,
        }
    }
}

/// Payload of `status`, and a session in `hello`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SessionReport {
    /// Name of the session.
    pub session_id: SessionName,
    /// State: `starting`, `running`, `hibernated`, `terminated` (exited with code 0) or `failed`.
    #[serde(deserialize_with = "lenient::or_unknown")]
    pub state: SessionState,
    /// Start that the report is about.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_id: Option<StartId>,
    /// Home of that start; only in `hello`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub home_id: Option<HomeId>,
    /// Number of that start, from agents that ignore `startId` [default: the current one in `status`, 0 in `hello`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub generation: Option<u32>,
    /// Fencing token under which the session was started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<FencingToken>,
    /// Human-readable reason of the state.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// URL at which the session can be opened; absent if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub url: Option<String>,
    /// Custom JSON about the session.
    #[serde(default, skip_serializing_if = "Value::is_null")]
    pub metadata: Value,
    /// End of the program, if it has exited.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        deserialize_with = "lenient::or_unknown"
    )]
    pub exit: Option<Exit>,
    /// Last lines of the output of a failed session.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_output: Option<String>,
    /// `true` if the program has become ready since the result of its start or wake.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ready: bool,
    /// Condition that keeps the program from being ready. It completes "waiting for". With the state `starting`, a session that
    /// was running becomes `starting` again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waits_for: Option<String>,
}

/// Payload of `homes`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Homes {
    /// At most [`Homes::MAX`] homes.
    pub homes: Vec<HomeReport>,
}

impl Homes {
    /// Maximum number of homes in one frame. It keeps the frame below its maximum size.
    pub const MAX: usize = 1_000;
}

/// Payload of `home_size`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HomeSize {
    /// Id of the home.
    pub home_id: HomeId,
    /// Disk space of its files.
    pub bytes: u64,
}

/// Disk of an agent in `heartbeat`, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct DiskReport {
    /// Free space of the fullest file system that sessions use.
    pub free: u64,
    /// Size of that file system; 0 if it is not known.
    pub size: u64,
    /// Sum of the last measurements of its sessions.
    pub used_by_sessions: u64,
}

/// Exit status of a session's program.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[serde(tag = "how", content = "value", rename_all = "lowercase")]
pub enum Exit {
    /// Exited with this code.
    #[display("exited with code {_0}")]
    Code(i32),
    /// Killed by this signal.
    #[display("ended by signal {_0}")]
    Signal(i32),
    /// Killed because it exceeded its memory limit.
    #[display("ran out of memory: it exceeded its limit")]
    OutOfMemory,
    /// Its container was removed outside of Regent.
    #[display("was removed outside of Regent")]
    Removed,
    /// Stopped because its health check failed.
    #[display("failed its health check")]
    Unhealthy,
    /// Stopped because it exceeded its disk limit, or filled the disk of its agent.
    #[display("used too much disk space")]
    OutOfDisk,
    /// Ended by or with the watchdog of an exclusive session, which is not a failure of the program.
    #[display("was stopped by its watchdog")]
    Fenced,
    /// Ended by its platform, as in a drain of Kubernetes. That is not a failure of the program either.
    #[display("was evicted")]
    Evicted,
    /// The exit was not observed, for example because the machine went down.
    #[display("exited with unknown status")]
    Unknown,
}

impl Fallback for Exit {
    const UNKNOWN: Self = Self::Unknown;
}
