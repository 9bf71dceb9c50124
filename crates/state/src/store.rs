//! Storage of the records in memory: tables, indexes, events, snapshots and change sets.
//!
//! `tables` lists the tables. Nothing here imports a rule, because nodes of different versions must store the same records.

pub(crate) mod changes;
pub(crate) mod codec;
pub(crate) mod events;
pub(crate) mod idempotency;
pub(crate) mod index;
pub(crate) mod install;
pub(crate) mod record;
pub(crate) mod share;
pub(crate) mod snapshot;
pub(crate) mod tables;
