//! Notes what a transaction has touched, and turns that into a change set.
//!
//! The journal has keys, not values. The set takes each value from the state at the end, so it cannot differ from that state,
//! and a record that was written many times is in it once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use arcstr::ArcStr;

use crate::actor::Actor;
use crate::outcome::{Applied, Outcome};
use crate::record::Session;
use crate::state::State;
use crate::store::changes::{
    ChangeSet, CommandChange, EventRecord, ManifestSource, NewEvent, NewResult, Put, PutIndex,
    SHORT_FORMS_LEVEL, ShortRecord,
};
use crate::store::tables::{AnyKey, AnyRecord, EventKind};
use crate::usage::NewUsage;

/// The writes of one transaction.
#[derive(Debug, Default)]
pub(crate) struct Journal {
    /// Keys that were put or removed, each with its record from before the transaction.
    written: BTreeMap<AnyKey, Option<AnyRecord>>,
    /// Agents and users with a new usage.
    charged: BTreeSet<AnyKey>,
    /// Idempotency keys that were put or removed.
    results: BTreeSet<[u8; 16]>,
    events: Vec<(EventKind, AnyRecord, Option<String>)>,
    /// Cause of the events.
    actor: Option<Actor>,
}

impl Journal {
    /// Notes a put or removal. `old` is the record that it has replaced.
    pub(super) fn write(&mut self, key: AnyKey, old: Option<AnyRecord>) {
        self.written.entry(key).or_insert(old);
    }

    pub(super) fn written(&self) -> impl Iterator<Item = (&AnyKey, Option<&AnyRecord>)> {
        self.written.iter().map(|(key, old)| (key, old.as_ref()))
    }

    pub(super) fn charge(&mut self, key: AnyKey) {
        self.charged.insert(key);
    }

    pub(super) fn write_result(&mut self, key: [u8; 16]) {
        self.results.insert(key);
    }

    pub(super) fn emit(&mut self, actor: &Actor, kind: EventKind, record: AnyRecord, reason: &str) {
        self.actor.get_or_insert_with(|| actor.clone());
        let reason = (!reason.is_empty()).then(|| reason.to_owned());
        self.events.push((kind, record, reason));
    }

    /// Returns true if nothing was written or emitted.
    pub(crate) fn is_empty(&self) -> bool {
        self.written.is_empty()
            && self.charged.is_empty()
            && self.results.is_empty()
            && self.events.is_empty()
    }

    /// Returns the changes that have led to `state`, which still has the digest from before them. They will be encoded at `level`.
    pub(crate) fn finish(mut self, state: &State, level: u32) -> ChangeSet {
        let mut removals = Vec::new();
        let mut records = Vec::new();
        for (key, old) in &self.written {
            match state.get_any(key) {
                Some(record) => records.push((key.clone(), record)),
                None if old.is_some() => removals.push(key.clone()),
                None => {}
            }
        }
        let records = Records(records);

        let mut removed_results = Vec::new();
        let mut results = Vec::new();
        for key in &self.results {
            match state.recorded.by_key.get(key) {
                Some(result) => results.push(result.with(records.result(&result.applied))),
                None => removed_results.push(*key),
            }
        }

        let events = std::mem::take(&mut self.events);
        let events = events.into_iter().map(|(kind, record, reason)| NewEvent {
            kind,
            record: match (record.without_credentials(), records.index_of(&record)) {
                (Some(cleaned), _) => EventRecord::Whole(cleaned),
                (None, Some(index)) => EventRecord::Put(index),
                (None, None) => (self.command_change(&record, level))
                    .or_else(|| self.earlier_version(state, &record, level))
                    .map(EventRecord::Command)
                    .or_else(|| self.short(&record, level).map(EventRecord::Short))
                    .unwrap_or_else(|| EventRecord::Whole(record.for_event())),
            },
            reason,
        });
        let only_charged = self.charged.iter().filter(|key| !self.written.contains_key(key));
        let actor = self.actor.as_ref();
        ChangeSet {
            parent: state.digest,
            revision: state.revision,
            now: state.now,
            time_offset: state.time_offset,
            last_home: state.last_home,
            removals,
            puts: records
                .0
                .iter()
                .map(|(_, record)| self.put(state, record, level))
                .collect(),
            usages: only_charged.filter_map(|key| usage(state, key)).collect(),
            removed_results,
            results,
            actor: actor.map_or_default(Actor::to_string),
            token: actor.and_then(Actor::client).map(|client| client.token.clone()),
            events: events.collect(),
        }
    }

    fn put(&self, state: &State, record: &AnyRecord, level: u32) -> Put {
        if let AnyRecord::Session(session) = record
            && let Some(source) = self.manifest_source(state, session, level)
        {
            let mut short = session.without_manifest();
            if matches!(source, ManifestSource::SessionWithMetadata) {
                short.metadata = ArcStr::new();
            }
            return Put::Session(Arc::new(short), source);
        }
        if let Some(change) = self.short(record, level) {
            return Put::Short(change);
        }
        match self.command_change(record, level) {
            Some(change) => Put::Command(change),
            None => Put::Whole(record.clone()),
        }
    }

    /// Returns the short form of a command that existed before the transaction.
    fn command_change(&self, record: &AnyRecord, level: u32) -> Option<Box<CommandChange>> {
        if level >= SHORT_FORMS_LEVEL
            && let AnyRecord::Command(command) = record
            && let Some(Some(AnyRecord::Command(stored))) = self.written.get(&record.key())
        {
            return CommandChange::between(stored, command);
        }
        None
    }

    /// Returns the short form of a command that the transaction has created, and changed again.
    fn earlier_version(&self, state: &State, record: &AnyRecord, level: u32) -> Option<Box<CommandChange>> {
        if level >= SHORT_FORMS_LEVEL
            && let AnyRecord::Command(command) = record
            && let Some(None) = self.written.get(&record.key())
        {
            return CommandChange::between(state.command(&command.id)?, command);
        }
        None
    }

    /// Returns the short form of a record that had its large part before the transaction.
    fn short(&self, record: &AnyRecord, level: u32) -> Option<ShortRecord> {
        if level < SHORT_FORMS_LEVEL {
            return None;
        }
        ShortRecord::between(self.written.get(&record.key())?.as_ref()?, record)
    }

    /// Returns a record that had the manifest of the session before the transaction.
    fn manifest_source(&self, state: &State, session: &Session, level: u32) -> Option<ManifestSource> {
        let text = &session.manifest.text;
        if let Some(Some(AnyRecord::Session(old))) = self.written.get(&AnyKey::Session(session.name.clone()))
            && old.manifest.text == *text
        {
            if level >= SHORT_FORMS_LEVEL && old.metadata == session.metadata {
                return Some(ManifestSource::SessionWithMetadata);
            }
            return Some(ManifestSource::Session);
        }
        let template = state.template(&session.template)?;
        let is_unchanged = !self
            .written
            .contains_key(&AnyKey::Template(template.name.clone()));
        (is_unchanged && template.manifest.text == *text).then_some(ManifestSource::Template)
    }
}

/// The records that a set puts, sorted by key.
struct Records(Vec<(AnyKey, AnyRecord)>);

impl Records {
    /// Returns the position of this version of a record.
    fn index_of(&self, record: &AnyRecord) -> Option<PutIndex> {
        let key = record.key();
        let index = self.0.binary_search_by(|(other, _)| other.cmp(&key)).ok()?;
        (self.0[index].1 == *record).then_some(index)
    }

    fn result(&self, applied: &Applied) -> NewResult {
        let reference = match applied {
            Ok(Outcome::Record(record)) => self.index_of(record).map(NewResult::Record),
            Ok(Outcome::Created(record)) => self.index_of(record).map(NewResult::Created),
            Ok(Outcome::SessionAction { session, command }) => self
                .index_of(&AnyRecord::Session(session.clone()))
                .map(|index| NewResult::SessionAction(index, command.clone())),
            Ok(_) | Err(_) => None,
        };
        reference.unwrap_or_else(|| NewResult::Whole(applied.clone()))
    }
}

fn usage(state: &State, key: &AnyKey) -> Option<NewUsage> {
    match state.get_any(key)? {
        AnyRecord::Agent(agent) => Some(NewUsage::Agent(agent.id.clone(), agent.allocated)),
        AnyRecord::User(user) => Some(NewUsage::User(user.name.clone(), user.used)),
        _ => None,
    }
}
