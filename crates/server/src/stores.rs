//! This node's store of homes: a folder or an S3 bucket, with one folder for each repository.
//!
//! Nodes never parse these files. `remote` reaches the stores of other nodes. Invariant: a file is complete and durable before
//! its write succeeds, and is never replaced.

pub(crate) mod remote;

use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{GetOptions, ObjectStore, ObjectStoreExt as _, PutMode};
use parking_lot::Mutex;
use regent_types::id::FileName;
use regent_types::{RepositoryId, StoreId};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::ids;

/// File with the id of the store.
const ID_FILE: &str = "regent-store-id";
const CLUSTER_ID_CHARS: usize = 16;
/// Free space that saves leave on a disk, because the log may be on it: a tenth, and at most this many bytes.
const MAX_RESERVE_BYTES: u64 = 4 << 30;
/// Time for other nodes to write their ids to a new bucket. Not every S3 server has conditional writes, so the last one wins.
const SETTLE_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct HomeStore {
    objects: Arc<dyn ObjectStore>,
    /// `None` for a bucket.
    pub(crate) folder: Option<PathBuf>,
    /// Root of the repositories, as `restic` writes it.
    pub(crate) location: String,
    /// Id at the last check.
    id: Mutex<Option<StoreId>>,
    /// Earliest time of the next write to the folder. Locked during a write.
    next_write: tokio::sync::Mutex<Instant>,
}

/// A read or write of one file.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FileRequest {
    pub(crate) store: StoreId,
    pub(crate) repository: RepositoryId,
    pub(crate) name: FileName,
    pub(crate) action: FileAction,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum FileAction {
    /// Contains the offset and the maximum length of a part.
    Get(Option<(u32, u32)>),
    Put,
}

/// Reason why a request has failed. Owners of homes see it, so the details are only in the log of the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum StoreError {
    #[error("the store is full; an operator must free or add space")]
    Full,
    #[error("the store has failed; operators find the cause in the logs of the nodes")]
    Failed,
    #[error("no node with the store can be reached")]
    Unreachable,
}

impl HomeStore {
    /// Opens `s3://BUCKET/PREFIX`, or a folder, which is created if it is missing. Sends no request to a bucket.
    pub(crate) fn open(setting: &str) -> Result<Self, Box<dyn std::error::Error>> {
        if setting.starts_with("s3:") && !setting.starts_with("s3://") {
            return Err("write a bucket as s3://BUCKET/PREFIX".into());
        }
        let (objects, folder, location): (Arc<dyn ObjectStore>, _, _) = match setting.split_once("://") {
            #[cfg(feature = "s3")]
            Some(("s3", path)) => {
                use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
                let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
                // Agents repeat a request that has failed.
                let retries = object_store::RetryConfig {
                    max_retries: 2,
                    ..Default::default()
                };
                let builder = AmazonS3Builder::from_env()
                    .with_url(format!("s3://{bucket}"))
                    .with_retry(retries);
                let endpoint = builder.get_config_value(&AmazonS3ConfigKey::Endpoint);
                let endpoint = endpoint
                    .as_deref()
                    .unwrap_or("s3.amazonaws.com")
                    .trim_end_matches('/');
                let objects = object_store::prefix::PrefixStore::new(builder.build()?, Path::parse(prefix)?);
                (
                    Arc::new(objects),
                    None,
                    format!("s3:{endpoint}/{}", path.trim_end_matches('/')),
                )
            }
            #[cfg(not(feature = "s3"))]
            Some(("s3", _)) => {
                return Err("this program was built without S3; build it with `--features s3`".into());
            }
            Some(_) => return Err("expected a directory or s3://BUCKET/PREFIX".into()),
            None => {
                std::fs::DirBuilder::new()
                    .recursive(true)
                    .mode(0o700)
                    .create(setting)?;
                let folder = std::fs::canonicalize(setting)?;
                let (objects, location) = (
                    LocalFileSystem::new_with_prefix(&folder)?.with_fsync(true),
                    folder.display().to_string(),
                );
                (Arc::new(objects), Some(folder), location)
            }
        };
        Ok(Self {
            objects,
            folder,
            location,
            id: Mutex::default(),
            next_write: Instant::now().into(),
        })
    }

    /// Reads the id of the store. An empty store gets a new one, so the cluster notices that its repositories are lost.
    pub(crate) async fn check(&self) -> Result<StoreId, String> {
        let path = Path::from(ID_FILE);
        let read = async {
            let text = self.get(&path, None).await?;
            if !text.is_empty() {
                return Ok(text);
            }
            self.add(
                &path,
                format!("{:032x}\n", u128::from_le_bytes(ids::random())).into(),
            )
            .await?;
            if self.folder.is_none() {
                tokio::time::sleep(SETTLE_INTERVAL).await;
            }
            self.get(&path, None).await
        };
        let text = read.await.map_err(|error| error.to_string())?;
        let id = StoreId::new(String::from_utf8_lossy(&text).trim())
            .map_err(|error| format!("{ID_FILE}: {error}"))?;
        *self.id.lock() = Some(id.clone());
        Ok(id)
    }

    /// Returns true if a folder has no more than its reserve of space or inodes, after a write of this size.
    pub(crate) async fn is_full(&self, bytes: u64) -> bool {
        let Some(folder) = self.folder.clone() else {
            return false;
        };
        let Ok(Ok(disk)) = tokio::task::spawn_blocking(move || rustix::fs::statvfs(folder)).await else {
            return false;
        };
        let reserve = (disk.f_blocks.saturating_mul(disk.f_frsize) / 10).min(MAX_RESERVE_BYTES);
        disk.f_bavail.saturating_mul(disk.f_frsize) < reserve + bytes || disk.f_favail < disk.f_files / 100
    }

    /// Reads or adds a file. The result is empty for a write, and for a file that does not exist.
    pub(crate) async fn serve(&self, request: &FileRequest, content: Bytes) -> Result<Bytes, StoreError> {
        if self.id.lock().as_ref() != Some(&request.store) {
            return Err(StoreError::Unreachable);
        }
        let path = Path::from(format!("{}/{}", request.repository, request.name));
        let served = match request.action {
            FileAction::Get(range) => self.get(&path, range).await,
            FileAction::Put if self.folder.is_none() => self.add(&path, content).await,
            // One write at a time, and for half of the time. The syncs of the log then wait for at most one file.
            FileAction::Put => {
                let mut next_write = self.next_write.lock().await;
                tokio::time::sleep_until(*next_write).await;
                if self.is_full(content.len() as u64).await {
                    return Err(StoreError::Full);
                }
                let (began, added) = (Instant::now(), self.add(&path, content).await);
                *next_write = Instant::now() + began.elapsed();
                added
            }
        };
        served.map_err(|error| {
            tracing::warn!(%error, "failed to use the store of homes; the agent will retry");
            StoreError::Failed
        })
    }

    /// Returns the folders that are named `HOME-REVISION-CLUSTER`. The status must not advise deleting others, such as `log`.
    pub(crate) async fn repositories(&self) -> object_store::Result<Vec<RepositoryId>> {
        let is_repository = |name: &&str| match name.split('-').collect::<Vec<_>>()[..] {
            [home, revision, cluster] => {
                home.parse::<u64>().and(revision.parse::<u64>()).is_ok() && cluster.len() == CLUSTER_ID_CHARS
            }
            _ => false,
        };
        let folders = self.objects.list_with_delimiter(None).await?.common_prefixes;
        Ok(folders
            .iter()
            .filter_map(|folder| folder.filename().filter(is_repository)?.parse().ok())
            .collect())
    }

    pub(crate) async fn delete(&self, repository: &RepositoryId) -> std::io::Result<()> {
        let Some(folder) = &self.folder else {
            let files = self
                .objects
                .list(Some(&repository.as_str().into()))
                .map_ok(|file| file.location);
            return Ok(self
                .objects
                .delete_stream(files.boxed())
                .try_for_each(async |_| Ok(()))
                .await?);
        };
        // Also removes the remains of interrupted writes, which no list shows.
        match tokio::fs::remove_dir_all(folder.join(repository.as_str())).await {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    async fn get(&self, path: &Path, range: Option<(u32, u32)>) -> object_store::Result<Bytes> {
        let range = range.map(|(offset, length)| u64::from(offset)..u64::from(offset) + u64::from(length));
        let options = GetOptions::new().with_range(range.clone());
        match (self.objects.get_opts(path, options).await, range) {
            (Err(object_store::Error::NotFound { .. }), _) => Ok(Bytes::new()),
            // A truncated file needs a repair. Agents would only retry after an error.
            (Err(_), Some(range))
                if range.is_empty() || self.objects.head(path).await?.size <= range.start =>
            {
                Ok(Bytes::new())
            }
            (found, _) => found?.bytes().await,
        }
    }

    async fn add(&self, path: &Path, content: Bytes) -> object_store::Result<Bytes> {
        // Some S3 servers ignore the condition of a write, and others refuse it.
        let mode = if self.folder.is_some() {
            PutMode::Create
        } else {
            PutMode::Overwrite
        };
        let added = match self.objects.head(path).await {
            Err(object_store::Error::NotFound { .. }) => self
                .objects
                .put_opts(path, content.into(), mode.into())
                .await
                .map(drop),
            found => found.map(drop),
        };
        match added {
            Ok(()) | Err(object_store::Error::AlreadyExists { .. }) => Ok(Bytes::new()),
            Err(error) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn other_folders_are_no_repositories() {
        let (folder, own) = (tempfile::tempdir().unwrap(), "15-20-29873d11259a8d9d");
        for name in ["log", "2026-01-31", own] {
            std::fs::create_dir(folder.path().join(name)).unwrap();
        }
        let store = HomeStore::open(folder.path().to_str().unwrap()).unwrap();
        assert_eq!(
            store.repositories().await.unwrap(),
            [own.parse::<RepositoryId>().unwrap()]
        );
    }
}
