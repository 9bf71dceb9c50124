//! The rules that make a cluster: who belongs to it, who leads, and which commands agents get.
//!
//! Invariant: nothing here names a session, home, template or secret record. `reactions` applies the effects on those.
//!
//! Agents, leases and tokens use each other, because an agent leads by a lease and connects by a token. No other subjects do.

pub(crate) mod agents;
pub(crate) mod cluster;
pub(crate) mod commands;
pub(crate) mod leases;
pub(crate) mod logins;
pub(crate) mod members;
pub(crate) mod providers;
pub(crate) mod rollouts;
pub(crate) mod tokens;
pub(crate) mod users;
