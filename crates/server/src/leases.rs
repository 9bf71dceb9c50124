//! Leases: deadlines kept by the leader, renewals, and candidates that wait for a lease.

pub(crate) mod keepalive;
pub(crate) mod waiters;
