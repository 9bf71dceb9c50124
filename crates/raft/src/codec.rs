//! Encodes and decodes stored records and peer messages with bincode.
//!
//! Every encoding starts with a version byte, followed by bincode with variable-length integers. Trailing
//! bytes are rejected. bincode is positional: never reorder fields, and only append enum variants. Callers
//! limit the frame size before decoding, so a length inside a frame cannot exceed it.

use bincode::Options;
use serde::{Serialize, de::DeserializeOwned};

/// Reason why bytes could not be decoded.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CodecError {
    /// The input is empty.
    #[error("empty record")]
    Empty,
    /// The record has another format version.
    #[error("format version {found}, but this build supports version {expected}")]
    Version {
        /// Version of the record.
        found: u8,
        /// Version that this build supports.
        expected: u8,
    },
    /// The record was written before the formats were reset.
    #[error("the format of a build before release 0.1, which no release supports")]
    Unreleased,
    /// The bytes do not match the format.
    #[error("malformed record")]
    Malformed(#[source] bincode::Error),
}

/// Encodes `value` after the byte `version`.
pub(crate) fn encode<T: Serialize + ?Sized>(version: u8, value: &T) -> Vec<u8> {
    let mut bytes = vec![version];
    encode_into(&mut bytes, value);
    bytes
}

/// Appends the encoding of `value` to `bytes`, without a version byte.
pub(crate) fn encode_into<T: Serialize + ?Sized>(bytes: &mut Vec<u8>, value: &T) {
    let options = bincode::DefaultOptions::new();
    // Counting the bytes first is faster than growing the buffer.
    let size = options.serialized_size(value).ok();
    bytes.reserve(size.and_then(|size| size.try_into().ok()).unwrap_or(0));
    options
        .serialize_into(bytes, value)
        .expect("all types have a known length, and writing to a Vec cannot fail");
}

/// Decodes the output of [`encode`] with the same `version`. Rejects trailing bytes.
pub(crate) fn decode<T: DeserializeOwned>(version: u8, bytes: &[u8]) -> Result<T, CodecError> {
    let (&found, body) = bytes.split_first().ok_or(CodecError::Empty)?;
    if found != version {
        return Err(CodecError::Version {
            found,
            expected: version,
        });
    }
    decode_body(body)
}

/// Decodes the output of [`encode_into`]. Rejects trailing bytes.
pub(crate) fn decode_body<T: DeserializeOwned>(body: &[u8]) -> Result<T, CodecError> {
    bincode::DefaultOptions::new()
        .with_limit(body.len() as u64)
        .deserialize(body)
        .map_err(CodecError::Malformed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip() {
        let bytes = encode(3, &("a", 7_u64));
        assert_eq!(decode::<(String, u64)>(3, &bytes).unwrap(), ("a".to_owned(), 7));
    }

    #[test]
    fn other_versions_trailing_bytes_and_huge_lengths_are_refused() {
        let mut bytes = encode(3, &7_u64);
        assert!(matches!(
            decode::<u64>(2, &bytes),
            Err(CodecError::Version {
                found: 3,
                expected: 2
            })
        ));
        bytes.push(0);
        assert!(matches!(decode::<u64>(3, &bytes), Err(CodecError::Malformed(_))));
        // A length of 2^64 - 1 without data must not allocate memory.
        let huge = [vec![3, 253], u64::MAX.to_le_bytes().to_vec()].concat();
        assert!(decode::<Vec<u8>>(3, &huge).is_err());
        assert!(matches!(decode::<u64>(3, &[]), Err(CodecError::Empty)));
    }
}
