//! Tests with three real nodes in one process.

#![allow(clippy::unwrap_used, reason = "clippy.toml allows it only in test functions")]

mod erasure;
mod identity;
mod leader_failure;
mod names;
mod overload;
mod replication;
mod snapshots;
mod support;
mod time;

// For `names`, which the unit tests also use.
use regent_raft::{CodecError, Evaluation, ListedMember, Rules, State};
