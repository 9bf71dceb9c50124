//! Digests of the state at fixed log indexes, which the members compare (`health::digest`).
//!
//! The digest of the change sets is free, but proves only that a node has installed the same sets as the others. The digest of the
//! tables also finds records that have changed in memory, or that another version has stored differently. It reads all records, so it
//! is rare, and is computed in the background.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::health::digest::{Checkpoint, Checkpoints};
use crate::offload::Offload;
use crate::state::State;

/// Distance between digests of the change sets, in log entries.
const SETS_INTERVAL: u64 = 64;
/// Number of these digests that are kept: 16,384 entries. Must exceed the lag between members, or they have no index in common.
const MAX_SETS_CHECKPOINTS: usize = 256;
/// Minimum distance between digests of the tables, in log entries.
const MIN_TABLES_INTERVAL: u64 = 1_024;
/// Further entries between them for each record. Keeps their cost per write small and constant.
const ENTRIES_PER_RECORD: u64 = 4;
const MAX_TABLES_CHECKPOINTS: usize = 16;

/// The latest checkpoints of this node. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct CheckpointLog(Arc<Mutex<Checkpoints>>);

impl CheckpointLog {
    pub(crate) fn get(&self) -> Checkpoints {
        self.0.lock().clone()
    }

    pub(super) fn clear(&self) {
        *self.0.lock() = Checkpoints::default();
    }

    /// Records the digest of the change sets, if this index has one.
    pub(super) fn record_sets(&self, index: u64, state: &dyn State) {
        if index.is_multiple_of(SETS_INTERVAL) {
            let digest = state.digest();
            push(
                &mut self.0.lock().sets,
                Checkpoint { index, digest },
                MAX_SETS_CHECKPOINTS,
            );
        }
    }

    /// Begins to compute the digest of the tables, if this index has one.
    pub(super) fn record_tables(&self, index: u64, state: &dyn State, offload: Offload) {
        if index == 0 || !index.is_multiple_of(MIN_TABLES_INTERVAL) {
            return;
        }
        // A power of two, so that versions which count differently still have indexes in common.
        let interval = (state.record_count() * ENTRIES_PER_RECORD).next_power_of_two();
        // While each entry adds a record, the interval grows faster than the index.
        if !index.is_multiple_of(interval) && !index.is_power_of_two() {
            return;
        }
        let state = state.copy();
        let log = self.clone();
        tokio::spawn(async move {
            if let Ok(digest) = offload.run(move || state.content_digest()).await {
                push(
                    &mut log.0.lock().tables,
                    Checkpoint { index, digest },
                    MAX_TABLES_CHECKPOINTS,
                );
            }
        });
    }
}

fn push(checkpoints: &mut VecDeque<Checkpoint>, checkpoint: Checkpoint, most: usize) {
    if checkpoints.len() == most {
        checkpoints.pop_front();
    }
    checkpoints.push_back(checkpoint);
}
