//! Interface between the agent and the backend that runs sessions: this machine, Docker or Kubernetes.
//!
//! The control plane delivers commands at least once, and another replica can take over at any time.
//! Therefore **all actions are idempotent by session and generation**, and every runtime keeps these rules:
//!
//! - Starting the current generation again returns its state, running or exited, and starts nothing.
//! - Starting a newer generation stops the older one first. Actions on an older generation are rejected.
//! - A failed start leaves nothing behind.
//! - An incomplete stop or removal returns an error.
//! - Actions with a fencing token older than the highest seen are rejected.
//! - `list` finds every running session, even if its start was never recorded.
//!
//! [`conformance`] tests these rules for any runtime.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use regent_stream::BoxedDuplex;
use regent_types::agent::Isolation;
use regent_types::problem::quoted;
use regent_types::stream::{ExecRequest, LogRequest, PortTarget};
use regent_types::template::{ManifestMount, ManifestPort, ManifestSecurity, ManifestToleration, Network};
use regent_types::{AgentId, ClusterId, SessionName, TemplateName, Token, UserId, UserName};
use serde::{Deserialize, Serialize};
use tokio::sync::broadcast;

use crate::exec::{LogStream, StartedProgram};
use crate::fence::FenceError;

pub mod conformance;
pub mod exec;
pub mod fence;
pub mod files;
pub mod lifeline;
pub mod names;
pub mod saved_logs;

/// Backend that runs an agent's sessions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RuntimeKind {
    /// Processes on this machine.
    Process,
    /// Containers of a Docker engine.
    Docker,
    /// Pods of a Kubernetes cluster.
    Kubernetes,
}

impl RuntimeKind {
    /// Returns the name used by the command line and in the agent's registration.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Process => "process",
            Self::Docker => "docker",
            Self::Kubernetes => "kubernetes",
        }
    }
}

impl fmt::Display for RuntimeKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl std::str::FromStr for RuntimeKind {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        [Self::Process, Self::Docker, Self::Kubernetes]
            .into_iter()
            .find(|kind| kind.as_str() == text)
            .ok_or_else(|| {
                format!(
                    "unknown runtime {}; use process, docker or kubernetes",
                    quoted(text)
                )
            })
    }
}

/// Kind of template that a runtime can start, for placement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TemplateKind {
    /// Templates with a command, which runs a program of the machine.
    Command,
    /// Templates with an image.
    Image,
    /// Templates with `regent` as their command. Requires an image that contains it.
    Regent,
}

/// Number of a session's start, from 1. The control plane raises it for each new start.
pub type Generation = u64;

/// Way to hibernate a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum HibernateMode {
    /// Pauses the processes and keeps their memory.
    #[serde(rename = "stop")]
    Pause,
    /// Stops the processes and keeps the files. A wake starts the session again.
    Restart,
}

/// Port that a session serves.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortSpec {
    /// Port inside the container. The process runtime chooses a free port and passes it in `PORT`.
    pub container_port: Option<u16>,
    /// Maximum time that a start waits until the port accepts connections. The session keeps running after
    /// that. Zero does not wait.
    pub ready_within: Duration,
}

/// Template settings for runtimes with containers.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ContainerSpec {
    /// All ports that the session serves. The first one is also in [`StartSpec::port`].
    pub ports: Vec<ManifestPort>,
    /// Volumes and their mount paths.
    pub mounts: Vec<ManifestMount>,
    /// Security settings of the container.
    pub security: ManifestSecurity,
    /// Labels that a Kubernetes node must have.
    pub node_selector: BTreeMap<String, String>,
    /// Taints of Kubernetes nodes that the session tolerates.
    pub tolerations: Vec<ManifestToleration>,
    /// Names of the secrets for pulling the image.
    pub image_pull_secrets: Vec<String>,
}

impl ContainerSpec {
    /// Returns the mount path of the home folder, or `default` if the template does not set one.
    pub fn home_path<'a>(&'a self, default: &'a str) -> &'a str {
        self.mounts
            .iter()
            .find(|mount| is_home(mount))
            .map_or(default, |mount| &mount.mount_path)
    }

    /// Returns all volumes except the home folder.
    pub fn other_mounts(&self) -> impl Iterator<Item = &ManifestMount> {
        self.mounts.iter().filter(|mount| !is_home(mount))
    }
}

/// Returns whether a mount is the home folder. StreamSpace's templates name it `user-home`.
fn is_home(mount: &ManifestMount) -> bool {
    mount.host_path.is_none() && matches!(mount.name.as_str(), "home" | "user-home")
}

/// Everything that a runtime needs to start a session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartSpec {
    /// Name of the session.
    pub session: SessionName,
    /// Generation to start.
    pub generation: Generation,
    /// Fencing token of the start command.
    pub token: Token,
    /// Agent that starts the session.
    pub agent: AgentId,
    /// Owner of the session.
    pub user: UserName,
    /// Id of the owner, or 0 if it is unknown.
    #[serde(default)]
    pub user_id: UserId,
    /// Template of the session.
    pub template: TemplateName,
    /// Container image.
    pub image: Option<String>,
    /// Program to run. In the process runtime, `regent` and `{regent}` mean the running executable.
    pub command: String,
    /// Arguments of the program.
    pub args: Vec<String>,
    /// Environment variables of the template. They cannot override variables that Regent sets.
    pub env: BTreeMap<String, String>,
    /// CPU limit in thousandths of a core. `None` is unlimited.
    pub cpu_milli: Option<u64>,
    /// Memory limit in bytes. `None` is unlimited.
    pub memory_bytes: Option<u64>,
    /// Keeps the home folder after the session is removed.
    pub persistent_home: bool,
    /// Port that the session serves, if any.
    pub port: Option<PortSpec>,
    /// Connections that the session may open. A runtime that cannot enforce this must reject the start.
    #[serde(default)]
    pub network: Network,
    /// Way to hibernate the session. `None` uses the runtime's default.
    pub hibernate: Option<HibernateMode>,
    /// Settings for runtimes with containers.
    #[serde(default)]
    pub container: ContainerSpec,
    /// Arbitrary values, returned in [`Observed::metadata`].
    pub metadata: BTreeMap<String, String>,
}

impl StartSpec {
    /// Returns the reference for later actions on this session.
    pub fn session_ref(&self) -> SessionRef {
        SessionRef {
            session: self.session.clone(),
            generation: self.generation,
            token: self.token,
        }
    }

    /// Returns the owner name for persistent home folders. Contains the user id, so that a later user with
    /// the same name gets new folders.
    pub fn home_owner(&self) -> String {
        match self.user_id {
            UserId(0) => self.user.to_string(),
            id => format!("{}.{id}", self.user),
        }
    }

    /// Returns the environment variables that Regent sets in every runtime. Templates cannot override them.
    pub fn regent_env(&self) -> [(&'static str, String); 5] {
        [
            (ENV_SESSION, self.session.to_string()),
            (ENV_GENERATION, self.generation.to_string()),
            (ENV_TOKEN, self.token.to_string()),
            ("REGENT_AGENT", self.agent.to_string()),
            ("REGENT_USER", self.user.to_string()),
        ]
    }

    /// Rejects invalid names of environment variables. A name that contains `=` could override a variable of
    /// Regent.
    pub fn check_env(&self) -> Result<(), String> {
        match self.env.keys().find(|name| name.is_empty() || name.contains('=')) {
            Some(name) => Err(format!("{name:?} is not a valid name of an environment variable")),
            None => Ok(()),
        }
    }
}

/// Environment variable with the session's name.
pub const ENV_SESSION: &str = "REGENT_SESSION";
/// Environment variable with the session's generation.
pub const ENV_GENERATION: &str = "REGENT_GENERATION";
/// Environment variable with the fencing token of the start. Not `REGENT_TOKEN`, from which the command line
/// reads an API token.
pub const ENV_TOKEN: &str = "REGENT_FENCING_TOKEN";

/// Session and generation that an action applies to, with the fencing token of the action.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionRef {
    /// Name of the session.
    pub session: SessionName,
    /// Generation that the action applies to.
    pub generation: Generation,
    /// Fencing token of this action, not of the session's start.
    pub token: Token,
}

/// Options of a stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stop {
    /// Time to exit after SIGTERM, before the session is killed.
    pub grace: Duration,
    /// Also deletes a persistent home folder, unless another session uses it.
    pub delete_home: bool,
}

impl Stop {
    /// Stops with this grace period and keeps a persistent home folder.
    pub fn with_grace(grace: Duration) -> Self {
        Self {
            grace,
            delete_home: false,
        }
    }
}

/// Exit status of a session's program.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "how", content = "value", rename_all = "lowercase")]
pub enum Exit {
    /// Exited with this code.
    Code(i32),
    /// Killed by this signal.
    Signal(i32),
    /// Killed because it exceeded its memory limit.
    OutOfMemory,
    /// Its container was removed outside of Regent.
    Removed,
    /// The exit was not observed, for example because the machine went down.
    Unknown,
}

impl fmt::Display for Exit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Code(code) => write!(f, "exited with code {code}"),
            Self::Signal(signal) => write!(f, "ended by signal {signal}"),
            Self::OutOfMemory => f.write_str("ran out of memory: it exceeded its limit"),
            Self::Removed => f.write_str("was removed outside of Regent"),
            Self::Unknown => f.write_str("exited with unknown status"),
        }
    }
}

/// State of a session as the backend reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", content = "exit", rename_all = "lowercase")]
pub enum ObservedState {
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
    /// Generation of the session.
    pub generation: Generation,
    /// Fencing token of the session's start.
    pub token: Token,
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
    /// Metadata of the start, extended by the runtime: applied limits (`cpuLimit`, `memoryLimit`) and the log
    /// file (`log`).
    pub metadata: BTreeMap<String, String>,
}

/// Event that no command has caused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RuntimeEvent {
    /// A session's program exited or was killed outside of Regent. Not sent for stop and hibernate commands.
    Exited {
        /// Name of the session.
        session: SessionName,
        /// Generation that exited.
        generation: Generation,
        /// Fencing token of the session's start.
        token: Token,
        /// Exit status.
        exit: Exit,
    },
    /// A running session changed, for example its URL, or became unreachable.
    Changed {
        /// Current state of the session.
        observed: Box<Observed>,
        /// Reason for users.
        reason: String,
    },
    /// Progress of a start that takes long.
    Progress {
        /// Name of the session.
        session: SessionName,
        /// Current step, for users.
        message: String,
        /// Completed part in percent, if known.
        percent: Option<u32>,
    },
    /// Events were dropped because the receiver was too slow. Call [`Runtime::list`] for the current state.
    Lagged,
    /// The engine restarted, and sessions may have ended with it. They count as missing, not as exited: the
    /// agent reports all sessions again, and the control plane restarts the missing ones.
    Restarted {
        /// Reason for the log.
        reason: String,
    },
}

/// Reason why an action failed.
#[derive(Debug, thiserror::Error)]
pub enum RuntimeError {
    /// The session does not exist.
    #[error("session {session} does not exist on this agent")]
    NotFound {
        /// Name of the session.
        session: SessionName,
    },
    /// A newer generation exists, so the request is outdated.
    #[error("session {session} is at generation {have}, newer than {asked}")]
    StaleGeneration {
        /// Name of the session.
        session: SessionName,
        /// Existing generation.
        have: Generation,
        /// Requested generation.
        asked: Generation,
    },
    /// Only an older generation exists, so the requested one cannot be hibernated or woken.
    #[error("session {session} is at generation {have}, older than {asked}")]
    GenerationNotFound {
        /// Name of the session.
        session: SessionName,
        /// Existing generation.
        have: Generation,
        /// Requested generation.
        asked: Generation,
    },
    /// The fence rejected the token or is unusable.
    #[error(transparent)]
    Fence(#[from] FenceError),
    /// The session's state does not allow the action, for example waking an exited session.
    #[error("cannot {action} session {session}: it {state}")]
    WrongState {
        /// Name of the session.
        session: SessionName,
        /// Requested action, as a verb.
        action: &'static str,
        /// Description of the state, which completes "it".
        state: String,
    },
    /// No program of the session accepts connections on the port.
    #[error("cannot connect to {target} of session {session}: {reason}")]
    PortUnreachable {
        /// Name of the session.
        session: SessionName,
        /// Requested port.
        target: PortTarget,
        /// Reason for users.
        reason: String,
    },
    /// The session can never start: its program or image does not exist or is not usable, or its settings are
    /// invalid.
    #[error("cannot start session {session}: {reason}")]
    InvalidSpec {
        /// Name of the session.
        session: SessionName,
        /// Reason for users.
        reason: String,
    },
    /// The start failed and was rolled back. A retry may succeed.
    #[error("failed to start session {session}: {reason}")]
    StartFailed {
        /// Name of the session.
        session: SessionName,
        /// Reason for users.
        reason: String,
    },
    /// Parts of the session still exist after a stop.
    #[error("failed to stop session {session}: {left}")]
    StopIncomplete {
        /// Name of the session.
        session: SessionName,
        /// Description of the remaining parts or of the error.
        left: String,
    },
    /// A file operation or a system call failed.
    #[error("{what}")]
    Io {
        /// Description of the failed operation.
        what: String,
        /// Error of the operating system.
        #[source]
        source: std::io::Error,
    },
    /// The engine rejected a request or is unreachable.
    #[error("{what}")]
    Engine {
        /// Description of the failed operation.
        what: String,
        /// True if a retry may succeed.
        retryable: bool,
        /// Error of the engine.
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

impl RuntimeError {
    /// Returns an error unless the existing generation of a session is the requested one.
    pub fn check_generation(session: &SessionName, have: Generation, asked: Generation) -> Result<(), Self> {
        let session = session.clone();
        match have.cmp(&asked) {
            std::cmp::Ordering::Equal => Ok(()),
            std::cmp::Ordering::Greater => Err(Self::StaleGeneration { session, have, asked }),
            std::cmp::Ordering::Less => Err(Self::GenerationNotFound { session, have, asked }),
        }
    }

    /// Returns whether a retry may succeed without any other change.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::NotFound { .. }
            | Self::StaleGeneration { .. }
            | Self::GenerationNotFound { .. }
            | Self::WrongState { .. }
            | Self::InvalidSpec { .. } => false,
            Self::Fence(error) => error.is_retryable(),
            Self::PortUnreachable { .. }
            | Self::StartFailed { .. }
            | Self::StopIncomplete { .. }
            | Self::Io { .. } => true,
            Self::Engine { retryable, .. } => *retryable,
        }
    }
}

/// Returns the events of a channel for [`Runtime::watch`]. A receiver that falls behind gets [`RuntimeEvent::Lagged`].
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

/// Runs sessions. Every implementation must keep the rules in the module documentation.
///
/// Calls may take long, because a stop waits for its grace period. Callers may run calls for different
/// sessions in parallel. Dropping a returned future does not undo the action.
pub trait Runtime: Send + Sync + 'static {
    /// Returns the kind of this runtime.
    fn kind(&self) -> RuntimeKind;

    /// Returns how this runtime separates sessions from each other and from the agent.
    fn isolation(&self) -> Isolation;

    /// Identifies the backend. Two replicas have the same id if and only if each finds the other's sessions.
    fn runtime_id(&self) -> &str;

    /// Returns the kinds of templates that this runtime can start, for placement.
    fn template_kinds(&self) -> &'static [TemplateKind];

    /// Returns whether agents of other clusters may use the same backend. If so, the runtime finds no
    /// sessions until [`Runtime::set_cluster`] is called.
    fn is_shared(&self) -> bool {
        false
    }

    /// Sets the cluster of this agent. The runtime manages only sessions of that cluster. Called before any
    /// action, always with the same cluster.
    fn set_cluster(&self, cluster: &ClusterId) {
        let _ = cluster;
    }

    /// Raises the backend's fence to this token. Actions with older tokens are rejected from then on.
    fn take_over(&self, token: Token) -> BoxFuture<'_, Result<(), RuntimeError>>;

    /// Starts a session. Returns the existing session if this generation was already started.
    fn start<'a>(&'a self, spec: &'a StartSpec) -> BoxFuture<'a, Result<Observed, RuntimeError>>;

    /// Stops a session and removes everything that belongs to it. Deletes a persistent home folder only on
    /// request. Succeeds if the session does not exist.
    fn stop<'a>(&'a self, session: &'a SessionRef, how: Stop) -> BoxFuture<'a, Result<(), RuntimeError>>;

    /// Hibernates a running session, which then uses no CPU time.
    fn hibernate<'a>(&'a self, session: &'a SessionRef) -> BoxFuture<'a, Result<Observed, RuntimeError>>;

    /// Wakes a hibernated session.
    fn wake<'a>(&'a self, session: &'a SessionRef) -> BoxFuture<'a, Result<Observed, RuntimeError>>;

    /// Lists all sessions, sorted by name. Needs no fencing token, because it changes nothing. Takes no
    /// locks, so sessions that are being started or stopped may appear as exited or be missing. Callers must
    /// ignore sessions for which they have an action in progress.
    fn list(&self) -> BoxFuture<'_, Result<Vec<Observed>, RuntimeError>>;

    /// Connects to a port of a running session. Changes nothing, so it needs no fencing token.
    ///
    /// Connects only to programs of this session, never to those of the host or of other sessions.
    fn open<'a>(
        &'a self,
        session: &'a SessionName,
        generation: Generation,
        target: PortTarget,
    ) -> BoxFuture<'a, Result<BoxedDuplex, RuntimeError>>;

    /// Reads the log of a session that has not been removed, also after its program exited. A followed log ends with the
    /// program. [`LogRequest::previous`] has no effect.
    fn logs<'a>(
        &'a self,
        session: &'a SessionName,
        generation: Generation,
        request: &'a LogRequest,
    ) -> BoxFuture<'a, Result<LogStream, RuntimeError>>;

    /// Returns whether hibernation removes the log.
    fn loses_log_in_hibernation(&self) -> bool {
        false
    }

    /// Starts a program in a running session, with the user, environment and limits of the session.
    fn exec<'a>(
        &'a self,
        session: &'a SessionName,
        generation: Generation,
        request: &'a ExecRequest,
    ) -> BoxFuture<'a, Result<StartedProgram, RuntimeError>>;

    /// Returns a stream of future events. Sessions started by an earlier agent process send events only after
    /// the first `list`.
    fn watch(&self) -> BoxStream<'static, RuntimeEvent>;
}

/// Runs blocking work on a thread for that purpose, in the current span.
pub async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let span = tracing::Span::current();
    tokio::task::spawn_blocking(move || span.in_scope(work))
        .await
        .expect("blocking work does not panic and ends before the tokio runtime")
}
