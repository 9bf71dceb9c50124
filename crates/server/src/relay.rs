//! Streams that pass through this node: `broker` opens them through agents, `clients` registers and limits their clients.

pub(crate) mod broker;
pub(crate) mod clients;
pub(crate) mod listed_ports;
pub(crate) mod reasons;
mod recent_accesses;
pub(crate) mod usage;
