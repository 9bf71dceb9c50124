//! Storage engine of the log on sled 0.34.7.
//!
//! sled has limitations that determine this design:
//! - `flush` calls `pwrite` and `sync_file_range`, which does not make data durable. The engine therefore
//!   also syncs sled's file through its own file handle.
//! - sled moves values above 131,052 bytes to blob files that it never syncs. The same happens to a leaf page
//!   of that size, which holds up to 17 entries. Values are therefore limited to the size of one piece, so
//!   that even a full leaf stays below the limit.
//! - An insert costs several microseconds and sometimes rewrites a whole leaf. Records that are appended
//!   together are therefore grouped into one value of up to one piece. Larger records are split into pieces.
//! - Batches, transactions, subscribers and `flush_async` switch a process-wide lock on first use or can
//!   deadlock. The engine only uses plain inserts from one thread.
//! - sled frees segments only in its background flusher, so `flush_every_ms` must be set.
//! - sled keeps removed values in its file until it reuses their segment. [`rewrite`] replaces the file.
//! - Two databases in one process are not supported. Only `rewrite` has a second one for a moment, as sled's own `import` does.

mod files;
mod layout;
mod rewrite;

use std::fs::File;
use std::io::{self, Seek as _, SeekFrom, Write as _};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use tracing::{debug, warn};

use self::files::{call_sled, create_settings, open, remove_incomplete_files, sync_folder};
use self::layout::{GROUP, LINKED, PIECE_BYTES, RecordGroup, ValueHeader, key, parse_key};
use super::engine::{Engine, RewriteError, Visit, Watermark};
use super::error::LogError;
use super::watermark::WatermarkFile;
use crate::folder::DataFolder;

/// Size of sled's page cache; the default is 1 GiB. A small cache is enough: the latest entries are cached by
/// the log itself, so sled is only read at startup and for followers that are far behind.
const CACHE_BYTES: u64 = 4 * 1024 * 1024;
/// Size of a segment of sled's file.
const SEGMENT_BYTES: u64 = 512 * 1024;
/// Maximum bytes written between two syncs, as estimated by [`SledEngine::count_unsynced`].
///
/// sled considers a segment (512 KiB) stable once it is written, even if it is not synced. It then frees the
/// pages that the segment replaces, and after a crash it skips unreadable pages of the segment. Therefore at
/// most one segment may be started between two syncs.
const MAX_UNSYNCED_BYTES: usize = 192 * 1024;
/// Estimated overhead per write in bytes. sled rewrites a leaf of up to 17 pieces after about ten changes.
const REWRITE_OVERHEAD_BYTES: usize = 8 * 1024;
/// Interval in milliseconds in which sled flushes and frees segments.
const FLUSH_INTERVAL_MS: u64 = 500;

/// Storage engine of the log on sled.
pub(crate) struct SledEngine {
    folder: PathBuf,
    /// A scan that began before a rewrite ends on the former database.
    database: ArcSwap<Database>,
    watermark_file: WatermarkFile,
    watermark: Option<Watermark>,
    /// Estimated bytes written since the last sync; see [`MAX_UNSYNCED_BYTES`]. Only the writer thread
    /// writes.
    unsynced: AtomicUsize,
    /// The next index and the checksum of the last appended record.
    end: Mutex<Option<(u64, u32)>>,
    // Dropped last: the folder must stay locked until the database is closed.
    _lock: DataFolder,
}

/// An open database of sled.
struct Database {
    sled: sled::Db,
    records: sled::Tree,
    values: sled::Tree,
    /// A separate handle to sled's file, used to sync and pad it.
    file: File,
}

impl Database {
    /// Opens or creates the database in a folder. Without an interval, it writes only when it is called.
    fn open(folder: &Path, flush_interval_ms: Option<u64>) -> Result<Self, LogError> {
        remove_incomplete_files(folder)?;
        create_settings(folder)?;
        let config = sled::Config::new()
            .path(folder)
            .mode(sled::Mode::HighThroughput)
            .cache_capacity(CACHE_BYTES)
            .flush_every_ms(flush_interval_ms)
            .use_compression(false);
        let sled = call_sled(folder, || open(&config))?;
        let records = call_sled(folder, || sled.open_tree("records"))?;
        let values = call_sled(folder, || sled.open_tree("values"))?;
        let path = folder.join("db");
        let file = File::options().append(true).open(&path);
        let file = file.map_err(|source| LogError::File {
            path,
            what: "cannot open the database file for syncing",
            source,
        })?;
        sync_folder(folder)?;
        Ok(Self {
            sled,
            records,
            values,
            file,
        })
    }
}

impl SledEngine {
    /// Locks the data folder and opens or creates the database and the watermark.
    pub(crate) fn open(data: &Path) -> Result<Self, LogError> {
        Self::open_locked(data, DataFolder::open(data)?)
    }

    /// Like [`Self::open`], with the lock of that folder. It is held until the engine is dropped.
    pub(crate) fn open_locked(data: &Path, lock: DataFolder) -> Result<Self, LogError> {
        let folder = data.join("log");
        let (watermark_file, watermark) = WatermarkFile::open(&data.join("log.mark"))?;
        rewrite::finish(&folder)?;
        let database = Database::open(&folder, Some(FLUSH_INTERVAL_MS))?;
        // The directory entries of new files must also survive a power loss.
        sync_folder(data)?;
        Ok(Self {
            folder,
            database: ArcSwap::from_pointee(database),
            watermark_file,
            watermark,
            unsynced: AtomicUsize::new(0),
            end: Mutex::new(None),
            _lock: lock,
        })
    }

    fn database(&self) -> Arc<Database> {
        self.database.load_full()
    }

    /// Calls sled and converts its errors.
    fn sled<T>(&self, call: impl FnOnce() -> sled::Result<T>) -> Result<T, LogError> {
        call_sled(&self.folder, call)
    }

    fn damaged(&self, what: String) -> LogError {
        LogError::Damaged {
            place: self.place(),
            what,
        }
    }
}

impl SledEngine {
    fn insert_group(&self, group: &RecordGroup) -> Result<(), LogError> {
        if group.is_empty() {
            return Ok(());
        }
        self.store(&key(group.first, 0), &group.value)
    }

    /// Stores a record that is larger than one piece.
    fn insert_pieces(&self, index: u64, record: &[u8], link: Option<u32>) -> Result<(), LogError> {
        let pieces = u16::try_from(record.len().div_ceil(PIECE_BYTES))
            .ok()
            .filter(|pieces| *pieces < LINKED)
            .ok_or_else(|| self.damaged(format!("the record at index {index} is too large")))?;
        for (piece, bytes) in (0..).zip(record.chunks(PIECE_BYTES)) {
            if piece > 0 {
                self.store(&key(index, piece), bytes)?;
                continue;
            }
            let mut value = Vec::with_capacity(ValueHeader::MAX_BYTES + bytes.len());
            ValueHeader { pieces, link }.push_to(&mut value);
            value.extend_from_slice(bytes);
            self.store(&key(index, piece), &value)?;
        }
        Ok(())
    }

    fn store(&self, key: &[u8], value: &[u8]) -> Result<(), LogError> {
        self.sled(|| self.database().records.insert(key, value))?;
        self.count_unsynced(value.len())
    }

    fn remove_key(&self, key: &[u8]) -> Result<(), LogError> {
        self.sled(|| self.database().records.remove(key))?;
        self.count_unsynced(0)
    }

    /// Adds a write to the unsynced bytes and syncs if there are too many.
    fn count_unsynced(&self, bytes: usize) -> Result<(), LogError> {
        let before = self
            .unsynced
            .fetch_add(bytes + REWRITE_OVERHEAD_BYTES, Ordering::Relaxed);
        if before + bytes + REWRITE_OVERHEAD_BYTES > MAX_UNSYNCED_BYTES {
            self.sync_data()?;
        }
        Ok(())
    }

    fn sync_data(&self) -> Result<(), LogError> {
        self.sled(|| self.database().sled.flush())?;
        if let Err(error) = self.pad_segment() {
            debug!(%error, "failed to pad the raft log; syncing without padding");
        }
        self.database().file.sync_data().map_err(|source| {
            // Leak the database so that it is never closed. Closing would sync again, which is not allowed
            // after a failed sync, and sled panics if that sync fails.
            std::mem::forget(self.database());
            LogError::File {
                path: self.folder.join("db"),
                what: "cannot sync the database",
                source,
            }
        })?;
        self.unsynced.store(0, Ordering::Relaxed);
        Ok(())
    }

    /// Fills the last segment with zeros, as sled does at startup. Later syncs then overwrite blocks, and need
    /// no commit of the file system's journal. The handle only appends, so it cannot overwrite sled's data.
    fn pad_segment(&self) -> io::Result<()> {
        let database = self.database();
        let mut file = &database.file;
        let length = file.seek(SeekFrom::End(0))?;
        let missing = length.next_multiple_of(SEGMENT_BYTES) - length;
        let missing = usize::try_from(missing).expect("a segment fits into memory");
        file.write_all(&vec![0; missing])
    }

    /// Returns the checksum of the record before `index`, if it exists.
    fn checksum_before(&self, index: u64) -> Result<Option<u32>, LogError> {
        if let Some((next, checksum)) = *self.end.lock()
            && next == index
        {
            return Ok(Some(checksum));
        }
        let mut found = None;
        if let Some(before) = index.checked_sub(1) {
            self.scan(before..index, &mut |_, record| {
                found = Some(crc32fast::hash(record));
                Ok(true)
            })?;
        }
        Ok(found)
    }

    /// Returns the last key and value that start at or before `index`.
    fn at_or_before(&self, index: u64) -> Result<Option<(sled::IVec, sled::IVec)>, LogError> {
        self.sled(|| {
            self.database()
                .records
                .range(..=key(index, u16::MAX))
                .next_back()
                .transpose()
        })
    }

    fn parse_key(&self, key: &[u8]) -> Result<(u64, u16), LogError> {
        parse_key(key).ok_or_else(|| self.damaged("a key has an invalid length".to_owned()))
    }

    /// Splits the first value of a record into its header and data.
    fn parse_value<'a>(&self, index: u64, value: &'a [u8]) -> Result<(ValueHeader, &'a [u8]), LogError> {
        ValueHeader::parse(value).ok_or_else(|| self.damaged(format!("the record at index {index} is empty")))
    }

    /// Calls `visit` for each record of a group until it returns `false`.
    fn visit_group(&self, first: u64, mut bytes: &[u8], visit: &mut Visit<'_>) -> Result<(), LogError> {
        for index in first.. {
            if bytes.is_empty() {
                break;
            }
            let Some((record, rest)) = bytes
                .split_first_chunk()
                .and_then(|(len, rest)| rest.split_at_checked(usize::from(u16::from_le_bytes(*len))))
            else {
                return Err(self.damaged(format!("the record at index {index} is truncated")));
            };
            if !visit(index, record)? {
                break;
            }
            bytes = rest;
        }
        Ok(())
    }
}

impl Engine for SledEngine {
    fn append(&self, first: u64, records: &[Vec<u8>]) -> Result<(), LogError> {
        let mut link = self.checksum_before(first)?;
        let mut group = RecordGroup::at(first, link);
        for (index, record) in (first..).zip(records) {
            if group.fits(record) {
                group.push(record);
                link = Some(crc32fast::hash(record));
                continue;
            }
            self.insert_group(&group)?;
            if record.len() > RecordGroup::MAX_BYTES {
                self.insert_pieces(index, record, link)?;
                link = Some(crc32fast::hash(record));
                group = RecordGroup::at(index + 1, link);
            } else {
                group = RecordGroup::at(index, link);
                group.push(record);
                link = Some(crc32fast::hash(record));
            }
        }
        self.insert_group(&group)?;
        *self.end.lock() = link.map(|checksum| (first + records.len() as u64, checksum));
        Ok(())
    }

    fn remove(&self, index: u64) -> Result<(), LogError> {
        *self.end.lock() = None;
        let Some((found, value)) = self.at_or_before(index)? else {
            return Ok(());
        };
        let (first, piece) = self.parse_key(&found)?;
        let (header, bytes) = match piece {
            0 => self.parse_value(first, &value)?,
            _ => (
                ValueHeader {
                    pieces: piece + 1,
                    link: None,
                },
                &value[..],
            ),
        };
        if header.pieces == GROUP {
            let mut kept = RecordGroup::at(first, header.link);
            let mut contains_index = false;
            self.visit_group(first, bytes, &mut |at, record| {
                if at < index {
                    kept.push(record);
                } else {
                    contains_index |= at == index;
                }
                Ok(true)
            })?;
            if !contains_index {
                return Ok(());
            }
            // Replace the value with a shorter one, which sled does atomically.
            return if kept.is_empty() {
                self.remove_key(&found)
            } else {
                self.insert_group(&kept)
            };
        }
        if first != index {
            return Ok(());
        }
        // Remove the last piece first: after a crash, an incomplete record then lacks its end, not its
        // beginning.
        for piece in (0..header.pieces).rev() {
            self.remove_key(&key(index, piece))?;
        }
        Ok(())
    }

    fn purge(&self, below: u64, at_most: usize) -> Result<bool, LogError> {
        // Iterate over keys instead of records, because a crash during an earlier purge may have left an
        // incomplete record.
        let mut removed = 0;
        let database = self.database();
        let mut items = database.records.range(..key(below, 0)).take(at_most);
        while let Some((found, value)) = self.sled(|| items.next().transpose())? {
            let (first, piece) = self.parse_key(&found)?;
            if piece == 0
                && let (ValueHeader { pieces: GROUP, .. }, bytes) = self.parse_value(first, &value)?
            {
                let mut all_below = true;
                self.visit_group(first, bytes, &mut |index, _| {
                    all_below = index < below;
                    Ok(all_below)
                })?;
                if !all_below {
                    return Ok(false);
                }
            }
            self.remove_key(&found)?;
            removed += 1;
        }
        Ok(removed == at_most)
    }

    fn rewrite(&self, first: u64) -> Result<(), RewriteError> {
        self.replace_database(first)
    }

    fn scan(&self, range: Range<u64>, visit: &mut Visit<'_>) -> Result<(), LogError> {
        if range.is_empty() {
            return Ok(());
        }
        let mut start = key(range.start, 0);
        // A group that starts before the range may contain its first records.
        if let Some((found, value)) = self.at_or_before(range.start)? {
            let (first, piece) = self.parse_key(&found)?;
            if piece == 0 && self.parse_value(first, &value)?.0.pieces == GROUP {
                start = key(first, 0);
            }
        }
        let mut record: Vec<u8> = Vec::new();
        // Next index and checksum of the last record that was read.
        let mut before: Option<(u64, u32)> = None;
        // Index, next piece and piece count of the record being assembled.
        let mut assembling: Option<(u64, u16, u16)> = None;
        let database = self.database();
        let mut items = database.records.range(start..key(range.end, 0));
        while let Some((found, value)) = self.sled(|| items.next().transpose())? {
            let (index, piece) = self.parse_key(&found)?;
            let (pieces, bytes) = match assembling {
                Some((at, next, pieces)) if at == index && next == piece => (pieces, &value[..]),
                Some((at, next, pieces)) => {
                    return Err(self.damaged(format!(
                        "piece {next} of {pieces} of the record at index {at} is missing"
                    )));
                }
                None if piece == 0 => {
                    record.clear();
                    let (header, bytes) = self.parse_value(index, &value)?;
                    if let (Some((next, checksum)), Some(link)) = (before, header.link)
                        && next == index
                        && checksum != link
                    {
                        return Err(self.damaged(format!(
                            "the record at index {} is an outdated version",
                            index - 1
                        )));
                    }
                    (header.pieces, bytes)
                }
                None => {
                    return Err(self.damaged(format!(
                        "the first piece of the record at index {index} is missing"
                    )));
                }
            };
            if pieces == GROUP {
                let mut go_on = true;
                self.visit_group(index, bytes, &mut |at, record| {
                    before = Some((at + 1, crc32fast::hash(record)));
                    if range.contains(&at) {
                        go_on = visit(at, record)?;
                    }
                    Ok(go_on)
                })?;
                if !go_on {
                    return Ok(());
                }
                continue;
            }
            record.extend_from_slice(bytes);
            if piece + 1 < pieces {
                assembling = Some((index, piece + 1, pieces));
                continue;
            }
            assembling = None;
            before = Some((index + 1, crc32fast::hash(&record)));
            if !visit(index, &record)? {
                return Ok(());
            }
        }
        if let Some((index, next, pieces)) = assembling {
            // The record is incomplete and the last in the range. If it is also the last in the log, a crash
            // interrupted its write. It was never synced; otherwise the watermark check would fail.
            let mut behind = database.records.range(key(range.end, 0)..);
            if self.sled(|| behind.next().transpose())?.is_some() {
                return Err(self.damaged(format!(
                    "piece {next} of {pieces} of the record at index {index} is missing"
                )));
            }
            warn!(
                index,
                next, pieces, "last record of the raft log is incomplete; ignoring it"
            );
        }
        Ok(())
    }

    fn put(&self, name: &str, value: &[u8]) -> Result<(), LogError> {
        self.sled(|| self.database().values.insert(name, value))?;
        self.count_unsynced(value.len())
    }

    fn get(&self, name: &str) -> Result<Option<Vec<u8>>, LogError> {
        let found = self.sled(|| self.database().values.get(name))?;
        Ok(found.map(|value| value.to_vec()))
    }

    fn sync(&self, watermark: &Watermark) -> Result<(), LogError> {
        self.sync_data()?;
        self.watermark_file.write(watermark)
    }

    fn lower_watermark(&self, watermark: &Watermark) -> Result<(), LogError> {
        self.watermark_file.write_synced(watermark)
    }

    fn watermark(&self) -> Result<Option<Watermark>, LogError> {
        Ok(self.watermark)
    }

    fn place(&self) -> String {
        self.folder.display().to_string()
    }
}

#[cfg(test)]
mod tests;
