//! Gives a tree that a session has written to another Unix user.
//!
//! Invariant: the top folder changes last, and only after all other changes are durable. So its owner proves a complete change.

use std::ffi::CString;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{AtFlags, Dir, FileType, Gid, Mode, OFlags, Stat, Uid};

/// The new owner of a tree.
#[derive(Debug, Clone, Copy)]
pub struct Owner {
    /// Id of the user.
    pub user: u32,
    /// Id of the group, or `None` to keep the group of each entry.
    pub group: Option<u32>,
}

impl Owner {
    fn has(self, entry: &Stat) -> bool {
        entry.st_uid == self.user && self.group.is_none_or(|group| entry.st_gid == group)
    }

    fn ids(self) -> (Option<Uid>, Option<Gid>) {
        (Some(Uid::from_raw(self.user)), self.group.map(Gid::from_raw))
    }
}

/// Changes the owner of a folder and of all its entries, durably. Follows no link. No other process may change the tree meanwhile.
///
/// Keeps only one folder open and uses no paths, so any depth works.
pub fn give_tree(top: &Path, owner: Owner) -> io::Result<()> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let mut folder = rustix::fs::open(top, flags, Mode::empty())?;
    let mut has_changed = false;
    // Folders that remain to be visited, for each level down to the open one.
    let mut levels = vec![give_entries(&folder, owner, &mut has_changed)?];
    while let Some(remaining) = levels.last_mut() {
        if let Some(name) = remaining.pop() {
            folder = rustix::fs::openat(&folder, &name, flags, Mode::empty())?;
            levels.push(give_entries(&folder, owner, &mut has_changed)?);
            continue;
        }
        levels.pop();
        if !levels.is_empty() {
            folder = rustix::fs::openat(&folder, c"..", flags, Mode::empty())?;
        }
    }

    if has_changed {
        rustix::fs::syncfs(&folder)?;
    }
    let (user, group) = owner.ids();
    rustix::fs::fchown(&folder, user, group)?;
    Ok(rustix::fs::fsync(&folder)?)
}

/// Changes the owner of the entries of one folder. Returns the folders among them.
fn give_entries(folder: &OwnedFd, owner: Owner, has_changed: &mut bool) -> io::Result<Vec<CString>> {
    let (user, group) = owner.ids();
    let mut folders = Vec::new();
    for entry in Dir::read_from(folder)? {
        let entry = entry?;
        let name = entry.file_name();
        if name == c"." || name == c".." {
            continue;
        }
        let stat = rustix::fs::statat(folder, name, AtFlags::SYMLINK_NOFOLLOW)?;
        if !owner.has(&stat) {
            rustix::fs::chownat(folder, name, user, group, AtFlags::SYMLINK_NOFOLLOW)?;
            *has_changed = true;
        }
        if FileType::from_raw_mode(stat.st_mode) == FileType::Directory {
            folders.push(name.to_owned());
        }
    }
    Ok(folders)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;
    use std::process::Command;

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn deep_tree_changes_its_owner_but_no_link_target() {
        let outside = tempfile::tempdir().unwrap();
        let run = |script: &str| {
            let mut shell = Command::new("bash");
            let output = shell
                .args(["-ec", script])
                .current_dir(&outside)
                .output()
                .unwrap();
            assert!(output.status.success(), "{output:?}");
            String::from_utf8(output.stdout).unwrap()
        };
        // The paths exceed the 4,096 bytes that a system call takes.
        run("mkdir -p home/a/b home/c; ln -s $PWD home/link; cd home/c
             for _ in {1..30}; do name=$(printf %0200d 0); mkdir $name; cd $name; touch file; done");

        let owner = Owner {
            user: 7,
            group: Some(8),
        };
        give_tree(&outside.path().join("home"), owner).unwrap();
        assert_eq!(run("find home -printf '%U:%G\\n' | sort -u"), "7:8\n");
        assert_eq!(outside.path().metadata().unwrap().uid(), 0);
    }
}
