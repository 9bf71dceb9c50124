//! REST bodies of `/agents`: registration, capacity, scheduling and connected replicas.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::duration::HumanDuration;
use crate::lenient::{self, Fallback};
use crate::{AgentId, Cpu, Epoch, FencingToken, Memory, NodeId, ReplicaName, Time, TokenId, UserName};

/// Connection status of an agent. `online` if at least one of its replicas is connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum AgentStatus {
    /// At least one replica is connected.
    Online,
    /// No replica is connected.
    Offline,
    /// A status of a newer version. Servers never send this value.
    #[serde(skip_deserializing)]
    Unknown,
}

impl Fallback for AgentStatus {
    const UNKNOWN: Self = Self::Unknown;
}

/// Scheduling state of an agent. Only an `eligible` agent receives new sessions. Operators change this state; it
/// survives reconnects and restarts of the agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum SchedulingState {
    /// Accepts new sessions.
    Eligible,
    /// Accepts no new sessions. Running sessions continue.
    Cordoned,
    /// Accepts no new sessions. Sessions with `onHostLost: replace` move to other agents. The others continue until they
    /// end or until the drain deadline, when they move with their saved homes, or else are ended and keep their files.
    /// Hibernated sessions are stopped, and stay asleep.
    Draining,
    /// A state of a newer version. Servers never send this value.
    #[serde(skip_deserializing)]
    Unknown,
}

impl Fallback for SchedulingState {
    const UNKNOWN: Self = Self::Unknown;
}

/// Separation of an agent's sessions from each other and from the agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum Isolation {
    /// All sessions run as the agent's user. Only for users who trust each other.
    None,
    /// Each session runs in Linux namespaces of its own.
    Sandbox,
    /// Each session is a container or a pod.
    Container,
    /// A method of a newer version. Servers never send this value.
    #[serde(skip_deserializing)]
    Unknown,
}

impl Fallback for Isolation {
    const UNKNOWN: Self = Self::Unknown;
}

impl Isolation {
    /// Returns the name used by the API and the command line.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Sandbox => "sandbox",
            Self::Container => "container",
            Self::Unknown => "unknown",
        }
    }
}

/// Kind of template that a runtime can start, for placement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum TemplateKind {
    /// Templates with a command, which runs a program of the machine.
    Command,
    /// Templates with an image.
    Image,
    /// Templates with `regent` as their command. Requires an image that contains it.
    Regent,
    /// Templates with a `podTemplate` or a `storageClass`.
    Pod,
    /// A kind of a newer version.
    #[serde(other)]
    Unknown,
}

/// Abilities of an agent on which placement depends.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct Capabilities {
    /// Separation of the agent's sessions [default: none].
    #[serde(default, deserialize_with = "lenient::or_unknown")]
    pub isolation: Option<Isolation>,
    /// Kinds of templates that the agent can start [default: none, so that it gets no sessions]. Agents of StreamSpace get all except `pod`.
    pub runs: Option<Vec<TemplateKind>>,
    /// Time after which the agent's machine counts as lost if the agent is offline [default: `60s`].
    pub host_timeout: Option<HumanDuration>,
    /// Name of the storage of its persistent homes. Agents with the same name see the same homes [default: none].
    pub shared_storage: Option<String>,
    /// Boot id of its machine, if the agent can save and restore homes. Their store is then on another machine where possible.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub saves_on: Option<String>,
}

/// Progress of a drain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct DrainStatus {
    /// `true` if the agent has no sessions, runs no command, and can be switched off without losing a saved home.
    pub complete: bool,
    /// Number of homes that still have to be saved or moved.
    pub homes: usize,
    /// Number of homes that are not saved, and stay on the agent.
    pub unsaved_homes: usize,
    /// Up to ten texts: the running command, errors and progress of homes, and the sessions for which no other agent is found.
    pub details: Vec<String>,
}

/// Capacity of an agent. A resource without a limit is not considered when sessions are placed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct Capacity {
    /// Maximum number of sessions at the same time [default: no limit].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_sessions: Option<u32>,
    /// CPU available to sessions [default: no limit].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu: Option<Cpu>,
    /// Memory available to sessions [default: no limit].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<Memory>,
    /// Number of GPUs [default: none].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gpu: Option<u32>,
}

/// Sum of the resources reserved by the sessions of an agent or a user. A paused session reserves no CPU, and a stopped one
/// nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct AllocatedResources {
    /// Number of sessions that are awake or paused.
    pub sessions: u32,
    /// Number of hibernated sessions that are stopped.
    #[serde(default)]
    pub stopped: u32,
    /// Reserved CPU.
    pub cpu: Cpu,
    /// Reserved memory.
    pub memory: Memory,
    /// Reserved GPUs.
    #[serde(default)]
    pub gpu: u32,
    /// Disk space that counts against a quota. Only in the list of users and in `/auth/me`, for those who have one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<Memory>,
}

/// Body of `POST /agents/register`. Unknown fields are ignored, because StreamSpace agents send additional ones.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct RegisterAgent {
    /// Id of the agent.
    pub agent_id: AgentId,
    /// Runtime of the agent: `process`, `docker`, `kubernetes` or a custom value of up to 256 bytes. Sessions can
    /// request a platform.
    #[serde(default)]
    pub platform: String,
    /// Region of the agent, up to 256 bytes. Sessions can request a region.
    #[serde(default)]
    pub region: String,
    /// Resources available to sessions.
    #[serde(default)]
    pub capacity: Capacity,
    /// Labels that sessions can request: up to 64, with keys and values of up to 256 bytes.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Names of the shared folders that the agent offers, up to 128.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub folders: Vec<String>,
    /// Users that may have sessions on the agent, up to 128. Only operators can set them [default: unchanged, and at
    /// first all]. With empty lists, it runs the sessions of nobody.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allowed_users: Option<Vec<UserName>>,
    /// Like `allowedUsers`, for the members of up to 128 groups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allowed_groups: Option<Vec<String>>,
    /// Ends a reservation, so that the agent runs the sessions of all users.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_all: bool,
    /// Users and groups that may send custom actions to the agent. Only operators can set them [default: unchanged, and at first nobody].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub senders: Option<Senders>,
    /// Custom JSON of up to 64 KiB.
    #[serde(default)]
    pub metadata: Value,
    /// Abilities on which placement depends. Only an agent itself sends them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub capabilities: Option<Capabilities>,
}

impl RegisterAgent {
    /// Returns a registration without any properties.
    pub fn new(agent_id: AgentId) -> Self {
        Self {
            agent_id,
            platform: String::new(),
            region: String::new(),
            capacity: Capacity::default(),
            labels: BTreeMap::new(),
            folders: Vec::new(),
            allowed_users: None,
            allowed_groups: None,
            allow_all: false,
            senders: None,
            metadata: Value::Null,
            capabilities: None,
        }
    }
}

/// Users and groups that may send custom actions to an agent. Empty lists mean nobody. Operators always may.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Senders {
    /// Users, up to 128.
    #[serde(default)]
    pub users: Vec<UserName>,
    /// Groups, up to 128.
    #[serde(default)]
    pub groups: Vec<String>,
}

/// Body of `POST /agents/{id}/drain`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct DrainAgent {
    /// Stop the remaining sessions after this time, up to 366 days [default: wait until they end].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deadline: Option<HumanDuration>,
}

/// An agent: the program that runs sessions on a machine, a Docker engine or a Kubernetes cluster.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
#[cfg_attr(feature = "openapi", schema(bound = ""))]
pub struct Agent<Json = Value> {
    /// Id of the agent.
    pub agent_id: AgentId,
    /// Runtime of the agent: `process`, `docker`, `kubernetes` or a custom value.
    pub platform: String,
    /// Separation of the agent's sessions; `null` if the agent does not report it.
    #[serde(default, deserialize_with = "lenient::or_unknown")]
    pub isolation: Option<Isolation>,
    /// Region of the agent; may be empty.
    pub region: String,
    /// Connection status.
    #[serde(deserialize_with = "lenient::or_unknown")]
    pub status: AgentStatus,
    /// Scheduling state.
    #[serde(deserialize_with = "lenient::or_unknown")]
    pub scheduling: SchedulingState,
    /// Reason why the online agent cannot start sessions, for example a read-only disk. It then gets none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// Resources available to sessions.
    pub capacity: Capacity,
    /// Resources reserved by the sessions placed on the agent.
    pub allocated: AllocatedResources,
    /// Number of sessions that are neither hibernated nor ended.
    pub active_sessions: u32,
    /// Its custom commands that name no session; absent in events.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queue: Option<CommandQueue>,
    /// Progress of its drain; absent unless it is being drained, and in events.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain: Option<DrainStatus>,
    /// All labels, by which lists and rollouts select it. Sessions can request those of its registration.
    pub labels: BTreeMap<String, String>,
    /// Part of `labels` that the agent has given itself.
    #[serde(default)]
    pub own_labels: BTreeMap<String, String>,
    /// Names of the shared folders that it offers.
    #[serde(default)]
    pub folders: Vec<String>,
    /// Equipment that other agents with its isolation have. Only in `GET /agents/{id}`, once it has looked for its programs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lacks: Option<Equipment>,
    /// `true` if it runs only the sessions of `allowedUsers` and `allowedGroups`.
    #[serde(default)]
    pub reserved: bool,
    /// Users that may have sessions on it.
    #[serde(default)]
    pub allowed_users: Vec<UserName>,
    /// Groups that may have sessions on it.
    #[serde(default)]
    pub allowed_groups: Vec<String>,
    /// Users and groups that may send custom actions to it, besides operators.
    #[serde(default)]
    pub senders: Senders,
    /// Custom JSON that was sent when the agent registered.
    #[cfg_attr(feature = "openapi", schema(value_type = Value))]
    pub metadata: Json,
    /// Node that holds the connection of the leading replica; `null` if no replica leads.
    pub node: Option<NodeId>,
    /// Epoch of the connection of the leading replica; `null` if no replica leads.
    pub epoch: Option<Epoch>,
    /// Fencing token of the lease `agent/{id}`; `null` if no replica holds it.
    pub token: Option<FencingToken>,
    /// Time of the last message from the agent. `null` in stale reads, because only the leader knows it.
    pub last_heartbeat: Option<Time>,
    /// Free bytes on the fullest disk that its sessions use, from its last heartbeat. Absent if unknown, and in stale reads
    /// and events.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_free: Option<u64>,
    /// Size of that disk in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_total: Option<u64>,
    /// Time at which the leading replica connected; `null` if no replica leads.
    pub connected_at: Option<Time>,
    /// Connected replicas.
    pub replicas: Vec<AgentReplica>,
    /// Boot ids of the copies of its machine that the cluster refuses; absent if there is none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub refused_boots: Vec<String>,
}

/// The open custom commands of an agent that name no session. They run one after another, and a cordon holds them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CommandQueue {
    /// Number of commands that are not handed out.
    pub waiting: usize,
    /// Command that is handed out; `null` if there is none.
    pub running: Option<crate::CommandId>,
}

/// Things that an operator installs on the machine of an agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Equipment {
    /// Templates, for their programs or local images.
    pub templates: Vec<crate::TemplateName>,
    /// Names of shared folders.
    pub folders: Vec<String>,
}

/// A connected replica of an agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct AgentReplica {
    /// Name of the replica; empty if the agent runs without replicas.
    pub name: ReplicaName,
    /// Node that holds the connection.
    pub node: NodeId,
    /// `true` if this replica leads: it receives the commands, and its reports are accepted.
    pub leader: bool,
    /// Id of the API token with which it has connected.
    pub token_id: TokenId,
    /// IP address from which it has connected.
    pub address: String,
    /// Boot id of its kernel; absent if its sessions run on other machines.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub boot_id: Option<String>,
}

/// Response to `GET /agents`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
#[cfg_attr(feature = "openapi", schema(bound = ""))]
pub struct AgentList<Json = Value> {
    /// Agents on this page, sorted by id.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<Agent>))]
    pub agents: Vec<Agent<Json>>,
    /// Number of matching agents on all pages.
    pub total: u64,
    /// Value of `cursor` for the next page; absent on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<String>,
}
