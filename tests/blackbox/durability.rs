//! Durability tests with real processes.
//!
//! - Writes are durable on a quorum before they are acknowledged.
//! - A failing or full disk stops only its own node.
//! - A crash at any moment loses no confirmed write.
//! - Damaged files are detected, and the error names them.
//!
//! strace records the file operations of the nodes and makes system calls fail.

mod crash_points;
mod disk;
mod failing_sync;
mod full_disk;
mod hung_disk;
mod ledger;
mod synced;
mod workload;
