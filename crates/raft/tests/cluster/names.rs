//! The state that the tests of this crate replicate: names with a value each.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use regent_types::Revision;
use regent_types::consensus::{EvaluationError, Installation, Meta, UnsupportedLevel};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::{CodecError, Evaluation, ListedMember, Rules, State};

/// The only feature level.
pub(crate) const LEVEL: u32 = 1;
const CHUNK_BYTES: usize = 256 * 1024;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Names {
    pub(crate) values: BTreeMap<Arc<str>, Arc<str>>,
    revision: Revision,
    digest: u64,
    log_time: u64,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Rejected if the name exists.
    Create(String, String),
    /// Idempotent.
    Set(String, String),
    Delete(String),
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("the name exists")]
pub(crate) struct Exists;

#[derive(Serialize, Deserialize)]
struct ChangeSet {
    parent: u64,
    at: u64,
    accepted: Option<Request>,
}

impl State for Names {
    fn install(&mut self, changes: &[u8]) -> Result<Installation, CodecError> {
        let set: ChangeSet = decode(changes)?;
        if set.parent != self.digest {
            return Ok(Installation::Void);
        }
        match set.accepted {
            Some(Request::Create(name, value) | Request::Set(name, value)) => {
                self.values.insert(name.into(), value.into());
            }
            Some(Request::Delete(name)) => drop(self.values.remove(&*name)),
            None => {}
        }
        self.revision.0 += 1;
        self.digest = hash(changes);
        self.log_time = self.log_time.max(set.at);
        Ok(Installation::Installed)
    }

    fn copy(&self) -> Arc<dyn State> {
        Arc::new(self.clone())
    }

    fn encode(&self) -> Box<dyn Iterator<Item = Vec<u8>> + '_> {
        let chunks: Vec<_> = encode(self).chunks(CHUNK_BYTES).map(Vec::from).collect();
        Box::new(chunks.into_iter())
    }

    fn decode(
        &self,
        level: u32,
        chunks: &mut dyn Iterator<Item = Vec<u8>>,
    ) -> Result<Arc<dyn State>, CodecError> {
        if level > LEVEL {
            return Err(CodecError::Level(UnsupportedLevel {
                cluster: level,
                supported: LEVEL,
            }));
        }
        Ok(Arc::new(decode::<Self>(&chunks.collect::<Vec<_>>().concat())?))
    }

    fn digest(&self) -> u64 {
        self.digest
    }

    fn content_digest(&self) -> u64 {
        hash(&self.values)
    }

    fn revision(&self) -> Revision {
        self.revision
    }

    fn feature_level(&self) -> u32 {
        LEVEL
    }

    fn record_count(&self) -> u64 {
        self.values.len() as u64
    }

    fn log_time(&self) -> u64 {
        self.log_time
    }

    fn time_offset(&self) -> i64 {
        0
    }

    fn members(&self) -> Vec<ListedMember<'_>> {
        Vec::new()
    }
}

impl Rules for Names {
    type Request = Request;
    type Applied = Result<(), Exists>;
    type Draft = Self;

    fn encode_request(&self, request: &Request) -> Result<Vec<u8>, CodecError> {
        Ok(encode(request))
    }

    fn decode_request(bytes: &[u8]) -> Result<Request, CodecError> {
        decode(bytes)
    }

    fn decode_applied(bytes: &[u8]) -> Result<Self::Applied, CodecError> {
        decode(bytes)
    }

    fn draft(&self) -> Self {
        self.clone()
    }

    fn is_small(request: &Request) -> bool {
        !matches!(request, Request::Delete(_))
    }

    fn is_urgent(request: &Request) -> bool {
        matches!(request, Request::Delete(_))
    }

    fn evaluate(
        mut draft: Self,
        meta: &Meta,
        request: &Request,
    ) -> Result<(Self, Evaluation), EvaluationError> {
        let existing = match request {
            Request::Create(name, _) => draft.values.get(&**name).cloned(),
            Request::Set(..) | Request::Delete(_) => None,
        };
        let applied = if existing.is_some() { Err(Exists) } else { Ok(()) };
        let changes = encode(&ChangeSet {
            parent: draft.digest,
            at: meta.at,
            accepted: applied.is_ok().then(|| request.clone()),
        });
        assert_eq!(
            draft.install(&changes).expect("the set is valid"),
            Installation::Installed
        );
        let evaluation = Evaluation {
            changes,
            // Nobody decodes the value. It lets a small request have a large reply.
            result: encode(&(&applied, existing)),
            is_rejection: applied.is_err(),
            revision: draft.revision,
            digest: draft.digest,
            feature_level: LEVEL,
        };
        Ok((draft, evaluation))
    }

    fn uncommitted(draft: &Self) -> Self {
        draft.clone()
    }
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    bincode::serialize(value).expect("each value has a known length")
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    bincode::deserialize(bytes).map_err(|error| CodecError::Invalid(error.to_string()))
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}
