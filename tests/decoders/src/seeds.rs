//! Initial inputs that need a state.

use regent_server::replica::Replica;
use regent_state::State;

use crate::operations;

pub(crate) fn snapshots() -> Vec<Vec<u8>> {
    let states: Vec<_> = operations::states().into_iter().map(Replica).collect();
    regent_raft::fuzzing::snapshots(&states)
}

/// Returns the items of snapshots, without the leading version byte.
pub(crate) fn records() -> Vec<Vec<u8>> {
    operations::states().iter().map(encoded).collect()
}

/// Returns a watermark file with both slots, and a truncated one with a single slot.
pub(crate) fn marks() -> Vec<Vec<u8>> {
    let values = regent_raft::fuzzing::log_records();
    let value = values.last().expect("the last one is that of a watermark");
    let length = u16::try_from(value.len()).expect("it is short");
    let mut mark = [&length.to_le_bytes()[..], value].concat();
    mark.resize(512, 0);
    vec![[mark.clone(), mark.clone()].concat(), mark]
}

fn encoded(state: &State) -> Vec<u8> {
    state.encode_chunks().flatten().skip(1).collect()
}
