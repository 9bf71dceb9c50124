//! Limits the work of an operation that could change thousands of records, and would hold up all other writes meanwhile.

use super::Txn;
use crate::limits::MAX_GIVEN_UP_AT_ONCE;

/// Feature level from which all nodes repeat an operation after [`Outcome::Unfinished`](crate::Outcome::Unfinished).
const LEVEL: u32 = 3;

/// Counts the sessions and homes that an operation changes.
pub(crate) struct Turn {
    left: usize,
    is_over: bool,
}

impl Turn {
    pub(crate) fn new(txn: &Txn<'_>) -> Self {
        if txn.state().feature_level() < LEVEL {
            return Self::endless();
        }
        Self {
            left: MAX_GIVEN_UP_AT_ONCE,
            is_over: false,
        }
    }

    pub(crate) fn endless() -> Self {
        Self {
            left: usize::MAX,
            is_over: false,
        }
    }

    pub(crate) fn fits(&self, count: usize) -> bool {
        count <= self.left
    }

    /// Returns true if one more may be changed.
    pub(crate) fn take(&mut self) -> bool {
        self.is_over = self.left == 0;
        self.left = self.left.saturating_sub(1);
        !self.is_over
    }

    /// Returns true if [`Self::take`] has refused one, so that work is left.
    pub(crate) fn is_over(&self) -> bool {
        self.is_over
    }
}
