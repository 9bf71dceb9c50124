//! Binary encoding of operations, results and records.
//!
//! It is bincode with varints, behind the feature level at which it was written. Decoding rejects trailing bytes. The encoding
//! is positional: variants are only appended, and each new field or variant is marked with [`Since`](regent_types::level::Since).

use bincode::Options;
use regent_types::level::at_level;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::level::{UnsupportedLevel, check_level};

/// Maximum encoded size of an item of a snapshot. Request bodies have at most 1 MiB.
pub const MAX_ENCODED: u64 = 16 << 20;

/// Reason why a value was not encoded, or bytes were not decoded.
#[derive(Debug, thiserror::Error)]
pub enum CodecError {
    /// The value uses a field or variant of a later feature level.
    #[error("the value cannot be encoded at feature level {0}")]
    AboveLevel(u32),
    /// The bytes were written by a later version of Regent.
    #[error(transparent)]
    Level(#[from] UnsupportedLevel),
    /// The bytes end too early.
    #[error("the bytes end too early")]
    Truncated,
    /// A record exceeds the maximum size.
    #[error("a record of {bytes} bytes is larger than the limit of {MAX_ENCODED}")]
    TooLarge {
        /// Size according to the record's header.
        bytes: u64,
    },
    /// The bytes are not a valid encoding.
    #[error("the bytes are not a valid encoding")]
    Decode(#[source] bincode::Error),
    /// A change set refers to a record that does not exist.
    #[error("the change set refers to a record that does not exist")]
    Reference,
    /// The snapshot is incomplete or corrupt.
    #[error("the snapshot is incomplete or corrupt: {0}")]
    Snapshot(String),
}

/// Encodes a value behind its level.
pub(crate) fn encode<T: Serialize>(level: u32, value: &T) -> Result<Vec<u8>, CodecError> {
    // Counting the bytes first is faster than growing the buffer.
    let mut buffer = Vec::with_capacity(1 + usize::try_from(size(value)).unwrap_or(0));
    buffer.push(level_byte(level));
    append(&mut buffer, level, value)?;
    Ok(buffer)
}

/// Decodes the result of [`encode`].
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    let (&first, rest) = bytes.split_first().ok_or(CodecError::Truncated)?;
    read(level_of(first)?, rest)
}

/// Returns the first byte of a message.
pub(crate) fn level_byte(level: u32) -> u8 {
    u8::try_from(level).expect("a release adds at most one level")
}

/// Returns the level of a message from its first byte.
pub(crate) fn level_of(first: u8) -> Result<u32, UnsupportedLevel> {
    check_level(first.into())?;
    Ok(first.into())
}

/// Appends the encoding of `value`, without the level.
pub(crate) fn append<T: Serialize + ?Sized>(
    buffer: &mut Vec<u8>,
    level: u32,
    value: &T,
) -> Result<(), CodecError> {
    // Nothing but a level can fail: a vector takes all bytes, and each of our types has a known length.
    at_level(level, || options().serialize_into(buffer, value)).map_err(|_| CodecError::AboveLevel(level))
}

/// Decodes the whole of `bytes`, which lack the level.
pub(crate) fn read<T: DeserializeOwned>(level: u32, bytes: &[u8]) -> Result<T, CodecError> {
    at_level(level, || options().deserialize(bytes)).map_err(CodecError::Decode)
}

/// Returns the size of a value in bytes, with all fields that this program knows. Other versions may compute another size.
pub(crate) fn size<T: Serialize + ?Sized>(value: &T) -> u64 {
    at_level(u32::MAX, || options().serialized_size(value))
        .expect("the highest level has all fields and variants")
}

/// Like [`size`], but each number counts with its full width.
pub(crate) fn fixed_size<T: Serialize + ?Sized>(value: &T) -> u64 {
    at_level(u32::MAX, || {
        options().with_fixint_encoding().serialized_size(value)
    })
    .expect("the highest level has all fields and variants")
}

fn options() -> impl Options {
    bincode::DefaultOptions::new()
}

#[cfg(test)]
mod tests;
