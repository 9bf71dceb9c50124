//! A Regent node: the REST API, the gateway for agents, leases and reconcilers on top of the replicated state.
//!
//! [`Server::start`] wires the parts. They do not send state changes to each other: each part reads the replicated state
//! after an operation was applied, and reacts to what changed.
//!
//! ARCHITECTURE.md lists the modules in the order of their dependencies.

mod agents;
mod api;
mod audit_log;
mod auth;
mod backups;
mod browser_access;
mod cluster;
mod dispatcher;
mod event_cursor;
#[cfg(feature = "testing")]
#[doc(hidden)]
pub mod fuzzing;
mod gateway;
mod history;
mod http;
mod ids;
pub mod key_files;
mod leader;
mod leases;
mod listener;
mod membership;
mod options;
mod outbound;
mod problems;
mod readiness;
pub mod recovery;
mod relay;
mod renewal;
pub mod replica;
mod request;
mod server;
mod session_domain;
mod sign_in;
mod status;
mod stores;
mod streams;
mod timers;
mod traces;
mod trusted_proxies;

pub use http::openapi_json;
pub use membership::join::{JoinError, Joining};
pub use options::{
    BackupSchedule, Credentials, DEFAULT_ELECTION_TIMEOUT, DEFAULT_HEARTBEAT, DEFAULT_STALE_AFTER, Files,
    HttpClientAuth, Limits, MemoryDisk, Options, SnapshotPolicy, Sockets, has_log,
};
pub use server::{Error, Server};
pub use session_domain::SessionDomain;
pub use stores::ID_FILE as STORE_ID_FILE;
pub use trusted_proxies::TrustedProxies;

#[cfg(feature = "testing")]
#[doc(hidden)]
pub use regent_faults::start_time_lapse;

/// Injects a fault into this process; see `regent_faults`.
#[cfg(feature = "testing")]
#[doc(hidden)]
pub fn seed_fault(name: &str) -> Result<(), String> {
    regent_faults::seed(name.parse()?);
    Ok(())
}

/// Translations between the state and agents, for tests without a gateway.
#[cfg(feature = "testing")]
#[doc(hidden)]
pub mod translation {
    use regent_state::State;
    use regent_state::operation::ReportedSession;
    use regent_state::record::Command;

    pub fn payload(state: &State, command: &Command) -> serde_json::Value {
        crate::gateway::payload::of(state, command)
    }

    pub fn report(report: regent_types::frame::SessionReport) -> ReportedSession {
        crate::gateway::connection::reports::reported(report)
    }
}

/// Makes this process behave like the next version of the program; see `regent_state::faults`.
#[cfg(feature = "testing")]
#[doc(hidden)]
pub fn be_next_version() {
    regent_state::faults::be_next_version();
}
