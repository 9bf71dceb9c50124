//! Backups: snapshot files that are streamed to a client.
//!
//! A [`Backup`] holds the immutable state at one revision, so a slow client can take any time to read it.
//! Besides the state, which is shared with the node, only one frame is in memory.

use std::fs::File;
use std::io::{self, BufReader, Write};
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
    state: State,
    meta: SnapshotMeta,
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
    /// Reads a whole backup and verifies its checksums and the digest of its records.
    pub fn read(path: &Path) -> Result<Self, SnapshotError> {
        load(path).map(|(_, state)| Self::of(&state))
    }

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

/// Reads and verifies a backup.
pub(crate) fn load(path: &Path) -> Result<(SnapshotMeta, State), SnapshotError> {
    let file = File::open(path).map_err(|source| SnapshotError::Io {
        path: path.to_owned(),
        what: "cannot open the backup",
        source,
    })?;
    let (header, state) = format::read(path, &mut BufReader::with_capacity(BUFFER, file))?;
    Ok((header.meta(), state))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise no test would notice that a later version cannot read the records of a table.
    #[test]
    fn every_table_has_a_record_in_a_frozen_backup() {
        let frozen = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/blackbox/frozen");
        let mut missing: Vec<_> = State::new().empty_tables().collect();
        for item in std::fs::read_dir(frozen).unwrap() {
            let folder = item.unwrap().path();
            if folder.is_dir() {
                let (_, state) = load(&folder.join("state.backup")).unwrap();
                missing.retain(|kind| state.empty_tables().any(|empty| empty == *kind));
            }
        }
        assert!(
            missing.is_empty(),
            "add {missing:?} to tests/blackbox/frozen/freeze.sh, and write a new folder with it"
        );
    }
}
