//! The data folder of a node and its lock.
//!
//! Two processes on one data folder would overwrite each other's log and vote twice. Therefore a node locks
//! its folder while it runs. The kernel releases the lock when the process ends, so no stale lock can remain.
//!
//! New folders are only accessible to their owner: the state contains password and token hashes, and write
//! access to the folder is control over the cluster. The CLI refuses to start a node on a folder
//! that others can access.
//!
//! ```text
//! <data>/lock         the lock file; contains the pid of the node
//! <data>/log/         sled database: log, vote, metadata
//! <data>/log.mark     watermark: last log entry and vote that are durable
//! <data>/snapshots/   snapshot files
//! ```

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

/// Advice for data that only another version can read.
pub(crate) const USE_ITS_VERSION: &str = "keep the folder, and use the version that wrote it";

/// A locked data folder. Dropping it releases the lock.
#[derive(Debug)]
pub(crate) struct DataFolder {
    lock: File,
}

/// Reason why a data folder cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum FolderError {
    /// Another process has locked the folder.
    #[error("the data folder {} is in use by another process{}", path.display(), pid.as_ref().map_or_default(|pid| format!(" (pid {pid})")))]
    InUse {
        /// The data folder.
        path: PathBuf,
        /// Pid that the other process wrote to the lock file.
        pid: Option<String>,
    },
    /// The folder cannot be created, read or locked.
    #[error("the data folder {} cannot be used", path.display())]
    Io {
        /// The data folder.
        path: PathBuf,
        /// Error of the operating system.
        #[source]
        source: io::Error,
    },
}

/// Returns the advice for a log or snapshot in an unsupported format version.
pub(crate) fn advice_for_format(version: u16) -> &'static str {
    if version == 1 {
        return "keep the folder, take a backup with the version that wrote it, and pass that to `regent init --restore` or \
                `regent cluster restore` of this version";
    }
    USE_ITS_VERSION
}

/// Returns true if a node has already created its log in this data folder.
pub fn has_log(data: &Path) -> bool {
    std::fs::read_dir(data.join("log")).is_ok_and(|mut items| items.next().is_some())
}

impl DataFolder {
    /// Locks an existing folder without changing its files. Returns `None` if it has no lock file, which
    /// means that no node ever used it.
    pub(crate) fn hold(path: &Path) -> Result<Option<Self>, FolderError> {
        let failed = |source| FolderError::Io {
            path: path.to_owned(),
            source,
        };
        let lock = match File::open(path.join("lock")) {
            Ok(lock) => lock,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(failed(source)),
        };
        Self::lock(path, lock).map(Some)
    }

    /// Locks the folder. Creates it if missing.
    pub(crate) fn open(path: &Path) -> Result<Self, FolderError> {
        let failed = |source| FolderError::Io {
            path: path.to_owned(),
            source,
        };
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(path)
            .map_err(failed)?;
        let lock = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(path.join("lock"))
            .map_err(failed)?;
        let folder = Self::lock(path, lock)?;
        let mut lock = &folder.lock;
        lock.set_len(0).and_then(|()| lock.rewind()).map_err(failed)?;
        writeln!(lock, "{}", std::process::id()).map_err(failed)?;
        Ok(folder)
    }

    fn lock(path: &Path, mut lock: File) -> Result<Self, FolderError> {
        match lock.try_lock() {
            Ok(()) => Ok(Self { lock }),
            Err(TryLockError::WouldBlock) => {
                let mut pid = String::new();
                // The pid only improves the error message.
                let _ = lock.read_to_string(&mut pid);
                let pid = Some(pid.trim().to_owned()).filter(|pid| !pid.is_empty());
                Err(FolderError::InUse {
                    path: path.to_owned(),
                    pid,
                })
            }
            Err(TryLockError::Error(source)) => Err(FolderError::Io {
                path: path.to_owned(),
                source,
            }),
        }
    }
}

impl Drop for DataFolder {
    /// Unlocks explicitly. A forked child that has not called exec yet shares the open file; closing it here
    /// would leave the lock with the child.
    fn drop(&mut self) {
        // If this fails, the kernel releases the lock when the last copy of the file is closed.
        let _ = self.lock.unlock();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_folder_is_locked_by_one_process() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("node-1");
        let first = DataFolder::open(&path).unwrap();
        let refused = DataFolder::open(&path).unwrap_err();
        let own_pid = std::process::id().to_string();
        assert!(matches!(&refused, FolderError::InUse { pid: Some(pid), .. } if *pid == own_pid));
        assert!(refused.to_string().contains("in use by another process"));
        drop(first);
        DataFolder::open(&path).unwrap();
    }

    #[test]
    fn new_folder_is_private() {
        use std::os::unix::fs::PermissionsExt as _;
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("node-1");
        drop(DataFolder::open(&path).unwrap());
        let mode = std::fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o700);
    }

    /// Between fork and exec, a child process has a copy of every open file.
    #[test]
    fn forked_child_does_not_keep_folder_locked() {
        let parent = tempfile::tempdir().unwrap();
        let first = DataFolder::open(parent.path()).unwrap();
        let in_a_child = first.lock.try_clone().unwrap();
        drop(first);
        DataFolder::open(parent.path()).unwrap();
        drop(in_a_child);
    }
}
