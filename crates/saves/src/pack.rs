//! Writes a pack from encrypted blobs, as in "Pack Format" of restic's design document.

use rustic_core::repofile::{IndexBlob, IndexPack};
use rustic_core::{FileType, WriteBackend as _};

use crate::backend::{Backend, PACK_BYTES, hash};
use crate::error::{Error, Result};
use crate::index::{self, Key};

/// A pack that is being filled.
#[derive(Default)]
pub(crate) struct NewPack {
    content: Vec<u8>,
    blobs: Vec<IndexBlob>,
}

impl NewPack {
    /// Adds a blob, and sets its offset.
    pub(crate) fn add(&mut self, mut blob: IndexBlob, sealed: &[u8]) -> Result<()> {
        blob.location.offset = u32::try_from(self.content.len()).map_err(|_| Error::Incomplete)?;
        self.content.extend_from_slice(sealed);
        self.blobs.push(blob);
        Ok(())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.blobs.is_empty()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.content.len() >= PACK_BYTES as usize
    }

    pub(crate) fn store(mut self, backend: &Backend, key: &Key) -> Result<IndexPack> {
        let header = key.seal(&index::pack_header(&self.blobs))?;
        let length = u32::try_from(header.len()).map_err(|_| Error::Incomplete)?;
        self.content.extend_from_slice(&header);
        self.content.extend_from_slice(&length.to_le_bytes());
        let id = hash(&self.content);
        backend.write_bytes(FileType::Pack, &id, false, self.content.into())?;
        Ok(IndexPack {
            id: id.into(),
            blobs: self.blobs,
            ..IndexPack::default()
        })
    }
}
