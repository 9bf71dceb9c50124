//! Exclusive sessions under faults of real processes, networks and disks: two copies never overlap.
//!
//! `tests/suite failover` also runs the ignored tests. A fixed time here is always the duration of a fault, or the time for
//! which something must not happen.

mod fleet;
mod machines;
mod operators;
mod outages;
