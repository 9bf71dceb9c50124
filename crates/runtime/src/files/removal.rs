//! Deletes the content of a folder that a session has written. `remove_dir_all` fails on deep and on read-only trees.

use std::fs::{self, Permissions};
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

/// Deletes everything in a folder, whatever its depth and permissions. No other process may change it at the same time.
///
/// Moves nested folders up instead of descending into them, so paths stay short and memory use is constant.
pub fn empty_folder(top: &Path) -> io::Result<()> {
    let mut is_empty = false;
    while !std::mem::replace(&mut is_empty, true) {
        for entry in fs::read_dir(top)? {
            is_empty = false;
            let entry = entry?;
            if delete_leaf(&entry)? {
                continue;
            }
            open_up(&entry.path())?;
            for inner in fs::read_dir(entry.path())? {
                let inner = inner?;
                if !delete_leaf(&inner)? {
                    open_up(&inner.path())?;
                    // From a random start, because a session could fill a known range with files.
                    let names =
                        (RandomState::new().hash_one(()) / 2..).map(|number| top.join(number.to_string()));
                    let mut free = names.filter(|name| fs::symlink_metadata(name).is_err());
                    fs::rename(inner.path(), free.next().ok_or(io::ErrorKind::AlreadyExists)?)?;
                }
            }
            fs::remove_dir(entry.path())?;
        }
    }
    Ok(())
}

/// Deletes a file or an empty folder. Returns false for any other folder.
fn delete_leaf(entry: &fs::DirEntry) -> io::Result<bool> {
    if entry.file_type()?.is_dir() {
        return remove_if_empty(&entry.path());
    }
    fs::remove_file(entry.path()).map(|()| true)
}

/// Returns true if it has deleted a folder. Fails for a mount point, because its files belong elsewhere.
pub fn remove_if_empty(folder: &Path) -> io::Result<bool> {
    match fs::remove_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy => Err(io::Error::other(
            "a folder to delete is a mount point; unmount it",
        )),
        removed => Ok(removed.is_ok()),
    }
}

/// Gives the owner all rights to a folder. Follows a link.
pub fn open_up(folder: &Path) -> io::Result<()> {
    fs::set_permissions(folder, Permissions::from_mode(0o700))
}
