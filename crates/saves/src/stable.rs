//! Reads a file so that each write that the read misses gives the file another change time.
//!
//! Saves recognize changes only by that time, and three kinds of writes would not set it:
//!
//! | write | remedy before the read |
//! | --- | --- |
//! | in the same tick of the clock as the last one | wait for the next tick |
//! | a long one that has set the time and is still copying | take the lock of the inode; except with `O_DIRECT` |
//! | through `mmap`, to a page that is dirty already | write the pages back, which protects them again; except on tmpfs |

use std::fs::File;
use std::io::{self, Read, Seek as _};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use rustic_core::jiff::Timestamp;
use rustix::fs::{SeekFrom, seek, syncfs};
use rustix::io::Errno;

use crate::entry::Entry;
use crate::error::At as _;
use crate::walk::Home;

/// Twice the longest tick of the kernel's clock.
const TICK: Duration = Duration::from_millis(20);
/// After this many files, one sync of the file system is faster than one for each file.
const MAX_SINGLE_SYNCS: usize = 256;

/// Size from which the holes of a file are not read. Finding them takes a system call for each read.
const MIN_SPARSE_BYTES: u64 = 16 << 20;

/// Opens the files of one pass over a home.
pub(crate) struct StableReads {
    home: Home,
    syncs: Mutex<Syncs>,
}

struct Syncs {
    files_read: usize,
    /// Time at which the sync of the whole file system began, or `Timestamp::MIN` before that sync.
    all_synced_at: Timestamp,
}

impl StableReads {
    pub(crate) fn new(home: Home) -> Arc<Self> {
        Arc::new(Self {
            home,
            syncs: Mutex::new(Syncs {
                files_read: 0,
                all_synced_at: Timestamp::MIN,
            }),
        })
    }

    /// Returns the content of a file, up to its recorded size. Costs nothing until it is read.
    /// After an error, it ends early and counts as unreadable.
    pub(crate) fn content(self: &Arc<Self>, entry: &Entry, file: File) -> Box<dyn Read + Send> {
        Box::new(Reader {
            reads: self.clone(),
            path: entry.path.clone(),
            file: file.take(entry.node.meta.size),
            size: entry.node.meta.size,
            hole_bytes: 0,
            unstable_since: entry.node.meta.ctime,
        })
    }

    /// Applies the three remedies from the table above, in that order.
    fn stabilize(&self, mut file: &File, changed_at: Timestamp) -> io::Result<()> {
        wait_for_tick(changed_at);

        // Seek only to take the lock of the inode. Ignore the result: the call fails for a file without data.
        let _ = seek(file, SeekFrom::Data(0));
        file.rewind()?;

        let mut syncs = self.syncs.lock();
        syncs.files_read += 1;
        if syncs.files_read == MAX_SINGLE_SYNCS {
            syncs.all_synced_at = Timestamp::now();
            syncfs(file)?;
        } else if changed_at + tick_of(changed_at) >= syncs.all_synced_at {
            // No sync of the file system is known to cover the last change of this file.
            file.sync_data()?;
        }
        Ok(())
    }
}

/// Waits until a change would get a later time than this one.
pub(crate) fn wait_for_tick(changed_at: Timestamp) {
    // A time far in the future is from before a correction of the clock.
    let age = Timestamp::now().duration_since(changed_at).unsigned_abs();
    std::thread::sleep(tick_of(changed_at).saturating_sub(age));
}

/// Returns the resolution of a time. A time without a fraction may be from a file system that stores only whole seconds.
fn tick_of(time: Timestamp) -> Duration {
    TICK + Duration::from_secs((time.subsec_nanosecond() == 0).into())
}

struct Reader {
    reads: Arc<StableReads>,
    path: PathBuf,
    file: io::Take<File>,
    size: u64,
    /// Rest of the hole at the current position. The position of `file` is already behind it.
    hole_bytes: u64,
    /// Change time of the file, until the first read.
    unstable_since: Option<Timestamp>,
}

impl Reader {
    fn read_stable(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if let Some(changed_at) = self.unstable_since.take() {
            self.reads.stabilize(self.file.get_ref(), changed_at)?;
        }
        if self.hole_bytes == 0 && self.size >= MIN_SPARSE_BYTES {
            self.skip_hole()?;
        }
        if self.hole_bytes == 0 {
            return self.file.read(buffer);
        }
        let length = buffer
            .len()
            .min(usize::try_from(self.hole_bytes).unwrap_or(usize::MAX));
        buffer[..length].fill(0);
        self.hole_bytes -= length as u64;
        Ok(length)
    }

    /// Moves behind a hole at the current position. Reading that would push other files out of the page cache.
    fn skip_hole(&mut self) -> io::Result<()> {
        let remaining = self.file.limit();
        let position = self.size - remaining;
        let file = self.file.get_mut();
        let data = match seek(&*file, SeekFrom::Data(position)) {
            Ok(data) => data,
            // Only a hole follows, or the file has shrunk.
            Err(Errno::NXIO) => file.seek(io::SeekFrom::End(0))?,
            // The file system does not tell.
            Err(_) => return Ok(()),
        };
        self.hole_bytes = data.saturating_sub(position).min(remaining);
        self.file.set_limit(remaining - self.hole_bytes);
        Ok(())
    }
}

impl Read for Reader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.read_stable(buffer).at(&self.path);
        let home = &self.reads.home;
        let bytes = read.unwrap_or_else(|error| {
            home.unreadable.lock().insert(self.path.clone(), error);
            home.cut_files.fetch_add(1, Ordering::Relaxed);
            self.file.set_limit(0);
            0
        });
        home.pipe.advance(bytes).map_err(io::Error::other)?;
        Ok(bytes)
    }
}
