//! Memory limit of this process's control group, for agents that run in a container.
//!
//! Supports control groups v1 and v2. Groups are nested and the lowest limit applies, so parent groups are
//! read too, as far as this process can see them.

use std::fs;
use std::path::Path;

use procfs::ProcessCGroup;
use procfs::process::{MountInfo, Process};
use regent_types::Memory;

/// Returns the limit, or `None` if there is none or it cannot be read.
pub(crate) fn memory_limit() -> Option<Memory> {
    let process = Process::myself().ok()?;
    let mounts = process.mountinfo().ok()?;
    let groups = process.cgroups().ok()?;
    let limits = mounts.iter().flat_map(|mount| {
        groups.0.iter().filter_map(|group| {
            let file = limit_file(mount, group)?;
            lowest(&mount.mount_point, &mount.root, &group.pathname, file)
        })
    });
    limits.min().map(Memory)
}

/// Returns the name of the limit file, if the group belongs to this mounted hierarchy and the hierarchy
/// limits memory.
fn limit_file(mount: &MountInfo, group: &ProcessCGroup) -> Option<&'static str> {
    match mount.fs_type.as_str() {
        "cgroup2" if group.hierarchy == 0 => Some("memory.max"),
        "cgroup" if mount.super_options.contains_key("memory") => {
            let limits_memory = group.controllers.iter().any(|controller| controller == "memory");
            limits_memory.then_some("memory.limit_in_bytes")
        }
        _ => None,
    }
}

/// Returns the lowest limit of a group and its parents. `root` is the group mounted at `mount_point`.
fn lowest(mount_point: &Path, root: &str, group: &str, file: &str) -> Option<u64> {
    // If the group is outside of the mounted part, only the mounted part can be read.
    let below = Path::new(group).strip_prefix(root).unwrap_or(Path::new(""));
    let own = mount_point.join(below);
    own.ancestors()
        .take_while(|folder| folder.starts_with(mount_point))
        // Skips groups without a limit. Their file contains `max`.
        .filter_map(|folder| fs::read_to_string(folder.join(file)).ok()?.trim().parse().ok())
        .min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lowest_limit_of_nested_groups_applies() {
        let mount = tempfile::tempdir().unwrap();
        let own = mount.path().join("pod/agent");
        fs::create_dir_all(&own).unwrap();
        for (group, limit) in [("", "900"), ("pod", "300"), ("pod/agent", "max")] {
            fs::write(mount.path().join(group).join("memory.max"), format!("{limit}\n")).unwrap();
        }
        let lowest = |root, group| lowest(mount.path(), root, group, "memory.max");
        assert_eq!(lowest("/", "/pod/agent"), Some(300));
        // In a container, its own group appears as the root of the hierarchy.
        assert_eq!(lowest("/docker/x", "/docker/x"), Some(900));
        assert_eq!(lowest("/docker/x", "/docker/x/pod"), Some(300));
        fs::write(own.join("memory.max"), "200\n").unwrap();
        assert_eq!(lowest("/", "/pod/agent"), Some(200));
    }
}
