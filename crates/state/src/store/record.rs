//! The trait of all records. With it, the store handles every table in the same way.

use regent_types::Revision;
use serde::Serialize;

use crate::time::{Correct, Timestamp};
use crate::usage::Charge;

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

    /// Returns the resources that count against a user and an agent.
    fn charge(&self) -> Option<Charge<'_>> {
        None
    }
}
