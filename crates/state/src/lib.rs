//! Replicated state of the control plane, and the rules that change it.
//!
//! A write has two halves. [`Draft::evaluate`] runs the rules for an [`Operation`], and returns the records that they have changed:
//! a *change set*. [`State::install`] stores those records. Only the second half must be equal in all versions of Regent.
//!
//! Both are synchronous and deterministic: no clock, no randomness, no I/O. Random values and results of slow computations (ids,
//! password hashes) are part of the operation, and the time is in [`Meta`].
//!
//! The rules, from top to bottom:
//! - `evaluate` and [`operation`]: all operations, and the handler of each
//! - `timers`: operations that become due with time
//! - `workloads`: sessions, homes, templates and secrets. Each subject has its arguments and handlers.
//! - `reactions`: what the events of the core do to workloads
//! - `core`: members, users, tokens, agents, leases, commands and rollouts
//! - [`policy`]: all permissions
//! - `txn`: the only way for a rule to write. It collects the change set.
//!
//! Below them, and importing none of them:
//! - the queries of [`State`]
//! - `store`: tables, indexes, events, snapshots, and the installation of change sets
//! - the stored types in [`record`]. Each is in the file `record.rs` of its subject.

mod actor;
mod check;
mod core;
mod disk;
mod evaluate;
pub mod event;
#[doc(hidden)]
pub mod faults;
pub mod format_1;
#[cfg(feature = "testing")]
#[doc(hidden)]
pub mod fuzzing;
mod level;
pub mod limits;
mod machines;
mod meta;
pub mod operation;
pub mod outcome;
pub mod policy;
mod prune;
mod reactions;
mod restore;
mod state;
mod store;
mod time;
mod timers;
mod txn;
mod usage;
mod workloads;

/// Replicated records: the rows of the state's tables.
///
/// They are separate from the API types of `regent-types`, so that a change to the API cannot change the encoding of
/// logs and snapshots; only ids are shared. `changed` is the revision of the last change and serves as the record's `ETag`.
pub mod record {
    pub use crate::core::agents::record::*;
    pub use crate::core::cluster::record::*;
    pub use crate::core::commands::execution::record::*;
    pub use crate::core::commands::record::*;
    pub use crate::core::leases::record::*;
    pub use crate::core::members::record::*;
    pub use crate::core::providers::record::*;
    pub use crate::core::rollouts::record::*;
    pub use crate::core::tokens::record::*;
    pub use crate::core::users::record::*;
    pub use crate::disk::Disk;
    pub use crate::time::{Deadline, Timestamp};
    pub use crate::usage::{Charge, Reservation, Usage};
    pub use crate::workloads::homes::record::*;
    pub use crate::workloads::homes::saves::moves::record::*;
    pub use crate::workloads::homes::saves::record::*;
    pub use crate::workloads::homes::saves::stores::record::*;
    pub use crate::workloads::secrets::record::*;
    pub use crate::workloads::sessions::options::*;
    pub use crate::workloads::sessions::origins::record::*;
    pub use crate::workloads::sessions::record::*;
    pub use crate::workloads::sessions::tags::Tags;
    pub use crate::workloads::templates::record::*;
}

pub use self::core::commands::LEVEL as HAND_OUT_LEVEL;
pub use self::core::commands::hand_out::MAX_DELIVERABLE;
pub use self::core::members::MAX_MEMBERS;
pub use self::core::tokens::MAX_TOKENS_PER_SUBJECT;
pub use actor::Identity;
pub use evaluate::{Draft, Evaluation, EvaluationError};
pub use event::{Event, EventId};
pub use level::{FIRST_LEVEL, UnsupportedLevel, check_level, supported_level};
pub use limits::ENDED_RETENTION_MS;
pub use meta::{Caller, Idempotency, Leadership, Meta};
pub use operation::{Operation, Request};
pub use outcome::{Applied, Outcome, Rejection, decode_applied, encode_applied};
pub use policy::Permission;
pub use prune::{IDEMPOTENCY_RETENTION_MS, MAX_PRUNED};
pub use restore::{
    KeptTokens, LEASE_FREEZE_MS, MAX_LINEAGE, RestoreError, RestoreOptions, Successor, Summary, revision_at,
};
pub use state::State;
pub use store::codec::{CodecError, MAX_ENCODED};
pub use store::events::{EVENT_RETENTION_MS, Events, MAX_EVENT_BYTES, MAX_EVENTS};
pub use store::idempotency::{MAX_RECORDED, MAX_RECORDED_BYTES, MAX_RECORDED_BYTES_EACH, MAX_RECORDED_EACH};
pub use store::install::Installation;
pub use store::record::Record;
pub use store::snapshot::{MAX_CHUNK, RecordReader, Records, StateBuilder};
pub use store::tables::{AnyRecord, EventKind, RecordKind, Stored, Tables};
pub use time::{Correct, Correction};
pub use timers::{Due, DueOperation};
pub use workloads::homes::saves::SavedHome;
pub use workloads::homes::saves::manifests::{Manifest, ManifestJob, ManifestRecords};
pub use workloads::homes::saves::stores::awaited::WAITS_FOR_STORES;
pub use workloads::homes::saves::stores::forks::Rekeying;
pub use workloads::homes::saves::stores::mirrors::MirrorJob;
pub use workloads::homes::saves::stores::placement::{Protection, StoreMap};
pub use workloads::homes::saves::tolerance::Coverage;
pub use workloads::secrets::SecretVariable;
pub use workloads::sessions::find::SessionFilter;
pub use workloads::sessions::placement::drift::{Gaps, Stranded};
