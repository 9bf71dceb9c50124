//! Keeps snapshots from filling the disk. A node can go on without a new snapshot, but stops if its log does not fit.

use std::fs::File;
use std::io::{self, Write};

use rustix::fs::StatVfs;

/// Space that snapshots leave for the log: a tenth of the disk, and at most this many bytes.
const MAX_RESERVE: u64 = 256 << 20;

/// Returns the bytes that snapshots may still take on a disk.
pub(super) fn available(disk: &StatVfs) -> u64 {
    let reserve = MAX_RESERVE.min(disk.f_blocks * disk.f_frsize / 10);
    (disk.f_bavail * disk.f_frsize).saturating_sub(reserve)
}

/// A file whose writes fail with [`io::ErrorKind::StorageFull`] before they take the reserve.
pub(super) struct Sparing<'a>(pub(super) &'a File);

impl Write for Sparing<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let disk = rustix::fs::fstatvfs(self.0)?;
        // Some file systems report no size.
        if disk.f_blocks > 0 && available(&disk) < bytes.len() as u64 {
            let message = "the rest of the disk is reserved for the log";
            return Err(io::Error::new(io::ErrorKind::StorageFull, message));
        }
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}
