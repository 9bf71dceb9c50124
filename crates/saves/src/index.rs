//! Writes the index files for which `rustic_core` has no function: merged ones, because each job reads all that its save names,
//! those for the packs of a failed save, and those of a fork.
//!
//! Invariant: a merged file has the same packs as its parts. Those stay in the repository, for the saves that name them.

use aes256ctr_poly1305aes::Aes256CtrPoly1305Aes;
use aes256ctr_poly1305aes::aead::Aead as _;
use bytes::Buf as _;
use regent_types::id::FileHash;
use rustic_core::repofile::{BlobType, IndexBlob, IndexFile, IndexPack};
use rustic_core::{FileType, Id, ReadBackend as _, WriteBackend as _};
use serde_json::json;

use crate::backend::{Backend, hash};
use crate::error::{Error, Result};

/// Number of small index files from which they are merged.
const MAX_SMALL_FILES: usize = 32;
/// Size in bytes from which an index file is not merged again. That limits the bytes which merges add.
const SMALL_BYTES: usize = 128 << 10;
/// Number of blobs from which an index file is complete, as in restic.
const MAX_BLOBS: usize = 50_000;
/// First byte of a compressed index file.
const COMPRESSED: u8 = 2;
/// Flags of an entry in the header of a pack.
const IS_TREE: u8 = 0b01;
const IS_COMPRESSED: u8 = 0b10;

/// Master key of a repository.
pub(crate) struct Key(pub(crate) [u8; 64]);

impl Key {
    /// Encrypts as restic does: the nonce, the content, and its MAC.
    pub(crate) fn seal(&self, content: &[u8]) -> Result<Vec<u8>> {
        let nonce = rand::random::<[u8; 16]>();
        let sealed = Aes256CtrPoly1305Aes::new(self.0[..].into()).encrypt(&nonce.into(), content);
        Ok([&nonce[..], &sealed.map_err(|_| Error::Incomplete)?].concat())
    }

    /// Returns `None` if the MAC is wrong.
    pub(crate) fn open(&self, sealed: &[u8]) -> Option<Vec<u8>> {
        let (nonce, sealed) = sealed.split_first_chunk::<16>()?;
        Aes256CtrPoly1305Aes::new(self.0[..].into())
            .decrypt(nonce.into(), sealed)
            .ok()
    }
}

/// Adds packs to the index of the next snapshot.
pub(crate) struct Writer<'a> {
    backend: &'a Backend,
    key: &'a Key,
    file: IndexFile,
    blobs: usize,
}

impl<'a> Writer<'a> {
    pub(crate) fn new(backend: &'a Backend, key: &'a Key) -> Self {
        Self {
            backend,
            key,
            file: IndexFile::default(),
            blobs: 0,
        }
    }

    pub(crate) fn add(&mut self, pack: IndexPack) -> Result<()> {
        self.blobs += pack.blobs.len();
        self.file.packs.push(pack);
        if self.blobs >= MAX_BLOBS {
            std::mem::replace(self, Self::new(self.backend, self.key)).finish()?;
        }
        Ok(())
    }

    pub(crate) fn finish(self) -> Result<()> {
        if self.file.packs.is_empty() {
            return Ok(());
        }
        let json = serde_json::to_vec(&self.file).map_err(|_| Error::Incomplete)?;
        let mut content = vec![COMPRESSED];
        zstd::stream::copy_encode(&json[..], &mut content, 0).map_err(|_| Error::Incomplete)?;
        let file = self.key.seal(&content)?;
        Ok(self
            .backend
            .write_bytes(FileType::Index, &hash(&file), false, file.into())?)
    }
}

/// Reads an index file.
pub(crate) fn read(backend: &Backend, id: &Id, key: &Key) -> Result<IndexFile> {
    let sealed = backend.read_full(FileType::Index, id)?;
    let parse = || {
        let content = key.open(&sealed)?;
        match content.split_first()? {
            (&COMPRESSED, compressed) => serde_json::from_slice(&zstd::decode_all(compressed).ok()?).ok(),
            _ => serde_json::from_slice(&content).ok(),
        }
    };
    parse().ok_or_else(|| Error::Damaged(format!("index {id} is invalid")))
}

/// Replaces the small index files of the next snapshot by one, if they are too many.
pub(crate) fn merge(backend: &Backend, key: &Key) -> Result<()> {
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

    let mut merged = Writer::new(backend, key);
    for id in &small {
        for pack in read(backend, id, key)?.packs {
            merged.add(pack)?;
        }
    }
    merged.finish()?;
    backend.indexes.lock().retain(|id| !small.contains(id));
    Ok(())
}

/// Adds packs that the store has already to the index of the next snapshot. Leaves out those that cannot be read.
pub(crate) fn add_packs(backend: &Backend, packs: &[(FileHash, u32)], key: &Key) -> Result<()> {
    let mut index = Writer::new(backend, key);
    for (id, size) in packs {
        let id = id.as_str().parse()?;
        let header = read_header(backend, &id, *size, key);
        backend.pipe.check()?;
        if let Some(pack) = header.and_then(|header| parse_header(&id, &header)) {
            index.add(pack)?;
        }
    }
    index.finish()
}

/// Returns the decrypted header of a pack. A pack ends with its header, and with the length of that in four bytes.
fn read_header(backend: &Backend, id: &Id, size: u32, key: &Key) -> Option<Vec<u8>> {
    let end = size.checked_sub(4)?;
    let length = u32::from_le_bytes(*backend.part_of_pack(id, end, 4).ok()?.first_chunk()?);
    let sealed = backend.part_of_pack(id, end.checked_sub(length)?, length).ok()?;
    key.open(&sealed)
}

/// Parses the entries of a header, as in "Pack Format" of restic's design document.
fn parse_header(id: &Id, mut header: &[u8]) -> Option<IndexPack> {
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

/// Returns the header that [`parse_header`] reads.
pub(crate) fn pack_header(blobs: &[IndexBlob]) -> Vec<u8> {
    let mut header = Vec::new();
    for blob in blobs {
        let uncompressed = blob.location.uncompressed_length;
        let kind = if blob.tpe == BlobType::Tree { IS_TREE } else { 0 };
        header.push(kind | uncompressed.map_or(0, |_| IS_COMPRESSED));
        header.extend(blob.location.length.to_le_bytes());
        header.extend(
            uncompressed
                .into_iter()
                .flat_map(|length| length.get().to_le_bytes()),
        );
        // `rustic_core` shows the bytes of an id only as text.
        header.extend(hex::decode(blob.id.to_hex().as_str()).expect("an id has hexadecimal digits"));
    }
    header
}
