//! Keeps the saves of homes and the backups of the cluster.
//!
//! - `store` is this node's folder or bucket. `remote` reaches those of other nodes, and `mirrored` all stores of one repository.
//! - `jobs` has the endpoints through which agents save and restore homes.
//! - `upkeep` checks the store, and keeps its mirrors and `manifests` in step with the log.
//! - `backups` writes backups by a schedule, and `recovery` creates a new cluster from one.

#![allow(
    missing_docs,
    reason = "only the crates of a node use this one, and most names say everything"
)]

pub mod backups;
pub mod jobs;
pub(crate) mod manifests;
pub(crate) mod mirrored;
pub mod recovery;
pub mod remote;
pub mod store;
pub mod upkeep;
