//! Keeps the index files and folder lists that the last save of a home has read, in `DATA/saves/HOME.cache`.
//!
//! Each save reads all of them, which takes about 100 bytes for each file of the home. They are encrypted, and named by their
//! hashes, so they never become outdated. Invariant: no failure of the cache fails a save. An entry has a checksum instead of a sync.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::PathBuf;

use regent_linux::disk::DiskSpace;
use regent_runtime::run_blocking;
use regent_saves::protocol::file_hash;
use regent_types::id::FileName;

/// Limit for one home. That is enough for more than two million files.
const MAX_BYTES: usize = 256 << 20;
/// The cache grows only while this fraction of the disk is free, or [`AMPLE_FREE_BYTES`].
const MIN_FREE_SHARE: u64 = 5;
/// Free space beside which a cache does not matter, on a disk of any size.
const AMPLE_FREE_BYTES: u64 = 16 * MAX_BYTES as u64;
/// Length of the hash in front of each entry.
const HASH_CHARS: usize = 64;

/// Offset and maximum length of a part of a file, in bytes.
type Range = Option<(u32, u32)>;

/// The cache of one home, during one save.
pub(super) struct Cache {
    folder: PathBuf,
    /// Entries that this save has read or added.
    used: BTreeSet<PathBuf>,
    used_bytes: usize,
}

impl Cache {
    pub(super) fn new(folder: PathBuf) -> Self {
        Self {
            folder,
            used: BTreeSet::new(),
            used_bytes: 0,
        }
    }

    pub(super) async fn get(&mut self, name: &FileName, range: Range) -> Option<Vec<u8>> {
        let path = self.path(name, range)?;
        let read = path.clone();
        let content = run_blocking(move || {
            let mut hash = fs::read(read).ok()?;
            let content = hash.split_off(HASH_CHARS.min(hash.len()));
            (file_hash(&content).as_str().as_bytes() == hash).then_some(content)
        })
        .await?;
        if self.used.insert(path) {
            self.used_bytes += content.len();
        }
        Some(content)
    }

    pub(super) async fn put(&mut self, name: &FileName, range: Range, content: &[u8]) {
        let Some(path) = self.path(name, range) else {
            return;
        };
        if content.is_empty() || self.used_bytes + content.len() > MAX_BYTES {
            return;
        }
        self.used_bytes += content.len();
        self.used.insert(path.clone());

        let folder = self.folder.clone();
        let content = content.to_vec();
        let write = move || -> io::Result<()> {
            fs::create_dir_all(&folder)?;
            if !has_room(DiskSpace::of(&folder)?) {
                return Ok(());
            }
            fs::write(path, [file_hash(&content).as_str().as_bytes(), &content].concat())
        };
        if let Err(error) = run_blocking(write).await {
            tracing::debug!(%error, "failed to cache a file of the repository; the next save reads it again");
        }
    }

    /// Deletes the entries that this save has not used. The save of an unchanged home uses none, and deletes none.
    pub(super) async fn shrink(self) {
        if self.used.is_empty() {
            return;
        }
        run_blocking(move || {
            let entries = fs::read_dir(&self.folder).into_iter().flatten().flatten();
            for entry in entries.filter(|entry| !self.used.contains(&entry.path())) {
                // The next save tries again.
                drop(fs::remove_file(entry.path()));
            }
        })
        .await;
    }

    /// Returns `None` for a file that must come from the store. Reading the snapshot shows that the store still has the last save.
    fn path(&self, name: &FileName, range: Range) -> Option<PathBuf> {
        if !name.is_shareable() {
            return None;
        }
        let (offset, length) = range.unwrap_or_default();
        Some(
            self.folder
                .join(format!("{}-{offset}-{length}", name.content_hash()?)),
        )
    }
}

fn has_room(DiskSpace { free, size }: DiskSpace) -> bool {
    free.bytes >= (size.bytes / MIN_FREE_SHARE).min(AMPLE_FREE_BYTES)
}

#[cfg(test)]
mod tests {
    use regent_linux::disk::Amount;

    use super::*;

    /// Regression: with 40 GB free on a large disk, each save read all folder lists from the store.
    #[test]
    fn only_a_disk_with_little_space_has_no_room() {
        let amount = |gigabytes: u64| Amount {
            bytes: gigabytes << 30,
            files: 0,
        };
        for (free, size, expected) in [(40, 250, true), (3, 250, false), (3, 10, true), (1, 10, false)] {
            let space = DiskSpace {
                free: amount(free),
                size: amount(size),
            };
            assert_eq!(has_room(space), expected, "{free} of {size} GiB");
        }
    }

    #[tokio::test]
    async fn damaged_and_unused_entries_are_not_returned() {
        let folder = tempfile::tempdir().unwrap();
        let [kept, unused, torn]: [FileName; 3] =
            ["a", "b", "c"].map(|digit| format!("index/{}", digit.repeat(64)).parse().unwrap());
        let mut cache = Cache::new(folder.path().to_owned());
        let entry = [file_hash(b"content").as_str().as_bytes(), b"content"].concat();
        for (name, entry) in [(&kept, &entry[..]), (&unused, &entry[..]), (&torn, &entry[..70])] {
            fs::write(cache.path(name, None).unwrap(), entry).unwrap();
        }

        assert_eq!(cache.get(&kept, None).await.unwrap(), b"content");
        assert_eq!(cache.get(&torn, None).await, None);
        cache.shrink().await;
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }
}
