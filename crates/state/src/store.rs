//! Storage of the records in memory: tables, indexes, events and snapshots.
//!
//! `tables` lists the tables. Everything else here works for any table of that list.

mod check;
pub(crate) mod codec;
mod correction;
pub(crate) mod digest;
pub(crate) mod events;
pub(crate) mod idempotency;
pub(crate) mod index;
pub(crate) mod recent;
pub(crate) mod record;
pub(crate) mod snapshot;
pub(crate) mod tables;
pub(crate) mod txn;
