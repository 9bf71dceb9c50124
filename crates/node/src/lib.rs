//! The core of a node: the replicated state, leases, and the gateway through which agents get their commands.
//!
//! - `replica` connects the records to consensus, and `cluster` reads and writes them with timeouts.
//! - `leader` has the state that only the leader knows, such as the lease clock, and the only way to call the leader.
//! - `leases` batches renewals and lets candidates wait. `membership` forms the cluster and changes its voters.
//! - `gateway` serves the connections of agents, `agents` lists them, and `dispatcher` wakes them for new commands.
//! - `api`, `auth` and `request` are the parts of all endpoints: errors, validation, callers and their rights.
//!
//! The parts do not send state changes to each other. Each reads the replicated state, and reacts to what has changed.

#![allow(
    missing_docs,
    reason = "only the crates of a node use this one, and most names say everything"
)]

pub mod agents;
pub mod api;
pub mod auth;
pub mod browser_access;
pub mod cluster;
pub mod dispatcher;
pub mod event_cursor;
pub mod gateway;
pub mod ids;
pub mod leader;
pub mod leases;
pub mod membership;
pub mod metric_history;
pub mod options;
pub mod outbound;
pub mod problems;
pub mod readiness;
pub mod record_watch;
pub mod replica;
pub mod request;
pub mod session_domain;
pub(crate) mod traces;
pub mod trusted_proxies;
