//! The trait of all records. With it, the store handles every table in the same way.

use regent_types::Revision;
use serde::Serialize;

use super::codec;
use crate::time::{Correct, Timestamp};
use crate::usage::Charge;

/// Bytes of a record in its table, in indexes and in the allocator.
pub(crate) const OVERHEAD: u64 = 256;

/// A row of a table.
pub trait Record: Clone + Serialize + Correct {
    /// Primary key of the table.
    type Key: Ord + Clone + Serialize;

    /// Returns the primary key.
    fn key(&self) -> Self::Key;

    /// Returns the name or id by which events refer to the record.
    fn subject(&self) -> String;

    /// Sets the fields that the store maintains, before each write.
    fn stamp(&mut self, _old: Option<&Self>, _: Revision, _: Timestamp) {}

    /// Estimates the bytes that it takes in a node, with its indexes. Must not depend on the value of a number, because usages change in place.
    fn memory(&self) -> u64 {
        // Lists and maps of short texts take about twice their encoding.
        OVERHEAD + size_of::<Self>() as u64 + 2 * codec::fixed_size(self)
    }

    /// Returns the resources that count against a user and an agent.
    fn charge(&self) -> Option<Charge<'_>> {
        None
    }
}
