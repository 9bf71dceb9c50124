//! This node's store of homes: a folder or an S3 bucket, with one folder for each repository.
//!
//! Nodes have no use for the key of a repository: they know its files only by their lists and hashes. `sharing` gives a fork the
//! files of its base.
//!
//! Invariant: a file is complete and durable before its write succeeds. Only a repair replaces it, by one with the listed hash.

mod bucket;
mod sharing;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{GetOptions, ObjectMeta, ObjectStore, ObjectStoreExt as _, PutMode};
use parking_lot::Mutex;
use regent_linux::disk::DiskSpace;
use regent_node::ids;
use regent_state::State;
use regent_state::record::{Disk, Store};
use regent_types::id::{FileHash, FileName};
use regent_types::save::list::FileList;
use regent_types::{NodeId, RepositoryId, StoreId};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use tokio::time::Instant;

/// File with the id of a store, in its root.
pub const ID_FILE: &str = "regent-store-id";
/// File with which an operator confirms that an empty folder replaces a lost store.
const NEW_DISK_FILE: &str = "new-disk";
/// File with which a node tries its store.
const PROBE_FILE: &str = "regent-store-probe";
/// Folder in which the members that have the same id of a store leave their marks.
const MARKS_FOLDER: &str = "regent-store-members";
/// Number of files whose hashes are remembered as checked. Helpers read a pack in several parts.
const MAX_VERIFIED: usize = 64;
/// Number of files from which one list of a repository is faster than a request for each.
const MAX_LOOKUPS: usize = 100;
const CLUSTER_ID_CHARS: usize = 16;
/// Time for other nodes to write their ids to a new bucket. Not every S3 server has conditional writes, so the last one wins.
const SETTLE_INTERVAL: Duration = Duration::from_secs(1);

pub struct HomeStore {
    pub(crate) objects: Arc<dyn ObjectStore>,
    /// `None` for a bucket.
    pub(crate) folder: Option<PathBuf>,
    /// Root of the repositories, as `restic` writes it.
    pub(crate) location: String,
    /// Id at the last check.
    id: Mutex<Option<StoreId>>,
    /// Earliest time of the next write to the folder. Locked during a write.
    next_write: tokio::sync::Mutex<Instant>,
    /// Id that the store had when this process last saw that it lacks no file.
    pub(crate) complete_as: Mutex<Option<StoreId>>,
    /// Id that the store had when this process last saw that the log includes all its manifests.
    pub(crate) adopted_as: Mutex<Option<StoreId>>,
    /// Failure of the last work on its manifests.
    pub(crate) manifest_error: Mutex<Option<String>>,
    /// Files that had the right hash at a recent read, with their times.
    verified: Mutex<VecDeque<ObjectMeta>>,
    has_failed_write: AtomicBool,
    /// Repositories that a bucket lists, although all their files are deleted. Never longer than the last list.
    erased: Mutex<BTreeSet<RepositoryId>>,
}

/// A read or write of one file.
#[derive(Debug, Serialize, Deserialize)]
pub struct FileRequest {
    pub(crate) store: StoreId,
    pub(crate) repository: RepositoryId,
    pub(crate) name: FileName,
    pub(crate) action: FileAction,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum FileAction {
    Get {
        range: Option<Range>,
        /// Makes a file that is missing or has another hash an error.
        hash: Option<FileHash>,
    },
    Put,
    /// Checks that the file is a list, that it continues this one, and that the store has all of its files.
    Confirm(Option<FileName>),
    /// Adds the file of that name from this repository.
    Take(RepositoryId),
    /// Returns the [size](regent_state::record::RepositorySize) of the whole repository, as JSON.
    Measure,
}

/// Offset and maximum length of a part of a file, in bytes.
pub(crate) type Range = (u32, u32);

/// Reason why a request has failed. Owners of homes see it, so the details are only in the log of the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum StoreError {
    #[error("the store is full; an operator must free or add space")]
    Full,
    #[error(
        "the store has failed; operators find the cause in `regent cluster status`, or in the logs of the nodes"
    )]
    Failed,
    #[error("no node with the store can be reached")]
    Unreachable,
    #[error("a file in the store is missing or damaged")]
    Damaged,
}

impl From<object_store::Error> for StoreError {
    fn from(error: object_store::Error) -> Self {
        if matches!(error, object_store::Error::NotFound { .. }) {
            return Self::Damaged;
        }
        tracing::warn!(%error, "failed to use the store of homes; the request will be repeated");
        Self::Failed
    }
}

/// Returns the hash of a file, without blocking other tasks.
pub(crate) async fn hash_of(content: &Bytes) -> FileHash {
    let content = content.clone();
    let digest = tokio::task::spawn_blocking(move || <[u8; 32]>::from(Sha256::digest(content)));
    match digest.await {
        Ok(digest) => digest.into(),
        // The runtime is shutting down.
        Err(_) => std::future::pending().await,
    }
}

impl HomeStore {
    /// Opens `s3://BUCKET/PREFIX`, or a folder, which is created if it is missing. Sends no request to a bucket.
    pub fn open(setting: &str) -> Result<Self, Box<dyn std::error::Error>> {
        if setting.starts_with("s3:") && !setting.starts_with("s3://") {
            return Err("write a bucket as s3://BUCKET/PREFIX".into());
        }
        let (objects, folder, location): (Arc<dyn ObjectStore>, _, _) = match setting.split_once("://") {
            Some(("s3", path)) => {
                let (objects, location) = bucket::open(path)?;
                (objects, None, location)
            }
            Some(_) => return Err("expected a directory or s3://BUCKET/PREFIX".into()),
            None => {
                std::fs::DirBuilder::new()
                    .recursive(true)
                    .mode(0o700)
                    .create(setting)?;
                let folder = std::fs::canonicalize(setting)?;
                let objects = LocalFileSystem::new_with_prefix(&folder)?.with_fsync(true);
                let location = folder.display().to_string();
                (Arc::new(objects), Some(folder), location)
            }
        };
        Ok(Self {
            objects,
            folder,
            location,
            id: Mutex::default(),
            next_write: Instant::now().into(),
            complete_as: Mutex::default(),
            adopted_as: Mutex::default(),
            manifest_error: Mutex::default(),
            verified: Mutex::default(),
            has_failed_write: AtomicBool::new(false),
            erased: Mutex::default(),
        })
    }

    /// Returns false if the store has no file with its id: it is new, lost or not mounted.
    pub(crate) async fn has_id_file(&self) -> bool {
        !matches!(
            self.objects.head(&ID_FILE.into()).await,
            Err(object_store::Error::NotFound { .. })
        )
    }

    /// Returns true if an operator has confirmed that the folder is on a new disk. Uses up that confirmation.
    pub(crate) async fn take_confirmation(&self) -> bool {
        self.objects.delete(&NEW_DISK_FILE.into()).await.is_ok()
    }

    /// Leaves the mark of a member. Others see it if they share this folder, but not in a copy of it.
    pub(crate) async fn mark(&self, member: &str) {
        if self.lacks_mark(member).await {
            // The next check repeats it, and reports a store that fails.
            let _ = self
                .objects
                .put(&Path::from_iter([MARKS_FOLDER, member]), "".into())
                .await;
        }
    }

    /// Returns true if the store certainly has no mark of this member.
    pub(crate) async fn lacks_mark(&self, member: &str) -> bool {
        let found = self.objects.head(&Path::from_iter([MARKS_FOLDER, member])).await;
        matches!(found, Err(object_store::Error::NotFound { .. }))
    }

    /// Gives the store a new id, so the cluster notices that the repositories of an earlier one are lost.
    pub(crate) async fn create_id(&self) -> Result<(), String> {
        let id = format!("{:032x}\n", u128::from_le_bytes(ids::random()));
        self.add(&ID_FILE.into(), id.into())
            .await
            .map_err(|error| error.to_string())?;
        if self.folder.is_none() {
            tokio::time::sleep(SETTLE_INTERVAL).await;
        }
        Ok(())
    }

    /// Reads the id of the store.
    pub async fn check(&self) -> Result<StoreId, String> {
        let text = self
            .get(&ID_FILE.into(), None)
            .await
            .map_err(|error| error.to_string())?;
        if text.is_empty() {
            // No file may go to the disk below a mount point.
            *self.id.lock() = None;
            return Err(format!(
                "its file {ID_FILE} is missing, so its disk may not be mounted. If the disk is new, create the empty file \
                 {NEW_DISK_FILE} in that folder"
            ));
        }
        let id = StoreId::new(String::from_utf8_lossy(&text).trim())
            .map_err(|error| format!("{ID_FILE}: {error}"))?;
        *self.id.lock() = Some(id.clone());
        // A disk that has become read-only needs a successor, too.
        if self.has_failed_write.load(Ordering::Relaxed) && !self.is_full(0).await {
            // An old one would count as added. Most of the time there is none.
            let _ = self.objects.delete(&PROBE_FILE.into()).await;
            let written = self.add(&PROBE_FILE.into(), "\n".into()).await;
            written.map_err(|error| error.to_string())?;
            self.has_failed_write.store(false, Ordering::Relaxed);
        }
        Ok(id)
    }

    /// Returns true if a folder has no more than its reserve of space or inodes, after a write of this size.
    pub(crate) async fn is_full(&self, bytes: u64) -> bool {
        self.disk().await.is_some_and(|disk| disk.room() <= bytes)
    }

    /// Returns the space on the disk of a folder. A disk that is short of inodes has none.
    pub(crate) async fn disk(&self) -> Option<Disk> {
        let folder = self.folder.clone()?;
        let DiskSpace { free, size } = tokio::task::spawn_blocking(move || DiskSpace::of(&folder))
            .await
            .ok()?
            .ok()?;
        let has_inodes = free.files >= size.files / 100;
        (size.bytes > 0).then_some(Disk {
            free: if has_inodes { free.bytes } else { 0 },
            size: size.bytes,
        })
    }

    /// Reads or adds a file. The result is empty for a write, and for a file that does not exist.
    pub async fn serve(&self, request: &FileRequest, content: Bytes) -> Result<Bytes, StoreError> {
        let FileRequest {
            store,
            repository,
            name,
            action,
        } = request;
        if !self.has_id(store) {
            return Err(StoreError::Unreachable);
        }
        let path = path_of(repository, name);
        match action {
            FileAction::Get { range, hash: None } => return Ok(self.get(&path, *range).await?),
            FileAction::Get {
                range,
                hash: Some(hash),
            } => return self.read_part(request, *range, hash).await,
            FileAction::Put => self.write(content.len(), self.add(&path, content)).await?,
            FileAction::Take(base) => self.share(base, repository, name).await?,
            FileAction::Measure => {
                return Ok(serde_json::json!(self.size(repository).await?).to_string().into());
            }
            FileAction::Confirm(previous) => {
                let list = self.list(repository, name).await?;
                if list.previous() != previous.as_ref() {
                    return Err(StoreError::Damaged);
                }
                self.require_files(repository, &list).await?;
            }
        }
        Ok(Bytes::new())
    }

    /// Returns the record of this store if a node has to maintain it. Of the members that share a store, only the first one does.
    pub(crate) fn maintained_by<'a>(&self, state: &'a State, node: NodeId) -> Option<&'a Store> {
        let (first, store) = state
            .stores()
            .find(|(_, store)| store.problem.is_none() && self.has_id(&store.id))?;
        (first == node).then_some(store)
    }

    pub(crate) fn has_id(&self, id: &StoreId) -> bool {
        self.id.lock().as_ref() == Some(id)
    }

    /// Reads a whole file, and checks its hash.
    pub async fn read(
        &self,
        repository: &RepositoryId,
        name: &FileName,
        hash: &FileHash,
    ) -> Result<Bytes, StoreError> {
        let file = self.objects.get(&path_of(repository, name)).await?;
        match file.bytes().await {
            Ok(content) if hash_of(&content).await == *hash => Ok(content),
            Err(error) if self.folder.is_none() => Err(error.into()),
            // A disk reports a bad sector as an error. The repair writes a new file.
            Ok(_) | Err(_) => Err(StoreError::Damaged),
        }
    }

    /// Reads a file or a part of it, and checks the hash of the whole file.
    async fn read_part(
        &self,
        file: &FileRequest,
        range: Option<Range>,
        hash: &FileHash,
    ) -> Result<Bytes, StoreError> {
        if range.is_none() {
            return self.read(&file.repository, &file.name, hash).await;
        }
        let path = path_of(&file.repository, &file.name);
        let version = self.objects.head(&path).await?;
        if !self.verified.lock().contains(&version) {
            self.read(&file.repository, &file.name, hash).await?;
            let mut verified = self.verified.lock();
            verified.push_front(version);
            verified.truncate(MAX_VERIFIED);
        }
        Ok(self.get(&path, range).await?)
    }

    /// Reads the list of a save.
    pub(crate) async fn list(
        &self,
        repository: &RepositoryId,
        name: &FileName,
    ) -> Result<FileList, StoreError> {
        let hash = name.content_hash().ok_or(StoreError::Damaged)?;
        FileList::parse(&self.read(repository, name, &hash).await?).ok_or(StoreError::Damaged)
    }

    /// Fails unless all files of a list exist. Reads only the configuration, because its name does not tell its content.
    pub(crate) async fn require_files(
        &self,
        repository: &RepositoryId,
        FileList(files): &FileList,
    ) -> Result<(), StoreError> {
        let config = FileName::config();
        self.read(
            repository,
            &config,
            files.get(&config).ok_or(StoreError::Damaged)?,
        )
        .await?;

        let mut missing: BTreeSet<_> = files.keys().map(|name| path_of(repository, name)).collect();
        if missing.len() > MAX_LOOKUPS {
            let mut existing = self.objects.list(Some(&repository.as_str().into()));
            while let Some(file) = existing.try_next().await? {
                missing.remove(&file.location);
            }
        }
        for path in missing {
            self.objects.head(&path).await?;
        }
        Ok(())
    }

    /// Returns the lists that a repository has, including those of failed saves. Leaves out damaged ones.
    pub(crate) async fn lists(
        &self,
        repository: &RepositoryId,
    ) -> Result<BTreeMap<FileName, FileList>, StoreError> {
        let mut lists = BTreeMap::new();
        let mut files = self.objects.list(Some(&format!("{repository}/lists").into()));
        while let Some(file) = files.try_next().await? {
            let Ok(name) = format!("lists/{}", file.location.filename().unwrap_or_default()).parse() else {
                continue;
            };
            match self.list(repository, &name).await {
                Ok(list) => drop(lists.insert(name, list)),
                Err(StoreError::Damaged) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(lists)
    }

    /// Writes a file that is missing or damaged. The caller has checked the hash of the content.
    pub(crate) async fn repair(
        &self,
        repository: &RepositoryId,
        name: &FileName,
        content: Bytes,
    ) -> Result<(), StoreError> {
        let path = path_of(repository, name);
        self.write(content.len(), self.objects.put(&path, content.into()))
            .await
    }

    /// Runs a write of this size. A folder gets one at a time, and for half of the time. The syncs of the log then wait for at most
    /// one file.
    async fn write<T>(
        &self,
        bytes: usize,
        write: impl Future<Output = object_store::Result<T>>,
    ) -> Result<(), StoreError> {
        let written = if self.folder.is_some() {
            let mut next_write = self.next_write.lock().await;
            tokio::time::sleep_until(*next_write).await;
            if self.is_full(bytes as u64).await {
                return Err(StoreError::Full);
            }
            let began = Instant::now();
            let written = write.await;
            *next_write = Instant::now() + began.elapsed();
            written
        } else {
            write.await
        };
        self.has_failed_write.store(written.is_err(), Ordering::Relaxed);
        Ok(written.map(drop)?)
    }

    /// Returns the folders that are named `HOME-FIRST-REVISION-CLUSTER`. The status must not advise deleting others, such as `log`.
    pub(crate) async fn repositories(&self) -> object_store::Result<Vec<RepositoryId>> {
        let is_repository = |name: &&str| match name.split('-').collect::<Vec<_>>()[..] {
            [home, first, revision, cluster] => {
                [home, first, revision]
                    .iter()
                    .all(|number| number.parse::<u64>().is_ok())
                    && cluster.len() == CLUSTER_ID_CHARS
            }
            _ => false,
        };
        let folders = self.objects.list_with_delimiter(None).await?.common_prefixes;
        let listed: BTreeSet<RepositoryId> = folders
            .iter()
            .filter_map(|folder| folder.filename().filter(is_repository)?.parse().ok())
            .collect();
        self.erased.lock().retain(|id| listed.contains(id));
        Ok(listed.into_iter().collect())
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

    async fn get(&self, path: &Path, range: Option<Range>) -> object_store::Result<Bytes> {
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

    async fn add(&self, path: &Path, content: Bytes) -> object_store::Result<()> {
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
            Ok(()) | Err(object_store::Error::AlreadyExists { .. }) => Ok(()),
            Err(error) if self.folder.is_some() && is_refused_link(&error) => {
                Err(object_store::Error::Generic {
                    store: "folder",
                    source: "its file system has no hard links; use another one, or a bucket".into(),
                })
            }
            Err(error) => Err(error),
        }
    }
}

/// Returns true for the errors with which link(2) says that a file system has no hard links. A folder adds each file as one.
fn is_refused_link(error: &object_store::Error) -> bool {
    let mut causes = std::iter::successors(Some::<&dyn std::error::Error>(error), |error| error.source());
    let errno = causes.find_map(|cause| Errno::from_io_error(cause.downcast_ref()?));
    matches!(errno, Some(Errno::PERM | Errno::OPNOTSUPP | Errno::NOSYS))
}

fn path_of(repository: &RepositoryId, name: &FileName) -> Path {
    Path::from(format!("{repository}/{name}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn other_folders_are_no_repositories() {
        let folder = tempfile::tempdir().unwrap();
        let own = "15-20-31-29873d11259a8d9d";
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
