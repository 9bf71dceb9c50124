//! Commands that send requests to a cluster, one file per kind of resource.

pub mod agent;
pub(crate) mod apply;
pub mod cluster;
pub(crate) mod command;
pub(crate) mod context;
mod copy;
pub(crate) mod events;
pub(crate) mod exec;
pub(crate) mod home;
pub(crate) mod lease;
pub(crate) mod login;
mod logs;
mod port_forward;
pub(crate) mod provider;
mod quota;
pub(crate) mod secret;
mod senders;
pub(crate) mod session;
mod session_actions;
mod session_status;
pub(crate) mod ssh;
pub mod template;
pub mod token;
pub(crate) mod user;
