//! Types of Regent's public interfaces: identifiers, REST bodies, frames of the agent WebSocket, and error codes.
//!
//! The crate contains data types and their JSON formats, but no decisions: `regent-state` defines how the cluster
//! reacts. Field names are camelCase, times are RFC 3339 in UTC. The feature `openapi` derives the schemas of the
//! OpenAPI document, so doc comments in this crate appear in the API reference.

pub mod agent;
pub mod auth;
pub mod browser_access;
pub mod cidr;
pub mod cluster;
pub mod command;
pub mod consensus;
pub mod duration;
pub mod event;
pub mod exec;
pub mod frame;
mod health_check;
pub mod home;
pub mod id;
pub mod image;
pub mod json_text;
pub mod keys;
pub mod labels;
pub mod lease;
pub mod lenient;
pub mod level;
mod log_time;
pub mod machine;
pub mod next_action;
pub mod observe;
mod port;
pub mod problem;
pub mod provider;
pub mod quantity;
mod resources;
pub mod rollout;
pub mod save;
pub mod secret;
pub mod session;
pub mod stream;
pub mod template;
pub mod time;

pub use id::{
    AgentId, CandidateId, ClusterId, CommandId, Epoch, FencingToken, HomeId, HomeName, IdError, LeaseName,
    NodeId, Principal, ProviderName, ReplicaName, RepositoryId, Revision, RolloutName, SaveId, SecretName,
    SessionId, SessionName, SnapshotName, StartId, StoreId, TemplateName, TokenId, UserId, UserName,
};
pub use log_time::LogTime;
pub use problem::{Code, FieldError, Problem};
pub use quantity::{Cpu, Memory};
pub use time::Time;
