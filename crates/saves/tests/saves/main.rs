//! Tests of the helper through its pipe. The oracle is a copy by `cp -a`, and for the format also `restic`.

#![allow(clippy::unwrap_used, reason = "a failed step fails the test")]

mod caller;
mod changing;
mod failures;
mod forks;
mod hostile;
mod round_trips;
mod trees;
mod unchanged;
