//! Backups: snapshot files that are streamed to a client.
//!
//! A [`Backup`] holds the immutable state at one revision, so a slow client can take any time to read it.
//! Besides the state, which is shared with the node, only one frame is in memory.

use std::io::{self, BufReader, Read, Write};
use std::path::Path;
use std::sync::Arc;

use crate::config::{SnapshotMeta, StoredMembership};
use crate::machine::View;
use crate::snapshot::{SnapshotError, format};
use crate::state::{Rules, typed};

/// The state at one revision, ready to be written or restored.
pub struct Backup<S> {
    /// The replicated state.
    pub state: Arc<S>,
    pub(crate) meta: SnapshotMeta,
    /// Highest term of a known vote. A backup file has none.
    pub(crate) voted: u64,
}

impl<S> View<S> {
    /// Returns a backup of this view.
    pub fn backup(&self) -> Backup<S> {
        Backup {
            state: self.state.clone(),
            meta: SnapshotMeta {
                last_log_id: self.last,
                last_membership: StoredMembership::clone(&self.membership),
            },
            voted: 0,
        }
    }
}

impl<S: Rules> Backup<S> {
    /// Reads a whole backup, and verifies its checksums and the digest of its records. `path` is only for messages.
    pub fn read(path: &Path, input: impl Read) -> Result<Self, SnapshotError> {
        let mut input = BufReader::with_capacity(format::BUFFER_BYTES, input);
        let (header, state) = format::read_backup(path, &mut input, &S::default())?;
        Ok(Self {
            state: typed(state),
            meta: header.meta(),
            voted: 0,
        })
    }

    /// Writes the backup. Blocks while `output` blocks.
    pub fn write_to(&self, output: impl Write) -> io::Result<()> {
        format::write(output, &*self.state, &self.meta)
    }
}
