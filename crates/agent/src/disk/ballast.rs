//! Space and inodes that the agent holds back, so that owners can start their sessions on a full disk and delete files.
//!
//! The ballast is released as a whole, and created again when the disk has room. All calls block.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use regent_linux::files;
use rustix::fs::{FallocateFlags, fallocate};

/// Size of the ballast: ten times what [`files::check_writable`] asks for.
pub(super) const BYTES: u64 = 10 << 20;
const FILES: u64 = 320;

/// The folder `DATA/ballast`. File 0 is created last and deleted first, so it shows that the ballast is complete.
#[derive(Debug)]
pub(crate) struct Ballast {
    folder: PathBuf,
}

impl Ballast {
    pub(crate) fn of(data: &Path) -> Self {
        Self {
            folder: data.join("ballast"),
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
                BYTES / FILES,
            )?;
        }
        Ok(())
    }

    /// Returns true if the ballast exists, on a disk that is full.
    pub(crate) fn can_make_room(&self) -> bool {
        self.is_disk_full() && self.file(0).exists()
    }

    /// Deletes the files if the disk is full.
    pub(super) fn release_if_disk_is_full(&self) {
        if !self.is_disk_full() {
            return;
        }
        let deleted = (0..FILES).filter(|number| fs::remove_file(self.file(*number)).is_ok());
        if deleted.count() > 0 {
            tracing::warn!("the disk is full; deleted the ballast, so that a session can start");
        }
    }

    pub(super) fn is_disk_full(&self) -> bool {
        files::is_full(&self.folder)
    }

    fn file(&self, number: u64) -> PathBuf {
        self.folder.join(number.to_string())
    }
}
