//! Exclusive sessions under faults of real processes, networks and disks: two copies never overlap.
//!
//! The suite `failover` has more cases. A fixed time here is always the duration of a fault, or the time for which
//! something must not happen.

pub(crate) mod fleet;
pub(crate) mod machines;
pub(crate) mod operators;
pub(crate) mod outages;
mod records;
