//! Layout of log records in sled's keys and values: groups of small records, and pieces of large ones.

/// Size of one piece in bytes. sled splits leaves with more than 16 entries, so it writes at most 17 together:
/// 17 x (7,168 + key and header) stays below 131,052.
pub(super) const PIECE_BYTES: usize = 7 * 1024;
/// Key size: index and piece number, big-endian, so that keys sort in log order.
const KEY_BYTES: usize = 10;
/// Piece count that marks a group of whole records, each with a length prefix.
pub(super) const GROUP: u16 = 0;
/// Flag in the piece count: a link follows.
pub(super) const LINKED: u16 = 1 << 15;
/// Size of the little-endian length prefix of each record in a group.
pub(super) const LENGTH_BYTES: usize = 2;
/// Header of a group or of the first piece of a record: the piece count (two bytes), usually followed by a link
/// (four bytes), both little-endian.
///
/// The link is the checksum of the previous record. It detects stale records: if sled's file is damaged, sled
/// may skip a page and return an older version of it. That version can contain a record that was truncated
/// and replaced since then. Such a record is valid and has the right index, but the link of the next record
/// does not match it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ValueHeader {
    pub(super) pieces: u16,
    pub(super) link: Option<u32>,
}

impl ValueHeader {
    /// Maximum size of the header in bytes.
    pub(super) const MAX_BYTES: usize = 6;

    pub(super) fn push_to(self, value: &mut Vec<u8>) {
        let flag = if self.link.is_some() { LINKED } else { 0 };
        value.extend_from_slice(&(self.pieces | flag).to_le_bytes());
        if let Some(link) = self.link {
            value.extend_from_slice(&link.to_le_bytes());
        }
    }

    /// Decodes the header and returns the remaining bytes.
    pub(super) fn parse(value: &[u8]) -> Option<(Self, &[u8])> {
        let (number, rest) = value.split_first_chunk()?;
        let number = u16::from_le_bytes(*number);
        let pieces = number & !LINKED;
        if number & LINKED == 0 {
            return Some((Self { pieces, link: None }, rest));
        }
        let (link, rest) = rest.split_first_chunk()?;
        let link = Some(u32::from_le_bytes(*link));
        Some((Self { pieces, link }, rest))
    }
}

/// Consecutive records that are stored as one value.
pub(super) struct RecordGroup {
    pub(super) first: u64,
    pub(super) value: Vec<u8>,
    /// Size of the header in bytes.
    pub(super) header: usize,
}

impl RecordGroup {
    /// Maximum size of a record in a group.
    pub(super) const MAX_BYTES: usize = PIECE_BYTES - LENGTH_BYTES;

    pub(super) fn at(first: u64, link: Option<u32>) -> Self {
        let mut value = Vec::with_capacity(ValueHeader::MAX_BYTES + PIECE_BYTES);
        ValueHeader { pieces: GROUP, link }.push_to(&mut value);
        let header = value.len();
        Self { first, value, header }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.value.len() == self.header
    }

    pub(super) fn fits(&self, record: &[u8]) -> bool {
        self.value.len() - self.header + LENGTH_BYTES + record.len() <= PIECE_BYTES
    }

    pub(super) fn push(&mut self, record: &[u8]) {
        let len = u16::try_from(record.len()).expect("a record that fits a piece has a small length");
        self.value.extend_from_slice(&len.to_le_bytes());
        self.value.extend_from_slice(record);
    }
}

/// Returns the key of a piece.
pub(super) fn key(index: u64, piece: u16) -> [u8; KEY_BYTES] {
    let mut key = [0; KEY_BYTES];
    key[..8].copy_from_slice(&index.to_be_bytes());
    key[8..].copy_from_slice(&piece.to_be_bytes());
    key
}

/// Returns the index and the piece number.
pub(super) fn parse_key(key: &[u8]) -> Option<(u64, u16)> {
    let (index, piece) = key.split_first_chunk()?;
    Some((
        u64::from_be_bytes(*index),
        u16::from_be_bytes(piece.try_into().ok()?),
    ))
}
