//! Feature levels: compatibility between the versions of a cluster's members.
//!
//! A node that cannot decode a log entry stops. So each new field, variant or table has a feature level, and everything is
//! encoded at the level of the cluster ([`regent_types::level`]). That level rises when all members support it. From then on,
//! older versions refuse to start.

pub use regent_types::consensus::UnsupportedLevel;
pub use regent_types::level::FIRST_LEVEL;

use crate::faults;

/// Highest feature level that this version implements.
pub(crate) const LATEST_LEVEL: u32 = 3;

/// Returns the highest feature level that this program supports.
pub fn supported_level() -> u32 {
    LATEST_LEVEL + u32::from(faults::is_next_version())
}

/// Returns an error if this program does not support the cluster's feature level.
pub fn check_level(cluster: u32) -> Result<(), UnsupportedLevel> {
    let supported = supported_level();
    if cluster <= supported {
        return Ok(());
    }
    Err(UnsupportedLevel { cluster, supported })
}
