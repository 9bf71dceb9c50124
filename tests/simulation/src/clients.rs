//! Clients and agents that use the simulated cluster from their own machines, and record a history.

pub mod agents;
pub mod context;
pub mod exclusive;
pub mod history;
mod host_lease;
pub mod http;
pub mod leases;
pub mod registers;
pub mod rollouts;
pub mod senders;
pub mod sessions;
pub mod watchdog;
pub mod watches;
pub mod workers;

/// Number of machines for clients.
pub const CLIENT_MACHINES: usize = 2;
/// Number of machines for agents: one without replicas, and two replicas of another agent.
pub const AGENT_MACHINES: usize = 3;
