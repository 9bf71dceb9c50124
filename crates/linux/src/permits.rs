//! Permits for the starts of exclusive sessions.
//!
//! The host lease says until when a *machine* may run exclusive sessions. A permit says that *one start* may run there. It is an
//! empty file, `NAME.START`. The agent grants it before the start, and revokes it before it confirms a stop or grants a newer
//! start of that name. The watchdog locks the file before it starts the program, and holds the lock until its own end.
//!
//! Invariant: after [`Permits::revoke`] has returned true, no watchdog of these starts runs, and none can begin. That does not
//! depend on the runtime's records of sessions, nor on an action that a former leader completes late.
//!
//! Permits need no sync, because no deadline survives a reboot. A revocation needs no disk space.

use std::fs::{self, DirBuilder, File, Permissions, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use regent_types::{FencingToken, SessionName, StartId};

use crate::files;

/// Name of the folder, which is next to that of the deadlines.
const FOLDER: &str = "permits";

/// Folder with permits. A container sees only its own, because any reader can take the lock.
#[derive(Debug, Clone)]
pub struct Permits {
    folder: PathBuf,
    /// Identity of the folder when this process opened it. In a replaced folder, a missing permit proves nothing.
    pub(crate) id: String,
}

impl Permits {
    /// Returns the permits that belong to a folder of deadlines. The result is only good for [`Permits::path`].
    pub fn next_to(deadlines: &Path) -> Self {
        let folder = deadlines.with_file_name(FOLDER);
        Self {
            folder,
            id: String::new(),
        }
    }

    /// Creates the folder if it is missing, and records its identity.
    pub(crate) fn create(mut self) -> io::Result<Self> {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.folder)?;
        self.id = self.identity()?;
        Ok(self)
    }

    /// Fails if the folder was deleted or replaced, or if no permit can be granted in it.
    pub fn check(&self) -> io::Result<()> {
        self.require_same_folder()?;
        files::check_writable(&self.folder)
    }

    pub(crate) fn require_same_folder(&self) -> io::Result<()> {
        match self.identity() {
            Ok(id) if id == self.id => Ok(()),
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Err(io::Error::other(format!(
                "{} was deleted or replaced; restart the agent",
                self.folder.display()
            ))),
        }
    }

    /// Returns a text that differs after the folder was deleted, replaced or copied.
    fn identity(&self) -> io::Result<String> {
        let folder = fs::metadata(&self.folder)?;
        let created = folder
            .created()
            .ok()
            .and_then(|at| at.duration_since(UNIX_EPOCH).ok());
        Ok(format!(
            "{}.{}",
            folder.ino(),
            created.unwrap_or_default().as_nanos()
        ))
    }

    /// Returns the path of a permit.
    pub fn path(&self, session: &SessionName, start: StartId) -> PathBuf {
        self.folder.join(format!("{session}.{start}"))
    }

    /// Grants a permit, unless it exists. `confirm` must fail if the leader with this token was replaced.
    ///
    /// The permit is a link to a draft that exists before `confirm`. A newer leader's revocation removes that draft. So a caller
    /// that is suspended at any point cannot grant a permit again.
    pub fn grant(
        &self,
        session: &SessionName,
        start: StartId,
        token: FencingToken,
        confirm: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        let path = self.path(session, start);
        let draft = path.with_added_extension(token.to_string());
        let file = File::options().append(true).create(true).open(&draft)?;
        let link_draft = || -> io::Result<()> {
            // Let all users read the permit, because the user of a container is not known here.
            file.set_permissions(Permissions::from_mode(0o644))?;
            confirm()?;
            self.require_same_folder()?;
            ignore(io::ErrorKind::AlreadyExists, fs::hard_link(&draft, path))
        };
        let granted = link_draft();
        // Remove the draft after a failure, too.
        granted.and(remove(&draft))
    }

    /// Revokes the permits of a session up to and including this start. Returns false while a watchdog still holds one; it
    /// then ends its program.
    pub fn revoke(&self, session: &SessionName, last: StartId) -> io::Result<bool> {
        self.require_same_folder()?;
        let mut have_ended = true;
        for entry in fs::read_dir(&self.folder)? {
            let entry = entry?;
            let Some(start) = start_in(&entry.path(), session).filter(|start| *start <= last) else {
                continue;
            };
            let path = self.path(session, start);
            let is_draft = entry.path() != path;
            if is_draft {
                remove(&entry.path())?;
            }
            let file = match File::options().write(true).open(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                file => file?,
            };

            // A permit that is not empty counts as revoked. The file stays until its lock is free, so
            // that the next agent process waits, too.
            file.set_len(1)?;
            match file.try_lock() {
                Ok(()) => remove(&path)?,
                Err(TryLockError::WouldBlock) => have_ended = false,
                Err(TryLockError::Error(error)) => return Err(error),
            }
        }

        // The result proves nothing if the folder was replaced in the meantime.
        self.require_same_folder()?;
        Ok(have_ended)
    }
}

/// Permit that a watchdog has locked.
#[derive(Debug)]
pub struct HeldPermit(File);

impl HeldPermit {
    /// Locks a permit. Fails if it is missing or revoked, or if another copy of the start holds it.
    pub fn take(path: &Path) -> io::Result<Self> {
        let refused = |why| io::Error::other(format!("the permit of this start {why}"));
        let permit =
            Self(File::open(path).map_err(|error| refused(format!("is missing ({})", error.kind())))?);
        let locked = permit.0.try_lock();
        locked.map_err(|_| refused("is held by another copy".to_owned()))?;
        if !permit.is_valid() {
            return Err(refused("was revoked".to_owned()));
        }
        Ok(permit)
    }

    /// Returns false if the permit was revoked, or deleted with the agent's data. May block.
    pub fn is_valid(&self) -> bool {
        self.0
            .metadata()
            .is_ok_and(|file| file.len() == 0 && file.nlink() > 0)
    }
}

/// Returns the start of a permit or draft that belongs to this session.
fn start_in(path: &Path, session: &SessionName) -> Option<StartId> {
    let rest = path.file_name()?.to_str()?.strip_prefix(session.as_str())?;
    rest.strip_prefix('.')?.split('.').next()?.parse().ok()
}

fn remove(path: &Path) -> io::Result<()> {
    ignore(io::ErrorKind::NotFound, fs::remove_file(path))
}

fn ignore(kind: io::ErrorKind, result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == kind { Ok(()) } else { Err(error) })
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: StartId = StartId::new(5, 7);

    fn permits() -> (tempfile::TempDir, Permits, SessionName) {
        let folder = tempfile::tempdir().unwrap();
        let permits = Permits::next_to(&folder.path().join("deadlines"));
        (folder, permits.create().unwrap(), "web".parse().unwrap())
    }

    #[test]
    fn revocation_waits_for_the_only_holder() {
        let (_folder, permits, web) = permits();
        let take = || HeldPermit::take(&permits.path(&web, START));
        take().unwrap_err();
        permits.grant(&web, START, FencingToken(1), || Ok(())).unwrap();
        let held = take().unwrap();
        take().unwrap_err();
        assert!(permits.revoke(&web, StartId::new(5, 6)).unwrap());
        assert!(permits.revoke(&"we".parse().unwrap(), START).unwrap());
        assert!(held.is_valid());
        assert!(!permits.revoke(&web, START).unwrap());
        permits.grant(&web, START, FencingToken(2), || Ok(())).unwrap();
        assert!(!held.is_valid());
        drop(held);
        take().unwrap_err();
        assert!(permits.revoke(&web, START).unwrap());
        assert_eq!(fs::read_dir(&permits.folder).unwrap().count(), 0);
    }

    #[test]
    fn suspended_grant_does_not_outlast_a_revocation() {
        let (_folder, permits, web) = permits();
        let revoked_meanwhile = || permits.revoke(&web, START).map(drop);
        permits
            .grant(&web, START, FencingToken(1), revoked_meanwhile)
            .unwrap_err();
        HeldPermit::take(&permits.path(&web, START)).unwrap_err();
    }

    #[test]
    fn loss_of_the_folder_ends_its_permits() {
        let (folder, permits, web) = permits();
        assert_eq!(permits.clone().create().unwrap().id, permits.id);
        permits.grant(&web, START, FencingToken(1), || Ok(())).unwrap();
        let held = HeldPermit::take(&permits.path(&web, START)).unwrap();
        let moved = folder.path().join("moved");
        fs::rename(&permits.folder, &moved).unwrap();
        assert_ne!(permits.clone().create().unwrap().id, permits.id);
        permits.revoke(&web, START).unwrap_err();
        permits
            .grant(&web, START, FencingToken(1), || Ok(()))
            .unwrap_err();
        fs::remove_dir_all(moved).unwrap();
        assert!(!held.is_valid());
    }
}
