//! Gives a new repository the files that its first save needs from its base.
//!
//! The save itself runs as if it continued the base, because the caller reads from there what the fork lacks. Before the snapshot
//! is published, the fork *takes* files of the base, which costs no transfer. A *compaction* leaves out the unused packs, and stores
//! the used blobs of the others again, as `restic prune` does. It copies them encrypted.
//!
//! Invariant: afterwards, the fork has each index file that the backend lists, and each pack that those name.

use std::collections::{BTreeSet, HashSet};

use bytes::Bytes;
use rustic_core::repofile::{BlobType, IndexBlob, IndexPack};
use rustic_core::{FileType, Id, ReadBackend as _};

use crate::backend::Backend;
use crate::error::{Error, Result};
use crate::index::{self, Key};
use crate::pack::NewPack;

/// A compaction keeps a pack of which at least this many percent are used. So a fork begins far from the third that causes the next.
const MIN_USED_PERCENT: u64 = 80;
/// A compaction merges packs below this size. Each save adds two, however little has changed.
const SMALL_PACK_BYTES: u64 = 128 << 10;

/// Chunks and folder lists.
pub(crate) type Blobs = HashSet<(BlobType, Id)>;

/// Takes the `inherited` index files, with all their packs.
pub(crate) fn share(backend: &Backend, inherited: &BTreeSet<Id>, key: &Key) -> Result<()> {
    for id in inherited {
        for pack in index::read(backend, id, key)?.packs {
            backend.take(FileType::Pack, &pack.id)?;
        }
        backend.take(FileType::Index, id)?;
    }
    Ok(())
}

/// Replaces the `inherited` index files by new ones that have little more than the `needed` blobs. Stores at most `max_bytes` again.
pub(crate) fn compact(
    backend: &Backend,
    inherited: &BTreeSet<Id>,
    mut needed: Blobs,
    max_bytes: u64,
    key: &Key,
) -> Result<()> {
    // The fork has the blobs of this save, and those of its failed attempts.
    let own: BTreeSet<_> = backend.indexes.lock().difference(inherited).copied().collect();
    for id in &own {
        for pack in index::read(backend, id, key)?.packs {
            remove_used(&mut needed, &pack);
        }
    }

    // A blob that is in several packs counts for the first one.
    let mut packs = Vec::new();
    for id in inherited {
        for pack in index::read(backend, id, key)?.packs {
            let used = remove_used(&mut needed, &pack);
            if !used.is_empty() {
                packs.push(UsedPack { pack, used });
            }
        }
    }
    *backend.indexes.lock() = own;

    // If room is short, it goes to the packs that free the most for each stored byte.
    packs.sort_by_cached_key(UsedPack::used_percent);
    let mut index = index::Writer::new(backend, key);
    let mut data = NewPack::default();
    let mut trees = NewPack::default();
    let mut remaining_bytes = max_bytes;
    for old in packs {
        let is_worth_it =
            old.used_percent() < MIN_USED_PERCENT || bytes_of(&old.pack.blobs) < SMALL_PACK_BYTES;
        let used_bytes = bytes_of(&old.used);
        if !is_worth_it || used_bytes > remaining_bytes {
            backend.take(FileType::Pack, &old.pack.id)?;
            index.add(old.pack)?;
            continue;
        }
        remaining_bytes -= used_bytes;
        for blob in old.used {
            // restic keeps the two kinds of blobs apart.
            let new = match blob.tpe {
                BlobType::Data => &mut data,
                BlobType::Tree => &mut trees,
            };
            new.add(blob, &read_sealed(backend, &old.pack, &blob, key)?)?;
            if new.is_full() {
                index.add(std::mem::take(new).store(backend, key)?)?;
            }
        }
    }
    for new in [data, trees] {
        if !new.is_empty() {
            index.add(new.store(backend, key)?)?;
        }
    }
    index.finish()
}

/// Returns the blobs of a pack that are needed, which they are not afterwards.
fn remove_used(needed: &mut Blobs, pack: &IndexPack) -> Vec<IndexBlob> {
    let used = pack
        .blobs
        .iter()
        .filter(|blob| needed.remove(&(blob.tpe, *blob.id)));
    used.copied().collect()
}

fn bytes_of(blobs: &[IndexBlob]) -> u64 {
    blobs.iter().map(|blob| u64::from(blob.location.length)).sum()
}

/// A pack of the base.
struct UsedPack {
    pack: IndexPack,
    used: Vec<IndexBlob>,
}

impl UsedPack {
    fn used_percent(&self) -> u64 {
        bytes_of(&self.used) * 100 / bytes_of(&self.pack.blobs).max(1)
    }
}

/// Returns a blob as it is in its pack.
fn read_sealed(backend: &Backend, from: &IndexPack, blob: &IndexBlob, key: &Key) -> Result<Bytes> {
    let location = blob.location;
    let sealed = backend.read_partial(FileType::Pack, &from.id, false, location.offset, location.length)?;
    // The new pack gets a valid hash, so no later check would notice a damaged blob in it.
    if key.open(&sealed).is_none() {
        return Err(Error::Damaged(format!("blob {} was changed", blob.id)));
    }
    backend.pipe.advance(sealed.len())?;
    Ok(sealed)
}
