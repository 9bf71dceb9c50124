//! Times in records, and their adjustment when cluster time is corrected.
//!
//! Cluster time is log time, which never goes back, plus an offset. The leader proposes a new offset if a majority of
//! the nodes' wall clocks differ from cluster time: after downtime, or if the first leader's clock was wrong.
//!
//! Invariant: a correction neither shortens nor extends a running interval. The type of a time decides what happens to it.

use std::cmp::Ordering;

use regent_types::Time;
use serde::{Deserialize, Serialize};

/// A time of the calendar, in milliseconds since the Unix epoch. A correction moves it only if it would be in the future,
/// because a wrong clock has set it then.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Timestamp(pub u64);

/// The end of a running interval, in milliseconds since the Unix epoch. It moves with every correction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Deadline(pub u64);

impl Timestamp {
    /// Returns the time of the calendar that is `ms` later.
    #[must_use]
    pub fn plus(self, ms: u64) -> Self {
        Self(self.0.saturating_add(ms))
    }

    /// Returns the end of an interval that begins at this time.
    pub fn after(self, ms: u64) -> Deadline {
        Deadline(self.0.saturating_add(ms))
    }
}

impl Deadline {
    /// The end of an interval without a limit.
    pub const NEVER: Self = Self(u64::MAX);

    /// Returns the end of an interval that begins at this deadline.
    #[must_use]
    pub fn after(self, ms: u64) -> Self {
        Self(self.0.saturating_add(ms))
    }
}

impl PartialEq<Timestamp> for Deadline {
    fn eq(&self, other: &Timestamp) -> bool {
        self.0 == other.0
    }
}

impl PartialOrd<Timestamp> for Deadline {
    fn partial_cmp(&self, other: &Timestamp) -> Option<Ordering> {
        Some(self.0.cmp(&other.0))
    }
}

impl From<Timestamp> for Time {
    fn from(at: Timestamp) -> Self {
        Self(at.0)
    }
}

impl From<Deadline> for Time {
    fn from(at: Deadline) -> Self {
        Self(at.0)
    }
}

/// A correction of cluster time.
#[derive(Debug, Clone, Copy)]
pub struct Correction {
    pub(crate) by_ms: i64,
    /// Cluster time after the correction.
    pub(crate) now: Timestamp,
}

impl Correction {
    /// Moves the end of a pause, unless it has passed and stays in the past. So a restart logs no record that only waits for its turn.
    pub(crate) fn pause(self, end: &mut Deadline) {
        let is_running = end.0.saturating_add_signed(self.by_ms) > self.now.0;
        if is_running || *end > self.now {
            end.correct(self);
        }
    }

    /// Moves an expiry if the creation of its record is moved. Call it before the creation is corrected.
    pub(crate) fn expiry(self, created_at: Timestamp, at: &mut Option<Timestamp>) {
        if let Some(at) = at
            && created_at > self.now
        {
            at.0 = at.0.saturating_add_signed(self.by_ms);
        }
    }
}

/// A value that can be stored in a record. Values without times keep the default.
pub trait Correct {
    /// Adjusts all times in the value.
    fn correct(&mut self, _: Correction) {}
}

impl Correct for Timestamp {
    fn correct(&mut self, correction: Correction) {
        if *self > correction.now {
            self.0 = self.0.saturating_add_signed(correction.by_ms);
        }
    }
}

impl Correct for Deadline {
    fn correct(&mut self, correction: Correction) {
        if *self != Self::NEVER {
            self.0 = self.0.saturating_add_signed(correction.by_ms);
        }
    }
}

impl<T: Correct> Correct for Option<T> {
    fn correct(&mut self, correction: Correction) {
        if let Some(value) = self {
            value.correct(correction);
        }
    }
}

impl<T: Correct> Correct for Vec<T> {
    fn correct(&mut self, correction: Correction) {
        for value in self {
            value.correct(correction);
        }
    }
}
