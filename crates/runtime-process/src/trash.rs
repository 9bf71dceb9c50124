//! Deletes folders whose content a session controls, such as home folders.
//!
//! The agent only moves such a folder into a trash folder. A child process with the rights of the folder's owner then
//! empties it in the background. Invariant: the agent never reads a folder of a session, and deleting follows no link.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt as _, lchown};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, SyncSender};
use std::time::{SystemTime, UNIX_EPOCH};

use regent_linux::files::removal::{empty_folder, open_up};
use rustix::process::{Gid, Uid};

use crate::layout::private_folder;

/// Folder of things to delete. Must be on their file system.
#[derive(Debug)]
pub(crate) struct Trash {
    path: PathBuf,
    /// Wakes the thread that empties the trash.
    filled: SyncSender<()>,
    /// Number of discarded folders that the thread has not tried to delete yet.
    pending: Arc<AtomicUsize>,
}

impl Trash {
    /// Opens a trash folder, and begins to delete what an earlier agent left in it.
    pub(crate) fn open(path: PathBuf, regent: PathBuf) -> io::Result<Self> {
        private_folder(&path)?;
        let (filled, wakeups) = mpsc::sync_channel(1);
        let folder = path.clone();
        let pending = Arc::new(AtomicUsize::new(0));
        let remaining = pending.clone();
        std::thread::Builder::new().name("trash".to_owned()).spawn(move || {
            for () in std::iter::once(()).chain(wakeups) {
                let covered = remaining.load(Ordering::SeqCst);
                if let Err(error) = delete_all(&folder, &regent) {
                    tracing::warn!(folder = %folder.display(), %error, "failed to delete files of a session; retrying later");
                }
                remaining.fetch_sub(covered, Ordering::SeqCst);
            }
        })?;
        Ok(Self {
            path,
            filled,
            pending,
        })
    }

    pub(crate) fn is_being_emptied(&self) -> bool {
        self.pending.load(Ordering::SeqCst) > 0
    }

    /// Removes a file or folder from its place. Succeeds if it does not exist.
    pub(crate) fn discard(&self, path: &Path) -> io::Result<()> {
        let metadata = match fs::symlink_metadata(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            metadata => metadata?,
        };
        if !metadata.is_dir() {
            return fs::remove_file(path);
        }
        if fs::remove_dir(path).is_ok() {
            return Ok(());
        }
        // Moving a folder changes its entry `..`.
        open_up(path)?;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        fs::rename(
            path,
            self.path.join(format!("{}-{}", now.as_secs(), metadata.ino())),
        )?;
        self.pending.fetch_add(1, Ordering::SeqCst);
        // If the channel is full, the thread will look again anyway.
        let _ = self.filled.try_send(());
        Ok(())
    }
}

/// Deletes all folders in the trash. Returns the last error.
fn delete_all(trash: &Path, regent: &Path) -> io::Result<()> {
    // Replicas share the trash.
    let lock = File::open(trash)?;
    lock.lock()?;
    let delete = |folder: &Path| {
        let mut command = Command::new(regent);
        command.args(["internal", "empty"]).arg(folder).env_clear();
        let errors = command.stdin(Stdio::null()).output()?.stderr;
        fs::remove_dir(folder)
            .map_err(|error| io::Error::other(format!("{error}: {}", errors.escape_ascii())))
    };
    // The owner cannot delete folders that root has added. As the new owner, root can.
    let take_over = |folder: &Path| lchown(folder, Some(rustix::process::geteuid().as_raw()), None);
    let results = fs::read_dir(trash)?.map(|entry| {
        let folder = entry?.path();
        delete(&folder).or_else(|_| take_over(&folder).and_then(|()| delete(&folder)))
    });
    results.filter(Result::is_err).last().unwrap_or(Ok(()))
}

/// Main function of `regent internal empty FOLDER`.
#[expect(clippy::print_stderr, reason = "the agent logs the output of this program")]
pub(crate) fn main(folder: &Path) -> ExitCode {
    let emptied = (|| {
        // The owner may have no access to the folders above.
        std::env::set_current_dir(folder)?;
        let owner = fs::metadata(".")?;
        if rustix::process::geteuid().is_root() && owner.uid() != 0 {
            crate::users::become_user(Uid::from_raw(owner.uid()), Gid::from_raw(owner.gid()))?;
        }
        empty_folder(Path::new("."))
    })();
    emptied.map_or_else(
        |error| {
            eprint!("{error}");
            ExitCode::FAILURE
        },
        |()| ExitCode::SUCCESS,
    )
}
