//! Shares files between the repositories of a series, and measures the space that they take.
//!
//! In a folder, a shared file has one hard link in each repository, so the file system counts its users. A bucket makes a copy.
//! Invariant: a repository stays complete whichever other ones are deleted.

use std::collections::HashSet;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use futures::TryStreamExt as _;
use object_store::{CopyMode, CopyOptions, ObjectStoreExt as _};
use regent_state::record::RepositorySize;
use regent_types::RepositoryId;
use regent_types::id::FileName;

use super::{HomeStore, StoreError, path_of};

/// A file takes whole blocks.
const BLOCK_BYTES: u64 = 4_096;

impl HomeStore {
    /// Gives a repository the file of this name that another one has. Replaces any file that it has itself.
    pub(crate) async fn share(
        &self,
        from: &RepositoryId,
        to: &RepositoryId,
        name: &FileName,
    ) -> Result<(), StoreError> {
        let inode = self.inode(from, name).await;
        if inode.is_some() && inode == self.inode(to, name).await {
            return Ok(());
        }
        let source = path_of(from, name);
        // Some S3 servers answer the copy of a missing file with a general error.
        self.objects.head(&source).await?;
        let options = CopyOptions::new().with_mode(CopyMode::Overwrite);
        Ok(self
            .objects
            .copy_opts(&source, &path_of(to, name), options)
            .await?)
    }

    /// Returns the inode of a file, or `None` if it is missing or in a bucket.
    pub(crate) async fn inode(&self, repository: &RepositoryId, name: &FileName) -> Option<u64> {
        let path = self.folder.as_ref()?.join(path_of(repository, name).as_ref());
        Some(tokio::fs::metadata(path).await.ok()?.ino())
    }

    /// Measures a repository. Each file with a second name counts as shared, which is right as long as it has no fork.
    pub(crate) async fn size(&self, repository: &RepositoryId) -> Result<RepositorySize, StoreError> {
        let Some(folder) = &self.folder else {
            let files = self.objects.list(Some(&repository.as_str().into()));
            let bytes = files.try_fold(0, async |sum, file| Ok(sum + file.size)).await?;
            return Ok(RepositorySize { bytes, shared: 0 });
        };
        let folder = folder.join(repository.as_str());
        blocking(move || measure(&folder, &mut |file| file.nlink() > 1)).await
    }

    /// Measures the other repositories of a series. A shared file counts for the oldest one that has it.
    pub(crate) async fn sizes_of_relatives(
        &self,
        id: &RepositoryId,
    ) -> Result<Vec<(RepositoryId, RepositorySize)>, StoreError> {
        let Some(folder) = self.folder.clone() else {
            return Ok(Vec::new());
        };
        let mut relatives = self.relatives(id).await?;
        relatives.sort_by_key(RepositoryId::created);
        blocking(move || {
            let mut seen = HashSet::new();
            let mut is_shared = |file: &Metadata| file.nlink() > 1 && !seen.insert(file.ino());
            let sizes = relatives.into_iter().map(|id| {
                let size = measure(&folder.join(id.as_str()), &mut is_shared)?;
                Ok((id, size))
            });
            sizes.collect()
        })
        .await
    }

    /// Returns the repositories that can share files with this one. A bucket shares none.
    pub(crate) async fn relatives(&self, id: &RepositoryId) -> Result<Vec<RepositoryId>, StoreError> {
        if self.folder.is_none() {
            return Ok(Vec::new());
        }
        let mut all = self.repositories().await?;
        all.retain(|other| other != id && other.series() == id.series());
        Ok(all)
    }
}

/// Sums up the files below a folder. One that vanishes counts as empty.
fn measure(top: &Path, is_shared: &mut impl FnMut(&Metadata) -> bool) -> io::Result<RepositorySize> {
    let mut size = RepositorySize::default();
    let mut folders = vec![top.to_owned()];
    while let Some(folder) = folders.pop() {
        let entries = match fs::read_dir(folder) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            entries => entries?,
        };
        for entry in entries {
            let entry = entry?;
            let Ok(file) = entry.metadata() else {
                continue;
            };
            if file.is_dir() {
                folders.push(entry.path());
                continue;
            }
            let bytes = file.len().next_multiple_of(BLOCK_BYTES);
            size.bytes += bytes;
            if is_shared(&file) {
                size.shared += bytes;
            }
        }
    }
    Ok(size)
}

async fn blocking<T: Send + 'static>(
    call: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, StoreError> {
    let called = tokio::task::spawn_blocking(call).await;
    called.map_err(|_| StoreError::Failed)?.map_err(|error| {
        tracing::warn!(%error, "failed to measure a repository; retrying");
        StoreError::Failed
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn shared_file_counts_for_the_oldest_repository() {
        let folder = tempfile::tempdir().unwrap();
        let store = HomeStore::open(folder.path().to_str().unwrap()).unwrap();
        let [first, second, third]: [RepositoryId; 3] =
            [8, 9, 10].map(|revision| format!("1-8-{revision}-29873d11259a8d9d").parse().unwrap());
        let name: FileName = format!("index/{}", "a".repeat(64)).parse().unwrap();
        store.repair(&first, &name, "content".into()).await.unwrap();
        for (from, to) in [(&first, &second), (&second, &third), (&first, &third)] {
            store.share(from, to, &name).await.unwrap();
        }
        assert_eq!(store.size(&third).await.unwrap().own(), 0);

        store.delete(&first).await.unwrap();
        let sizes = store.sizes_of_relatives(&first).await.unwrap();
        let own: Vec<_> = sizes.iter().map(|(id, size)| (id, size.own())).collect();
        assert_eq!(own, [(&second, BLOCK_BYTES), (&third, 0)]);
        assert_eq!(store.share(&first, &third, &name).await, Err(StoreError::Damaged));
    }
}
