//! Space and inodes that the agent holds back, so that owners can start their sessions on a full disk and delete files.
//!
//! Invariant: only a start or a wake releases some of it. Otherwise any program that writes would take it. All calls block.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use regent_runtime::files;
use rustix::fs::{FallocateFlags, fallocate};

/// Files of the ballast: enough for eight starts, if other programs take the rest each time.
const FILES: u64 = 8 * FILES_PER_START as u64;
/// Files that one start releases: a little more than [`files::check_writable`] asks for.
const FILES_PER_START: usize = 40;
const FILE_BYTES: u64 = 32 << 10;
/// Size of the whole ballast.
pub(super) const BYTES: u64 = FILES * FILE_BYTES;

/// The folder `DATA/ballast`. Its files are created from the highest number down, and deleted from 0 up.
#[derive(Debug, Clone)]
pub(crate) struct Ballast(PathBuf);

impl Ballast {
    pub(crate) fn of(data: &Path) -> Self {
        Self(data.join("ballast"))
    }

    /// Creates the files, unless all exist.
    pub(super) fn fill(&self) -> io::Result<()> {
        if self.file(0).exists() {
            return Ok(());
        }
        // Only this folder, because a missing data folder must stay missing.
        if !self.0.exists() {
            fs::create_dir(&self.0)?;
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
        files::is_full(&self.0) && self.file(FILES - FILES_PER_START as u64).exists()
    }

    /// Frees the room for one start if the disk is full.
    pub(crate) fn relieve(&self) {
        if files::is_full(&self.0) {
            let deleted = (0..FILES).filter(|number| fs::remove_file(self.file(*number)).is_ok());
            let files = deleted.take(FILES_PER_START).count();
            tracing::warn!(
                files,
                "the disk is full; deleted files of the ballast for a start"
            );
        }
    }

    fn file(&self, number: u64) -> PathBuf {
        self.0.join(number.to_string())
    }
}
