//! Leases: deadlines kept by the leader, renewals, and candidates that wait for a lease.

pub mod keepalive;
pub mod waiters;
