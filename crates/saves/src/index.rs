//! Writes the index files for which `rustic_core` has no function: merged ones, because each job reads all that its save names,
//! and those for the packs of a failed save.
//!
//! Invariant: the merged file has the same packs as its parts. Those stay in the repository, for the saves that name them.

use aes256ctr_poly1305aes::Aes256CtrPoly1305Aes;
use aes256ctr_poly1305aes::aead::Aead as _;
use bytes::Buf as _;
use regent_types::id::FileHash;
use rustic_core::repofile::{IndexFile, IndexPack};
use rustic_core::{FileType, Id, OpenStatus, WriteBackend as _};
use serde_json::json;

use crate::backend::{Backend, hash};
use crate::error::{Error, Result};

/// Number of small index files from which they are merged.
const MAX_SMALL_FILES: usize = 32;
/// Size in bytes from which an index file is not merged again. That limits the bytes which merges add.
const SMALL_BYTES: usize = 128 << 10;
/// Number of blobs from which an index file is complete, as in restic.
const MAX_BLOBS: usize = 50_000;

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
    write(backend, &merged, key)?;
    backend.indexes.lock().retain(|id| !small.contains(id));
    Ok(())
}

/// Adds packs that the store has already to the index of the next snapshot. Leaves out those that cannot be read.
pub(crate) fn add_packs(backend: &Backend, packs: &[(FileHash, u32)], key: &[u8; 64]) -> Result<()> {
    let mut index = IndexFile::default();
    let mut blobs = 0;
    for (id, size) in packs {
        let id = id.as_str().parse()?;
        let header = read_header(backend, &id, *size, key);
        backend.pipe.check()?;
        if let Some(pack) = header.and_then(|header| parse_header(&id, &header)) {
            blobs += pack.blobs.len();
            index.packs.push(pack);
        }
        if blobs >= MAX_BLOBS {
            write(backend, &std::mem::take(&mut index), key)?;
            blobs = 0;
        }
    }
    if blobs > 0 {
        write(backend, &index, key)?;
    }
    Ok(())
}

/// Returns the decrypted header of a pack. A pack ends with its header, and with the length of that in four bytes.
fn read_header(backend: &Backend, id: &Id, size: u32, key: &[u8; 64]) -> Option<Vec<u8>> {
    let end = size.checked_sub(4)?;
    let length = u32::from_le_bytes(*backend.part_of_pack(id, end, 4).ok()?.first_chunk()?);
    let sealed = backend.part_of_pack(id, end.checked_sub(length)?, length).ok()?;
    let (nonce, sealed) = sealed.split_first_chunk::<16>()?;
    Aes256CtrPoly1305Aes::new(key[..].into())
        .decrypt(nonce.into(), sealed)
        .ok()
}

/// Parses the entries of a header, as in "Pack Format" of restic's design document.
fn parse_header(id: &Id, mut header: &[u8]) -> Option<IndexPack> {
    const IS_TREE: u8 = 0b01;
    const IS_COMPRESSED: u8 = 0b10;
    let mut blobs = Vec::new();
    let mut offset = 0_u32;
    while let Ok(flags) = header.try_get_u8() {
        let length = header.try_get_u32_le().ok()?;
        let mut blob = json!({ "offset": offset, "length": length });
        blob["type"] = json!(if flags & IS_TREE == 0 { "data" } else { "tree" });
        if flags & IS_COMPRESSED != 0 {
            blob["uncompressed_length"] = json!(header.try_get_u32_le().ok()?);
        }
        blob["id"] = json!(Id::new(header.split_off(..32)?.try_into().ok()?));
        blobs.push(blob);
        offset = offset.checked_add(length)?;
    }
    // `rustic_core` has no constructor for these types.
    serde_json::from_value(json!({ "id": id, "blobs": blobs })).ok()
}

fn write(backend: &Backend, index: &IndexFile, key: &[u8; 64]) -> Result<()> {
    let file = seal(index, key).ok_or(Error::Incomplete)?;
    Ok(backend.write_bytes(FileType::Index, &hash(&file), false, file.into())?)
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
