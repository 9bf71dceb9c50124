//! Gives `rustic_core` the files of a repository through the pipe.
//!
//! It never lists the store. Each save names its index files, and a name is the hash of the content. So a file that a hostile or
//! outdated agent adds has no effect on other saves.
//!
//! Invariant: the store gets a configuration or a snapshot only from [`Backend::publish`], after everything that it needs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use quick_cache::unsync::Cache;
use rustic_core::{BytesList, FileType, Id, ReadBackend, RusticResult, WriteBackend};
use sha2::{Digest as _, Sha256};

use crate::error::{Error, Result};
use crate::pipe::Pipe;
use crate::protocol::Request;

/// A pack is in the memory of the helper, the agent and a node, so it is smaller than restic's.
pub(crate) const PACK_BYTES: u32 = 4 << 20;
/// Packs are read in blocks of this size, so that thousands of small files take one request.
const BLOCK_BYTES: u32 = 1 << 20;
const CACHED_BLOCKS: usize = 32;

pub(crate) struct Backend {
    pub(crate) pipe: Arc<Pipe>,
    /// Index files that `rustic_core` sees. New ones are added.
    pub(crate) indexes: Mutex<BTreeSet<Id>>,
    /// Lets the job go on after a damaged file. Only for jobs that check the result of each read themselves.
    pub(crate) tolerates_damage: AtomicBool,
    /// Files other than packs that this job has read or written, by name.
    files: Mutex<BTreeMap<String, Bytes>>,
    /// Last configuration or snapshot that was written.
    draft: Mutex<Option<(FileType, Id)>>,
    blocks: Mutex<Cache<(Id, u32), Bytes>>,
    /// Locked during the request for a block, so that `blocks` stays available.
    fetching: Mutex<()>,
}

impl Backend {
    pub(crate) fn new(pipe: Arc<Pipe>) -> Self {
        Self {
            pipe,
            indexes: Mutex::default(),
            tolerates_damage: AtomicBool::new(false),
            files: Mutex::default(),
            draft: Mutex::default(),
            fetching: Mutex::default(),
            blocks: Mutex::new(Cache::new(CACHED_BLOCKS)),
        }
    }

    /// Stores the last configuration or snapshot, and returns its id.
    pub(crate) fn publish(&self) -> Result<Id> {
        let (kind, id) = self.draft.lock().take().ok_or(Error::Incomplete)?;
        self.put(kind, &id, &self.read_full(kind, &id)?)?;
        Ok(id)
    }

    /// Returns the id of the last configuration or snapshot that was written.
    pub(crate) fn draft_id(&self) -> Result<Id> {
        self.draft.lock().map(|(_, id)| id).ok_or(Error::Incomplete)
    }

    /// Returns a whole file, or `None` if it does not exist.
    pub(crate) fn find(&self, kind: FileType, id: &Id) -> Result<Option<Bytes>> {
        let name = name_of(kind, id);
        let mut files = self.files.lock();
        if !files.contains_key(&name)
            && let Some(content) = self.get(name.clone(), None)?
        {
            if kind != FileType::Config && hash(&content) != *id {
                return Err(self.damaged(kind, id));
            }
            files.insert(name.clone(), content);
        }
        Ok(files.get(&name).cloned())
    }

    /// Adds a file of the base to a fork.
    pub(crate) fn take(&self, kind: FileType, id: &Id) -> Result<()> {
        self.pipe.advance(0)?;
        let reply = self.pipe.ask(&Request::Take(name_of(kind, id)), &[])?;
        reply.map(drop).ok_or_else(|| self.damaged(kind, id))
    }

    /// Returns up to `length` bytes of a pack. The result is empty if the pack does not exist.
    pub(crate) fn part_of_pack(&self, pack: &Id, offset: u32, length: u32) -> Result<Bytes> {
        Ok(self
            .get(name_of(FileType::Pack, pack), Some((offset, length)))?
            .unwrap_or_default())
    }

    fn block(&self, pack: &Id, start: u32) -> Result<Bytes> {
        let cached = || self.blocks.lock().get(&(*pack, start)).cloned();
        if let Some(block) = cached() {
            return Ok(block);
        }
        // Another thread may be fetching the same block.
        let _fetching = self.fetching.lock();
        if let Some(block) = cached() {
            return Ok(block);
        }
        let block = self.part_of_pack(pack, start, BLOCK_BYTES)?;
        self.blocks.lock().insert((*pack, start), block.clone());
        Ok(block)
    }

    fn get(&self, name: String, range: Option<(u32, u32)>) -> Result<Option<Bytes>> {
        Ok(self
            .pipe
            .ask(&Request::Get { name, range }, &[])?
            .map(Bytes::from))
    }

    fn put(&self, kind: FileType, id: &Id, content: &[u8]) -> Result<()> {
        let reply = self.pipe.ask(&Request::Put(name_of(kind, id)), content)?;
        if reply.is_none() {
            let error = Error::Store(format!("it has refused {}", name_of(kind, id)));
            return Err(self.pipe.fail(error));
        }
        Ok(())
    }

    /// Returns the error for a damaged file. Also fails the job, unless the job tolerates damage.
    fn damaged(&self, kind: FileType, id: &Id) -> Error {
        let error = Error::Damaged(format!("{} is missing or was changed", name_of(kind, id)));
        if self.tolerates_damage.load(Ordering::Relaxed) {
            return error;
        }
        self.pipe.fail(error)
    }
}

impl ReadBackend for Backend {
    fn location(&self) -> String {
        "the store".to_owned()
    }

    /// Reports each size as 0, because only checks and repairs use the sizes.
    fn list_with_size(&self, kind: FileType) -> RusticResult<Vec<(Id, u32)>> {
        Ok(match kind {
            FileType::Config => vec![(Id::default(), 0)],
            FileType::Index => self.indexes.lock().iter().map(|id| (*id, 0)).collect(),
            FileType::Key | FileType::Snapshot | FileType::Pack => Vec::new(),
        })
    }

    fn read_full(&self, kind: FileType, id: &Id) -> RusticResult<Bytes> {
        Ok(self.find(kind, id)?.ok_or_else(|| self.damaged(kind, id))?)
    }

    fn read_partial(
        &self,
        kind: FileType,
        id: &Id,
        _: bool,
        offset: u32,
        length: u32,
    ) -> RusticResult<Bytes> {
        let end = offset.saturating_add(length);
        let mut content = Vec::new();
        let first_block_start = offset - offset % BLOCK_BYTES;
        for block_start in (first_block_start..end).step_by(BLOCK_BYTES as usize) {
            let from = offset.saturating_sub(block_start) as usize;
            let to = (end - block_start).min(BLOCK_BYTES) as usize;
            let block = self.block(id, block_start)?;
            content.extend_from_slice(block.get(from..to).ok_or_else(|| self.damaged(kind, id))?);
        }
        Ok(content.into())
    }

    fn warmup_path(&self, kind: FileType, id: &Id) -> String {
        name_of(kind, id)
    }
}

impl WriteBackend for Backend {
    fn write_bytes(&self, kind: FileType, id: &Id, _: bool, content: BytesList) -> RusticResult<()> {
        let content = content.slice().concat();
        match kind {
            FileType::Pack | FileType::Key => return Ok(self.put(kind, id, &content)?),
            FileType::Config | FileType::Snapshot => *self.draft.lock() = Some((kind, *id)),
            FileType::Index => {
                self.put(kind, id, &content)?;
                self.indexes.lock().insert(*id);
            }
        }
        self.files.lock().insert(name_of(kind, id), content.into());
        Ok(())
    }

    fn remove(&self, _: FileType, _: &Id, _: bool) -> RusticResult<()> {
        Err(Error::Store("it deletes no files".to_owned()).into())
    }
}

/// Returns the id that restic gives to a file or a blob.
pub(crate) fn hash(content: &[u8]) -> Id {
    Id::new(Sha256::digest(content).into())
}

fn name_of(kind: FileType, id: &Id) -> String {
    let id = id.to_hex();
    match kind {
        FileType::Config => "config".to_owned(),
        FileType::Pack => format!("data/{}/{}", &id[..2], id.as_str()),
        FileType::Index | FileType::Key | FileType::Snapshot => format!("{}/{}", kind.dirname(), id.as_str()),
    }
}
