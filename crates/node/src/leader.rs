//! State that only the leader keeps, and the client with which every node reaches it.
//!
//! [`client`] is the only way to call the leader. [`peer_service`] receives the calls, [`service`] answers them from
//! the in-memory [`state`] of the current leadership.

pub(crate) mod activity;
pub mod client;
pub(crate) mod lease_clock;
pub mod node_info;
pub mod peer_service;
pub mod protocol;
pub mod service;
mod state;
pub(crate) mod waiter_liveness;
