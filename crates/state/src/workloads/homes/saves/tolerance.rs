//! Computes how many machines can be lost within the promise, and which homes the promise does not cover (decision 0062).
//!
//! The promise: after the loss of a machine, each save still exists, each home lacks at most the changes of three save intervals,
//! and the other machines have room for the homes. A home is *behind* if it has older changes that its restore point lacks. Only
//! its agent can tell that, because an idle home writes nothing to the log.
//!
//! Invariant: the quota and the files of one user never lower the tolerance. Her homes become exceptions instead.

use regent_types::save::MAX_UNSAVED_INTERVALS;

use super::stores::placement::{Protection, StoreMap};
use crate::faults::{self, HomeFault};
use crate::limits::{DEFAULT_SAVE_INTERVAL_MS, MIRRORS};
use crate::record::Saves;
use crate::state::State;

/// Relation of a home to the promise.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Coverage {
    /// The loss of its machine costs at most three intervals.
    Covered,
    /// It would cost more, because of its files or the quota of its owner.
    Excepted,
    /// It would cost more, because an agent or the stores fail.
    Failing,
}

impl State {
    /// Returns the relation of a home to the promise. `now` is cluster time in milliseconds.
    pub fn coverage(&self, saves: &Saves, now: u64) -> Coverage {
        if !saves.is_enabled() || !saves.writer_has_files() || saves.is_abandoned {
            return Coverage::Covered;
        }
        let latest = saves.history.latest.as_ref();
        let lacks_files = latest.is_some_and(|save| save.is_partial);

        if !saves.is_final() && self.has_missed_saves(saves, now) {
            return Coverage::Failing;
        }
        let has_failed = saves.jobs.errors.contains_key(&saves.writer);
        if saves.is_behind() && has_failed && !self.is_limited_by_quota(saves) {
            return Coverage::Failing;
        }
        if saves.is_behind() || lacks_files {
            return Coverage::Excepted;
        }
        Coverage::Covered
    }

    /// Returns true if the writer has been offline for so long that its home may be behind. Programs outlive their agent.
    fn has_missed_saves(&self, saves: &Saves, now: u64) -> bool {
        let Some(writer) = self.agent(&saves.writer).filter(|agent| !agent.is_online()) else {
            return false;
        };
        // The last save can be one interval older than the last contact.
        let interval = saves.profile.rules.interval.unwrap_or(DEFAULT_SAVE_INTERVAL_MS);
        let allowed = interval.saturating_mul(u64::from(MAX_UNSAVED_INTERVALS - 1));
        writer.offline_since.plus(allowed).0 <= now
    }
}

impl Saves {
    /// Returns true if the writer has reported changes that are three intervals old, and that the restore point lacks.
    pub fn is_behind(&self) -> bool {
        self.jobs.is_behind && !faults::breaks(HomeFault::AgeIgnored)
    }
}

impl StoreMap<'_> {
    /// Returns the number of machines that can be destroyed within the promise, or `None` if any number can. Saves that are lost
    /// already do not count; the status names their homes.
    pub fn failure_tolerance(&self) -> Option<usize> {
        let state = self.state;
        let homes = || state.all_saves().values();
        let is_failing = homes().any(|saves| state.coverage(saves, self.now) == Coverage::Failing);
        if is_failing || state.awaits_stores() || !state.has_room_for_loss(0) {
            return Some(0);
        }
        let of_saves = homes()
            .flat_map(|saves| saves.kept())
            .map(|save| self.protection(save));
        let all = of_saves.chain([self.protection_of_next_save()]);
        match all.filter(|protection| *protection != Protection::Lost).min()? {
            Protection::Lost | Protection::OneMachine => Some(0),
            Protection::Mirrored => Some(MIRRORS - 1),
            Protection::Bucket => None,
        }
    }
}
