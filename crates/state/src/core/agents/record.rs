//! Agents, their connections, and their capacity.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use arcstr::ArcStr;
use regent_types::lease::MAX_TTL_MS;
use regent_types::level::Since;
use regent_types::{AgentId, Epoch, FencingToken, NodeId, ReplicaName, Revision, TokenId};
use serde::{Deserialize, Serialize};

use crate::limits::{DEFAULT_HOST_TIMEOUT_MS, MIN_HOST_TIMEOUT_MS, SHUTDOWN_WAIT_MS};
use crate::record::{Audience, Disk};
use crate::store::record::Record;
use crate::time::{Correct, Correction, Deadline, Timestamp};
use crate::usage::Usage;

/// Labels of an agent, or labels that a session requires.
pub type Labels = BTreeMap<String, String>;

/// Ids of shared folders by their names.
pub type FolderIds = BTreeMap<String, String>;

/// An agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Agent {
    /// Unique id.
    pub id: AgentId,
    /// Platform on which it runs sessions, such as `docker`.
    pub platform: String,
    /// Region.
    pub region: String,
    /// Maximum of the resources that its sessions may use.
    pub capacity: Capacity,
    /// Resources that its sessions use.
    pub allocated: Usage,
    /// Labels for placement.
    pub labels: Labels,
    /// Properties that the agent cannot change.
    pub set_by_operator: SetByOperator,
    /// Users and groups that may have sessions on it; `None` means all. Only an operator sets them.
    pub allowed: Option<Arc<Audience>>,
    /// Users and groups that may send custom actions to it, besides operators; `None` means nobody. Only an operator sets them.
    pub senders: Option<Arc<Audience>>,
    /// JSON text reported by the agent.
    pub metadata: ArcStr,
    /// Controls whether new sessions are placed on it.
    pub scheduling: Scheduling,
    /// Current connections by replica. The agent is online if there is at least one.
    pub connections: BTreeMap<ReplicaName, Connection>,
    /// The leading replica and its token for the lease `agent/{id}`.
    pub leader: Option<(ReplicaName, FencingToken)>,
    /// Highest epoch of all closed connections; before the first one, the revision of the registration.
    pub newest_ended: Epoch,
    /// Identifies the engine that runs its sessions. A replica that uses another engine cannot lead.
    pub runtime_id: String,
    /// Version of the agent protocol of its last connection; 0 before the first one.
    pub protocol: u32,
    /// Identifies the boot and the data folder with which it last led. Empty if it cannot run exclusive sessions.
    pub boot_id: String,
    /// Last [`Connection::boot`] that was accepted.
    pub admitted_boot: Option<String>,
    /// Copies of its machine, the one that was seen last first.
    pub copies: Vec<RefusedCopy>,
    /// Why it is offline, for users.
    pub offline_reason: String,
    /// Time at which its last connection closed; before the first one, the time of the registration.
    pub offline_since: Timestamp,
    /// True if its sessions do not have to be moved: it has not connected since its registration, since its host timeout
    /// ended or since it was declared lost.
    pub is_lost: bool,
    /// True if its leading connection has missed a heartbeat. It then gets only sessions that no other agent can run.
    pub is_silent: bool,
    /// Time of the first registration.
    pub created_at: Timestamp,
    /// Time of the last change.
    pub updated_at: Timestamp,
    /// Revision of the last change.
    pub changed: Revision,
    /// Capabilities from its last registration.
    pub capabilities: Capabilities,
    /// Last reported problem, also while it is offline. See [`Agent::problem()`].
    pub problem: Option<String>,
    /// See [`Agent::is_broken`].
    pub is_low_on_disk: bool,
    /// Fullest disk that its sessions use. `None` unless it can save homes, and the cluster has a store.
    pub disk: Option<Disk>,
    /// Programs and local images that templates require, and that it does not have. `None` until it has looked.
    pub missing: Option<BTreeSet<String>>,
    /// True from the announced shutdown of its machine until it has started again.
    pub is_shutting_down: bool,
    /// Ids of its shared folders by name, as far as it could read them.
    #[serde(with = "Since::<3>")]
    pub folder_ids: FolderIds,
    /// Labels from its last `describe`. They select it for rollouts, but never for sessions.
    #[serde(with = "Since::<3>")]
    pub own_labels: Labels,
}

impl Agent {
    /// Returns true if at least one replica is connected.
    pub fn is_online(&self) -> bool {
        !self.connections.is_empty()
    }

    /// Returns the connection of the leading replica. Only that one receives commands, and only its reports count.
    pub fn leading(&self) -> Option<&Connection> {
        self.leader
            .as_ref()
            .and_then(|(replica, _)| self.connections.get(replica))
    }

    /// Returns the name of the leading replica. `None` also if the leading connection has no name.
    pub fn leading_replica(&self) -> Option<&ReplicaName> {
        let (replica, _) = self.leader.as_ref()?;
        (!replica.as_str().is_empty()).then_some(replica)
    }

    /// Returns why a rollout gives it no turn now. The text completes "the agent is".
    pub fn unavailability(&self) -> Option<&'static str> {
        if self.scheduling != Scheduling::Eligible {
            Some("cordoned")
        } else if !self.is_online() {
            Some("offline")
        } else if self.leading().is_none() {
            Some("without a leader")
        } else if self.is_silent {
            Some("not responding")
        } else {
            None
        }
    }

    /// Returns the value of a label. An operator's comes before the agent's own, and that before one which the agent has registered.
    pub fn label(&self, key: &str) -> Option<&String> {
        let registered = self.labels.get(key);
        if self.set_by_operator.labels && registered.is_some() {
            return registered;
        }
        self.own_labels.get(key).or(registered)
    }

    /// Returns the reason why it cannot start sessions although it is online.
    pub fn problem(&self) -> Option<&str> {
        if self.is_online() {
            self.problem.as_deref()
        } else {
            None
        }
    }

    /// Returns true if it can start no session at all. An agent that is only low on disk space still starts those whose files it has,
    /// so that their owners can delete some.
    pub fn is_broken(&self) -> bool {
        self.problem().is_some() && !self.is_low_on_disk
    }

    /// Returns true if it is an agent of `StreamSpace`, which knows sessions and their volumes only by name.
    pub fn is_streamspace(&self) -> bool {
        self.protocol == 2
    }

    /// Returns true if it gets sessions: it has said what it runs, or is an agent of `StreamSpace`, which cannot say that.
    pub(crate) fn runs_sessions(&self) -> bool {
        !self.capabilities.runs.is_empty() || self.is_streamspace()
    }

    /// Returns true if its sessions are pods, and their homes are claims.
    pub(crate) fn runs_pods(&self) -> bool {
        self.capabilities.runs.contains(&TemplateKind::Pod)
    }

    /// Returns the time offline, in milliseconds, after which its machine counts as lost.
    pub fn host_timeout(&self) -> u64 {
        let reported = self.capabilities.host_timeout;
        reported.map_or(DEFAULT_HOST_TIMEOUT_MS, |ms| {
            ms.clamp(MIN_HOST_TIMEOUT_MS, MAX_TTL_MS)
        })
    }

    /// Returns the earliest time at which its movable sessions are replaced.
    pub(crate) fn host_lost_at(&self) -> Option<Timestamp> {
        if self.is_online() || self.is_lost {
            return None;
        }
        let reboot = if self.is_shutting_down {
            SHUTDOWN_WAIT_MS
        } else {
            0
        };
        Some(self.offline_since.plus(self.host_timeout().max(reboot)))
    }

    /// Returns true if it can save and restore a home. A move must never touch the persistent homes of a shared storage.
    pub(crate) fn can_save(&self, is_persistent: bool) -> bool {
        self.capabilities.machine.is_some() && !(is_persistent && self.capabilities.shared_storage.is_some())
    }

    /// Returns true if it has connected before, and is neither cordoned nor drained.
    pub fn is_in_service(&self) -> bool {
        self.protocol != 0 && self.scheduling == Scheduling::Eligible
    }

    /// Returns true if both agents have a shared folder of this name, and those are known to be two different ones.
    pub fn has_other_folder(&self, name: &str, other: &Self) -> bool {
        let ids = self.folder_id(name).zip(other.folder_id(name));
        ids.is_some_and(|(own, other)| own != other)
    }

    /// Returns the id of a folder that it offers.
    pub fn folder_id(&self, name: &str) -> Option<&String> {
        if !self.capabilities.folders.contains(name) {
            return None;
        }
        self.folder_ids.get(name)
    }

    /// Returns true if it is being drained.
    pub fn is_draining(&self) -> bool {
        matches!(self.scheduling, Scheduling::Draining { .. })
    }

    /// Returns the time at which a drain ends the remaining sessions.
    pub fn drain_deadline(&self) -> Option<Deadline> {
        match self.scheduling {
            Scheduling::Draining { deadline } => deadline,
            Scheduling::Eligible | Scheduling::Cordoned => None,
        }
    }
}

impl Record for Agent {
    type Key = AgentId;

    fn key(&self) -> AgentId {
        self.id.clone()
    }

    fn subject(&self) -> String {
        self.id.to_string()
    }

    fn stamp(&mut self, old: Option<&Self>, revision: Revision, now: Timestamp) {
        self.changed = revision;
        self.updated_at = now;
        self.allocated = old.map_or_default(|old| old.allocated);
    }
}

impl Correct for Agent {
    fn correct(&mut self, correction: Correction) {
        if let Scheduling::Draining { deadline } = &mut self.scheduling {
            deadline.correct(correction);
        }
        for connection in self.connections.values_mut() {
            connection.connected_at.correct(correction);
        }
        for copy in &mut self.copies {
            copy.seen_at.correct(correction);
        }
        self.offline_since.correct(correction);
        self.created_at.correct(correction);
        self.updated_at.correct(correction);
    }
}

/// Capabilities that an agent reports when it registers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Capabilities {
    /// Separation of its sessions. An agent without it is assumed to enforce nothing.
    pub isolation: Option<Isolation>,
    /// Kinds of templates that it can start. See [`Agent::runs_sessions`].
    pub runs: Vec<TemplateKind>,
    /// See [`Agent::host_timeout`].
    pub host_timeout: Option<u64>,
    /// Name of the storage of its persistent homes. Agents with the same name see the same homes.
    pub shared_storage: Option<String>,
    /// Boot id of its machine. Only agents that can save homes report it.
    pub machine: Option<String>,
    /// Names of its shared folders.
    pub folders: BTreeSet<String>,
}

/// Separation of an agent's sessions from each other and from the agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Isolation {
    /// All sessions run as the agent's user.
    None,
    /// Each session has Linux namespaces of its own.
    Sandbox,
    /// Each session is a container or a pod.
    Container,
}

/// Way to start a template.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum TemplateKind {
    /// By its command, as a program of the agent's machine.
    Command,
    /// By its container image.
    Image,
    /// By its command `regent`, without an image.
    Regent,
    /// As a pod of Kubernetes.
    Pod,
}

/// A connection of an agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Connection {
    /// Node that serves the connection.
    pub node: NodeId,
    /// Revision at which it was accepted. Identifies the connection.
    pub epoch: Epoch,
    /// Version of the agent protocol; 2 for agents of `StreamSpace`.
    pub protocol: u32,
    /// Time at which it was accepted.
    pub connected_at: Timestamp,
    /// Heartbeat timeout in milliseconds.
    pub stale_ms: u64,
    /// API token with which the agent authenticated.
    pub token: TokenId,
    /// IP address of the process, as its node sees it. Empty if unknown.
    pub address: String,
    /// Boot id of the kernel of the process. `None` if its sessions run on other machines.
    pub boot: Option<String>,
}

/// A boot that has tried to connect while another boot of the agent answered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefusedCopy {
    /// Boot id of its kernel.
    pub boot: String,
    /// API token for which the refusal holds.
    pub token: TokenId,
    /// IP address of its last attempt.
    pub address: String,
    /// Time of that attempt.
    pub seen_at: Timestamp,
}

/// Maximum of the resources that sessions may use on an agent. `None` means unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Capacity {
    /// Number of sessions.
    pub max_sessions: Option<u32>,
    /// CPU in thousandths of a core.
    pub cpu: Option<u64>,
    /// Memory in bytes.
    pub memory: Option<u64>,
    /// Number of GPUs. Here, `None` means that there are none.
    pub gpu: Option<u32>,
}

impl Capacity {
    /// Returns the lower limit of each resource.
    #[must_use]
    pub fn at_most(self, ceiling: Self) -> Self {
        fn smaller<T: Ord>(one: Option<T>, other: Option<T>) -> Option<T> {
            one.into_iter().chain(other).min()
        }
        Self {
            max_sessions: smaller(self.max_sessions, ceiling.max_sessions),
            cpu: smaller(self.cpu, ceiling.cpu),
            memory: smaller(self.memory, ceiling.memory),
            gpu: self.gpu.map(|own| own.min(ceiling.gpu.unwrap_or(own))),
        }
    }

    /// Returns these limits, and those of `other` where there is none here.
    #[must_use]
    pub fn or(self, other: Self) -> Self {
        Self {
            max_sessions: self.max_sessions.or(other.max_sessions),
            cpu: self.cpu.or(other.cpu),
            memory: self.memory.or(other.memory),
            gpu: self.gpu.or(other.gpu),
        }
    }
}

/// Properties of an agent that an operator has set. The agent itself cannot change them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SetByOperator {
    /// True if the platform was set.
    pub platform: bool,
    /// True if the region was set.
    pub region: bool,
    /// True if the labels were set.
    pub labels: bool,
    /// Upper limit for the capacity that the agent reports.
    pub capacity: Capacity,
}

/// Controls whether new sessions are placed on an agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Scheduling {
    /// New sessions are placed on it.
    Eligible,
    /// No new sessions are placed on it. Existing sessions stay.
    Cordoned,
    /// No new sessions are placed on it. Movable sessions move; the others may end by themselves until the deadline.
    Draining {
        /// Time at which the remaining sessions are stopped. `None` means never.
        deadline: Option<Deadline>,
    },
}
