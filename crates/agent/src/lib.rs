//! The agent: connects to the control plane, runs its commands, and reports sessions.
//!
//! - [`run`] starts the agent. `service` is the main loop, `attempt` connects to a node, `connection` is one
//!   WebSocket, and `shutdown` stops the sessions of `regent dev`.
//! - [`session`] decides what to send, execute and reject. It is a pure state machine without I/O. It uses
//!   `leadership` (leader election between replicas), `membership` (cluster of the data folder), `runs`
//!   (queued, running and finished commands), `inventory` and `exited` (sessions of this agent), `liveness`
//!   (heartbeats and timeouts) and `report` (frames for the control plane).
//! - [`executor`] executes commands while the [`permit`] is valid: it checks the fence, records the
//!   intent in the [`journal`], runs the [`action`] on the [runtime](regent_runtime) and records the outcome.
//! - [`reconcile`] finds out after a crash which actions had completed.
//! - `streams` connects clients to ports, `logs` and `programs` of sessions.
//!
//! Sessions outlive the agent, which may be killed and restarted at any time.

pub mod action;
mod attempt;
mod clock;
mod connection;
mod effect;
mod error;
pub mod executor;
mod exited;
#[cfg(feature = "testing")]
#[doc(hidden)]
pub mod fuzzing;
mod inventory;
pub mod journal;
mod leadership;
mod liveness;
mod logs;
mod membership;
mod memory_limit;
mod options;
pub mod permit;
mod programs;
pub mod reconcile;
mod report;
mod runs;
mod service;
pub mod session;
mod shutdown;
mod streams;

pub use error::Error;
pub use membership::cluster_of;
pub use options::{LEASE_TTL, Options, machine_capacity};
pub use service::run;
pub use shutdown::stop_sessions;
