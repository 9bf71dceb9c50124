//! Applies a correction of cluster time to all records. `crate::time` has the rules.

use std::sync::Arc;

use imbl::OrdMap;

use super::Txn;
use crate::record::SessionTimer;
use crate::store::idempotency::RecordedResult;
use crate::store::index::{Indexes, Timer};
use crate::store::tables::{AnyRecord, RecordKind, Tables};
use crate::time::{Correct as _, Correction};

impl Txn<'_> {
    /// Sets the difference between cluster time and log time, and adjusts the times of all records. Each node adjusts its
    /// events itself.
    pub(crate) fn correct_time(&mut self, offset_ms: i64) {
        let by_ms = offset_ms.saturating_sub(self.state.time_offset);
        self.state.now = self.state.now.saturating_add_signed(by_ms);
        self.state.time_offset = offset_ms;
        let now = self.now();
        let correction = Correction { by_ms, now };
        let state = &mut *self.state;
        let tables = state.tables.clone();
        let index = state.index.clone();
        for &kind in RecordKind::ALL {
            // Each restart of the cluster sets the clock forward. That moves only deadlines, and must not read millions of
            // records that have none.
            let records: Box<dyn Iterator<Item = AnyRecord>> = match kind {
                RecordKind::Session if by_ms > 0 => Box::new(sessions_with_deadline(&tables, &index)),
                RecordKind::Command if by_ms > 0 => Box::new(open_commands(&tables, &index)),
                RecordKind::Recipient => continue,
                _ => tables.records(kind),
            };
            for old in records {
                let mut new = old.clone();
                new.correct(correction);
                if new != old {
                    state.tables.insert_any(new, &mut state.index);
                    self.journal.write(old.key(), Some(old));
                }
            }
        }
        for old in state.recorded.by_key.clone().values().filter(|old| old.at > now) {
            let mut new = RecordedResult::clone(old);
            new.at.correct(correction);
            self.journal.write_result(new.key);
            state.recorded.insert(&Arc::new(new));
        }
    }
}

fn sessions_with_deadline(tables: &Tables, index: &Indexes) -> impl Iterator<Item = AnyRecord> {
    let names = index.timers.iter().filter_map(|(_, timer)| match timer {
        Timer::Session(SessionTimer::MaxDuration | SessionTimer::Idle, _)
        | Timer::CommandStop(_)
        | Timer::Rollout(_)
        | Timer::Move(_)
        | Timer::HostLost(_)
        | Timer::Transfer(_)
        | Timer::Drain(_) => None,
        Timer::Session(_, name) => Some(name),
    });
    names.filter_map(|name| tables.session(name).cloned().map(AnyRecord::Session))
}

fn open_commands(tables: &Tables, index: &Indexes) -> impl Iterator<Item = AnyRecord> {
    let ids = index.commands.queue.values().flat_map(OrdMap::values);
    ids.filter_map(|id| tables.command(id).cloned().map(AnyRecord::Command))
}
