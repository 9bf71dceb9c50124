//! Starts and stops a node.
//!
//! [`Server::start`] connects the crates `node`, `rest`, `session-streams`, `save-stores` and `sign-in`. This crate adds the HTTP `listener`, the
//! `timers` of the leader, and the `renewal` of keys.

#[cfg(feature = "testing")]
#[doc(hidden)]
pub mod fuzzing;
pub mod key_files;
mod listener;
mod renewal;
mod server;
mod timers;

pub use regent_node::membership::join::{JoinError, Joining};
pub use regent_node::options::{
    BackupSchedule, Credentials, DEFAULT_ELECTION_TIMEOUT, DEFAULT_HEARTBEAT, DEFAULT_STALE_AFTER, Files,
    HttpClientAuth, Limits, MemoryDisk, Options, SnapshotPolicy, Sockets, has_log,
};
pub use regent_node::replica;
pub use regent_node::session_domain::SessionDomain;
pub use regent_node::trusted_proxies::TrustedProxies;
pub use regent_rest::openapi_json;
pub use regent_save_stores::recovery;
pub use regent_save_stores::store::ID_FILE as STORE_ID_FILE;
pub use server::{Error, Server};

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
        regent_node::gateway::payload::of(state, command)
    }

    pub fn report(report: regent_types::frame::SessionReport) -> ReportedSession {
        regent_node::gateway::connection::reports::reported(report)
    }
}

/// Makes this process behave like the next version of the program; see `regent_state::faults`.
#[cfg(feature = "testing")]
#[doc(hidden)]
pub fn be_next_version() {
    regent_state::faults::be_next_version();
}
