//! REST bodies of `/sessions`.

use std::collections::BTreeMap;
use std::num::NonZeroU16;

use serde::{Deserialize, Serialize};

use crate::agent::Isolation;
use crate::duration::HumanDuration;
use crate::health_check::HealthCheck;
use crate::lenient::{self, Fallback};
pub use crate::port::SessionPort;
pub use crate::resources::{Placement, Resources, SessionFolder, Sleep, WhenFull};
use crate::{
    AgentId, Cpu, HomeName, Memory, SecretName, SessionId, SessionName, TemplateName, Time, UserName,
};

/// State of a session. `running` and `hibernated` are stable, `terminated`, `failed` and `lost` are final, and all
/// others are temporary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum SessionState {
    /// Waits for an agent with free capacity, or for its agent to acknowledge the start.
    Pending,
    /// The agent starts the session, or its program runs but is not ready yet.
    Starting,
    /// Ready: its main port has accepted a connection, and its health check has passed.
    Running,
    /// The agent hibernates the session.
    Hibernating,
    /// Hibernated: paused or stopped. It keeps its files.
    Hibernated,
    /// The agent wakes the session, or it waits for room.
    Waking,
    /// Its program has exited, and starts again after a backoff.
    Restarting,
    /// The agent stops the session.
    Terminating,
    /// Deleted, ended by a deadline, or exited with code 0. Final, but it can be restarted unless it was deleted.
    Terminated,
    /// Failed to start, or exited with an error. Final until it is restarted.
    Failed,
    /// Its agent was deleted or declared lost before the session ended. Final.
    Lost,
    /// A state of a newer version. Servers never send this value.
    #[serde(skip_deserializing)]
    Unknown,
}

impl Fallback for SessionState {
    const UNKNOWN: Self = Self::Unknown;
}

impl SessionState {
    /// All states, in the order of the life cycle.
    pub const ALL: [Self; 11] = [
        Self::Pending,
        Self::Starting,
        Self::Running,
        Self::Hibernating,
        Self::Hibernated,
        Self::Waking,
        Self::Restarting,
        Self::Terminating,
        Self::Terminated,
        Self::Failed,
        Self::Lost,
    ];

    /// Returns whether the session has ended.
    pub fn is_final(self) -> bool {
        matches!(self, Self::Terminated | Self::Failed | Self::Lost)
    }

    /// Returns whether the state is temporary: the session waits for an agent, or its agent changes the state.
    pub fn is_transitional(self) -> bool {
        matches!(
            self,
            Self::Pending
                | Self::Starting
                | Self::Hibernating
                | Self::Waking
                | Self::Restarting
                | Self::Terminating
        )
    }

    /// Returns the JSON value of the state.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Pending => "pending",
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Hibernating => "hibernating",
            Self::Hibernated => "hibernated",
            Self::Waking => "waking",
            Self::Restarting => "restarting",
            Self::Terminating => "terminating",
            Self::Terminated => "terminated",
            Self::Failed => "failed",
            Self::Lost => "lost",
            Self::Unknown => "unknown",
        }
    }

    /// Returns the state with an upper-case first letter, for `status.phase`.
    pub fn phase(self) -> &'static str {
        match self {
            Self::Pending => "Pending",
            Self::Starting => "Starting",
            Self::Running => "Running",
            Self::Hibernating => "Hibernating",
            Self::Hibernated => "Hibernated",
            Self::Waking => "Waking",
            Self::Restarting => "Restarting",
            Self::Terminating => "Terminating",
            Self::Terminated => "Terminated",
            Self::Failed => "Failed",
            Self::Lost => "Lost",
            Self::Unknown => "Unknown",
        }
    }
}

/// Exits after which the program of a session starts again: at once the first time, then after 1, 2, 4 and up to 60 s.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum RestartPolicy {
    /// The session ends with its program.
    #[default]
    Never,
    /// After every exit except that with code 0, and after a failed health check.
    OnFailure,
    /// After every exit.
    Always,
    /// A policy of a newer version. Servers never send this value.
    #[serde(skip_deserializing)]
    Unknown,
}

impl Fallback for RestartPolicy {
    const UNKNOWN: Self = Self::Unknown;
}

impl RestartPolicy {
    /// Returns the JSON value of the policy.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Never => "never",
            Self::OnFailure => "on-failure",
            Self::Always => "always",
            Self::Unknown => "unknown",
        }
    }
}

/// Behavior of a session whose agent has been offline for its host timeout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum HostLostPolicy {
    /// Waits for the agent.
    #[default]
    Wait,
    /// Starts on another agent. If the old machine is only cut off, both copies run until its agent returns.
    Replace,
    /// As `replace` if the saves of its home were working when the contact ended; otherwise as `wait`. Needs no store.
    Restore,
    /// A policy of a newer version. Servers never send this value.
    #[serde(skip_deserializing)]
    Unknown,
}

impl Fallback for HostLostPolicy {
    const UNKNOWN: Self = Self::Unknown;
}

impl HostLostPolicy {
    /// Returns the JSON value of the policy.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Wait => "wait",
            Self::Replace => "replace",
            Self::Restore => "restore",
            Self::Unknown => "unknown",
        }
    }
}

/// Body of `POST /sessions`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[non_exhaustive]
pub struct CreateSession {
    /// Name of the session [default: generated], up to 56 characters. Answers 409 `session_exists` if another session has
    /// the name, unless that was deleted, or has ended and has the same owner. The new session takes over its temporary home,
    /// which requires the same template.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<SessionName>,
    /// Owner of the session [default: the caller]. Only operators can create sessions for other users.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<UserName>,
    /// Template to run.
    pub template: TemplateName,
    /// Container image instead of the template's. The template must set `allowImage`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    /// Arguments of the program instead of the template's `args`, up to 128.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub args: Option<Vec<String>>,
    /// Additional environment variables, up to 128. They override those of the template. Responses show their values only to
    /// the owner of the session.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub env: BTreeMap<String, String>,
    /// Up to 16 variables, each with the name of a secret of the owner. They get its value at each start. Only the owner can
    /// set this field. Answers 409 if a secret does not exist.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<String, SecretName>,
    /// Values for the `parameters` of the template. They become environment variables.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub parameters: BTreeMap<String, String>,
    /// One of the `sizes` of the template [default: the first one that the owner may use and that covers `resources`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<String>,
    /// CPU, memory, GPUs and disk space.
    #[serde(default)]
    pub resources: Resources,
    /// Use the persistent home with the name of the template [default: from the template]. Otherwise the home is
    /// temporary, and goes to the trash with the session. With `false`, it is erased instead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub persistent_home: Option<bool>,
    /// Persistent home to use. It is created if the owner has none of this name. Answers 409 `home_in_use` if another session
    /// uses it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub home: Option<HomeName>,
    /// Exits after which the program starts again [default: from the template, or none]. With `never`, a reboot or an eviction does
    /// not start it again either.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restart: Option<RestartPolicy>,
    /// Behavior if the machine of the session is lost [default: from the template, or `wait`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_host_lost: Option<HostLostPolicy>,
    /// Never run two copies: like `onHostLost: replace`, but the old machine stops the program first, also when the cluster
    /// has no quorum [default: from the template, or `false`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exclusive: Option<bool>,
    /// Hibernate the session after this time without user activity, up to 366 days [default: from the template, or never].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub idle_timeout: Option<HumanDuration>,
    /// Stop the session after this time, whatever its state, up to 366 days [default and maximum: from the template, or never].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_session_duration: Option<HumanDuration>,
    /// Up to 32 tags of up to 256 bytes each, for filters.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<String>,
    /// Requirements for the agent.
    #[serde(default)]
    pub placement: Placement,
    /// Behavior if no agent has enough free capacity [default: from the template, or `reject`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub when_full: Option<WhenFull>,
}

impl CreateSession {
    /// Returns a request with the defaults of a template. Change it with the methods below, or through its fields.
    pub fn new(template: TemplateName) -> Self {
        Self {
            name: None,
            user: None,
            template,
            image: None,
            args: None,
            env: BTreeMap::new(),
            secrets: BTreeMap::new(),
            parameters: BTreeMap::new(),
            size: None,
            resources: Resources::default(),
            persistent_home: None,
            home: None,
            restart: None,
            on_host_lost: None,
            exclusive: None,
            idle_timeout: None,
            max_session_duration: None,
            tags: Vec::new(),
            placement: Placement::default(),
            when_full: None,
        }
    }

    /// Sets the name.
    #[must_use]
    pub fn name(mut self, name: SessionName) -> Self {
        self.name = Some(name);
        self
    }

    /// Replaces the arguments of the template.
    #[must_use]
    pub fn args(mut self, args: impl IntoIterator<Item: Into<String>>) -> Self {
        self.args = Some(args.into_iter().map(Into::into).collect());
        self
    }

    /// Adds an environment variable.
    #[must_use]
    pub fn env(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.env.insert(name.into(), value.into());
        self
    }

    /// Sets the CPU.
    #[must_use]
    pub fn cpu(mut self, cpu: Cpu) -> Self {
        self.resources.cpu = Some(cpu);
        self
    }

    /// Sets the memory.
    #[must_use]
    pub fn memory(mut self, memory: Memory) -> Self {
        self.resources.memory = Some(memory);
        self
    }

    /// Sets the limit of disk space.
    #[must_use]
    pub fn disk(mut self, disk: Memory) -> Self {
        self.resources.disk = Some(disk);
        self
    }

    /// Adds a tag.
    #[must_use]
    pub fn tag(mut self, tag: impl Into<String>) -> Self {
        self.tags.push(tag.into());
        self
    }

    /// Keeps the home directory when the session ends.
    #[must_use]
    pub fn persistent_home(mut self) -> Self {
        self.persistent_home = Some(true);
        self
    }

    /// Uses the persistent home of this name.
    #[must_use]
    pub fn home(mut self, home: HomeName) -> Self {
        self.home = Some(home);
        self
    }

    /// Sets the restart policy.
    #[must_use]
    pub fn restart(mut self, policy: RestartPolicy) -> Self {
        self.restart = Some(policy);
        self
    }

    /// Sets the behavior if the machine of the session is lost.
    #[must_use]
    pub fn on_host_lost(mut self, policy: HostLostPolicy) -> Self {
        self.on_host_lost = Some(policy);
        self
    }

    /// Sets whether at most one copy of the session may run.
    #[must_use]
    pub fn exclusive(mut self, exclusive: bool) -> Self {
        self.exclusive = Some(exclusive);
        self
    }

    /// Waits for capacity instead of failing.
    #[must_use]
    pub fn queue(mut self) -> Self {
        self.when_full = Some(WhenFull::Queue);
        self
    }
}

/// Body of `PATCH /sessions/{name}`. Absent fields do not change; `null` removes a time limit.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct PatchSession {
    /// New tags. They replace all existing tags.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tags: Option<Vec<String>>,
    /// New idle timeout; `null` disables it.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        deserialize_with = "present"
    )]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<HumanDuration>))]
    pub idle_timeout: Option<Option<HumanDuration>>,
    /// New maximum duration; `null` disables it.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        deserialize_with = "present"
    )]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<HumanDuration>))]
    pub max_session_duration: Option<Option<HumanDuration>>,
}

/// Deserializes a present field to `Some`, so that `null` (remove) differs from an absent field (do not change).
pub(crate) fn present<'de, D, T>(deserializer: D) -> Result<Option<T>, D::Error>
where
    D: serde::Deserializer<'de>,
    T: Deserialize<'de>,
{
    T::deserialize(deserializer).map(Some)
}

/// A session: one running instance of a template.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct Session {
    /// Name. No other session has it now, but a later one can.
    pub name: SessionName,
    /// Id, which no other session ever has.
    #[serde(default)]
    pub id: SessionId,
    /// Owner of the session.
    pub user: UserName,
    /// Template that the session was created from.
    pub template: TemplateName,
    /// State of the session.
    #[serde(deserialize_with = "lenient::or_unknown")]
    pub state: SessionState,
    /// Human-readable reason of the state; may be empty.
    pub reason: String,
    /// Agent that runs the session; `null` while the session waits for an agent, or sleeps without one.
    pub agent_id: Option<AgentId>,
    /// `true` if the session has not ended and its agent is offline. `state` is then the last known state.
    #[serde(default)]
    pub agent_offline: bool,
    /// `true` if its program runs, also while the session is `starting`. It can then run programs and copy files.
    #[serde(default)]
    pub program_runs: bool,
    /// Separation from the other sessions of its agent; `null` if the agent does not report it, and in events.
    #[serde(default, deserialize_with = "lenient::or_unknown")]
    pub isolation: Option<Isolation>,
    /// Condition of its program while it is hibernated or waits for room to wake; otherwise `null`.
    #[serde(default, deserialize_with = "lenient::or_unknown")]
    pub sleep: Option<Sleep>,
    /// `true` if its template, or its owner's rights to shared folders, have changed. A restart with `update` applies that.
    /// Always `false` in events.
    #[serde(default)]
    pub outdated: bool,
    /// Name of its size; `null` if the template has no sizes.
    #[serde(default)]
    pub size: Option<String>,
    /// Shared folders that it mounts.
    #[serde(default)]
    pub folders: Vec<SessionFolder>,
    /// Resources while it is awake. `cpuRequest` is absent if it equals `cpu`, and `gpu` if it is 0.
    pub resources: Resources,
    /// `true` if the home directory is kept when the session ends.
    pub persistent_home: bool,
    /// Name of its persistent home; `null` if the home is temporary.
    #[serde(default)]
    pub home: Option<HomeName>,
    /// `true` if it was deleted. Its record stays for 24 hours, unless another session takes the name.
    #[serde(default)]
    pub deleted: bool,
    /// Time at which the drain of its agent ends or moves it; `null` without such a deadline.
    #[serde(default)]
    pub drain_deadline: Option<Time>,
    /// Time without user activity after which the session hibernates; `null` if it never does.
    pub idle_timeout: Option<HumanDuration>,
    /// Time after which its pause becomes a stop; `null` if it never does.
    #[serde(default)]
    pub stop_after: Option<HumanDuration>,
    /// Time after which the session is stopped; `null` if there is no limit.
    pub max_session_duration: Option<HumanDuration>,
    /// Tags for filters.
    pub tags: Vec<String>,
    /// Time of creation.
    pub created_at: Time,
    /// Time of the last change.
    pub updated_at: Time,
    /// Status in the format of StreamSpace, with the URL of the session.
    pub status: SessionStatus,
    /// Ports that its template lists. The first one is the main port. Empty in events.
    #[serde(default)]
    pub ports: Vec<SessionPort>,
    /// Custom JSON from the agent, such as the process id, the pod or the applied limits.
    pub metadata: serde_json::Value,
    /// Number of times that the session was started.
    pub generation: u64,
    /// Exits after which the program starts again.
    #[serde(default, deserialize_with = "lenient::or_unknown")]
    pub restart: RestartPolicy,
    /// `true` if `restart: never` was asked for. Otherwise a reboot or an eviction starts the session again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub runs_once: bool,
    /// Number of restarts: by policy, by request, or after a reboot or a move.
    #[serde(default)]
    pub restarts: u32,
    /// Behavior if its machine is lost.
    #[serde(default, deserialize_with = "lenient::or_unknown")]
    pub on_host_lost: HostLostPolicy,
    /// `true` if at most one copy of it runs.
    #[serde(default)]
    pub exclusive: bool,
    /// Time at which the temporary home of an ended session is deleted, unless the session is restarted or deleted before;
    /// `null` for all other sessions.
    #[serde(default)]
    pub files_kept_until: Option<Time>,
    /// Time of the save that it would get after the loss of its machine; absent if there is none, and in events.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub saved_at: Option<Time>,
    /// Progress or error of the save or restore of its home; absent if there is neither, and in events.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub save_status: Option<String>,
    /// Last end of its program; `null` unless the program exited by itself and its agent reported how. A `terminated` session
    /// has it only if its last start has completed.
    #[serde(default)]
    pub exit: Option<SessionExit>,
    /// Last lines of the output before the last failure, up to 4 KiB; `null` without a failure and in events.
    #[serde(default)]
    pub last_output: Option<String>,
    /// Users and groups that may open its pages.
    #[serde(default)]
    pub shared_with: SharedWith,
    /// Program of the session. Only in the response to `GET /sessions/{name}`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub program: Option<SessionProgram>,
    /// Next action for the caller if the session does not run. Only in the response to `GET /sessions/{name}`, and not for guests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<crate::next_action::NextAction>,
}

/// Users and groups with which a session is shared.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SharedWith {
    /// Users, in alphabetical order.
    pub users: Vec<UserName>,
    /// Groups, in alphabetical order.
    pub groups: Vec<String>,
}

/// Body of `POST /sessions/{name}/share` and `/unshare`. Requires at least one field.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ShareSession {
    /// Name of a user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<UserName>,
    /// Name of a group. Groups of an identity provider are named `PROVIDER:GROUP`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
}

/// End of the program of a session. Both numbers are `null` if the agent does not know them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
#[expect(clippy::struct_excessive_bools, reason = "each cause is a field of the API")]
pub struct SessionExit {
    /// Exit code.
    pub code: Option<i32>,
    /// Number of the signal that killed it.
    pub signal: Option<i32>,
    /// `true` if it was killed because it exceeded its memory limit.
    pub out_of_memory: bool,
    /// `true` if it was stopped because its health check failed.
    #[serde(default)]
    pub unhealthy: bool,
    /// `true` if it ended by or with the watchdog of an exclusive session.
    #[serde(default)]
    pub fenced: bool,
    /// `true` if it was stopped because it exceeded its disk limit, or filled the disk of its agent.
    #[serde(default)]
    pub out_of_disk: bool,
}

/// Program of a session: the settings of its template with the changes of the request that created the session.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SessionProgram {
    /// Container image; empty for processes.
    pub image: String,
    /// Program and its first arguments; empty if the image defines the program.
    pub command: Vec<String>,
    /// Arguments after `command`.
    pub args: Vec<String>,
    /// Environment variables that the creator of the session has set, and parameters. The values are empty unless the caller
    /// owns the session. The `env` of the template is not shown.
    pub env: BTreeMap<String, String>,
    /// Variables that come from secrets of the owner, each with the name of its secret.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<String, SecretName>,
    /// Health check of the template.
    #[serde(default, rename = "healthCheck", skip_serializing_if = "Option::is_none")]
    pub health_check: Option<HealthCheck>,
}

/// Status of a session in the format of StreamSpace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct SessionStatus {
    /// State with an upper-case first letter, such as `Running`.
    pub phase: String,
    /// Address of the session for browsers; `null` if it has ended, if its main port is not for browsers, or if the node
    /// has no session domain. Always `null` in events.
    pub url: Option<String>,
    /// Human-readable reason of the state; may be empty.
    pub message: String,
    /// Time of the last user activity; `null` in stale reads, because only the leader knows it.
    pub last_activity: Option<Time>,
}

/// Body of `POST /sessions/{name}/open`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct OpenSession {
    /// Port inside the session [default: the main port of the template].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u16>, minimum = 1))]
    pub port: Option<NonZeroU16>,
}

/// Response to `POST /sessions/{name}/open`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct SessionLink {
    /// Link that opens the session in a browser. It gives access to this session, so treat it like a password.
    pub url: String,
    /// Time until which the link can be opened. The access itself ends with the API token that requested the link.
    pub expires_at: Time,
}

/// Response to `GET /sessions`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct SessionList {
    /// Sessions on this page, in alphabetical order.
    pub sessions: Vec<Session>,
    /// Number of matching sessions on all pages.
    pub total: u64,
    /// Value of `cursor` for the next page; absent on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<String>,
}

/// Body of `POST /sessions/{name}/restart`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct RestartSession {
    /// Start with a new, empty home, if necessary on another agent. The previous one stays in the list of homes: for 24 hours
    /// if it was temporary [default: `false`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub empty_home: bool,
    /// Continue on another agent from the last save, while its own is offline. If that returns, its newer files become a
    /// snapshot. Until then, the old program may still run [default: `false`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub from_save: bool,
    /// Use the current template, with all checks of a new session. The choices of the creator stay. The session may move to another
    /// agent; if the request is refused, it runs on [default: `false`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub update: bool,
    /// Another size, which replaces the CPU, memory and GPUs that were chosen before. Implies `update`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<String>,
    /// Other resources. Implies `update`.
    #[serde(default)]
    pub resources: Resources,
    /// Other values for `parameters` of the template. Implies `update`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub parameters: BTreeMap<String, String>,
}

impl RestartSession {
    /// Returns true if `update` is set or implied.
    pub fn is_update(&self) -> bool {
        self.update
            || self.size.is_some()
            || self.resources != Resources::default()
            || !self.parameters.is_empty()
    }
}

/// Response to requests that delete, restart, hibernate or wake a session. The agent executes the action after the response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct SessionAction {
    /// Name of the session.
    pub name: SessionName,
    /// Id of the session. A later session of the same name has another one.
    #[serde(default)]
    pub id: SessionId,
    /// Id of the command that was sent to the agent; `null` if no command was necessary.
    pub command_id: Option<crate::CommandId>,
    /// Human-readable description of the next step.
    pub message: String,
}
