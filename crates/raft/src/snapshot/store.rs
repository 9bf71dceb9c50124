//! The snapshot folder: writes and installs snapshots, and selects the one to restore at startup.

use std::fs::{self, File};
use std::io::{BufWriter, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;
use tracing::{error, info, warn};

use super::error::SnapshotError;
use super::file::{SnapshotFile, TEMPORARY_EXTENSION, TemporaryFile, snapshot_folder};
use super::format::{self, BUFFER_BYTES, Header, read_file};
use super::room::{self, Sparing};
use crate::config::{LogId, SnapshotMeta};
use crate::offload::Offload;
use crate::state::State;

/// Number of snapshots kept: the newest, and one to fall back to if it is damaged.
const KEPT_SNAPSHOTS: usize = 2;
/// File extension of complete snapshots.
const SNAPSHOT_EXTENSION: &str = "snapshot";
/// File extension of damaged snapshots, which are kept for analysis until the next erasure.
const DAMAGED_EXTENSION: &str = "damaged";
/// Pause after a snapshot that did not fit.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Handle to the snapshot folder. Clones share it. All methods block.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotStore(Arc<SnapshotFolder>);

#[derive(Debug)]
struct SnapshotFolder {
    folder: PathBuf,
    /// The newest complete snapshot. The lock also serializes commits.
    current: Mutex<Option<(SnapshotMeta, SnapshotFile)>>,
    written: AtomicU64,
    /// Time of the last attempt, if the disk had no room for it.
    lacked_room_at: Mutex<Option<Instant>>,
    offload: Offload,
    /// An empty state, with the type of those in the snapshots.
    like: Arc<dyn State>,
}

/// A snapshot that was read and verified.
#[derive(Debug)]
pub(crate) struct RestoredSnapshot {
    /// Last log id and membership in the snapshot.
    pub(crate) meta: SnapshotMeta,
    /// The state.
    pub(crate) state: Arc<dyn State>,
}

/// The newest snapshot, read while the log is verified. Only [`SnapshotStore::open`] decides whether it is used.
pub(crate) struct ReadAhead {
    path: PathBuf,
    content: Result<(Header, Arc<dyn State>), SnapshotError>,
}

/// Fails if the newest snapshot has another format. Changes no file, whereas sled does when it opens the log.
pub(crate) fn check_format(data: &Path) -> Result<(), SnapshotError> {
    // [`SnapshotStore::open`] handles all other faults.
    let mut paths = list(&snapshot_folder(data), SNAPSHOT_EXTENSION).unwrap_or_default();
    if let Some(path) = paths.pop()
        && let Ok(mut file) = File::open(&path)
        && let Err(error @ SnapshotError::Version { .. }) = format::read_header(&path, &mut file)
    {
        return Err(error);
    }
    Ok(())
}

impl ReadAhead {
    /// Changes no file. Returns `None` if there is no snapshot; [`SnapshotStore::open`] reports an unreadable folder.
    pub(crate) fn newest(data: &Path, like: &dyn State) -> Option<Self> {
        let path = list(&snapshot_folder(data), SNAPSHOT_EXTENSION).ok()?.pop()?;
        let content = read_file(&path, like);
        Some(Self { path, content })
    }
}

impl SnapshotStore {
    /// Opens the folder, reads the newest usable snapshot and deletes temporary files of earlier runs.
    ///
    /// `purged` is the last entry that was purged from the log. If the newest snapshot is damaged, an older
    /// one is only used if it covers this entry, so that no entries are missing between the snapshot and the
    /// log.
    pub(crate) fn open(
        data: &Path,
        purged: Option<LogId>,
        offload: Offload,
        like: Arc<dyn State>,
        mut read_ahead: Option<ReadAhead>,
    ) -> Result<(Self, Option<RestoredSnapshot>), SnapshotError> {
        let folder = snapshot_folder(data);
        fs::create_dir_all(&folder).map_err(failed(&folder, "cannot create the snapshot folder"))?;
        let store = Self(Arc::new(SnapshotFolder {
            folder,
            current: Mutex::new(None),
            written: AtomicU64::new(0),
            lacked_room_at: Mutex::default(),
            offload,
            like,
        }));
        for path in store.list(TEMPORARY_EXTENSION)? {
            fs::remove_file(&path).map_err(failed(&path, "cannot remove an incomplete snapshot"))?;
        }
        let mut unusable = Vec::new();
        let mut damaged = Vec::new();
        for path in store.list(SNAPSHOT_EXTENSION)?.into_iter().rev() {
            let read = read_ahead.take().filter(|read| read.path == path);
            match read.map_or_else(|| read_file(&path, &*store.0.like), |read| read.content) {
                Ok((header, state)) => {
                    let last = header.meta().last_log_id;
                    if last < purged {
                        let index = last.map_or(0, |last| last.index);
                        unusable.push(format!("the snapshot {} ends at index {index}", path.display()));
                        break; // older snapshots end even earlier
                    }
                    let meta = header.meta();
                    info!(path = %path.display(), last = ?meta.last_log_id, "restored state from snapshot");
                    *store.current() = Some((meta.clone(), SnapshotFile::stored(path, offload)));
                    store.set_aside(&damaged)?;
                    return Ok((store, Some(RestoredSnapshot { meta, state })));
                }
                // The snapshot is intact, but this program does not support its feature level or format. Do not
                // fall back to an older snapshot.
                Err(error @ (SnapshotError::Level(_) | SnapshotError::Version { .. })) => return Err(error),
                Err(error) => {
                    warn!(%error, "failed to read snapshot; trying an older one");
                    unusable.push(error.to_string());
                    damaged.push(path);
                }
            }
        }
        match purged {
            None if unusable.is_empty() => Ok((store, None)),
            None => {
                warn!("no usable snapshot found; replaying the whole log");
                store.set_aside(&damaged)?;
                Ok((store, None))
            }
            Some(purged) => {
                let found = if unusable.is_empty() {
                    "there is no snapshot".to_owned()
                } else {
                    unusable.join(", and ")
                };
                Err(SnapshotError::Unreachable {
                    purged: purged.index,
                    found,
                    folder: store.0.folder.clone(),
                })
            }
        }
    }

    /// Renames damaged snapshots, so that they are no longer considered.
    fn set_aside(&self, damaged: &[PathBuf]) -> Result<(), SnapshotError> {
        for path in damaged {
            fs::rename(path, path.with_extension(DAMAGED_EXTENSION))
                .map_err(failed(path, "cannot set the damaged snapshot aside"))?;
        }
        self.sync_folder()
    }

    /// Returns the newest snapshot.
    pub(crate) fn newest(&self) -> Option<(SnapshotMeta, SnapshotFile)> {
        self.current().clone()
    }

    /// Sets the newest snapshot aside if it was found damaged while being sent. Returns true if so; the
    /// caller must then write a new snapshot, or followers that need one never receive it.
    pub(crate) fn set_damaged_aside(&self) -> Result<bool, SnapshotError> {
        let damaged = self.current().take_if(|(_, file)| file.is_damaged());
        let Some((_, file)) = damaged else {
            return Ok(false);
        };
        error!(path = %file.path().display(), "snapshot is damaged; setting it aside and writing a new one");
        self.set_aside(&[file.path().to_owned()])?;
        Ok(true)
    }

    /// Writes a snapshot of `state`. It is complete and durable when this returns.
    pub(crate) fn write(
        &self,
        state: &dyn State,
        meta: &SnapshotMeta,
    ) -> Result<SnapshotFile, SnapshotError> {
        let number = self.0.written.fetch_add(1, Ordering::Relaxed);
        let path = self
            .0
            .folder
            .join(format!("written-{number}.{TEMPORARY_EXTENSION}"));
        let temporary = TemporaryFile(path.clone());
        let file = File::create(&path).map_err(failed(&path, "cannot create the snapshot"))?;
        let mut output = BufWriter::with_capacity(BUFFER_BYTES, Sparing(&file));
        format::write(&mut output, state, meta).map_err(failed(&path, "cannot write the snapshot"))?;
        output
            .into_inner()
            .map_err(|error| failed(&path, "cannot write the snapshot")(error.into_error()))?;
        file.sync_all()
            .map_err(failed(&path, "cannot sync the snapshot"))?;
        self.commit(&temporary.0, meta)
    }

    /// Like [`Self::write`]. If the disk has no room, returns the snapshot so far, which openraft ignores. An error would stop the node.
    pub(crate) fn write_if_it_fits(
        &self,
        state: &dyn State,
        meta: SnapshotMeta,
    ) -> Result<(SnapshotMeta, SnapshotFile), SnapshotError> {
        match self.write(state, &meta) {
            Err(SnapshotError::Io { source, .. })
                if matches!(source.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) =>
            {
                if self.0.lacked_room_at.lock().replace(Instant::now()).is_none() {
                    error!(error = %source, "failed to write a snapshot; the log grows until the disk has room for one");
                }
                let missing = || SnapshotFile::stored(self.0.folder.join(name(None)), self.0.offload);
                Ok(self
                    .newest()
                    .unwrap_or_else(|| (SnapshotMeta::default(), missing())))
            }
            written => {
                *self.0.lacked_room_at.lock() = None;
                Ok((meta, written?))
            }
        }
    }

    /// Returns true shortly after a snapshot that did not fit.
    pub(crate) fn is_pausing(&self) -> bool {
        self.0
            .lacked_room_at
            .lock()
            .is_some_and(|at| at.elapsed() < RETRY_DELAY)
    }

    /// Describes the problem if the last snapshot did not fit, or if two of the size of the newest one would not.
    pub(crate) fn lack_of_room(&self) -> Option<String> {
        let disk = rustix::fs::statvfs(&self.0.folder)
            .ok()
            .filter(|disk| disk.f_blocks > 0)?;
        let available = room::available(&disk);
        let size = self.newest().and_then(|(_, file)| fs::metadata(file.path()).ok());
        let size = size.map_or(0, |metadata| metadata.len());
        let cause = if self.0.lacked_room_at.lock().is_some() {
            "the last one did not fit".to_owned()
        } else if available < 2 * size {
            format!("the last one has {} MiB", size.div_ceil(1 << 20))
        } else {
            return None;
        };
        Some(format!(
            "its disk has {} MiB left for snapshots, and {cause}",
            available >> 20
        ))
    }

    /// Verifies a received snapshot and makes it the newest one. It is durable when this returns.
    pub(crate) fn install(
        &self,
        meta: &SnapshotMeta,
        file: &SnapshotFile,
    ) -> Result<RestoredSnapshot, SnapshotError> {
        let path = file.path();
        let (header, state) = file.content(&*self.0.like)?;
        let found = header.meta();
        if found != *meta {
            let what = format!("it covers {found} instead of {meta}");
            return Err(SnapshotError::Damaged {
                path: path.to_owned(),
                what,
            });
        }
        if file.is_temporary() {
            self.commit(path, meta)?;
        } else if path.parent() != Some(&self.0.folder) {
            // The file belongs to another store, which only happens in tests. Copy it instead of moving it.
            self.write(&*state, meta)?;
        }
        Ok(RestoredSnapshot { meta: found, state })
    }

    /// Renames a synced temporary file to its final name, syncs the folder and deletes old snapshots.
    fn commit(&self, temporary: &Path, meta: &SnapshotMeta) -> Result<SnapshotFile, SnapshotError> {
        let mut current = self.current();
        let path = self.0.folder.join(name(meta.last_log_id));
        fs::rename(temporary, &path).map_err(failed(&path, "cannot rename the snapshot"))?;
        self.sync_folder()?;
        let file = SnapshotFile::stored(path, self.0.offload);
        if current
            .as_ref()
            .is_none_or(|(newest, _)| newest.last_log_id <= meta.last_log_id)
        {
            *current = Some((meta.clone(), file.clone()));
        }
        let all = self.list(SNAPSHOT_EXTENSION)?;
        for old in all.iter().rev().skip(KEPT_SNAPSHOTS) {
            fs::remove_file(old).map_err(failed(old, "cannot remove an old snapshot"))?;
        }
        Ok(file)
    }

    /// Stores the newest snapshot a second time. The copy sorts before it, and so replaces it if it is damaged.
    pub(crate) fn copy_newest(&self) -> Result<(), SnapshotError> {
        let Some((_, newest)) = self.newest() else {
            return Ok(());
        };
        let temporary = TemporaryFile(self.0.folder.join(format!("copy.{TEMPORARY_EXTENSION}")));
        let copy = newest.path().with_extension(format!("copy.{SNAPSHOT_EXTENSION}"));
        // `fs::copy` could share the blocks of the two files.
        let write = || {
            let output = File::create(&temporary.0)?;
            let mut input = std::io::BufReader::with_capacity(BUFFER_BYTES, File::open(newest.path())?);
            std::io::copy(&mut input as &mut dyn std::io::Read, &mut Sparing(&output))?;
            output.sync_all()?;
            fs::rename(&temporary.0, &copy)
        };
        write().map_err(failed(&copy, "cannot copy the snapshot"))?;
        self.sync_folder()
    }

    /// Deletes the snapshots that end before the entry `index`, and the damaged ones. Never deletes the newest one.
    pub(crate) fn remove_before(&self, index: u64) -> Result<(), SnapshotError> {
        let current = self.current();
        let first_kept = self.0.folder.join(format!("{:020}", index.saturating_add(1)));
        let mut outdated = self.list(SNAPSHOT_EXTENSION)?;
        outdated.retain(|path| *path < first_kept);
        // openraft reports a snapshot of the leader before it is installed.
        if current
            .as_ref()
            .is_none_or(|(_, file)| file.path() < first_kept.as_path())
        {
            let missing = std::io::ErrorKind::NotFound.into();
            return Err(failed(&self.0.folder, "the newest snapshot is not complete yet")(
                missing,
            ));
        }
        for path in outdated.into_iter().chain(self.list(DAMAGED_EXTENSION)?) {
            fs::remove_file(&path).map_err(failed(&path, "cannot remove an old snapshot"))?;
        }
        self.sync_folder()
    }

    fn sync_folder(&self) -> Result<(), SnapshotError> {
        let folder = &self.0.folder;
        File::open(folder)
            .and_then(|handle| handle.sync_all())
            .map_err(failed(folder, "cannot sync the snapshot folder"))
    }

    /// Returns the files with this extension, oldest first: file names sort by log index.
    fn list(&self, extension: &str) -> Result<Vec<PathBuf>, SnapshotError> {
        list(&self.0.folder, extension)
    }

    fn current(&self) -> MutexGuard<'_, Option<(SnapshotMeta, SnapshotFile)>> {
        self.0.current.lock()
    }
}

/// Returns the file name of a snapshot. Names sort like log ids.
fn name(last: Option<LogId>) -> String {
    let (next, term, node) = last.map_or((0, 0, 0), |last| {
        (
            last.index.saturating_add(1),
            last.leader_id.term,
            last.leader_id.node_id,
        )
    });
    format!("{next:020}-{term:020}-{node:020}.{SNAPSHOT_EXTENSION}")
}

fn failed(path: &Path, what: &'static str) -> impl FnOnce(std::io::Error) -> SnapshotError {
    move |source| SnapshotError::Io {
        path: path.to_owned(),
        what,
        source,
    }
}

/// Returns the files with an extension, oldest first.
fn list(folder: &Path, extension: &str) -> Result<Vec<PathBuf>, SnapshotError> {
    let mut found = Vec::new();
    for item in fs::read_dir(folder).map_err(failed(folder, "cannot list the snapshot folder"))? {
        let path = item
            .map_err(failed(folder, "cannot list the snapshot folder"))?
            .path();
        if path.extension().is_some_and(|found| found == extension) {
            found.push(path);
        }
    }
    found.sort();
    Ok(found)
}
