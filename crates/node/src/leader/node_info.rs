//! Program version, supported feature level, disk space and problems of a node.
//!
//! Nodes exchange this as JSON, so that different versions can read it.

use std::collections::BTreeMap;
use std::path::Path;

use regent_state::{faults, supported_level};
use regent_types::Time;
use serde::{Deserialize, Serialize};

/// Facts that a node reports about itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeInfo {
    pub version: String,
    /// Highest feature level that the program supports.
    #[serde(rename = "supports")]
    pub(crate) supported_level: u32,
    /// Free bytes on the disk with the data directory. `None` if the node keeps its data in memory.
    pub disk_free: Option<u64>,
    /// Size of that disk in bytes.
    pub disk_total: Option<u64>,
    /// Equal for nodes that fail together; see [`machine`].
    #[serde(default)]
    pub machine: String,
    /// Messages of its own problems, by their codes.
    #[serde(default)]
    pub problems: BTreeMap<String, String>,
    pub last_backup: Option<Time>,
}

impl NodeInfo {
    /// Reads the facts of this process. `data_dir` is `None` if the node keeps its data in memory.
    pub(crate) fn of_this_node(data_dir: Option<&Path>) -> Self {
        let disk = data_dir.and_then(|data_dir| rustix::fs::statvfs(data_dir).ok());
        Self {
            version: version(),
            machine: machine(),
            problems: BTreeMap::new(),
            last_backup: None,
            supported_level: supported_level(),
            disk_free: disk
                .as_ref()
                .map(|disk| disk.f_bavail.saturating_mul(disk.f_frsize)),
            disk_total: disk
                .as_ref()
                .map(|disk| disk.f_blocks.saturating_mul(disk.f_frsize)),
        }
    }

    pub fn to_json(&self) -> String {
        serde_json::to_string(self).expect("numbers and strings can be written as JSON")
    }
}

/// Returns the boot id of the kernel, which containers share with their host. Nodes that cannot read it count as one machine.
pub fn machine() -> String {
    let id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id");
    id.unwrap_or_default().trim().to_owned()
}

/// Returns the program version. Upgrade tests let a process play the next version, which has the suffix `+next`.
pub fn version() -> String {
    let suffix = if faults::is_next_version() { "+next" } else { "" };
    format!("{}{suffix}", env!("CARGO_PKG_VERSION"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_fields_of_newer_versions_are_ignored() {
        let newer = r#"{"version":"9.0.0","supports":7,"mood":"good"}"#;
        let info: NodeInfo = serde_json::from_str(newer).unwrap();
        assert_eq!((info.version.as_str(), info.supported_level), ("9.0.0", 7));
    }

    #[test]
    fn disk_space_is_reported_and_survives_a_round_trip() {
        let info = NodeInfo::of_this_node(Some(Path::new(".")));
        assert!(info.disk_total > Some(0) && info.disk_free <= info.disk_total);
        assert_eq!(serde_json::from_str::<NodeInfo>(&info.to_json()).unwrap(), info);
    }
}
