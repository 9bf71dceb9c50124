//! Connects the records and their rules (`regent_state`) to consensus (`regent_raft`). Neither crate knows the other.

use std::ops::Deref;
use std::panic::resume_unwind;
use std::sync::{Arc, mpsc};
use std::thread;

use regent_raft::{CodecError, Evaluation, ListedMember};
use regent_state::{Applied, Draft, RecordReader, Request, State, StateBuilder, format_1};
use regent_types::Revision;
use regent_types::consensus::{EvaluationError, Installation, Meta};

/// A running member of a cluster.
pub type Node = regent_raft::Node<Replica>;
/// The state after one log entry.
pub type View = regent_raft::View<Replica>;
/// The state at one revision, as a backup file has it.
pub type Backup = regent_raft::Backup<Replica>;
/// An acknowledged write.
pub type Proposed = regent_raft::Proposed<Applied>;

/// Maximum number of decoded chunks that wait until their records are added to the state.
const QUEUED_CHUNKS: usize = 4;

/// The state of one node.
#[derive(Debug, Clone, Default)]
pub struct Replica(pub State);

impl Deref for Replica {
    type Target = State;

    fn deref(&self) -> &State {
        &self.0
    }
}

impl regent_raft::State for Replica {
    fn install(&mut self, changes: &[u8]) -> Result<Installation, CodecError> {
        self.0.install(changes).map_err(codec_error)
    }

    fn copy(&self) -> Arc<dyn regent_raft::State> {
        Arc::new(self.clone())
    }

    fn encode(&self) -> Box<dyn Iterator<Item = Vec<u8>> + '_> {
        Box::new(self.0.encode_chunks())
    }

    fn decode(
        &self,
        level: u32,
        chunks: &mut dyn Iterator<Item = Vec<u8>>,
    ) -> Result<Arc<dyn regent_raft::State>, CodecError> {
        regent_state::check_level(level)?;
        let mut chunks = chunks.peekable();
        let state = if chunks.peek().is_some_and(|first| format_1::begins(first)) {
            format_1::state(chunks)
        } else {
            decode_chunks(&mut chunks)
        };
        Ok(Arc::new(Self(state.map_err(codec_error)?)))
    }

    fn digest(&self) -> u64 {
        self.0.digest()
    }

    fn content_digest(&self) -> u64 {
        self.0.content_digest()
    }

    fn revision(&self) -> Revision {
        self.0.revision()
    }

    fn feature_level(&self) -> u32 {
        self.0.feature_level()
    }

    fn record_count(&self) -> u64 {
        self.0.record_count()
    }

    fn snapshot_cost(&self) -> u64 {
        self.0.snapshot_cost()
    }

    fn log_time(&self) -> u64 {
        self.0.log_time()
    }

    fn time_offset(&self) -> i64 {
        self.0.time_offset()
    }

    fn members(&self) -> Vec<ListedMember<'_>> {
        let members = self.0.members().values().map(|member| ListedMember {
            id: member.id,
            incarnation: member.incarnation,
            peer: &member.peer,
            is_live: member.is_live(),
        });
        members.collect()
    }
}

impl regent_raft::Rules for Replica {
    type Request = Request;
    type Applied = Applied;
    type Draft = Draft;

    fn encode_request(&self, request: &Request) -> Result<Vec<u8>, CodecError> {
        request.encode(self.0.feature_level()).map_err(codec_error)
    }

    fn decode_request(bytes: &[u8]) -> Result<Request, CodecError> {
        Request::decode(bytes).map_err(codec_error)
    }

    fn decode_applied(bytes: &[u8]) -> Result<Applied, CodecError> {
        regent_state::decode_applied(bytes).map_err(codec_error)
    }

    fn draft(&self) -> Draft {
        Draft::of(&self.0)
    }

    fn is_small(request: &Request) -> bool {
        request.operation.is_small()
    }

    fn is_urgent(request: &Request) -> bool {
        request.is_urgent()
    }

    fn evaluate(
        draft: Draft,
        meta: &Meta,
        request: &Request,
    ) -> Result<(Draft, Evaluation), EvaluationError> {
        let (draft, evaluated) = draft.evaluate(meta, request)?;
        let evaluation = Evaluation {
            changes: evaluated.changes,
            result: evaluated.encoded_result,
            is_rejection: evaluated.applied.is_err(),
            revision: evaluated.revision,
            digest: draft.state().digest(),
            feature_level: draft.state().feature_level(),
        };
        Ok((draft, evaluation))
    }

    fn uncommitted(draft: &Draft) -> Self {
        Self(draft.state().clone())
    }
}

/// Decodes the records in this thread, and builds the state from them in another one.
fn decode_chunks(chunks: &mut dyn Iterator<Item = Vec<u8>>) -> Result<State, regent_state::CodecError> {
    thread::scope(|scope| {
        let (queue, records) = mpsc::sync_channel(QUEUED_CHUNKS);
        let building = scope.spawn(move || {
            let mut builder = StateBuilder::default();
            records.into_iter().try_for_each(|next| builder.add(next))?;
            Ok::<_, regent_state::CodecError>(builder)
        });
        let mut reader = RecordReader::default();
        for chunk in chunks {
            // The queue closes only after the builder has failed.
            if queue.send(reader.read(&chunk)?).is_err() {
                break;
            }
        }
        drop(queue);
        let builder = building.join().unwrap_or_else(|panic| resume_unwind(panic))?;
        builder.finish(&reader)
    })
}

fn codec_error(error: regent_state::CodecError) -> CodecError {
    match error {
        regent_state::CodecError::Level(unsupported) => CodecError::Level(unsupported),
        other => CodecError::Invalid(other.to_string()),
    }
}
