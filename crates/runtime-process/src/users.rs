//! Unix users for the sandboxes of an agent that runs as root: one for each Regent user.
//!
//! Namespaces separate the sessions. Separate users also separate the kernel's quotas, such as those of processes and inotify
//! instances. The group of the folder `homes/USER` records the assigned id, and a link in [`CLAIMS`] keeps other agents of the
//! machine from assigning it. Invariant: two users with files in one data folder never share an id.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt as _, chown, symlink};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use regent_linux::files;
use regent_types::problem::quoted;
use rustix::process::{Gid, Uid};
use serde::{Deserialize, Serialize};

use crate::layout::{Layout, lock_folder, private_folder};

/// Folder with a link for each assigned id of this machine, to the folder of its owner.
const CLAIMS: &str = "/run/regent-users";

/// Inclusive range of user ids for sessions. The last one is reserved for the test of the sandbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[serde(try_from = "String", into = "String")]
#[display("{first}-{last}")]
pub struct UserIds {
    first: u32,
    last: u32,
}

impl UserIds {
    /// Returns the id that no user gets.
    pub(crate) fn reserved(self) -> u32 {
        self.last
    }
}

impl Default for UserIds {
    /// Returns a range between the ids of system services and the default ids of containers.
    fn default() -> Self {
        Self {
            first: 70_000,
            last: 99_999,
        }
    }
}

impl FromStr for UserIds {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let range = text.split_once('-').and_then(|(first, last)| {
            Some(Self {
                first: first.parse().ok()?,
                last: last.parse().ok()?,
            })
        });
        range
            // The kernel uses the highest number for "no user".
            .filter(|ids| 0 < ids.first && ids.first < ids.last && ids.last < u32::MAX)
            .ok_or_else(|| {
                format!(
                    "{} is not a range of user ids; use a range such as {}",
                    quoted(text),
                    Self::default()
                )
            })
    }
}

impl TryFrom<String> for UserIds {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<UserIds> for String {
    fn from(ids: UserIds) -> Self {
        ids.to_string()
    }
}

impl Layout {
    /// Claims the ids that this data folder assigned before the machine started.
    pub(crate) fn claim_assigned_ids(&self) -> io::Result<()> {
        let lock = lock_folder(Path::new(CLAIMS));
        let _lock = lock.map_err(|error| io::Error::other(format!("cannot use {CLAIMS}: {error}")))?;
        for (id, folder) in self.assigned_ids()? {
            if id != 0 && !claim(id, &folder)? {
                tracing::warn!(id, folder = %folder.display(), "another agent has assigned the same Unix user; their quotas are shared");
            }
        }
        Ok(())
    }

    /// Returns the Unix user id of a home folder's owner. Assigns a free id to a new owner.
    pub(crate) fn user_id(&self, ids: UserIds, owner: &str) -> io::Result<u32> {
        let _lock = lock_folder(Path::new(CLAIMS))?;
        let folder = self.user_home(owner);
        let range = ids.first..ids.reserved();
        private_folder(&folder)?;
        let assigned = fs::metadata(&folder)?.gid();
        if range.contains(&assigned) {
            return Ok(assigned);
        }
        let taken = self.assigned_ids()?;
        for id in range.filter(|id| !taken.contains_key(id)) {
            if claim(id, &folder)? {
                chown(&folder, None, Some(id))?;
                files::sync_folder(&folder)?;
                return Ok(id);
            }
        }
        Err(io::Error::other(format!(
            "all user ids in {ids} are in use; configure a larger range, or remove folders of former users from {}",
            self.homes().display()
        )))
    }

    fn assigned_ids(&self) -> io::Result<BTreeMap<u32, PathBuf>> {
        let entries = fs::read_dir(self.homes())?;
        entries
            .map(|entry| entry.and_then(|entry| Ok((entry.metadata()?.gid(), entry.path()))))
            .collect()
    }
}

/// Claims an id for a folder. Returns false if another existing folder has it.
fn claim(id: u32, folder: &Path) -> io::Result<bool> {
    let link = Path::new(CLAIMS).join(id.to_string());
    if fs::metadata(&link).is_ok_and(|owner| owner.gid() == id) {
        return Ok(fs::read_link(&link)? == folder);
    }
    // Fails if there is no stale link. Any other error also fails the next call.
    let _ = fs::remove_file(&link);
    symlink(folder, link).map(|()| true)
}

/// Changes the user of this process for good, and drops its other groups. The process must have one thread.
pub(crate) fn become_user(user: Uid, group: Gid) -> io::Result<()> {
    rustix::thread::set_thread_groups(&[])?;
    rustix::thread::set_thread_res_gid(group, group, group)?;
    Ok(rustix::thread::set_thread_res_uid(user, user, user)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_ranges_are_rejected() {
        let ids = UserIds::default();
        assert_eq!(ids.to_string().parse(), Ok(ids));
        for bad in ["", "7", "0-9", "9-8", "9-9", "1-4294967295", "a-b"] {
            assert!(bad.parse::<UserIds>().is_err(), "{bad:?}");
        }
    }
}
