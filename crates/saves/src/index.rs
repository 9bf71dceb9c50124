//! Merges the small index files of earlier saves, because each job reads all that its save names.
//!
//! Invariant: the merged file has the same packs as its parts. Those stay in the repository, for the saves that name them.

use aes256ctr_poly1305aes::Aes256CtrPoly1305Aes;
use aes256ctr_poly1305aes::aead::Aead as _;
use rustic_core::repofile::IndexFile;
use rustic_core::{FileType, OpenStatus, WriteBackend as _};

use crate::backend::{Backend, hash};
use crate::error::{Error, Result};

/// Number of small index files from which they are merged.
const MAX_SMALL_FILES: usize = 32;
/// Size in bytes from which an index file is not merged again. That limits the bytes which merges add.
const SMALL_BYTES: usize = 128 << 10;

/// Replaces the small index files of the next snapshot by one, if they are too many.
pub(crate) fn merge(
    backend: &Backend,
    repository: &rustic_core::Repository<OpenStatus>,
    key: &[u8; 64],
) -> Result<()> {
    let all = backend.indexes.lock().clone();
    let mut small = Vec::new();
    for id in all {
        if backend
            .find(FileType::Index, &id)?
            .is_some_and(|file| file.len() < SMALL_BYTES)
        {
            small.push(id);
        }
    }
    if small.len() < MAX_SMALL_FILES {
        return Ok(());
    }

    let mut merged = IndexFile::default();
    for id in &small {
        merged
            .packs
            .extend(repository.get_file::<IndexFile>(&(*id).into())?.packs);
    }
    let file = seal(&merged, key).ok_or(Error::Incomplete)?;
    backend.write_bytes(FileType::Index, &hash(&file), false, file.into())?;
    backend.indexes.lock().retain(|id| !small.contains(id));
    Ok(())
}

/// Encrypts an index as restic does: the nonce, the JSON, and its MAC.
fn seal(index: &IndexFile, key: &[u8; 64]) -> Option<Vec<u8>> {
    let nonce = rand::random::<[u8; 16]>();
    let json = serde_json::to_vec(index).ok()?;
    let sealed = Aes256CtrPoly1305Aes::new(key[..].into())
        .encrypt(&nonce.into(), &json[..])
        .ok()?;
    Some([&nonce[..], &sealed].concat())
}
