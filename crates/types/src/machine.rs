//! REST bodies of `/cluster/machines`, which `regent join` and `regent server` send with a join token as bearer token.
//!
//! A *machine* is a node and an agent that share a name, or one of the two.

use serde::{Deserialize, Serialize};

use crate::cluster::JoinResponse;
use crate::{AgentId, NodeId, StoreId, Time};

/// Body of `POST /cluster/machines` and of its check. It contains tokens: do not log it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct JoinMachine {
    /// Name that the machine asks for. It gets a suffix if the name is or was in use. `null` for a node that `regent join` has not
    /// set up.
    pub name: Option<AgentId>,
    /// Its node; `null` if it has none.
    pub node: Option<JoiningNode>,
    /// API token for its agent, of at least 32 characters; `null` if it has no agent. If an agent already has this token, the
    /// machine keeps that agent and its name.
    pub agent_token: Option<String>,
    /// Name of the dead machine whose place it takes. The join token must be made for this name.
    pub replaces: Option<AgentId>,
}

/// A node that asks to become a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct JoiningNode {
    /// Id that was never used in this cluster, from 1 [default: the lowest such id].
    pub id: Option<NodeId>,
    /// Random id of its data directory: 32 hexadecimal digits.
    pub incarnation: String,
    /// Address (`host:port`) of its peer port.
    pub peer: String,
    /// Base URL of its REST API.
    pub http: String,
}

/// Response to `POST /cluster/machines/check`, from one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct JoinCheck {
    /// Software version of the node.
    pub version: String,
    /// Time of its wall clock.
    pub time: Time,
    /// Address (`host:port`) of its peer port.
    pub peer: String,
    /// Base URLs of the members that it reaches, including itself.
    pub members: Vec<String>,
    /// Ports of the new node to which it cannot connect, each with the error.
    pub unreachable: Vec<String>,
    /// Ids of the stores of the members that it reaches. A new machine with one of them is a copy.
    #[serde(default)]
    pub stores: Vec<StoreId>,
}

/// Response to `POST /cluster/machines`. For a node, it contains the keys of the cluster: do not log it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct JoinedMachine {
    /// Name of the machine, and id of its agent; `null` if it has asked for none.
    pub name: Option<AgentId>,
    /// Base URLs of all members.
    pub urls: Vec<String>,
    /// Its node; `null` if it has none.
    pub node: Option<JoinedNode>,
}

/// A node that has become a member.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct JoinedNode {
    /// Id of the node.
    pub id: NodeId,
    /// The cluster with its members and keys.
    pub admission: JoinResponse,
}
