//! Measures a session's memory, to enforce a limit without control groups.
//!
//! `RLIMIT_DATA` is not suitable, because it also counts memory that is reserved but unused, such as thread
//! stacks. Java would fail far below its limit.

use std::path::Path;
use std::time::Duration;

use procfs::ProcResult;
use procfs::process::Process;

use super::scan::Scan;

/// Interval between memory checks. Shorter peaks are not noticed.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the memory that the session of this shim uses, if it exceeds `limit`. Both in bytes.
pub(crate) fn excess(folder: &Path, limit: u64) -> Option<u64> {
    let members = descendants().unwrap_or_else(|_| {
        // The kernel does not list children.
        let members = Scan::take().map(|scan| scan.members(folder)).unwrap_or_default();
        let open = |pid: u32| Process::new(pid.cast_signed()).ok();
        members
            .into_iter()
            .filter_map(|member| open(member.pid))
            .collect()
    });
    let sum = |used: fn(&Process) -> ProcResult<u64>| -> u64 {
        members.iter().filter_map(|process| used(process).ok()).sum()
    };
    // The exact value is slower to read and never higher, so it is read only if needed.
    (sum(resident) > limit)
        .then(|| sum(proportional))
        .filter(|used| *used > limit)
}

/// Returns all descendants of this process.
fn descendants() -> ProcResult<Vec<Process>> {
    let mut found = Vec::new();
    let mut next = children(&Process::myself()?)?;
    while let Some(pid) = next.pop() {
        // Skips processes that have ended since they were listed.
        if let Ok(process) = Process::new(pid.cast_signed()) {
            next.extend(children(&process).unwrap_or_default());
            found.push(process);
        }
    }
    Ok(found)
}

fn children(process: &Process) -> ProcResult<Vec<u32>> {
    let mut children = Vec::new();
    for thread in process.tasks()? {
        children.extend(thread?.children()?);
    }
    Ok(children)
}

/// Returns the resident memory, including file pages and all shared pages.
fn resident(process: &Process) -> ProcResult<u64> {
    Ok(process.statm()?.resident * procfs::page_size())
}

/// Returns the resident memory without file pages, which the kernel can free, and with a proportional part of
/// shared pages.
fn proportional(process: &Process) -> ProcResult<u64> {
    let Ok(rollup) = process.smaps_rollup() else {
        // The program runs as another user, or the kernel is too old.
        return resident(process);
    };
    let sum = |name: &str| -> u64 {
        let maps = rollup.memory_map_rollup.iter();
        maps.filter_map(|map| map.extension.map.get(name)).sum()
    };
    Ok(sum("Pss").saturating_sub(sum("Pss_File")))
}
