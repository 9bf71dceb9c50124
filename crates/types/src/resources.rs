//! The room that sessions take on agents: resources, sizes, placement and shared folders.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize};

use crate::lenient::Fallback;
use crate::{Cpu, Memory};

/// CPU, memory, GPUs and disk space of a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Resources {
    /// Memory, which is both reserved and the limit [default: from the template].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<Memory>,
    /// Limit of CPU [default: from the template].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu: Option<Cpu>,
    /// Reserved CPU, at most `cpu`. Placement and quotas count this, and busy sessions share a machine in its proportion
    /// [default, and minimum for users: the same part of `cpu` as in the template, or all of it].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_request: Option<Cpu>,
    /// Limit of its files, from `1Mi`. Above it, the session fails and keeps them [default: from the template; otherwise no
    /// limit, or up to `10Gi` of a quota].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<Memory>,
    /// Number of GPUs, which no other session gets [default: from the template, or 0].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gpu: Option<u32>,
}

/// Deserializes the resources of a template, also from `limits` and `requests` as in Kubernetes.
pub(crate) fn of_template<'de, D: Deserializer<'de>>(from: D) -> Result<Resources, D::Error> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Amounts {
        cpu: Option<Cpu>,
        cpu_request: Option<Cpu>,
        memory: Option<Memory>,
        disk: Option<Memory>,
        #[serde(
            default,
            alias = "nvidia.com/gpu",
            alias = "amd.com/gpu",
            deserialize_with = "count"
        )]
        gpu: Option<u32>,
        limits: Option<Box<Amounts>>,
        requests: Option<Box<Amounts>>,
    }
    let own = Amounts::deserialize(from)?;
    let all = [Some(&own), own.limits.as_deref(), own.requests.as_deref()];
    let cpu = all.iter().flatten().find_map(|amounts| amounts.cpu);
    let requested = own.requests.as_ref().and_then(|requests| requests.cpu);
    Ok(Resources {
        cpu,
        cpu_request: own
            .cpu_request
            .or(requested.filter(|requested| Some(*requested) != cpu)),
        memory: all.iter().flatten().find_map(|amounts| amounts.memory),
        disk: all.iter().flatten().find_map(|amounts| amounts.disk),
        gpu: all.iter().flatten().find_map(|amounts| amounts.gpu),
    })
}

/// Deserializes a number, which manifests of Kubernetes often quote.
fn count<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u32>, D::Error> {
    let Some(value) = Option::<serde_json::Value>::deserialize(from)? else {
        return Ok(None);
    };
    let number = value.to_string().trim_matches('"').parse();
    number
        .map(Some)
        .map_err(|_| serde::de::Error::custom("expected a whole number of GPUs"))
}

/// An entry in the menu of a template's sizes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct Size {
    /// Name by which users choose it.
    pub name: String,
    /// Explanation for users.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub description: String,
    /// Replaces values of `defaultResources`. Users can choose less CPU, memory and GPUs than the result, but not more. The same
    /// holds for `disk` if it is set here.
    #[serde(default, deserialize_with = "of_template")]
    pub resources: Resources,
    /// Adds to the `placement` of the template, and replaces its values.
    #[serde(default, skip_serializing_if = "Placement::is_empty")]
    pub placement: Placement,
    /// Groups that may use the size, besides operators [default: all users of the template].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allowed_groups: Vec<String>,
    /// Opens a reserved size to all users.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_all: bool,
}

/// A shared folder that a template mounts. Regent does not save it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct ManifestFolder {
    /// Name under which agents offer it with `--folder`.
    pub name: String,
    /// Absolute path inside the session.
    pub mount_path: String,
    /// Groups that may write, or `*` for all users. The others can only read.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub writers: Vec<String>,
}

/// A shared folder of a session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SessionFolder {
    /// Name of the folder.
    pub name: String,
    /// `true` if the session can write to it.
    pub writable: bool,
}

/// Requirements for the agent of a session [default: any agent].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Placement {
    /// Required platform, such as `docker`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub platform: Option<String>,
    /// Required region.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    /// Required labels, up to 64. The agent must have all of them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
}

impl Placement {
    /// Returns true if it requires nothing.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Behavior if no agent has enough free capacity: `reject` the request or `queue` the session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum WhenFull {
    /// Reject the request with 503 `no_agents_available`.
    #[default]
    Reject,
    /// Create the session as `pending` and start it when an agent has enough free capacity.
    Queue,
}

impl Fallback for WhenFull {
    const UNKNOWN: Self = Self::Reject;
}

/// Condition of the program of a hibernated session: `paused` or `stopped`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum Sleep {
    /// It keeps its place, its memory and its GPUs, and wakes only on its agent.
    Paused,
    /// It holds only its disk space, and wakes wherever its files can be.
    Stopped,
}

impl Fallback for Sleep {
    const UNKNOWN: Self = Self::Stopped;
}
