//! The suite `failover`: exclusive sessions under faults of machines, networks, disks and nodes.
//!
//! A fixed time here is always the duration of a fault, or the time for which something must not happen.

mod machines;
mod operators;
mod outages;
mod replicas;
