//! Separate Unix users for the sessions of each Regent user, if the agent runs as root.
//!
//! Prevents sessions from reading the agent's token, and the home folders and environments of other users.
//! The user ids need no entry in `/etc/passwd`, and each group id equals its user id. The group of the folder
//! `homes/USER` records the assigned id, so two users with files never share an id.
//!
//! Invariant: root owns all folders between the data folder and a home folder, so a session cannot replace a
//! path that the agent changes or removes as root.

use std::collections::BTreeSet;
use std::fmt;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::str::FromStr;

use procfs::process::Process;
use regent_types::problem::quoted;
use serde::{Deserialize, Serialize};

use super::layout::{Layout, private_folder};
use regent_runtime::files;

/// Capabilities that the agent needs to manage processes and files of other users, by bit and name.
const CAPABILITIES: [(u32, &str); 6] = [
    (0, "CAP_CHOWN"),
    (1, "CAP_DAC_OVERRIDE"),
    (5, "CAP_KILL"),
    (6, "CAP_SETGID"),
    (7, "CAP_SETUID"),
    (19, "CAP_SYS_PTRACE"),
];

/// Mode bits that let others enter a folder without listing it.
const TRAVERSABLE: u32 = 0o011;

/// Mode of a folder that its group may enter without listing it.
const TRAVERSABLE_BY_GROUP: u32 = 0o710;

/// Inclusive range of user ids for sessions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct UserIds {
    first: u32,
    last: u32,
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

impl fmt::Display for UserIds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.first, self.last)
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
            .filter(|ids| 0 < ids.first && ids.first <= ids.last && ids.last < u32::MAX)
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
    /// Lets session users enter the home folders, and checks that one of them can run `program` there.
    pub(super) fn prepare_users(&self, ids: UserIds, program: &Path) -> io::Result<()> {
        check_capabilities()?;
        let mut before = Vec::new();
        for folder in [self.data().to_owned(), self.sessions(), self.homes()] {
            let permissions = fs::metadata(&folder)?.permissions();
            fs::set_permissions(&folder, Permissions::from_mode(permissions.mode() | TRAVERSABLE))?;
            before.push((folder, permissions));
        }
        let run = Command::new(program)
            .arg("--version")
            .env_clear()
            .uid(ids.first)
            .gid(ids.first)
            .current_dir(self.homes())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .status();
        if let Err(error) = run {
            for (folder, permissions) in before {
                fs::set_permissions(folder, permissions)?;
            }
            let text = format!(
                "user {} cannot run {} in {}: {error}",
                ids.first,
                program.display(),
                self.homes().display()
            );
            return Err(io::Error::new(error.kind(), text));
        }
        Ok(())
    }

    /// Returns the Unix user id of a home folder's owner. Assigns a free id to a new owner.
    pub(super) fn user_id(&self, ids: UserIds, owner: &str) -> io::Result<u32> {
        let _held = self.lock_users()?;
        let folder = self.user_home(owner);
        let range = ids.first..=ids.last;
        match fs::metadata(&folder) {
            Ok(metadata) if range.contains(&metadata.gid()) => return Ok(metadata.gid()),
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let taken: BTreeSet<u32> = fs::read_dir(self.homes())?
            .map(|entry| Ok(entry?.metadata()?.gid()))
            .collect::<io::Result<_>>()?;
        let id = range.clone().find(|id| !taken.contains(id)).ok_or_else(|| {
            io::Error::other(format!(
                "all user ids in {ids} are in use; configure a larger range, or remove folders of former users from {}",
                self.homes().display()
            ))
        })?;
        private_folder(&folder)?;
        allow_traversal(&folder, id)?;
        files::sync_folder(&self.homes())?;
        Ok(id)
    }

    /// Locks the assignment of user ids across the replicas that share the data folder.
    fn lock_users(&self) -> io::Result<File> {
        let file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(self.data().join("users.lock"))?;
        file.lock()?;
        Ok(file)
    }
}

/// Lets a user enter a folder that root owns.
pub(super) fn allow_traversal(folder: &Path, id: u32) -> io::Result<()> {
    chown(folder, None, Some(id))?;
    fs::set_permissions(folder, Permissions::from_mode(TRAVERSABLE_BY_GROUP))
}

fn check_capabilities() -> io::Result<()> {
    let status = Process::myself()
        .and_then(|process| process.status())
        .map_err(io::Error::other)?;
    let missing = CAPABILITIES
        .iter()
        .filter(|(bit, _)| status.capeff >> bit & 1 == 0);
    let missing: Vec<&str> = missing.map(|(_, name)| *name).collect();
    if missing.is_empty() {
        return Ok(());
    }
    let text = format!("the agent lacks the capabilities {}", missing.join(", "));
    Err(io::Error::new(io::ErrorKind::PermissionDenied, text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_ranges_are_rejected() {
        let ids = UserIds::default();
        assert_eq!(ids.to_string().parse(), Ok(ids));
        for bad in ["", "7", "0-9", "9-8", "1-4294967295", "a-b"] {
            assert!(bad.parse::<UserIds>().is_err(), "{bad:?}");
        }
    }
}
