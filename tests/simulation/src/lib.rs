//! Runs whole clusters in one thread: the real server on simulated machines with a simulated network.
//!
//! All decisions are made by shipped code: REST API, agent gateway, lease clock, reconcilers, openraft, log writer
//! and snapshots. Only their environment is simulated:
//! - [`machine`]: a tokio runtime with its own clock, which is slightly fast or slow. A machine can lose its
//!   memory, or be suspended and resumed.
//! - [`network`] and [`sockets`]: TCP connections between machines, with delays and with partitions in one or both
//!   directions.
//! - `regent_raft::MemoryDisk`, which loses writes that were not synced. Snapshots are real files.
//! - [`fault_injector`]: random faults.
//! - [`clients`]: clients and agents, which use HTTP and WebSocket and record a history.
//! - [`observer`]: checks the state of all nodes after every millisecond.
//! - [`run`]: runs one seed from start to end, with random faults or as a check of availability or of exclusive sessions.
//! - [`verdict`]: checks the history with `regent_history`.
//!
//! Each seed runs in its own process. Global state, such as the sequence of random numbers, is therefore the same
//! at each start, and a crash affects only one seed. `docs/decisions/0022-deterministic-simulation.md` describes
//! the limits of determinism.

pub mod clients;
pub mod cluster;
pub mod fault_injector;
pub mod machine;
pub mod network;
pub mod observer;
pub mod run;
pub mod sockets;
pub mod trace;
pub mod verdict;

/// Breaks a rule in this process. See `regent_faults`.
///
/// # Errors
/// Fails if the rule does not exist, or if this build does not have the feature `testing`.
pub fn seed_fault(name: &str) -> Result<(), String> {
    let fault: regent_faults::Fault = name.parse()?;
    #[cfg(feature = "testing")]
    {
        regent_faults::seed(fault);
        Ok(())
    }
    #[cfg(not(feature = "testing"))]
    Err(format!("cannot break {fault}; build with the feature `testing`"))
}
