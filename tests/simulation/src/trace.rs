//! Records everything that happens in a run, and computes a hash of it.
//!
//! Two runs are identical if their hashes are equal. The trace contains every network delivery with a hash of its
//! bytes, every response to a client, and every fault. The lines can also be written to a file, to find the first
//! difference between two runs.

use std::fmt;
use std::io::Write;
use std::sync::Arc;

use parking_lot::Mutex;
use xxhash_rust::xxh3::Xxh3;

/// Trace of one run. Clones share it.
#[derive(Clone, Default)]
pub struct Trace(Arc<Mutex<Inner>>);

#[derive(Default)]
struct Inner {
    hash: Xxh3,
    lines: u64,
    kept: Option<Box<dyn Write + Send>>,
}

impl fmt::Debug for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Trace").finish_non_exhaustive()
    }
}

impl Trace {
    /// Creates a trace that also writes its lines to `kept`.
    pub fn kept(kept: Option<Box<dyn Write + Send>>) -> Self {
        Self(Arc::new(Mutex::new(Inner {
            kept,
            ..Inner::default()
        })))
    }

    /// Adds a line. `now` is the simulated time in milliseconds.
    pub fn note(&self, now: u64, what: fmt::Arguments<'_>) {
        let line = format!("{now} {what}\n");
        let mut inner = self.0.lock();
        inner.hash.update(line.as_bytes());
        inner.lines += 1;
        if let Some(kept) = &mut inner.kept {
            // Ignores errors, because a full disk must not change the run.
            let _ = kept.write_all(line.as_bytes());
        }
    }

    /// Returns the hash and the number of lines.
    pub fn sum(&self) -> (u64, u64) {
        let inner = self.0.lock();
        (inner.hash.digest(), inner.lines)
    }
}
