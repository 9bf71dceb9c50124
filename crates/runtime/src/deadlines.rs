//! Deadlines of the lease `host/{id}`: the agent writes them, and the watchdogs of its exclusive sessions read them.
//!
//! Each grant of the lease has a file, so a later grant never extends a session of an earlier one. A restarted agent finds
//! there which grant to renew. Invariant: a deadline counts only in the boot that wrote it, so the files need no sync.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use regent_types::FencingToken;
use serde::{Deserialize, Serialize};

use crate::files;

/// Returns the time of `CLOCK_BOOTTIME` in milliseconds.
pub fn now() -> u64 {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    now.tv_sec.unsigned_abs() * 1_000 + now.tv_nsec.unsigned_abs() / 1_000_000
}

/// Time until which the sessions of one grant may run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Deadline {
    /// End of the validity, in milliseconds of `CLOCK_BOOTTIME`.
    pub valid_until: u64,
    /// Time in milliseconds for which the lease is valid after a renewal.
    pub validity_ms: u64,
}

/// Folder with deadlines, which every user can read.
#[derive(Debug, Clone)]
pub struct Deadlines {
    folder: PathBuf,
    boot_id: String,
}

impl Deadlines {
    /// Creates the folder if it is missing.
    pub fn create(folder: PathBuf) -> io::Result<Self> {
        fs::create_dir_all(&folder)?;
        fs::set_permissions(&folder, Permissions::from_mode(0o755))?;
        Self::open(folder)
    }

    /// Uses an existing folder.
    pub fn open(folder: PathBuf) -> io::Result<Self> {
        let boot_id = procfs::sys::kernel::random::boot_id().map_err(io::Error::other)?;
        let boot_id = boot_id.trim().to_owned();
        Ok(Self { folder, boot_id })
    }

    /// Returns the folder.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Returns the boot id of the running kernel.
    pub fn boot_id(&self) -> &str {
        &self.boot_id
    }

    /// Returns the deadline of a grant, or `None` if this boot has none.
    pub fn read(&self, token: FencingToken) -> io::Result<Option<Deadline>> {
        files::read_json(&self.file(token))
    }

    /// Replaces the deadline of a grant atomically.
    pub fn write(&self, token: FencingToken, deadline: Deadline) -> io::Result<()> {
        let file = self.file(token);
        let temporary = files::temporary_path(&file)?;
        let written = fs::write(&temporary, serde_json::to_vec(&deadline)?)
            .and_then(|()| fs::set_permissions(&temporary, Permissions::from_mode(0o644)))
            .and_then(|()| fs::rename(&temporary, file));
        written.inspect_err(|_| drop(fs::remove_file(&temporary)))
    }

    /// Removes the deadline of a grant that has ended. Watchdogs keep the last one that they have read.
    pub fn remove(&self, token: FencingToken) -> io::Result<()> {
        fs::remove_file(self.file(token))
    }

    /// Returns the grants that have a deadline, and removes the files of earlier boots.
    pub fn tokens(&self) -> io::Result<Vec<FencingToken>> {
        let mut tokens = Vec::new();
        for entry in fs::read_dir(&self.folder)? {
            let entry = entry?;
            let name = entry.file_name();
            let Some((token, boot_id)) = name.to_str().and_then(|name| name.split_once('.')) else {
                continue;
            };
            match token.parse() {
                Ok(token) if boot_id == self.boot_id => tokens.push(FencingToken(token)),
                Ok(_) => drop(fs::remove_file(entry.path())),
                Err(_) => {}
            }
        }
        Ok(tokens)
    }

    fn file(&self, token: FencingToken) -> PathBuf {
        self.folder.join(format!("{token}.{}", self.boot_id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadline_counts_only_for_its_grant_and_its_boot() {
        let folder = tempfile::tempdir().unwrap();
        let deadlines = Deadlines::create(folder.path().join("host")).unwrap();
        let deadline = Deadline {
            valid_until: 9_000,
            validity_ms: 4_900,
        };
        deadlines.write(FencingToken(7), deadline).unwrap();
        assert_eq!(deadlines.read(FencingToken(7)).unwrap(), Some(deadline));
        assert_eq!(deadlines.read(FencingToken(6)).unwrap(), None);
        assert_eq!(deadlines.tokens().unwrap(), [FencingToken(7)]);
        let rebooted = Deadlines {
            boot_id: "another".to_owned(),
            ..deadlines
        };
        assert_eq!(rebooted.read(FencingToken(7)).unwrap(), None);
        assert_eq!(rebooted.tokens().unwrap(), []);
        assert_eq!(fs::read_dir(rebooted.folder()).unwrap().count(), 0);
    }
}
