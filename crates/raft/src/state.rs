//! The two traits through which this crate uses what it replicates.
//!
//! Each node keeps a [`State`], and installs the change sets of the log in it. Only the leader runs the [`Rules`], which turn a
//! request into a change set. Requests, results, change sets and snapshots are bytes here.
//!
//! The crate holds a state as a trait object, so that it is compiled once, and not again after each change of a rule.

use std::any::Any;
use std::fmt::Debug;
use std::sync::Arc;

use regent_types::consensus::{EvaluationError, Installation, Meta, UnsupportedLevel};
use regent_types::{NodeId, Revision};

/// The replicated records of one node.
pub trait State: Any + Debug + Send + Sync {
    /// Installs a change set if it was evaluated on this state. After an error, nothing has changed.
    fn install(&mut self, changes: &[u8]) -> Result<Installation, CodecError>;
    /// Returns a copy for readers. It must be cheap, because each batch of entries needs one, so it may leave out caches that only
    /// [`install`](Self::install) uses.
    fn copy(&self) -> Arc<dyn State>;

    /// Returns the chunks of a snapshot, each of at most 1 MiB.
    fn encode(&self) -> Box<dyn Iterator<Item = Vec<u8>> + '_>;
    /// Returns the state in the chunks of a snapshot with this feature level. `self` only selects the type.
    fn decode(
        &self,
        level: u32,
        chunks: &mut dyn Iterator<Item = Vec<u8>>,
    ) -> Result<Arc<dyn State>, CodecError>;

    /// Returns a hash of all installed change sets.
    fn digest(&self) -> u64;
    /// Returns a hash of all records. It may be slow.
    fn content_digest(&self) -> u64;

    /// Returns the revision of the last installed change set.
    fn revision(&self) -> Revision;
    /// Returns the feature level at which everything is encoded.
    fn feature_level(&self) -> u32;
    /// Returns the number of records, which decides how often digests are worth their cost.
    fn record_count(&self) -> u64;
    /// Returns the cost of a snapshot as a number of small records.
    fn snapshot_cost(&self) -> u64 {
        self.record_count()
    }
    /// Returns the log time of the last installed change set, in milliseconds.
    fn log_time(&self) -> u64;
    /// Returns the milliseconds by which cluster time is ahead of log time.
    fn time_offset(&self) -> i64;
    /// Returns the present and former members of the cluster.
    fn members(&self) -> Vec<ListedMember<'_>>;
}

/// The rules that decide about requests. The default is the state before the first change set.
pub trait Rules: State + Default {
    /// A request to change records.
    type Request: Send + Sync;
    /// The result of a request, which may be a rejection.
    type Applied;
    /// The leader's private copy of the state, with changes that may never be committed.
    type Draft: Send;

    /// Encodes a request at the feature level of this state.
    fn encode_request(&self, request: &Self::Request) -> Result<Vec<u8>, CodecError>;
    /// Decodes a request, which may come from another version.
    fn decode_request(bytes: &[u8]) -> Result<Self::Request, CodecError>;
    /// Decodes [`Evaluation::result`].
    fn decode_applied(bytes: &[u8]) -> Result<Self::Applied, CodecError>;

    /// Returns a draft that equals this state.
    fn draft(&self) -> Self::Draft;
    /// Returns true if the evaluation of a request is so short that it needs no thread of its own.
    fn is_small(request: &Self::Request) -> bool;
    /// Returns true if a request goes before others that wait for the leader.
    fn is_urgent(request: &Self::Request) -> bool;
    /// Evaluates a request, and returns the draft for the next one. A failure consumes the draft.
    fn evaluate(
        draft: Self::Draft,
        meta: &Meta,
        request: &Self::Request,
    ) -> Result<(Self::Draft, Evaluation), EvaluationError>;
    /// Returns the state of a draft. Only a seeded fault reads it.
    fn uncommitted(draft: &Self::Draft) -> Self;
}

/// The decision about one request.
#[derive(Debug)]
pub struct Evaluation {
    /// The change set, for [`State::install`].
    pub changes: Vec<u8>,
    /// The encoded result. It holds only once the changes are installed.
    pub result: Vec<u8>,
    /// True if the rules have rejected the request.
    pub is_rejection: bool,
    /// [`State::revision`] after the changes.
    pub revision: Revision,
    /// [`State::digest`] after the changes.
    pub digest: u64,
    /// [`State::feature_level`] after the changes.
    pub feature_level: u32,
}

/// A member of the cluster, as a state lists it.
#[derive(Debug, Clone, Copy)]
pub struct ListedMember<'a> {
    /// Id of the node.
    pub id: NodeId,
    /// Random name of its data folder.
    pub incarnation: [u8; 16],
    /// `host:port` of its peer transport.
    pub peer: &'a str,
    /// False after its removal.
    pub is_live: bool,
}

/// Reason why bytes were not decoded, or a request was not encoded.
#[derive(Debug, thiserror::Error)]
pub enum CodecError {
    /// A later version has written the bytes.
    #[error(transparent)]
    Level(#[from] UnsupportedLevel),
    /// Any other reason.
    #[error("{0}")]
    Invalid(String),
}

/// Returns a state as the type with which its node was started.
pub(crate) fn typed<S: State>(state: Arc<dyn State>) -> Arc<S> {
    let state: Arc<dyn Any + Send + Sync> = state;
    state
        .downcast()
        .expect("copies and snapshots of a state have its type")
}
