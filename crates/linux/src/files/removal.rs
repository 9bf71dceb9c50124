//! Deletes the content of a folder that a session has written. `remove_dir_all` fails on deep and on read-only trees.

use std::fs::{self, Permissions};
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::ops::Range;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

/// Deletes everything in a folder, whatever its depth and permissions. No other process may change it at the same time.
///
/// Moves nested folders up instead of descending into them, so paths stay short and memory use is constant.
pub fn empty_folder(top: &Path) -> io::Result<()> {
    // Moved folders get consecutive numbers as names. The first number is random, so that a session cannot occupy the names.
    let start = RandomState::new().hash_one(()) / 2;
    let mut moved = start..start;
    let mut is_empty = false;
    while !is_empty {
        is_empty = true;
        for entry in fs::read_dir(top)? {
            is_empty = false;
            let entry = entry?;
            if !delete_leaf(&entry)? {
                delete_one_level(&entry.path(), top, &mut moved)?;
            }
        }
        // Find the moved folders by number, not by scanning `top` again: a folder that was once large stays slow to read.
        while let Some(number) = moved.next() {
            let folder = top.join(number.to_string());
            // The scan above may have deleted this folder already.
            if fs::symlink_metadata(&folder).is_ok_and(|found| found.is_dir()) {
                delete_one_level(&folder, top, &mut moved)?;
            }
        }
    }
    Ok(())
}

/// Deletes a folder and its files. Moves its other folders to `top`, and adds their numbers to `moved`.
fn delete_one_level(folder: &Path, top: &Path, moved: &mut Range<u64>) -> io::Result<()> {
    open_up(folder)?;
    for inner in fs::read_dir(folder)? {
        let inner = inner?;
        if !delete_leaf(&inner)? {
            open_up(&inner.path())?;
            fs::rename(inner.path(), top.join(moved.end.to_string()))?;
            moved.end += 1;
        }
    }
    fs::remove_dir(folder)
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
