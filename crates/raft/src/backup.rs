//! Backups: snapshot files that are streamed to a client.
//!
//! A [`Backup`] holds the immutable state at one revision, so a slow client can take any time to read it.
//! Besides the state, which is shared with the node, only one frame is in memory.

use std::io::{self, BufReader, Read, Write};
use std::path::Path;

use regent_state::{State, Summary};
use regent_types::Revision;

use crate::config::{SnapshotMeta, StoredMembership};
use crate::machine::View;
use crate::snapshot::{SnapshotError, format};

/// Read buffer: several frames.
const BUFFER: usize = 1024 * 1024;

/// The state at one revision, ready to be written.
pub struct Backup {
    pub(crate) state: State,
    pub(crate) meta: SnapshotMeta,
}

impl View {
    /// Returns a backup of this view.
    pub fn backup(&self) -> Backup {
        Backup {
            state: self.state.clone(),
            meta: SnapshotMeta {
                last_log_id: self.last,
                last_membership: StoredMembership::clone(&self.membership),
            },
        }
    }
}

impl Backup {
    /// Reads a whole backup, and verifies its checksums and the digest of its records. `path` is only for messages.
    pub fn read(path: &Path, input: impl Read) -> Result<Self, SnapshotError> {
        let (header, state) = format::read(path, &mut BufReader::with_capacity(BUFFER, input))?;
        Ok(Self {
            state,
            meta: header.meta(),
        })
    }

    /// Returns the replicated state.
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Returns the state for changes. Benchmarks create large clusters this way.
    pub fn state_mut(&mut self) -> &mut State {
        &mut self.state
    }

    /// Returns a summary.
    pub fn info(&self) -> Summary {
        self.state.summary()
    }

    /// Returns the last revision in the backup.
    pub fn revision(&self) -> Revision {
        self.state.revision()
    }

    /// Writes the backup. Blocks while `output` blocks.
    pub fn write_to(&self, output: impl Write) -> io::Result<()> {
        format::write(output, &self.state, &self.meta)
    }
}
