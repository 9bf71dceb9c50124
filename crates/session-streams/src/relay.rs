//! Streams that pass through this node: `broker` opens them through agents, `clients` registers and limits their clients.

pub mod broker;
pub mod clients;
pub mod listed_ports;
pub mod reasons;
mod recent_accesses;
pub mod usage;
