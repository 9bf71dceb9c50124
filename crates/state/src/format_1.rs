//! Reads backups and manifests in format 1, which came before the feature levels. Only a restore needs them.
//!
//! The encoding is positional, so a type is read field by field in its former order, straight into today's type. Most types are
//! encoded as at level 1, which never changes. The others implement [`Former`]: in `cluster`, `commands`, `sessions` and `homes`.
//! Rust evaluates the fields of a struct expression from top to bottom, so **the order of those lines is the format**.
//!
//! The result is a state at level 1. Idempotency keys are dropped, because the restored cluster is a new one.

mod cluster;
mod commands;
mod events;
mod homes;
mod input;
mod sessions;

use std::sync::Arc;

use self::input::{Former, Input};
use crate::level::LATEST_LEVEL;
use crate::state::State;
use crate::store::codec::{CodecError, MAX_ENCODED};
use crate::workloads::homes::saves::manifests::Manifest;

/// First byte of a state or manifest in format 1. Later formats have their feature level there.
const FIRST_BYTE: u8 = 8;
const _: () = assert!(
    LATEST_LEVEL != FIRST_BYTE as u32,
    "skip this level: its first byte means format 1"
);

/// Returns true if the bytes begin a state or a manifest in format 1.
pub fn begins(bytes: &[u8]) -> bool {
    bytes.first() == Some(&FIRST_BYTE)
}

/// Decodes the manifest of a home.
pub fn manifest(bytes: &[u8]) -> Result<Manifest, CodecError> {
    let mut input = Input::new(bytes.get(1..).ok_or(CodecError::Truncated)?);
    let manifest = input.former()?;
    input.finish()?;
    Ok(manifest)
}

/// Decodes the chunks of a snapshot. The caller verifies their checksums.
pub fn state(chunks: impl Iterator<Item = Vec<u8>>) -> Result<State, CodecError> {
    let mut bytes = chunks.flatten().skip(1);
    let mut state = State::new();
    // The trailer counts neither itself nor the header.
    for position in 0_u64.. {
        let item = next_item(&mut bytes)?;
        let mut input = Input::new(&item);
        match read_item(&mut input, &mut state)? {
            Item::Added => input.finish()?,
            Item::Skipped => {}
            Item::Trailer { records } if records.checked_add(1) == Some(position) => break,
            Item::Trailer { records } => {
                return Err(CodecError::Snapshot(format!(
                    "it does not have {records} records"
                )));
            }
        }
    }
    Ok(state)
}

enum Item {
    Added,
    Skipped,
    Trailer { records: u64 },
}

/// Returns the bytes of the next item, which follow its length.
fn next_item(bytes: &mut impl Iterator<Item = u8>) -> Result<Vec<u8>, CodecError> {
    let length: Vec<u8> = bytes.take(4).collect();
    let length = u32::from_le_bytes(length.try_into().map_err(|_| CodecError::Truncated)?);
    if u64::from(length) > MAX_ENCODED {
        return Err(CodecError::TooLarge { bytes: length.into() });
    }
    Ok(bytes.take(length as usize).collect())
}

fn read_item(input: &mut Input<'_>, state: &mut State) -> Result<Item, CodecError> {
    match input.variant()? {
        0 => {
            let _revision_base: u64 = input.same()?;
            state.revision = input.same()?;
            state.now = input.same()?;
            state.time_offset = input.same()?;
            state.digest = input.same()?;
            state.events_floor = input.same()?;
            state.last_home = input.same()?;
            input.end(())?;
        }
        1 => state.tables.insert_any(input.former()?, &mut state.index),
        // The result of an idempotency key.
        2 => return Ok(Item::Skipped),
        3 => {
            let id = input.same()?;
            let event = Arc::new(Former::read(input)?);
            let is_next = if id < state.events_floor {
                state.events.push_archived(id, event)
            } else {
                state.events.push(id, event)
            };
            if !is_next {
                return Err(CodecError::Snapshot(format!("event {id} is out of order")));
            }
        }
        4 => {
            return Ok(Item::Trailer {
                records: input.same()?,
            });
        }
        other => return Err(input::unknown("item", other)),
    }
    Ok(Item::Added)
}
