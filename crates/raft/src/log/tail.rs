//! In-memory cache of the latest log entries.
//!
//! Serves almost all reads: replication, applying entries and openraft itself need recently appended entries.
//! Entries that are not written to the engine yet exist only here, so they are never evicted. The size of the
//! writer's queue limits their number.

use std::collections::VecDeque;

use crate::config::{Entry, Payload};

/// Maximum bytes of written entries kept in memory. This covers one second of full load, so a follower with
/// less lag is served without reading from the engine. A larger cache costs memory on every node and makes
/// writes slower, because new allocations then miss the CPU cache.
const TAIL_BYTES: usize = 8 * 1024 * 1024;
/// Maximum number of entries kept in memory. Limits the overhead of small entries.
const TAIL_ENTRIES: usize = 25_000;

/// The last entries of the log, without gaps.
#[derive(Debug, Default)]
pub(super) struct Tail {
    entries: VecDeque<Entry>,
    bytes: usize,
    /// Entries below this index are written to the engine.
    written: u64,
}

impl Tail {
    /// Returns the index of the first cached entry.
    pub(super) fn first(&self) -> Option<u64> {
        self.entries.front().map(|entry| entry.log_id.index)
    }

    /// Appends the next entry.
    pub(super) fn push(&mut self, entry: Entry) {
        if let Some(last) = self.entries.back() {
            assert_eq!(
                last.log_id.index + 1,
                entry.log_id.index,
                "entries are consecutive"
            );
        }
        self.bytes += weight(&entry);
        self.entries.push_back(entry);
    }

    /// Marks all entries below `next` as written to the engine, so that they can be evicted.
    pub(super) fn written_below(&mut self, next: u64) {
        self.written = next;
        while (self.bytes > TAIL_BYTES || self.entries.len() > TAIL_ENTRIES)
            && self.first().is_some_and(|first| first < self.written)
        {
            self.pop_front();
        }
    }

    /// Removes the entries from `index` to the end.
    pub(super) fn truncate(&mut self, index: u64) {
        self.written = self.written.min(index);
        while let Some(entry) = self.entries.back() {
            if entry.log_id.index < index {
                break;
            }
            self.bytes -= weight(entry);
            self.entries.pop_back();
        }
    }

    /// Removes the entries up to and including `index`.
    pub(super) fn purge(&mut self, index: u64) {
        while self.first().is_some_and(|first| first <= index) {
            self.pop_front();
        }
    }

    /// Returns the cached entries in `start..end` up to a total weight of `max_bytes`, but at least one if
    /// any exists.
    pub(super) fn read(&self, start: u64, end: u64, max_bytes: usize) -> Vec<Entry> {
        let Some(first) = self.first() else {
            return Vec::new();
        };
        let position = |index: u64| {
            usize::try_from(index.saturating_sub(first))
                .unwrap_or(usize::MAX)
                .min(self.entries.len())
        };
        let from = position(start);
        let to = position(end);
        let mut bytes = 0;
        let mut taken = Vec::new();
        for entry in self.entries.range(from..to.max(from)) {
            bytes += weight(entry);
            if bytes > max_bytes && !taken.is_empty() {
                break;
            }
            taken.push(entry.clone());
        }
        taken
    }

    fn pop_front(&mut self) {
        if let Some(entry) = self.entries.pop_front() {
            self.bytes -= weight(&entry);
        }
    }
}

/// Returns the approximate size of an entry in memory and in a message.
pub(super) fn weight(entry: &Entry) -> usize {
    /// Size of the struct, the reference-counted buffer and allocator rounding.
    const OVERHEAD: usize = 128;
    match &entry.payload {
        Payload::Blank => OVERHEAD,
        Payload::Normal(part) => OVERHEAD + part.body.len(),
        // Memberships are rare and small: an id and two addresses per node.
        Payload::Membership(membership) => OVERHEAD + 256 * membership.nodes().count(),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::config::{LeaderId, LogId};
    use crate::parts::Part;

    fn entry(index: u64, len: usize) -> Entry {
        Entry {
            log_id: LogId {
                leader_id: LeaderId { term: 1, node_id: 1 },
                index,
            },
            payload: Payload::Normal(Part::whole(Bytes::from(vec![0; len]))),
        }
    }

    fn indexes(entries: &[Entry]) -> Vec<u64> {
        entries.iter().map(|e| e.log_id.index).collect()
    }

    #[test]
    fn reads_are_limited_to_existing_entries_and_size() {
        let mut tail = Tail::default();
        assert!(tail.read(0, 9, 100).is_empty());
        for index in 5..10 {
            tail.push(entry(index, 1_000));
        }
        assert_eq!(indexes(&tail.read(0, 7, usize::MAX)), [5, 6]);
        assert_eq!(indexes(&tail.read(8, 99, usize::MAX)), [8, 9]);
        assert_eq!(indexes(&tail.read(5, 10, 2_500)), [5, 6]);
        assert_eq!(
            indexes(&tail.read(5, 10, 0)),
            [5],
            "at least one entry is returned"
        );
        assert!(tail.read(10, 20, 10).is_empty());
    }

    #[test]
    fn unwritten_entries_are_never_evicted() {
        let mut tail = Tail::default();
        let len = 1024 * 1024;
        for index in 0..64 {
            tail.push(entry(index, len));
            tail.written_below(0);
        }
        assert_eq!(tail.first(), Some(0));
        tail.written_below(64);
        assert!(tail.first().unwrap() > 30);
        assert_eq!(indexes(&tail.read(63, 64, usize::MAX)), [63]);
    }

    #[test]
    fn truncate_and_purge_remove_both_ends() {
        let mut tail = Tail::default();
        for index in 0..10 {
            tail.push(entry(index, 1));
        }
        tail.truncate(7);
        tail.purge(2);
        assert_eq!(indexes(&tail.read(0, 99, usize::MAX)), [3, 4, 5, 6]);
        tail.push(entry(7, 1));
        tail.truncate(0);
        assert_eq!((tail.first(), tail.bytes), (None, 0));
    }
}
