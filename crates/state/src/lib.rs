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
//! - `sessions`, `agents`, `leases` and the other subjects: each has its arguments and handlers
//! - [`policy`]: all permissions
//! - `txn`: the only way for a rule to write. It collects the change set.
//!
//! Below them, and importing none of them:
//! - the queries of [`State`]
//! - `store`: tables, indexes, events, snapshots, and the installation of change sets
//! - the stored types in [`record`]. Each is in the file `record.rs` of its subject.

mod actor;
mod agents;
mod check;
mod cluster;
mod commands;
mod disk;
mod evaluate;
pub mod event;
#[doc(hidden)]
pub mod faults;
#[cfg(feature = "testing")]
#[doc(hidden)]
pub mod fuzzing;
mod homes;
mod leases;
mod level;
pub mod limits;
mod logins;
mod machines;
mod members;
mod meta;
pub mod operation;
pub mod outcome;
pub mod policy;
mod providers;
mod prune;
mod reactions;
mod restore;
mod secrets;
mod sessions;
mod state;
mod store;
mod templates;
mod time;
mod timers;
mod tokens;
mod txn;
mod usage;
mod users;

/// Replicated records: the rows of the state's tables.
///
/// They are separate from the API types of `regent-types`, so that a change to the API cannot change the encoding of
/// logs and snapshots; only ids are shared. `changed` is the revision of the last change and serves as the record's `ETag`.
pub mod record {
    pub use crate::agents::record::*;
    pub use crate::cluster::record::*;
    pub use crate::commands::record::*;
    pub use crate::disk::Disk;
    pub use crate::homes::record::*;
    pub use crate::homes::saves::moves::record::*;
    pub use crate::homes::saves::record::*;
    pub use crate::homes::saves::stores::record::*;
    pub use crate::leases::record::*;
    pub use crate::members::record::*;
    pub use crate::providers::record::*;
    pub use crate::secrets::record::*;
    pub use crate::sessions::options::*;
    pub use crate::sessions::origins::record::*;
    pub use crate::sessions::record::*;
    pub use crate::sessions::tags::Tags;
    pub use crate::templates::record::*;
    pub use crate::time::{Deadline, Timestamp};
    pub use crate::tokens::record::*;
    pub use crate::usage::{Charge, Reservation, Usage};
    pub use crate::users::record::*;
}

pub use actor::Identity;
pub use evaluate::{Draft, Evaluation, EvaluationError};
pub use event::{Event, EventId};
pub use homes::saves::SavedHome;
pub use homes::saves::manifests::{Manifest, ManifestJob, ManifestRecords};
pub use homes::saves::stores::awaited::WAITS_FOR_STORES;
pub use homes::saves::stores::forks::Rekeying;
pub use homes::saves::stores::mirrors::MirrorJob;
pub use homes::saves::stores::placement::{Protection, StoreMap};
pub use homes::saves::tolerance::Coverage;
pub use level::{FIRST_LEVEL, UnsupportedLevel, check_level, supported_level};
pub use limits::ENDED_RETENTION_MS;
pub use members::MAX_MEMBERS;
pub use meta::{Caller, Idempotency, Leadership, Meta};
pub use operation::{Operation, Request};
pub use outcome::{Applied, Outcome, Rejection, decode_applied, encode_applied};
pub use policy::Permission;
pub use prune::{IDEMPOTENCY_RETENTION_MS, MAX_PRUNED};
pub use restore::{
    KeptTokens, LEASE_FREEZE_MS, MAX_LINEAGE, RestoreError, RestorePlan, Summary, revision_at,
};
pub use secrets::SecretVariable;
pub use sessions::find::SessionFilter;
pub use sessions::placement::drift::{Gaps, Stranded};
pub use state::{MAX_DELIVERABLE, State};
pub use store::codec::{CodecError, MAX_ENCODED};
pub use store::events::{EVENT_RETENTION_MS, Events, MAX_EVENT_BYTES, MAX_EVENTS};
pub use store::idempotency::{MAX_RECORDED, MAX_RECORDED_BYTES, MAX_RECORDED_BYTES_EACH, MAX_RECORDED_EACH};
pub use store::install::Installation;
pub use store::record::Record;
pub use store::snapshot::{MAX_CHUNK, RecordReader, Records, StateBuilder, StateDecoder};
pub use store::tables::{AnyRecord, EventKind, RecordKind, Stored, Tables};
pub use time::{Correct, Correction};
pub use timers::{Due, DueOperation};
pub use tokens::MAX_TOKENS_PER_SUBJECT;
