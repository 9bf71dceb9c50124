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

/// The switches that tests set in a node.
#[cfg(feature = "testing")]
#[doc(hidden)]
pub use {regent_faults as faults, regent_state::faults::be_next_version};
