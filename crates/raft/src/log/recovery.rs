//! Reads and verifies the log at startup.
//!
//! The log is refused if a record is missing, misplaced, unreadable or out of order, or if the log ends below
//! the watermark. Such a node must not start, because it may have confirmed the missing entries or vote.

use serde::de::DeserializeOwned;
use tracing::warn;

use super::engine::Engine;
use super::error::LogError;
use super::record;
use super::state::QueuedState;
use crate::config::Entry;
use crate::formats;

/// Names of the values that the log stores in its engine.
pub(super) const VOTE: &str = "vote";
pub(super) const COMMITTED: &str = "committed";
pub(super) const PURGED: &str = "purged";

/// Reads and verifies the whole log.
pub(super) fn recover(engine: &dyn Engine) -> Result<QueuedState, LogError> {
    let damaged = |what: String| LogError::Damaged {
        place: engine.place(),
        what,
    };
    let purged: Option<formats::LogId> = value(engine, PURGED)?;
    let vote: Option<formats::Vote> = value(engine, VOTE)?;
    let committed: Option<formats::LogId> = value(engine, COMMITTED)?.flatten();
    let mut queued = QueuedState {
        purged: purged.map(Into::into),
        vote: vote.map(Into::into),
        committed: committed.map(Into::into),
        ..QueuedState::default()
    };
    queued.last = queued.purged;
    let first = queued.purged.map_or(0, |purged| purged.index + 1);
    // Complete a purge that a crash interrupted.
    engine.purge(first, usize::MAX)?;
    queued.first = first;
    let mut expected = first;
    engine.scan(first..u64::MAX, &mut |index, record| {
        if index != expected {
            return Err(damaged(format!(
                "index {expected} is missing; the next index is {index}"
            )));
        }
        let entry = decode(engine, index, record)?;
        if let Some(last) = queued.last
            && entry.log_id.leader_id < last.leader_id
        {
            let found = entry.log_id.leader_id;
            let before = last.leader_id;
            return Err(damaged(format!(
                "the entry at index {index} is from leader {found}, but the previous one from {before}"
            )));
        }
        queued.last = Some(entry.log_id);
        expected += 1;
        queued.tail.push(entry);
        queued.tail.written_below(expected);
        Ok(true)
    })?;
    // Remove the remaining pieces of a record whose write was interrupted, so that they cannot mix with the
    // next record at this index.
    engine.remove(expected)?;
    match engine.watermark()? {
        Some(watermark) => {
            if queued.last < watermark.last {
                let acknowledged = watermark.last.expect("it is greater than another log id");
                return Err(damaged(format!(
                    "it ends at index {}, but this node has acknowledged entries up to {acknowledged}",
                    expected.saturating_sub(1),
                )));
            }
            if watermark
                .vote
                .is_some_and(|acknowledged| queued.vote.is_none_or(|vote| vote < acknowledged))
            {
                return Err(damaged(
                    "its vote is older than the last vote of this node".to_owned(),
                ));
            }
        }
        None if queued.last.is_some() || queued.vote.is_some() => {
            warn!(
                place = engine.place(),
                "no watermark found for the raft log; creating it"
            );
        }
        None => {}
    }
    Ok(queued)
}

/// Reads and decodes a value.
fn value<T: DeserializeOwned>(engine: &dyn Engine, name: &str) -> Result<Option<T>, LogError> {
    let Some(bytes) = engine.get(name)? else {
        return Ok(None);
    };
    record::decode_value(&bytes)
        .map(Some)
        .map_err(|error| LogError::invalid(engine.place(), name, &error))
}

/// Decodes the record stored at `index`.
pub(super) fn decode(engine: &dyn Engine, index: u64, record: &[u8]) -> Result<Entry, LogError> {
    record::decode_entry(index, record)
        .map_err(|error| LogError::invalid(engine.place(), &format!("the record at index {index}"), &error))
}
