//! State that only the leader keeps, and the client with which every node reaches it.
//!
//! [`client`] is the only way to call the leader. [`peer_service`] receives the calls, [`service`] answers them from
//! the in-memory [`state`] of the current leadership.

pub(crate) mod activity;
pub(crate) mod client;
pub(crate) mod lease_clock;
pub(crate) mod node_info;
pub(crate) mod peer_service;
pub(crate) mod protocol;
pub(crate) mod service;
mod state;
pub(crate) mod waiter_liveness;
