//! The agent: connects to the control plane, runs its commands, and reports sessions.
//!
//! - [`run`] starts the agent. `service` is the main loop, `attempt` connects to a node, `connection` is one
//!   WebSocket, and `shutdown` stops the sessions of `regent dev`.
//! - [`control`] decides what to send, execute and reject. It is a pure state machine without I/O.
//! - [`execute`] executes commands while it holds the lease: it checks the fence, records the intent in the journal, runs
//!   the action on the [runtime](regent_runtime) and records the outcome.
//! - `health` runs the health checks of sessions, `disk` watches their disk space, and `host_lease` renews the lease of
//!   exclusive ones.
//! - `folders` keeps the files in shared folders open to colleagues.
//! - `streams` connects clients to ports, `logs` and programs of sessions.
//!
//! Sessions outlive the agent, which may be killed and restarted at any time.

mod assignment;
mod attempt;
mod boots;
mod clock;
mod connection;
pub mod control;
mod disk;
mod error;
mod error_chain;
pub mod execute;
mod finding;
mod folder_ids;
mod folders;
#[cfg(feature = "testing")]
#[doc(hidden)]
pub mod fuzzing;
mod health;
mod host_lease;
mod logs;
mod machine_shutdown;
mod members;
mod memory_limit;
mod options;
mod port_commands;
mod saves;
mod self_check;
mod service;
mod shutdown;
mod software;
mod streams;

pub use control::membership::cluster_of;
pub use error::Error;
pub use options::{HOST_TIMEOUT, LEASE_TTL, Options, machine_capacity};
pub use service::run;
pub use shutdown::stop_sessions;
