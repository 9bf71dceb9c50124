//! Replicated state machine of the control plane.
//!
//! [`State::apply`] applies one [`Operation`] after another. It is total, synchronous and deterministic: no clock, no
//! randomness, no I/O, no floats, no unordered maps. Random values and results of slow computations (ids, password
//! hashes) are part of the operation, and the leader provides the time in [`Meta`]. So all nodes that apply the same
//! log have the same state, which [`State::digest`] verifies.
//!
//! Code map:
//! - [`operation`]: the content of log entries
//! - [`record`]: the rows of the state's tables
//! - [`outcome`]: results of operations
//! - [`event`]: changes, for clients and for the node's own components
//! - [`State`]: all queries
//! - `apply`: calls the handler of an operation. Handlers are in one module per type of record.
//! - `txn`: the only module that changes tables

mod actor;
mod agents;
mod apply;
mod builtin;
mod check;
mod cluster;
mod codec;
mod commands;
mod digest;
mod due;
pub mod event;
mod events;
#[doc(hidden)]
pub mod faults;
mod find;
#[doc(hidden)]
pub mod fuzzing;
mod index;
mod leases;
mod level;
pub mod limits;
mod members;
pub mod operation;
pub mod outcome;
mod placement;
mod prune;
mod quota;
mod recent;
mod reconcile;
pub mod record;
mod restore;
mod sessions;
mod snapshot;
mod state;
mod templates;
mod tokens;
mod txn;
mod users;

pub use codec::{CodecError, FORMAT, MAX_ENCODED, decode_applied, encode_applied};
pub use due::Overdue;
pub use event::{Event, EventId, EventKind, EventRecord};
pub use events::Events;
pub use find::SessionFilter;
pub use level::{FIRST_LEVEL, UnsupportedLevel, check_level, supported_level};
pub use members::{MAX_MEMBERS, check_agent_pattern};
pub use operation::{Caller, Idempotency, Leadership, Meta, Operation, Request};
pub use outcome::{Applied, Outcome, RecordKind, Rejection};
pub use prune::{ENDED_RETENTION_MS, EVENT_RETENTION_MS, IDEMPOTENCY_RETENTION_MS, MAX_PRUNED};
pub use restore::{LEASE_FREEZE_MS, MAX_LINEAGE, RestoreError, RestorePlan, revision_at};
pub use snapshot::{MAX_CHUNK, RecordReader, Records, StateBuilder, StateDecoder};
pub use state::{MAX_DELIVERABLE, State};
pub use tokens::MAX_TOKENS_PER_SUBJECT;
pub use txn::{
    MAX_EVENT_BYTES, MAX_EVENTS, MAX_RECORDED, MAX_RECORDED_BYTES, MAX_RECORDED_BYTES_EACH, MAX_RECORDED_EACH,
};
