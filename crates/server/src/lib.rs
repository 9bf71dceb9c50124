//! A Regent node: the REST API, the gateway for agents, leases and reconcilers on top of the replicated state.
//!
//! [`Server::start`] wires the parts. They do not send state changes to each other: each part reads the replicated state
//! after an operation was applied, and reacts to what changed.
//!
//! No module outside `http` depends on a module that depends on it. From top to bottom:
//!
//! - `server` starts and stops everything.
//! - `http` and `gateway` serve clients and agents. They share `auth`, `api_error`, `validate` and others.
//! - `app` combines the parts below for the handlers.
//! - `reconcile`, `membership`, `events` and `backups` react to changes and time.
//! - `leases` renews leases and manages their queues.
//! - `cluster` reads and writes the replicated state.
//! - `leader` keeps the state that only the leader has, such as the lease clock, and gives every node access to it.

mod agents;
mod api_error;
mod api_response;
mod app;
mod auth;
mod authentication;
mod backups;
mod cluster;
mod events;
#[cfg(feature = "testing")]
#[doc(hidden)]
pub mod fuzzing;
mod gateway;
mod history;
mod http;
mod ids;
mod leader;
mod leases;
mod listener;
mod membership;
mod options;
mod passwords;
mod rate_limit;
mod readiness;
mod reconcile;
pub mod recovery;
mod server;
mod streams;
mod traces;
mod trusted_proxies;
mod validate;

pub use http::openapi_json;
pub use membership::join::{JoinError, Joining};
pub use options::{
    BackupSchedule, Credentials, DEFAULT_ELECTION_TIMEOUT, DEFAULT_HEARTBEAT, DEFAULT_MIN_VOTERS,
    DEFAULT_STALE_AFTER, Files, HttpClientAuth, HttpFiles, Limits, MemoryDisk, Options, SnapshotPolicy,
    Sockets, has_log,
};
pub use server::{Error, Server};
pub use streams::browser::domain::SessionDomain;
pub use trusted_proxies::TrustedProxies;

/// Injects a fault into this process; see `regent_state::faults`.
#[cfg(feature = "testing")]
#[doc(hidden)]
pub fn seed_fault(name: &str) -> Result<(), String> {
    regent_state::faults::seed(Some(name.parse()?));
    Ok(())
}

/// Makes this process behave like the next version of the program; see `regent_state::faults`.
#[cfg(feature = "testing")]
#[doc(hidden)]
pub fn be_next_version() {
    regent_state::faults::be_next_version();
}
