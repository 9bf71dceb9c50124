//! Fence of a data folder: the highest fencing token under which an agent has acted there.
//!
//! Replicas on the same host share the data folder. A replica that lost its lease may not know it yet; the
//! fence stops its actions. Invariant: the recorded token never decreases, and it is durable before the first
//! action under it. After [`Fence::admit`] has accepted a token, every process rejects older tokens, even
//! after a crash.
//!
//! An action of an older leader that passed the fence just before may still complete. The control plane's
//! reconciliation then corrects the state.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use regent_linux::files;
use regent_types::FencingToken;
use serde::{Deserialize, Serialize};

/// Reason why the fence rejected a token.
#[derive(Debug, thiserror::Error)]
pub enum FenceError {
    /// A newer leader has acted in this data folder.
    #[error("fencing token {requested} is older than {highest}, the token of a newer leader")]
    Fenced {
        /// Rejected token.
        requested: FencingToken,
        /// Highest token seen.
        highest: FencingToken,
    },
    /// The file is damaged. All actions are rejected, because their tokens cannot be checked.
    #[error("the fence file {path} is damaged")]
    Damaged {
        /// Path of the file.
        path: PathBuf,
        /// Decoding error.
        #[source]
        source: io::Error,
    },
    /// The file cannot be read or written.
    #[error("cannot read or write the fence file {path}")]
    Io {
        /// Path of the file.
        path: PathBuf,
        /// Error of the operating system.
        #[source]
        source: io::Error,
    },
}

impl FenceError {
    /// Rejects a token that is older than any of the tokens `seen`.
    pub fn check(requested: FencingToken, seen: impl IntoIterator<Item = FencingToken>) -> Result<(), Self> {
        match seen.into_iter().max() {
            Some(highest) if highest > requested => Err(Self::Fenced { requested, highest }),
            _ => Ok(()),
        }
    }

    /// Returns whether the same call may succeed later.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Fenced { .. } | Self::Damaged { .. } => false,
            Self::Io { .. } => true,
        }
    }
}

/// Content of the fence file.
#[derive(Debug, Serialize, Deserialize)]
pub struct FenceRecord {
    token: FencingToken,
}

/// Handle to the fence of a data folder. Cheap to clone and safe to use from several processes.
#[derive(Debug, Clone)]
pub struct Fence {
    path: PathBuf,
    lock_path: PathBuf,
}

impl Fence {
    /// Opens the fence of a data folder. Creates the folder if it is missing.
    pub fn open(data: &Path) -> Result<Self, FenceError> {
        let path = data.join("fence.json");
        let made = DirBuilder::new().recursive(true).mode(0o700).create(data);
        made.map_err(|source| FenceError::Io {
            path: path.clone(),
            source,
        })?;
        // Stopping a session must work on a full disk, also under a new token.
        if let Err(error) = files::reserve(&path) {
            tracing::warn!(%error, "failed to reserve disk space for the fence");
        }
        Ok(Self {
            lock_path: data.join("fence.lock"),
            path,
        })
    }

    /// Accepts `token` if it is not older than the highest seen, otherwise returns [`FenceError::Fenced`]. A
    /// higher token is made durable first. Blocks on a file lock, and on a sync if the token is new.
    pub fn admit(&self, token: FencingToken) -> Result<(), FenceError> {
        let _held = self.lock()?;
        let highest = self.read()?;
        if token < highest {
            return Err(FenceError::Fenced {
                requested: token,
                highest,
            });
        }
        if token > highest {
            files::write_reserved(&self.path, &FenceRecord { token }).map_err(|source| self.io(source))?;
            tracing::info!(%token, previous = %highest, "fence raised");
        }
        Ok(())
    }

    /// Returns the highest token seen, or zero.
    pub fn highest(&self) -> Result<FencingToken, FenceError> {
        let _held = self.lock()?;
        self.read()
    }

    /// Locks the fence across processes. Uses a separate file, because writing replaces the record file. The
    /// kernel releases the lock when the file is closed or the process dies.
    fn lock(&self) -> Result<File, FenceError> {
        let open = || {
            let file = OpenOptions::new()
                .write(true)
                .create(true)
                .truncate(false)
                // Keep the file private: any user who can read it can take the lock.
                .mode(0o600)
                .open(&self.lock_path)?;
            file.lock()?;
            Ok(file)
        };
        open().map_err(|source| self.io(source))
    }

    fn read(&self) -> Result<FencingToken, FenceError> {
        match files::read_json::<FenceRecord>(&self.path) {
            Ok(record) => Ok(record.map_or(FencingToken(0), |record| record.token)),
            Err(source) if source.kind() == io::ErrorKind::InvalidData => Err(FenceError::Damaged {
                path: self.path.clone(),
                source,
            }),
            Err(source) => Err(self.io(source)),
        }
    }

    fn io(&self, source: io::Error) -> FenceError {
        FenceError::Io {
            path: self.path.clone(),
            source,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn older_token_is_rejected_by_all_handles_and_after_restart() {
        let data = tempfile::tempdir().unwrap();
        let first = Fence::open(data.path()).unwrap();
        let second = Fence::open(data.path()).unwrap();
        first.admit(FencingToken(5)).unwrap();
        second.admit(FencingToken(7)).unwrap();
        assert!(matches!(
            first.admit(FencingToken(5)),
            Err(FenceError::Fenced {
                requested: FencingToken(5),
                highest: FencingToken(7)
            })
        ));
        first.admit(FencingToken(7)).unwrap();
        drop((first, second));
        assert_eq!(
            Fence::open(data.path()).unwrap().highest().unwrap(),
            FencingToken(7)
        );
    }

    #[test]
    fn damaged_fence_rejects_all_tokens() {
        let data = tempfile::tempdir().unwrap();
        let fence = Fence::open(data.path()).unwrap();
        fence.admit(FencingToken(5)).unwrap();
        fs::write(data.path().join("fence.json"), b"{").unwrap();
        assert!(matches!(
            fence.admit(FencingToken(9)),
            Err(FenceError::Damaged { .. })
        ));
    }

    #[test]
    fn concurrent_admits_keep_the_highest_token() {
        let data = tempfile::tempdir().unwrap();
        let passed = std::sync::Mutex::new(Vec::new());
        std::thread::scope(|scope| {
            for token in (0..8).map(|n| FencingToken(1 + (n * 5) % 8)) {
                let (data, passed) = (data.path(), &passed);
                scope.spawn(move || {
                    if Fence::open(data).unwrap().admit(token).is_ok() {
                        passed.lock().unwrap().push(token);
                    }
                });
            }
        });
        assert_eq!(
            Fence::open(data.path()).unwrap().highest().unwrap(),
            FencingToken(8)
        );
        assert!(passed.lock().unwrap().contains(&FencingToken(8)));
    }
}
