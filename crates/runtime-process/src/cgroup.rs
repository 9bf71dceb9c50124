//! Control groups of sessions: limits of CPU and memory, and the freezer.
//!
//! Sessions get one only if the agent may create groups. Without the memory controller, the shim enforces that limit
//! (`memory`). Without the CPU controller, the CPU is not limited. Invariant: sessions report the limits that were applied,
//! not the requested ones.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use regent_linux::lifeline::ProcessId;
use regent_runtime::StartSpec;
use serde::{Deserialize, Serialize};

/// Period of the CPU quota in microseconds, the kernel's default.
const CPU_PERIOD_US: u64 = 100_000;
/// Minimum CPU quota in microseconds that the kernel accepts.
const CPU_QUOTA_MIN_US: u64 = 1_000;
/// Timeout for killed processes to leave a group.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Mount points of cgroup v2: alone, or beside v1.
const MOUNTS: [&str; 2] = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"];

/// Returns the groups in which sessions can have their own groups, one per hierarchy.
pub(crate) fn delegated() -> Vec<PathBuf> {
    let own = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let v1 = own.lines().filter_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
        let is_needed = controllers
            .split(',')
            .any(|name| name == "cpu" || name == "memory");
        is_needed.then(|| Path::new(MOUNTS[0]).join(controllers).join(path))
    });
    let is_writable = |parent: &PathBuf| rustix::fs::access(parent, rustix::fs::Access::WRITE_OK).is_ok();
    v1.chain(delegated_v2(&own)).filter(is_writable).collect()
}

/// Returns the group of cgroup v2 for sessions. That is the parent of this process's group if the service
/// manager delegated it (`Delegate=yes` and `DelegateSubgroup=` in systemd), or the root group if this process is in it.
fn delegated_v2(own: &str) -> Option<PathBuf> {
    let own = own.lines().find_map(|line| line.strip_prefix("0::/"))?;
    let mut mounts = MOUNTS.into_iter().map(Path::new);
    let mount = mounts.find(|mount| mount.join("cgroup.controllers").exists())?;
    let parent = mount.join(Path::new(own).parent().unwrap_or(Path::new("")));
    (own.is_empty() || is_delegated(&parent)).then_some(parent)
}

/// Returns whether the service manager has delegated a group.
pub(crate) fn is_delegated(group: &Path) -> bool {
    ["trusted.delegate", "user.delegate"].into_iter().any(|name| {
        let mut value = [0; 8];
        rustix::fs::getxattr(group, name, &mut value).is_ok_and(|n| value.get(..n) == Some(b"1".as_slice()))
    })
}

/// Enables the controllers for a new group at this path. Returns whether it can limit memory.
pub(crate) fn enable_controllers(path: &Path) -> bool {
    // Both fail if the controllers are not available. `+cpu` alone would make the root group
    // of a container threaded, and its children unusable.
    let enable = |controllers| fs::write(path.with_file_name("cgroup.subtree_control"), controllers);
    let _ = enable("+cpu +memory").or_else(|_| enable("+memory"));
    path.with_file_name("memory.limit_in_bytes").exists()
        || fs::read_to_string(path.with_file_name("cgroup.subtree_control"))
            .is_ok_and(|names| names.contains("memory"))
}

/// Control group of a session.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Cgroup {
    pub(crate) path: PathBuf,
    pub(crate) limits_cpu: bool,
    pub(crate) limits_memory: bool,
    /// Hibernation may freeze the group: the kernel has a freezer, and the shim is outside of the group.
    pub(crate) freezes: bool,
}

impl Cgroup {
    /// Creates a group with the limits that its controllers offer, and moves processes into it.
    pub(crate) fn create(path: &Path, spec: &StartSpec, processes: &[ProcessId]) -> io::Result<Self> {
        fs::create_dir(path)?;
        // Programs read their limits, whatever the umask of the agent is.
        fs::set_permissions(path, std::os::unix::fs::PermissionsExt::from_mode(0o755))?;
        let set = |file: &str, value: String| fs::write(path.join(file), value).is_ok();
        let limits_memory = spec.memory_bytes.is_some_and(|bytes| {
            let is_set =
                set("memory.max", bytes.to_string()) || set("memory.limit_in_bytes", bytes.to_string());
            // Both files are missing if the kernel has no swap accounting.
            let _ = set("memory.swap.max", "0".to_owned())
                || set("memory.memsw.limit_in_bytes", bytes.to_string());
            is_set
        });
        let limits_cpu = spec.cpu_milli.is_some_and(|milli| {
            let quota = (milli.saturating_mul(CPU_PERIOD_US) / 1000).max(CPU_QUOTA_MIN_US);
            set("cpu.max", format!("{quota} {CPU_PERIOD_US}")) || set("cpu.cfs_quota_us", quota.to_string())
        });
        if let Some(milli) = spec.reserved_cpu_milli() {
            // A tenth of a core gets the default weight. The agent and its helpers have that too, and would starve smaller sessions.
            let weight = milli.clamp(1, 10_000);
            let shares = regent_runtime::resources::cpu_shares(weight * 10);
            // Both files are missing without the CPU controller.
            let _ = set("cpu.weight", weight.to_string()) || set("cpu.shares", shares.to_string());
        }
        for process in processes {
            fs::write(path.join("cgroup.procs"), process.pid.to_string())?;
        }
        let has_shim = processes.iter().any(|process| process.pid == std::process::id());
        Ok(Self {
            path: path.to_owned(),
            limits_cpu,
            limits_memory,
            freezes: !has_shim && path.join("cgroup.freeze").exists(),
        })
    }

    /// Returns the number of processes that the kernel has killed in the group for a lack of memory.
    pub(crate) fn memory_kills(&self) -> u64 {
        let read = |file: &str| fs::read_to_string(self.path.join(file));
        let events = read("memory.events")
            .or_else(|_| read("memory.oom_control"))
            .unwrap_or_default();
        let killed = events.lines().find_map(|line| line.strip_prefix("oom_kill "));
        killed.and_then(|count| count.parse().ok()).unwrap_or_default()
    }

    /// Freezes the group and waits until all its processes have stopped.
    pub(crate) fn freeze(&self, timeout: Duration) -> io::Result<()> {
        fs::write(self.path.join("cgroup.freeze"), "1")?;
        let deadline = Instant::now() + timeout;
        while !fs::read_to_string(self.path.join("cgroup.events"))?.contains("frozen 1") {
            if Instant::now() >= deadline {
                return Err(io::Error::other(
                    "processes are still running in the frozen group",
                ));
            }
            std::thread::sleep(FREEZE_INTERVAL);
        }
        Ok(())
    }

    /// Resumes the processes of the group. Succeeds if the group no longer exists.
    pub(crate) fn thaw(&self) -> io::Result<()> {
        let file = self.path.join("cgroup.freeze");
        match fs::write(&file, "0") {
            Err(error) if file.exists() => Err(error),
            _ => Ok(()),
        }
    }

    /// Kills all processes of the group.
    pub(crate) fn kill(&self) {
        // The file is missing before Linux 5.14. `remove` fails if processes are left.
        let _ = fs::write(self.path.join("cgroup.kill"), "1");
    }
}

/// Removes a group. Waits briefly for processes that were just killed, and fails if any are left.
pub(crate) fn remove(path: &Path) -> io::Result<()> {
    let deadline = Instant::now() + REMOVE_TIMEOUT;
    loop {
        match fs::remove_dir(path) {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy && Instant::now() < deadline => {
                std::thread::sleep(FREEZE_INTERVAL);
            }
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => return Ok(()),
        }
    }
}

/// Describes the applied limits, as entries of the session's metadata.
pub(crate) fn describe_limits(spec: &StartSpec, cgroups: &[Cgroup]) -> [(String, String); 2] {
    let cpu = match spec.cpu_milli {
        None => "none requested".to_owned(),
        Some(milli) if cgroups.iter().any(|cgroup| cgroup.limits_cpu) => {
            format!("{milli}m for the session (cgroup)")
        }
        Some(_) => "not applied: the agent has no delegated control group".to_owned(),
    };
    let memory = match spec.memory_bytes {
        None => "none requested".to_owned(),
        Some(bytes) if cgroups.iter().any(|cgroup| cgroup.limits_memory) => {
            format!("{bytes} bytes for the session (cgroup)")
        }
        Some(bytes) => format!("{bytes} bytes for the session (checked every second)"),
    };
    [("cpuLimit".to_owned(), cpu), ("memoryLimit".to_owned(), memory)]
}

/// Interval between checks whether processes have stopped.
pub(crate) const FREEZE_INTERVAL: Duration = Duration::from_millis(2);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_request_sets_the_weight_and_keeps_the_limit() {
        for (request, weight) in [(Some(250), "250"), (Some(1), "1"), (None, "2000")] {
            let spec = StartSpec {
                cpu_milli: Some(2000),
                cpu_request_milli: request,
                ..crate::probe::spec()
            };
            let parent = tempfile::tempdir().unwrap();
            let cgroup = Cgroup::create(&parent.path().join("group"), &spec, &[]).unwrap();
            let read = |file: &str| fs::read_to_string(cgroup.path.join(file)).unwrap();
            assert_eq!(["cpu.max", "cpu.weight"].map(read), ["200000 100000", weight]);
        }
    }

    #[test]
    fn only_applied_limits_are_reported() {
        let spec = StartSpec {
            cpu_milli: Some(250),
            memory_bytes: Some(64 << 20),
            ..crate::probe::spec()
        };
        // A normal folder is enough here. In a control group, the kernel provides the files.
        let parent = tempfile::tempdir().unwrap();
        let cgroup = Cgroup::create(
            &parent.path().join("regent-a-1"),
            &spec,
            &[ProcessId { pid: 7, start: 1 }],
        )
        .unwrap();
        let read = |file: &str| fs::read_to_string(cgroup.path.join(file)).unwrap();
        assert_eq!(
            ["cpu.max", "memory.max", "cgroup.procs"].map(read),
            ["25000 100000", "67108864", "7"]
        );
        let [(_, cpu), (_, memory)] = describe_limits(&spec, &[cgroup]);
        assert!(
            cpu.starts_with("250m") && memory.contains("cgroup"),
            "{cpu}, {memory}"
        );
        let [(_, cpu), (_, memory)] = describe_limits(&spec, &[]);
        assert!(
            cpu.starts_with("not applied") && memory.contains("every second"),
            "{cpu}, {memory}"
        );
    }
}
