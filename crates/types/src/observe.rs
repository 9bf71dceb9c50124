//! REST bodies that show what a session does: its measured usage and its timeline.

use serde::{Deserialize, Serialize};

use crate::Time;

/// Response to `GET /sessions/{name}/usage`. Only for display: a session may be able to falsify its own values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct SessionUsage {
    /// CPU in thousandths of a core, averaged over one second.
    pub cpu_millis: u64,
    /// Memory in bytes, without the file cache that the kernel frees first.
    pub memory_bytes: u64,
    /// Number of processes, without threads.
    pub processes: u64,
    /// Disk space in bytes: the home, `/tmp`, and other files that a container has written. `null` if it is not known.
    #[serde(default)]
    pub disk_bytes: Option<u64>,
}

/// Response to `GET /sessions/{name}/timeline`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Timeline {
    /// The creation and the latest changes, oldest first.
    pub entries: Vec<TimelineEntry>,
}

/// A change of a session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TimelineEntry {
    /// Time of the change.
    pub time: Time,
    /// Description for people. Its wording may change.
    pub text: String,
}
