//! Backups: snapshot files that are streamed to a client.
//!
//! A [`Backup`] holds the immutable state at one revision, so a slow client can take any time to read it.
//! Besides the state, which is shared with the node, only one frame is in memory.

use std::io::{self, BufReader, Read, Write};
use std::path::Path;

use regent_state::State;
use regent_types::{ClusterId, Revision};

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

/// Summary of a verified backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupInfo {
    /// Cluster that the backup was taken from.
    pub cluster: Option<ClusterId>,
    /// Last revision in the backup.
    pub revision: Revision,
    /// Cluster time of the backup, in milliseconds since the Unix epoch.
    pub at: u64,
    /// Number of sessions.
    pub sessions: usize,
    /// Number of agents.
    pub agents: usize,
    /// Number of users.
    pub users: usize,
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

    /// Returns a summary.
    pub fn info(&self) -> BackupInfo {
        BackupInfo::of(&self.state)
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

impl BackupInfo {
    pub(crate) fn of(state: &State) -> Self {
        Self {
            cluster: state.cluster_id().cloned(),
            revision: state.revision(),
            at: state.now(),
            sessions: state.sessions().len(),
            agents: state.agents().len(),
            users: state.users().len(),
        }
    }
}
