//! Revisions that a runtime keeps with a home, out of the reach of its sessions.
//!
//! The log and the disk can each go back in time: the log by a restore from a backup, the disk when an older one is mounted. The
//! agent notices both by comparing the stamps with its commands. So a stamp must be on the same storage as its home.

/// Kind of a stamp. Its value only grows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HomeStamp {
    /// Ticket of the last job that has saved or restored the files. If the log has a higher one, the files are outdated.
    Origin,
    /// Revision at which the home has got its owner and its lock. If the log has a lower one, its rights are outdated.
    Assignment,
}

impl HomeStamp {
    /// All kinds.
    pub const ALL: [Self; 2] = [Self::Origin, Self::Assignment];

    /// Returns the name under which runtimes store the stamp.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Origin => "origin",
            Self::Assignment => "assignment",
        }
    }
}
