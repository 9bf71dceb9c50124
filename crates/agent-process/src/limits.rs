//! CPU and memory limits of sessions.
//!
//! If the agent may create control groups (v2), the kernel enforces both limits. Otherwise the shim enforces
//! the memory limit (`memory`) and the CPU is not limited. Invariant: sessions report the limits that were
//! applied, not the requested ones.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

/// Period of the CPU quota in microseconds, the kernel's default.
const CPU_PERIOD_US: u64 = 100_000;

/// Minimum CPU quota in microseconds that the kernel accepts.
const CPU_QUOTA_MIN_US: u64 = 1_000;

/// Description of the applied limits, for the session's metadata.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AppliedLimits {
    pub(crate) cpu: String,
    pub(crate) memory: String,
}

/// Returns the control group in which sessions can have their own groups: the parent of this process's group,
/// if the service manager delegated it (`Delegate=yes` and `DelegateSubgroup=` in systemd).
pub(crate) fn delegated_cgroup() -> Option<PathBuf> {
    let own = fs::read_to_string("/proc/self/cgroup").ok()?;
    let own = own.lines().find_map(|line| line.strip_prefix("0::/"))?;
    let parent = Path::new("/sys/fs/cgroup").join(own).parent()?.to_owned();
    let delegated = ["trusted.delegate", "user.delegate"].into_iter().any(|name| {
        let mut value = [0; 8];
        rustix::fs::getxattr(&parent, name, &mut value).is_ok_and(|n| value.get(..n) == Some(b"1".as_slice()))
    });
    let controllers = fs::read_to_string(parent.join("cgroup.controllers")).ok()?;
    (delegated
        && controllers
            .split_ascii_whitespace()
            .any(|c| c == "memory" || c == "cpu"))
    .then_some(parent)
}

/// Result of applying a session's limits.
#[derive(Debug)]
pub(crate) struct Limits {
    pub(crate) applied: AppliedLimits,
    /// Memory limit in bytes that the shim must enforce, because no control group does.
    pub(crate) watched_memory: Option<u64>,
}

/// Applies the limits to this process and its future children.
pub(crate) fn apply(
    cgroup: Option<&Path>,
    cpu_milli: Option<u64>,
    memory_bytes: Option<u64>,
) -> io::Result<Limits> {
    if let Some(cgroup) = cgroup {
        match enter_cgroup(cgroup, cpu_milli, memory_bytes) {
            Ok(applied) => {
                return Ok(Limits {
                    applied,
                    watched_memory: None,
                });
            }
            Err(_) => remove_cgroup(cgroup)?,
        }
    }
    let memory = match memory_bytes {
        Some(bytes) => format!("{bytes} bytes for the session (checked every second)"),
        None => "none requested".to_owned(),
    };
    let cpu = match cpu_milli {
        Some(_) => "not applied: the agent has no delegated control group (v2)".to_owned(),
        None => "none requested".to_owned(),
    };
    Ok(Limits {
        applied: AppliedLimits { cpu, memory },
        watched_memory: memory_bytes,
    })
}

fn enter_cgroup(
    group: &Path,
    cpu_milli: Option<u64>,
    memory_bytes: Option<u64>,
) -> io::Result<AppliedLimits> {
    if let Some(parent) = group.parent() {
        // Fails if the controllers are already enabled by another process. The writes below then show whether
        // they work.
        let _ = fs::write(parent.join("cgroup.subtree_control"), "+cpu +memory");
    }
    match fs::create_dir(group) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
        _ => {}
    }
    let memory = match memory_bytes {
        Some(bytes) => {
            fs::write(group.join("memory.max"), bytes.to_string())?;
            // The file is missing if the kernel has no swap accounting.
            let _ = fs::write(group.join("memory.swap.max"), "0");
            format!("{bytes} bytes for the session (cgroup)")
        }
        None => "none requested".to_owned(),
    };
    let cpu = match cpu_milli {
        Some(milli) => {
            let quota = (milli.saturating_mul(CPU_PERIOD_US) / 1000).max(CPU_QUOTA_MIN_US);
            fs::write(group.join("cpu.max"), format!("{quota} {CPU_PERIOD_US}"))?;
            format!("{milli}m for the session (cgroup)")
        }
        None => "none requested".to_owned(),
    };
    fs::write(group.join("cgroup.procs"), "0")?;
    Ok(AppliedLimits { cpu, memory })
}

/// Returns whether the kernel killed a process of the group because of its memory limit.
pub(crate) fn ran_out_of_memory(group: &Path) -> bool {
    let events = fs::read_to_string(group.join("memory.events")).unwrap_or_default();
    let killed = events.lines().find_map(|line| line.strip_prefix("oom_kill "));
    killed.is_some_and(|count| count != "0")
}

/// Kills all processes of the group, including any that scans did not find.
pub(crate) fn kill_cgroup(group: &Path) {
    // The file is missing before Linux 5.14. `remove_cgroup` fails if processes are left.
    let _ = fs::write(group.join("cgroup.kill"), "1");
}

/// Removes the group. Fails if it still contains processes.
pub(crate) fn remove_cgroup(group: &Path) -> io::Result<()> {
    match fs::remove_dir(group) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cgroup_files_contain_the_limits() {
        // A normal folder is enough here. In a control group, the kernel provides the files.
        let parent = tempfile::tempdir().unwrap();
        let group = parent.path().join("regent-a-1");
        let applied = apply(Some(&group), Some(250), Some(64 << 20)).unwrap().applied;
        assert_eq!(fs::read_to_string(group.join("cpu.max")).unwrap(), "25000 100000");
        assert_eq!(
            fs::read_to_string(group.join("memory.max")).unwrap(),
            (64 << 20).to_string()
        );
        assert_eq!(fs::read_to_string(group.join("cgroup.procs")).unwrap(), "0");
        assert!(
            applied.cpu.starts_with("250m") && applied.memory.contains("cgroup"),
            "{applied:?}"
        );
    }

    #[test]
    fn limits_that_cannot_be_applied_are_not_reported() {
        let applied = apply(None, Some(250), None).unwrap().applied;
        assert!(applied.cpu.starts_with("not applied"), "{applied:?}");
        assert_eq!(applied.memory, "none requested");
    }
}
