//! Space and inodes that the agent holds back, so that owners can start their sessions on a full disk and delete files.
//!
//! Invariants: only a start or a wake releases a share of it, because any program that writes would take it otherwise. One user
//! cannot use it up, which would make the agent unhealthy. All calls block.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use regent_runtime::disk::Amount;
use regent_runtime::files;
use regent_types::{SessionName, UserName};
use rustix::fs::{FallocateFlags, fallocate};

/// Files of the ballast: enough for eight starts, if other programs take the rest each time.
const FILES: u64 = 8 * FILES_PER_START as u64;
/// Files that one start releases: a little more than [`files::check_writable`] asks for.
const FILES_PER_START: usize = 40;
const FILE_BYTES: u64 = 32 << 10;
/// The last three shares are kept for users who have had none.
const KEPT_FILES: u64 = 3 * FILES_PER_START as u64;
/// Leaves shares to the owner of a program that restarts in a loop and fills the disk each time.
const MAX_SHARES_PER_SESSION: usize = 2;
/// Room for one start.
pub(super) const SHARE: Amount = Amount {
    bytes: FILES_PER_START as u64 * FILE_BYTES,
    files: FILES_PER_START as u64,
};
/// Size of the whole ballast.
pub(super) const BYTES: u64 = FILES * FILE_BYTES;

/// The folder `DATA/ballast`. Its files are created from the highest number down, and deleted from 0 up.
#[derive(Debug)]
pub(crate) struct Ballast {
    folder: PathBuf,
    /// One entry per share that was released since the ballast was complete.
    recipients: Mutex<Vec<Recipient>>,
}

/// Session that needs room to start. A wake names no user, so it gets none of the kept shares.
pub(crate) type Recipient = (SessionName, Option<UserName>);

impl Ballast {
    pub(crate) fn of(data: &Path) -> Self {
        Self {
            folder: data.join("ballast"),
            recipients: Mutex::default(),
        }
    }

    /// Creates the files, unless all exist.
    pub(super) fn fill(&self) -> io::Result<()> {
        if self.file(0).exists() {
            return Ok(());
        }
        // Only this folder, because a missing data folder must stay missing.
        if !self.folder.exists() {
            fs::create_dir(&self.folder)?;
        }
        for number in (0..FILES).rev() {
            fallocate(
                File::create(self.file(number))?,
                FallocateFlags::empty(),
                0,
                FILE_BYTES,
            )?;
        }
        Ok(())
    }

    /// Returns true if the disk is full, and the ballast has room for another start.
    pub(crate) fn can_relieve(&self) -> bool {
        self.is_disk_full() && self.file(FILES - FILES_PER_START as u64).exists()
    }

    /// Frees the room for one start if the disk is full, unless the recipient has had its part.
    pub(super) fn relieve(&self, recipient: Recipient) {
        // Held during the check, so that concurrent starts use one share.
        let mut recipients = self.recipients.lock();
        if self.is_disk_full() {
            self.release(&mut recipients, recipient);
        }
    }

    /// Counts the last share of a recipient against the session that has taken it.
    pub(super) fn charge(&self, recipient: &Recipient, taker: Recipient) {
        if let Some(entry) = self
            .recipients
            .lock()
            .iter_mut()
            .rfind(|entry| *entry == recipient)
        {
            *entry = taker;
        }
    }

    pub(super) fn is_disk_full(&self) -> bool {
        files::is_full(&self.folder)
    }

    fn release(&self, recipients: &mut Vec<Recipient>, (session, user): Recipient) -> bool {
        if self.file(0).exists() {
            recipients.clear();
        }
        let end = if user.is_some() && recipients.iter().all(|(_, earlier)| *earlier != user) {
            FILES
        } else if recipients
            .iter()
            .filter(|(earlier, _)| *earlier == session)
            .count()
            < MAX_SHARES_PER_SESSION
        {
            FILES - KEPT_FILES
        } else {
            0
        };
        let deleted = (0..end).filter(|number| fs::remove_file(self.file(*number)).is_ok());
        let files = deleted.take(FILES_PER_START).count();
        if files > 0 {
            tracing::warn!(%session, files, "the disk is full; deleted files of the ballast for a start");
            recipients.push((session, user));
        }
        files > 0
    }

    fn file(&self, number: u64) -> PathBuf {
        self.folder.join(number.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: a restart loop on a full disk made the agent unhealthy.
    #[test]
    fn one_user_cannot_use_up_the_ballast() {
        let data = tempfile::tempdir().unwrap();
        let ballast = Ballast::of(data.path());
        let of = |session: &str, user: &str| (session.parse().unwrap(), user.parse().ok());
        let shares = |session, user| {
            (0..10)
                .filter(|_| ballast.release(&mut ballast.recipients.lock(), of(session, user)))
                .count()
        };
        // A refill forgets the recipients.
        for _ in 0..2 {
            ballast.fill().unwrap();
            assert_eq!(["a", "b", "c", "d"].map(|name| shares(name, "mal")), [2, 2, 1, 0]);
            assert_eq!([shares("wakes", ""), shares("e", "alice")], [0, 1]);
            ballast.charge(&of("c", "mal"), of("a", "mal"));
            ballast.charge(&of("e", "alice"), of("b", "mal"));
            assert_eq!([shares("c", "mal"), shares("e", "alice")], [0, 1]);
        }
    }
}
