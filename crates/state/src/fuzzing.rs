//! Entry point for fuzz targets and property tests (`tests/decoders`) of the snapshot decoder. Not part of the public
//! API.

use crate::level::FIRST_LEVEL;
use crate::state::State;
use crate::store::codec;
use crate::store::snapshot::{Item, RecordReader, frame};

/// Decodes length-prefixed snapshot items. Skips invalid ones and appends a matching trailer, so that the fuzzer gets
/// past the digest check. Returns the state if the items form one.
pub fn records(bytes: &[u8]) -> Option<State> {
    // First decode the bytes unchanged, like a damaged file.
    let _ = State::from_chunks([bytes]);

    let mut whole = vec![codec::level_byte(FIRST_LEVEL)];
    let mut rest = bytes;
    while let Some((length, items)) = rest.split_first_chunk() {
        let length = usize::try_from(u32::from_le_bytes(*length)).unwrap_or(usize::MAX);
        let (item, after) = items.split_at(length.min(items.len()));
        rest = after;
        if let Ok(read) = codec::read::<Item>(FIRST_LEVEL, item)
            && !matches!(read, Item::Trailer { .. })
        {
            whole.extend_from_slice(&u32::try_from(item.len()).ok()?.to_le_bytes());
            whole.extend_from_slice(item);
        }
    }
    let mut reader = RecordReader::default();
    reader.read(&whole).ok()?;
    let (records, content) = reader.digest();
    frame(&mut whole, FIRST_LEVEL, &Item::Trailer { records, content });
    let state = State::from_chunks([whole]).ok()?;

    let again = State::from_chunks(state.encode_chunks()).expect("what was encoded decodes");
    assert_eq!(
        state.content_digest(),
        again.content_digest(),
        "a decoded state differs from the original"
    );
    Some(state)
}
