//! REST bodies of `/cluster` and `/version`, and the names of response headers.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::keys::Keyring;
use crate::lenient::{self, Fallback};
use crate::{AgentId, ClusterId, Memory, NodeId, Revision, StoreId, Time};

/// Response to `GET /cluster`: the cluster as seen by the node that answers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct Cluster {
    /// Unique id of the cluster; `null` until the first start of the cluster is complete.
    pub cluster_id: Option<ClusterId>,
    /// Ids of the clusters that this cluster was restored or recovered from, latest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_cluster_ids: Vec<ClusterId>,
    /// End of the lease freeze after a restore. Until then the cluster grants no leases and accepts no agents, because
    /// holders may still act under leases of the former cluster. Absent if leases are not frozen.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leases_frozen_until: Option<Time>,
    /// Id of the node that answers.
    pub node: NodeId,
    /// Id of the Raft leader; `null` if no leader is known.
    pub leader: Option<NodeId>,
    /// Current Raft term.
    pub term: u64,
    /// Active feature level. It is raised when all members support a higher level, so that members of two versions can
    /// work together during an upgrade.
    #[serde(default)]
    pub feature_level: u32,
    /// Members of the cluster.
    pub members: Vec<Member>,
    /// Problems that the caller may see, the most severe first.
    #[serde(default)]
    pub problems: Vec<ClusterProblem>,
    /// Number of machines that can be destroyed now. The quorum and all saves remain, each home loses at most the changes of three
    /// save intervals, and the other machines have room for the homes. Does not cover `exceptedHomes` and `unsavedHomes`.
    #[serde(default)]
    pub failure_tolerance: usize,
    /// Number of saved homes that would lose more, because of their files or their owner's quota. Problems name them.
    #[serde(default)]
    pub excepted_homes: usize,
    /// Number of persistent homes that are neither saved nor on shared storage.
    #[serde(default)]
    pub unsaved_homes: usize,
    /// Members that have a store for homes; absent if there is none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub home_stores: Vec<NodeId>,
    /// Stores that a restored cluster has to read before its homes can be used.
    #[serde(default)]
    pub awaited_stores: Vec<StoreId>,
}

impl Cluster {
    /// Returns true if an operator has to act.
    pub fn needs_action(&self) -> bool {
        self.problems
            .iter()
            .any(|problem| problem.severity == Severity::Error)
    }
}

/// A lasting fault, or work that is under way.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ClusterProblem {
    /// Stable name of its kind, such as `node_unreachable`. `docs/reference/problems.md` lists all; later versions add more.
    pub code: String,
    /// Urgency.
    #[serde(deserialize_with = "lenient::or_unknown")]
    pub severity: Severity,
    /// `cluster`, or kind and id, such as `node/3`. If many subjects have the problem, this is the first, and the message counts them.
    pub subject: String,
    /// Time since which the node that answers has seen it.
    pub since: Time,
    /// Description of the fault, for people.
    pub message: String,
    /// Steps that end it, for people. With the severity `info`, they are needed only if it lasts.
    pub action: String,
}

impl std::fmt::Display for ClusterProblem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self {
            code,
            severity,
            since,
            message,
            action,
            ..
        } = self;
        let condition = if *severity == Severity::Info {
            "if it lasts"
        } else {
            "to do"
        };
        write!(
            f,
            "{} {code}, since {since}: {message}\n  {condition}: {action}",
            severity.as_str()
        )
    }
}

/// Urgency of a problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// An operator has to act.
    Error,
    /// Only a user can fix it, or it may be intended.
    Warning,
    /// It is recent, and usually ends without any action.
    Info,
}

/// A check of the status must not pass because it cannot judge a problem.
impl Fallback for Severity {
    const UNKNOWN: Self = Self::Error;
}

impl Severity {
    /// Returns the name used by the API and in metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Warning => "warning",
            Self::Info => "info",
        }
    }
}

/// A member of the cluster as seen by the node that answers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct Member {
    /// Id of the node.
    pub id: NodeId,
    /// Name of its machine, if `regent init` or `regent join` has set that up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<AgentId>,
    /// Raft role: `leader`, `follower`, `candidate` or `learner`; `unknown` if the node cannot be reached.
    pub role: String,
    /// `true` if the node votes. New nodes become voters after they have replicated the log.
    #[serde(default)]
    pub voter: bool,
    /// Time at which the node became a member; absent in the first second of a new cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<Time>,
    /// Base URL of its REST API.
    pub http: String,
    /// Address (`host:port`) of its peer port, which Raft uses.
    pub peer: String,
    /// Last revision that the node has applied; `null` if unknown.
    pub applied_index: Option<Revision>,
    /// Digest of its state at its latest checkpoint, as `INDEX:DIGEST` with a log index and a hexadecimal digest. Members whose
    /// digests differ at the same index have diverged.
    pub digest: Option<String>,
    /// `true` if the node that answers has a live connection to this node.
    pub reachable: bool,
    /// Milliseconds since the last message from this node; 0 for the node that answers, `null` if there was none.
    pub lag_ms: Option<u64>,
    /// Software version; absent if the node did not report it recently.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// Boot id of its kernel; absent if the node did not report it recently.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub boot_id: Option<String>,
    /// Time of the newest scheduled backup in its directory; absent if it has none, or did not report it recently.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_backup_at: Option<Time>,
    /// Free bytes on the disk of the data directory; absent if unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_free: Option<u64>,
    /// Size of that disk in bytes; absent if unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_total: Option<u64>,
}

/// Everything that a new node needs for its first start. It contains the cluster secret: do not log it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct JoinResponse {
    /// Id of the cluster.
    pub cluster_id: ClusterId,
    /// Revision at which the node was admitted.
    pub revision: Revision,
    /// Members of the cluster, including the new node.
    pub members: Vec<JoinedMember>,
    /// Shared secret with which members authenticate each other.
    pub cluster_secret: String,
    /// The CA with its key, if the nodes issue their own certificates.
    pub keyring: Option<Keyring>,
}

/// Address and data directory of a member, as sent to a new node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct JoinedMember {
    /// Id of the node.
    pub id: NodeId,
    /// Random id of its data directory: 32 hexadecimal digits.
    pub incarnation: String,
    /// Address (`host:port`) of its peer port.
    pub peer: String,
    /// Base URL of its REST API.
    pub http: String,
}

/// Body of `POST /cluster/transfer`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Transfer {
    /// Id of the new leader [default: any voter that is up to date].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<NodeId>,
}

/// Response to `GET /version`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct Version {
    /// Software version of the node.
    pub version: String,
    /// Version of the agent WebSocket protocol.
    pub protocol: u32,
    /// Highest feature level that the node supports.
    pub feature_level: u32,
    /// Id of its cluster, once that is formed. Clients check it before they send a token to a new address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<ClusterId>,
}

/// Response to `GET /cluster/history`: metrics of the node that answers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MetricHistory {
    /// Samples of the last hour, oldest first. The history of a node begins when it starts.
    pub samples: Vec<MetricSample>,
}

/// Metrics of a node at one point in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct MetricSample {
    /// Time of the sample.
    pub time: Time,
    /// Last revision that the node had applied. Its growth is the number of writes.
    pub revision: Revision,
    /// Number of running sessions.
    pub running_sessions: u64,
    /// Number of connected agents.
    pub online_agents: u64,
    /// Number of commands that are not finished.
    pub open_commands: u64,
    /// Number of held leases.
    pub leases: u64,
}

/// Response header with the revision that the response reflects (`X-Regent-Index`). Send it as `min_index` to read at
/// least that revision.
pub const INDEX_HEADER: &str = "x-regent-index";
/// Response header with the id of the request (`X-Request-Id`), which also appears in the logs of the node.
pub const REQUEST_ID_HEADER: &str = "x-request-id";

/// Response to `GET /cluster/recovery-key`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RecoveryKey {
    /// Identity file of `age`: one line, and two more for each rotation of the keys.
    pub key: String,
}

/// Response to `GET /cluster/budget`: the memory that the records of the cluster take on each node, as an estimate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct Budget {
    /// Size from which requests that add to the records are refused.
    pub budget: Memory,
    /// Size of all records.
    pub used: Memory,
    /// Size of each table that has records, such as `session` or `command`.
    pub tables: BTreeMap<String, Memory>,
}

/// Body of `PUT /cluster/budget`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct SetBudget {
    /// The new budget: at least `16Mi`.
    pub budget: Memory,
}
