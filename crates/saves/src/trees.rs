//! Stores lists of folders without `rustic_core`, which writes them only for the entries that it is given.

use std::collections::HashSet;

use rustic_core::TreeId;
use rustic_core::repofile::BlobType;
use serde_json::json;

use crate::error::{Error, Result};
use crate::index;
use crate::pack::NewPack;
use crate::repository::{Repository, Snapshot};

/// Adds lists to those of a snapshot.
pub(crate) struct TreeWriter<'a> {
    repository: &'a Repository,
    snapshot: &'a Snapshot,
    added: HashSet<TreeId>,
    pack: NewPack,
    index: index::Writer<'a>,
}

impl<'a> TreeWriter<'a> {
    pub(crate) fn new(repository: &'a Repository, snapshot: &'a Snapshot) -> Self {
        Self {
            repository,
            snapshot,
            added: HashSet::new(),
            pack: NewPack::default(),
            index: index::Writer::new(&repository.backend, &repository.key_bytes),
        }
    }

    /// Stores a list, unless the repository has it.
    pub(crate) fn add(&mut self, id: TreeId, list: &[u8]) -> Result<()> {
        if self.snapshot.stored_bytes(BlobType::Tree, *id).is_ok() || !self.added.insert(id) {
            return Ok(());
        }
        let compressed = zstd::bulk::compress(list, 0).map_err(|_| Error::Incomplete)?;
        let sealed = self.repository.key_bytes.seal(&compressed)?;
        // `rustic_core` has no constructor for this type.
        let blob = json!({ "id": id, "type": "tree", "offset": 0, "length": sealed.len(), "uncompressed_length": list.len() });
        self.pack.add(
            serde_json::from_value(blob).map_err(|_| Error::Incomplete)?,
            &sealed,
        )?;
        if self.pack.is_full() {
            self.store_pack()?;
        }
        Ok(())
    }

    /// Returns a draft like the snapshot, with another top folder.
    pub(crate) fn finish(mut self, root: TreeId) -> Result<Snapshot> {
        if !self.pack.is_empty() {
            self.store_pack()?;
        }
        self.index.finish()?;
        self.repository.with_root(self.snapshot, root)
    }

    fn store_pack(&mut self) -> Result<()> {
        let pack = std::mem::take(&mut self.pack);
        self.index
            .add(pack.store(&self.repository.backend, &self.repository.key_bytes)?)
    }
}
