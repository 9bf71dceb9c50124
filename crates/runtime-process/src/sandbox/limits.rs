//! Shows the limits of a sandbox in `/sys/fs/cgroup`, where Java, Node.js and others read them to size their heaps.
//!
//! Invariant: a sandbox sees only its own control groups, and cannot change them.

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::path::Path;

use nix::sched::CloneFlags;
use rustix::mount::{MountFlags, mount};

use crate::layout::LaunchRecord;

const ROOT: &str = "/sys/fs/cgroup";
/// Controllers of cgroup v1 that must all be mounted before Java reads any limit.
const CONTROLLERS: [&str; 4] = ["cpu", "cpuacct", "cpuset", "memory"];

/// Fills `/sys/fs/cgroup`. Runs in process 1, after the shim has moved that process into the session's groups.
pub(super) fn show(launch: &LaunchRecord) -> io::Result<()> {
    let root = Path::new(ROOT);
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    if root.exists() {
        // The agent shares `/sys`.
        return Ok(());
    }
    if !launch.cgroups.is_empty() {
        nix::sched::unshare(CloneFlags::CLONE_NEWCGROUP)?;
    }

    // Without a memory controller, the shim enforces the limit and plain files show it. With a controller, the mounts of
    // the real groups go on top.
    fs::create_dir_all(root.join("memory"))?;
    if let Some(bytes) = launch.spec.memory_bytes {
        for file in [
            "memory.max",
            "memory.high",
            "memory/memory.limit_in_bytes",
            "memory/memory.soft_limit_in_bytes",
        ] {
            fs::write(root.join(file), format!("{bytes}\n"))?;
        }
    }

    if launch.has_memory_controller
        && let Some(session_group) = launch.cgroups.first().and_then(|path| path.file_name())
    {
        mount_groups(&groups, session_group)?;
    }
    Ok(())
}

/// Mounts the hierarchies read-only. `groups` is `/proc/self/cgroup` from before the new cgroup namespace hid the groups' names.
fn mount_groups(groups: &str, session_group: &OsStr) -> io::Result<()> {
    let root = Path::new(ROOT);
    let flags = MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    let has_v1 = groups.contains(":memory:");
    // Each line is `id:controllers:group`. The line of cgroup v2 has no controllers.
    for (controllers, group) in groups
        .lines()
        .filter_map(|line| line.split_once(':')?.1.split_once(':'))
    {
        let (kind, path) = match controllers {
            "" => ("cgroup2", root.join(if has_v1 { "unified" } else { "" })),
            _ if has_v1 && controllers.split(',').any(|name| CONTROLLERS.contains(&name)) => {
                ("cgroup", root.join(controllers))
            }
            _ => continue,
        };
        fs::create_dir_all(&path)?;
        // A joint hierarchy such as `cpu,cpuacct` also appears under the name of each controller.
        for name in controllers.split(',').filter(|name| *name != controllers) {
            std::os::unix::fs::symlink(controllers, root.join(name))?;
        }
        mount(kind, &path, kind, flags, &*std::ffi::CString::new(controllers)?)?;
        if !Path::new(group).ends_with(session_group) {
            // The session has no group of its own in this hierarchy, so hide the group that it has inherited.
            mount("tmpfs", &path, "tmpfs", flags, None)?;
        }
    }
    Ok(())
}
