//! Tests with three real nodes in one process.

#![allow(clippy::unwrap_used, reason = "clippy.toml allows it only in test functions")]

mod erasure;
mod identity;
mod layers;
mod leader_failure;
mod replication;
mod snapshots;
mod support;
mod time;
