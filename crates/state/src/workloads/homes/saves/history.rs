//! The saves that a home keeps without a request: the last 12, and the last one of each of 24 hours and of 7 days.
//!
//! Only hours and days with a save count, as in `restic forget`, so a holiday erases nothing. Invariant: only a commit adds to the
//! history or thins it out. A revert changes nothing here.

use std::collections::BTreeSet;

use super::record::{Save, Saves, Snapshot, SnapshotKind};
use super::snapshots::free_name;
use crate::limits::{DAILY_SAVES, DAY_MS, HOURLY_SAVES, RECENT_SAVES};

const HOUR_MS: u64 = DAY_MS / 24;

/// Adds a save that was just committed, and drops those that no rule keeps.
pub(super) fn record(saves: &mut Saves, save: &Save) {
    let name = free_name(saves, "auto", save);
    let history = &mut saves.history.automatic;
    history.push(Snapshot {
        name,
        kind: SnapshotKind::Automatic,
        save: save.clone(),
    });

    let mut kept: BTreeSet<_> = history
        .iter()
        .rev()
        .take(RECENT_SAVES)
        .map(|snapshot| snapshot.name.clone())
        .collect();
    for (period_ms, count) in [(HOUR_MS, HOURLY_SAVES), (DAY_MS, DAILY_SAVES)] {
        let periods = history.chunk_by(|a, b| a.save.at.0 / period_ms == b.save.at.0 / period_ms);
        // The current period is not over, so it does not count.
        let earlier = periods.rev().skip(1).take(count);
        kept.extend(earlier.filter_map(|period| Some(period.last()?.name.clone())));
    }
    history.retain(|snapshot| kept.contains(&snapshot.name));
}
