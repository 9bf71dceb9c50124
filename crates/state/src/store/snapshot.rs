//! Encodes a state as a snapshot, in chunks of bounded size, and decodes it.
//!
//! A snapshot consists of the feature level, a header, all records in the order of their tables, and a trailer with the number of
//! records and their digest. Each item is prefixed with its length. Indexes are not included; the decoder builds them.
//! The decoder returns a state only if the trailer matches the records that it has read, so a truncated or corrupt snapshot
//! is never used.

mod command_indexes;

use std::collections::BTreeSet;
use std::sync::Arc;

use arcstr::ArcStr;
use regent_faults::Fault;
use regent_types::{HomeId, Revision};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::Xxh3;

use self::command_indexes::CommandIndexBuilder;
use super::codec::{self, CodecError, MAX_ENCODED};
use super::idempotency::RecordedResult;
use super::share::{RecentValues, share_with_current};
use super::tables::{AnyRecord, Writable as _};
use crate::event::{Event, EventId};
use crate::outcome::Outcome;
use crate::record::Command;
use crate::state::State;

/// Maximum size of a chunk of [`State::encode_chunks`]. A chunk fits into a network frame.
pub const MAX_CHUNK: usize = 256 << 10;

/// Everything that is not in a table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Header {
    revision: Revision,
    now: u64,
    time_offset: i64,
    digest: u64,
    events_floor: EventId,
    last_home: HomeId,
}

/// An item of a snapshot. Variants are only appended.
#[derive(Serialize, Deserialize)]
pub(crate) enum Item {
    Header(Header),
    Record(AnyRecord),
    RecordedResult(Arc<RecordedResult>),
    Event(EventId, Arc<Event>),
    Trailer { records: u64, content: u64 },
}

impl State {
    /// Encodes the state in chunks of at most [`MAX_CHUNK`] bytes.
    pub fn encode_chunks(&self) -> impl Iterator<Item = Vec<u8>> {
        let mut items = self.items();
        let mut content = ItemDigest::new(&self.header());
        let level = self.feature_level();
        let mut pending = vec![codec::level_byte(level)];
        frame(&mut pending, level, &Item::Header(self.header()));
        let mut ended = false;
        std::iter::from_fn(move || {
            while pending.len() < MAX_CHUNK && !ended {
                if let Some(item) = items.next() {
                    let at = frame(&mut pending, level, &item);
                    content.item(&pending[at..]);
                } else {
                    let (records, content) = content.finish();
                    frame(&mut pending, level, &Item::Trailer { records, content });
                    ended = true;
                }
            }
            if pending.is_empty() {
                return None;
            }
            let rest = pending.split_off(pending.len().min(MAX_CHUNK));
            Some(std::mem::replace(&mut pending, rest))
        })
    }

    /// Returns a hash of all tables and idempotency keys. It is equal in all versions of Regent, and does not cover the revision, the
    /// time or the events. Expensive: it encodes all records.
    pub fn content_digest(&self) -> u64 {
        let records = self.tables.all().map(Item::Record);
        let recorded = self.recorded.by_key.values().cloned().map(Item::RecordedResult);
        let level = self.feature_level();
        let mut hash = Xxh3::new();
        hash.update(&self.last_home.0.to_le_bytes());
        let mut buffer = Vec::new();
        for item in records.chain(recorded) {
            buffer.clear();
            frame(&mut buffer, level, &item);
            hash.update(&buffer);
        }
        hash.digest()
    }

    /// Decodes the chunks of [`State::encode_chunks`] in one thread. A [`RecordReader`] and a [`StateBuilder`] can use two.
    pub fn from_chunks(chunks: impl IntoIterator<Item: AsRef<[u8]>>) -> Result<Self, CodecError> {
        let mut reader = RecordReader::default();
        let mut builder = StateBuilder::default();
        for chunk in chunks {
            builder.add(reader.read(chunk.as_ref())?)?;
        }
        builder.finish(&reader)
    }

    fn header(&self) -> Header {
        Header {
            revision: self.revision,
            now: self.now,
            time_offset: self.time_offset,
            digest: self.digest,
            events_floor: self.events_floor,
            last_home: self.last_home,
        }
    }

    /// Returns the number of records, which is that of [`State::items`].
    fn rows(&self) -> u64 {
        self.record_count() + self.events.len() as u64
    }

    fn items(&self) -> impl Iterator<Item = Item> {
        let is_dropped = |record: &AnyRecord| {
            regent_faults::seeded(Fault::SnapshotDropsTable) && matches!(record, AnyRecord::Lease(_))
        };
        let records = self.tables.all().filter(move |record| !is_dropped(record));
        let recorded = self.recorded.by_key.values().cloned();
        let events = self.events.iter().cloned();
        records
            .map(Item::Record)
            .chain(recorded.map(Item::RecordedResult))
            .chain(events.map(|(id, event)| Item::Event(id, event)))
    }
}

/// Appends an item, prefixed with its length. Returns the offset of the item itself.
pub(crate) fn frame(buffer: &mut Vec<u8>, level: u32, item: &Item) -> usize {
    let start = buffer.len();
    buffer.extend_from_slice(&[0; 4]);
    codec::append(buffer, level, item).expect("a state holds only values of its level");
    let length = u32::try_from(buffer.len() - start - 4).expect("a record is far below 4 GiB");
    buffer[start..start + 4].copy_from_slice(&length.to_le_bytes());
    start + 4
}

/// Computes the digest in the trailer.
#[derive(derive_more::Debug)]
#[debug("ItemDigest({:016x})", hash.digest())]
struct ItemDigest {
    hash: Xxh3,
    records: u64,
}

impl ItemDigest {
    fn new(header: &Header) -> Self {
        let mut hash = Xxh3::new();
        let EventId(floor, number) = header.events_floor;
        for value in [floor.0, number.into(), header.last_home.0] {
            hash.update(&value.to_le_bytes());
        }
        Self { hash, records: 0 }
    }

    fn item(&mut self, encoded: &[u8]) {
        self.records += 1;
        self.hash.update(encoded);
    }

    fn finish(&self) -> (u64, u64) {
        (self.records, self.hash.digest())
    }
}

/// Decodes the records in the chunks of [`State::encode_chunks`], and computes their digest.
#[derive(Debug, Default)]
pub struct RecordReader {
    pending: Vec<u8>,
    /// `None` before the first byte.
    level: Option<u32>,
    /// Digest of the records so far; `None` before the header.
    content: Option<ItemDigest>,
    recent: RecentValues,
    /// All manifests so far. Sessions of one template share its manifest in memory.
    manifests: BTreeSet<ArcStr>,
}

/// Decoded records, for a [`StateBuilder`].
#[derive(derive_more::Debug)]
#[debug("{} records", _0.len())]
pub struct Records(Vec<Item>);

impl RecordReader {
    /// Returns the records that the next chunk completes. The reader must not be used after an error.
    pub fn read(&mut self, chunk: &[u8]) -> Result<Records, CodecError> {
        let mut records = Vec::new();
        self.pending.extend_from_slice(chunk);
        let mut at = 0;
        if self.level.is_none()
            && let Some(&first) = self.pending.first()
        {
            self.level = Some(codec::level_of(first)?);
            at = 1;
        }
        let Some(level) = self.level else {
            return Ok(Records(records));
        };
        while let Some(length) = self.pending.get(at..at + 4) {
            let length = u32::from_le_bytes(length.try_into().expect("four bytes"));
            if u64::from(length) > MAX_ENCODED {
                return Err(CodecError::TooLarge {
                    bytes: u64::from(length),
                });
            }
            let from = at + 4;
            let to = at + 4 + length as usize;
            if self.pending.len() < to {
                break;
            }
            let encoded = &self.pending[from..to];
            let mut item = codec::read(level, encoded)?;
            match (&item, &mut self.content) {
                (Item::Header(header), content @ None) => *content = Some(ItemDigest::new(header)),
                (Item::Header(_), Some(_)) | (_, None) => {
                    return Err(CodecError::Snapshot(
                        "the header is missing or duplicated".to_owned(),
                    ));
                }
                (Item::Trailer { .. }, Some(_)) => {}
                (_, Some(content)) => content.item(encoded),
            }
            if let Item::Record(record) = &mut item {
                self.share_fields(record);
            }
            records.push(item);
            at = to;
        }
        self.pending.drain(..at);
        Ok(Records(records))
    }

    /// Replaces fields by equal ones of earlier records. The next record then reuses the freed memory, which costs much less
    /// than freeing it in the builder's thread.
    fn share_fields(&mut self, record: &mut AnyRecord) {
        self.recent.share(record);
        let manifest = match record {
            AnyRecord::Session(session) => &mut Arc::make_mut(session).manifest,
            AnyRecord::Template(template) => &mut Arc::make_mut(template).manifest,
            _ => return,
        };
        deduplicate(&mut self.manifests, &mut manifest.text);
    }

    /// Returns the number of records so far and their digest.
    pub(crate) fn digest(&self) -> (u64, u64) {
        self.content.as_ref().map_or((0, 0), ItemDigest::finish)
    }
}

/// Builds a state from decoded records.
#[derive(Debug, Default)]
pub struct StateBuilder {
    state: State,
    trailer: Option<(u64, u64)>,
    commands: CommandIndexBuilder,
}

impl StateBuilder {
    /// Adds records. The builder must not be used after an error.
    pub fn add(&mut self, records: Records) -> Result<(), CodecError> {
        records.0.into_iter().try_for_each(|item| self.item(item))
    }

    /// Returns the state if `reader`, which has read all its records, confirms that it is complete and unchanged.
    pub fn finish(mut self, reader: &RecordReader) -> Result<State, CodecError> {
        let Some((records, content)) = self.trailer else {
            return Err(CodecError::Truncated);
        };
        if !reader.pending.is_empty() {
            return Err(CodecError::Snapshot(format!(
                "{} bytes follow its trailer",
                reader.pending.len()
            )));
        }
        let (read, found) = reader.digest();
        let distinct = self.state.rows();
        if (read, distinct) != (records, records) {
            return Err(CodecError::Snapshot(format!(
                "it has {read} records, {distinct} of them distinct, instead of {records}"
            )));
        }
        if found != content {
            return Err(CodecError::Snapshot(format!(
                "its digest is {found:016x}, not {content:016x}"
            )));
        }
        if reader.level != Some(self.state.feature_level()) {
            return Err(CodecError::Snapshot(
                "it is not encoded at the level of its cluster".to_owned(),
            ));
        }
        self.commands.finish(&mut self.state.index);
        Ok(self.state)
    }

    fn item(&mut self, item: Item) -> Result<(), CodecError> {
        if self.trailer.is_some() {
            return Err(CodecError::Snapshot("a record follows the trailer".to_owned()));
        }
        let state = &mut self.state;
        match item {
            Item::Header(header) => {
                state.revision = header.revision;
                state.now = header.now;
                state.time_offset = header.time_offset;
                state.digest = header.digest;
                state.events_floor = header.events_floor;
                state.last_home = header.last_home;
            }
            Item::Record(AnyRecord::Command(mut r)) => {
                self.commands
                    .add(&mut r, state.tables.sessions().keys(), &mut state.index);
                state.tables.count_memory(None, Some(&*r));
                Command::table_mut(&mut state.tables).insert(r.id.clone(), r);
            }
            Item::Record(record) => state.tables.insert_any(record, &mut state.index),
            Item::RecordedResult(mut r) => {
                if let Ok(Outcome::Record(record)) = &mut Arc::make_mut(&mut r).applied {
                    share_with_current(&state.tables, record);
                }
                state.recorded.insert(&r);
            }
            Item::Event(id, mut r) => {
                share_with_current(&state.tables, &mut Arc::make_mut(&mut r).record);
                let is_next = if id < state.events_floor {
                    state.events.push_archived(id, r)
                } else {
                    state.events.push(id, r)
                };
                if !is_next {
                    return Err(CodecError::Snapshot(format!("event {id} is out of order")));
                }
            }
            Item::Trailer { records, content } => self.trailer = Some((records, content)),
        }
        Ok(())
    }
}

/// Replaces the text by an equal one that was seen before, to save memory.
fn deduplicate(seen: &mut BTreeSet<ArcStr>, text: &mut ArcStr) {
    match seen.get(text) {
        Some(same) => *text = same.clone(),
        None => drop(seen.insert(text.clone())),
    }
}
