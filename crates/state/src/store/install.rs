//! Installs change sets. This is all that a node does with an entry of the log.
//!
//! Nodes of different versions must get the same records, so this code decides nothing and calls no rule. It works in two phases:
//! it first decodes the set and resolves its references, which can fail, and then changes the state, which cannot.
//!
//! Indexes and events are local. Another version may build other indexes, and keep events for longer.

use std::sync::Arc;

use regent_faults::Fault;
pub use regent_types::consensus::Installation;

use super::changes::{
    ChangeSet, CommandChange, EventRecord, ManifestSource, NewEvent, NewResult, Put, PutIndex, digest_after,
};
use super::codec::{self, CodecError};
use super::events::{EVENT_RETENTION_MS, MAX_EVENT_BYTES, MAX_EVENTS};
use super::share::{share_session, share_with_current};
use super::tables::{AnyRecord, Stored as _};
use crate::event::{Event, EventId};
use crate::level::check_level;
use crate::outcome::{Applied, Outcome};
use crate::record::Command;
use crate::state::State;
use crate::time::{Correct as _, Correction, Timestamp};
use crate::usage::NewUsage;

/// Maximum number of old events that one change set drops, so that the first write after a long pause is not slow.
const MAX_DROPPED_EVENTS: usize = 1_000;

impl State {
    /// Installs the [changes of an evaluation](crate::Evaluation::changes), if they continue this state.
    ///
    /// # Errors
    /// The bytes are invalid, or have a feature level that this program does not support. Nothing has changed, and no later set can
    /// be installed.
    pub fn install(&mut self, changes: &[u8]) -> Result<Installation, CodecError> {
        let set: ChangeSet = codec::decode(changes)?;
        if set.parent != self.digest && !regent_faults::seeded(Fault::ParentUnchecked) {
            return Ok(Installation::Void);
        }

        let mut records = Vec::with_capacity(set.puts.len());
        for put in set.puts {
            records.push(self.resolve_put(put)?);
        }
        let mut results = Vec::new();
        for result in set.results {
            let applied = self.resolve_result(&result.applied, &records)?;
            results.push(Arc::new(result.with(applied)));
        }
        let mut events = Vec::with_capacity(set.events.len());
        for NewEvent { kind, record, reason } in set.events {
            events.push(Event {
                kind,
                at: Timestamp(set.now),
                record: self.resolve_event_record(record, &records)?,
                actor: set.actor.clone(),
                token: set.token.clone(),
                reason,
            });
        }

        let corrected_by_ms = set.time_offset.saturating_sub(self.time_offset);
        self.digest = digest_after(changes);
        self.revision = set.revision;
        self.now = set.now;
        self.time_offset = set.time_offset;
        self.last_home = set.last_home;
        for key in &set.removals {
            self.tables.remove_any(key, &mut self.index);
        }
        for record in records {
            self.tables.insert_any(record, &mut self.index);
        }
        for usage in &set.usages {
            self.set_usage(usage);
        }
        for key in set.removed_results {
            self.recorded.remove(key);
        }
        for result in &results {
            self.recorded.insert(result);
        }
        self.correct_events(corrected_by_ms);
        self.drop_old_events();
        self.append_events(events);
        Ok(Installation::Installed)
    }

    /// Sets the usage of an agent or user, which counts as a change of its record.
    pub(crate) fn set_usage(&mut self, usage: &NewUsage) {
        self.tables.set_usage(usage, self.revision, &mut self.index);
    }

    fn resolve_put(&mut self, put: Put) -> Result<AnyRecord, CodecError> {
        let mut record = match put {
            Put::Whole(record) => record,
            Put::Session(mut session, source) => {
                let manifest = match source {
                    ManifestSource::Session | ManifestSource::SessionWithMetadata => {
                        self.session(&session.name).map(|old| &old.manifest)
                    }
                    ManifestSource::Template => self.template(&session.template).map(|old| &old.manifest),
                };
                let text = manifest.ok_or(CodecError::Reference)?.text.clone();
                Arc::make_mut(&mut session).manifest.text = text;
                if let (ManifestSource::SessionWithMetadata, Some(old)) =
                    (source, self.session(&session.name))
                {
                    Arc::make_mut(&mut session).metadata = old.metadata.clone();
                }
                AnyRecord::Session(session)
            }
            Put::Command(change) => self.resolve_command(*change, &[])?,
            Put::Short(short) => short.complete(&self.tables).ok_or(CodecError::Reference)?,
        };
        if let AnyRecord::Cluster(cluster) = &record {
            check_level(cluster.feature_level)?;
        }
        self.share(&mut record);
        Ok(record)
    }

    fn resolve_command(&self, change: CommandChange, puts: &[AnyRecord]) -> Result<AnyRecord, CodecError> {
        let mut created = puts.iter().filter_map(Command::from_any);
        let stored = (self.command(change.id()))
            .or_else(|| created.find(|command| command.id == *change.id()))
            .ok_or(CodecError::Reference)?;
        Ok(AnyRecord::Command(Arc::new(change.with_texts_of(stored))))
    }

    fn resolve_result(&self, result: &NewResult, puts: &[AnyRecord]) -> Result<Applied, CodecError> {
        Ok(match result {
            NewResult::Whole(applied) => {
                let mut applied = applied.clone();
                if let Ok(
                    Outcome::SessionAction { session, .. } | Outcome::Record(AnyRecord::Session(session)),
                ) = &mut applied
                {
                    share_session(&self.tables, session);
                }
                applied
            }
            NewResult::Record(index) => Ok(Outcome::Record(put_at(puts, *index)?)),
            NewResult::Created(index) => Ok(Outcome::Created(put_at(puts, *index)?)),
            NewResult::SessionAction(index, command) => {
                let AnyRecord::Session(session) = put_at(puts, *index)? else {
                    return Err(CodecError::Reference);
                };
                let command = command.clone();
                Ok(Outcome::SessionAction { session, command })
            }
        })
    }

    fn resolve_event_record(
        &mut self,
        record: EventRecord,
        puts: &[AnyRecord],
    ) -> Result<AnyRecord, CodecError> {
        let mut record = match record {
            EventRecord::Put(index) => return Ok(put_at(puts, index)?.for_event()),
            EventRecord::Whole(record) => record,
            EventRecord::Command(change) => self.resolve_command(*change, puts)?,
            EventRecord::Short(short) => short
                .complete(&self.tables)
                .ok_or(CodecError::Reference)?
                .for_event(),
        };
        self.share(&mut record);
        Ok(record)
    }

    fn share(&mut self, record: &mut AnyRecord) {
        self.recent.share(record);
        share_with_current(&self.tables, record);
    }

    fn correct_events(&mut self, by_ms: i64) {
        if by_ms == 0 {
            return;
        }
        let now = Timestamp(self.now);
        let correction = Correction { by_ms, now };
        self.events.change(|event| {
            event.at.correct(correction);
            event.record.correct(correction);
        });
    }

    fn drop_old_events(&mut self) {
        for _ in 0..MAX_DROPPED_EVENTS {
            match self.events.first() {
                Some((id, event)) if event.at.plus(EVENT_RETENTION_MS).0 <= self.now => {
                    self.events_floor = self.events_floor.max(id.next());
                    self.events.pop_first();
                }
                Some(_) | None => return,
            }
        }
    }

    fn append_events(&mut self, events: Vec<Event>) {
        for (number, event) in (0..).zip(events) {
            // The parent has a lower revision, and so have all events so far.
            let _ = self.events.push(EventId(self.revision, number), Arc::new(event));
            while let Some(id) = self.events.archive_beyond(MAX_EVENTS, MAX_EVENT_BYTES) {
                self.events_floor = id.next();
            }
        }
    }
}

fn put_at(puts: &[AnyRecord], index: PutIndex) -> Result<AnyRecord, CodecError> {
    puts.get(index).cloned().ok_or(CodecError::Reference)
}
