//! Splits a change set over log entries, and joins it again.
//!
//! One operation can change thousands of records, but an entry must fit into a frame. The leader appends all parts of a set with
//! one call, so they are adjacent in its log. If it fails, its successor may have only the first ones.
//!
//! Invariant: a set is installed whole or not at all. Any entry but the next part drops an incomplete set.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Maximum size of a part in bytes. Bounds what one entry adds to a replication request.
pub(crate) const MAX_PART_BYTES: usize = 256 * 1024;

/// The data of a log entry: an encoded change set, or a piece of one.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Display, derive_more::Debug)]
#[display("part {number}/{count} of set {set:016x}, {} bytes", body.len())]
#[debug("{self}")]
pub(crate) struct Part {
    /// Hash of the whole set.
    pub(crate) set: u64,
    /// Position in the set, from 0.
    pub(crate) number: u32,
    /// Number of parts in the set.
    pub(crate) count: u32,
    pub(crate) body: Bytes,
}

impl Part {
    /// Returns a set of one part.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn whole(body: impl Into<Bytes>) -> Self {
        Self {
            set: 0,
            number: 0,
            count: 1,
            body: body.into(),
        }
    }
}

// openraft logs entries at debug level, and the body may contain secrets.
/// Returns the parts of the change set with the hash `set`.
pub(crate) fn split(set: u64, changes: Bytes) -> impl Iterator<Item = Part> {
    split_at(
        regent_faults::part_bytes().unwrap_or(MAX_PART_BYTES),
        set,
        changes,
    )
}

fn split_at(part_bytes: usize, set: u64, mut changes: Bytes) -> impl Iterator<Item = Part> {
    let count = u32::try_from(changes.len().div_ceil(part_bytes)).expect("a set fits into memory");
    (0..count).map(move |number| Part {
        set,
        number,
        count,
        body: changes.split_to(changes.len().min(part_bytes)),
    })
}

/// The applied parts of a set, until its last part follows.
#[derive(Debug, Default)]
pub(crate) struct IncompleteSet(Vec<Part>);

impl IncompleteSet {
    /// Adds the part of the next entry. Returns the change set if this part completes it.
    pub(crate) fn add(&mut self, part: Part) -> Option<Bytes> {
        let is_next =
            (self.0.last()).is_some_and(|last| last.set == part.set && last.number + 1 == part.number);
        if !is_next {
            self.clear();
            if part.number != 0 {
                return None;
            }
        }
        if part.count == 1 {
            return Some(part.body);
        }
        let is_last = part.number + 1 == part.count;
        self.0.push(part);
        if !is_last {
            return None;
        }
        let bodies: Vec<Bytes> = self.0.drain(..).map(|part| part.body).collect();
        Some(bodies.concat().into())
    }

    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parts(set: u64, text: &'static str) -> Vec<Part> {
        split_at(2, set, text.into()).collect()
    }

    fn complete_sets(parts: impl IntoIterator<Item = Part>) -> Vec<Bytes> {
        let mut incomplete = IncompleteSet::default();
        parts
            .into_iter()
            .filter_map(|part| incomplete.add(part))
            .collect()
    }

    #[test]
    fn parts_give_their_set() {
        for text in ["a", "ab", "abc", "abcd", "abcde"] {
            assert_eq!(complete_sets(parts(1, text)), [text]);
        }
    }

    #[test]
    fn any_other_part_drops_an_incomplete_set() {
        let one = parts(1, "aabbcc");
        let other = parts(2, "xxyyzz");
        assert_eq!(complete_sets([&one[..2], &other[..]].concat()), ["xxyyzz"]);
        assert_eq!(complete_sets([&one[..2], &one[..]].concat()), ["aabbcc"]);
        assert_eq!(
            complete_sets([&one[..2], &parts(3, "s"), &one[2..]].concat()),
            ["s"]
        );
        assert!(complete_sets([&one[..2], &other[2..]].concat()).is_empty());
        assert!(complete_sets([&one[..1], &one[2..]].concat()).is_empty());
        assert!(complete_sets(one[1..].to_vec()).is_empty());
    }

    #[test]
    fn debug_output_hides_the_body() {
        let text = format!("{:?}", Part::whole("secret"));
        assert_eq!(text, "part 0/1 of set 0000000000000000, 6 bytes");
    }
}
