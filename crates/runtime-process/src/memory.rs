//! Enforces a session's memory limit without control groups, by measuring its processes.
//!
//! `RLIMIT_DATA` is not suitable, because it also counts memory that is reserved but unused, such as thread stacks. Java
//! would fail far below its limit.

use std::fs::{self, OpenOptions};
use std::io;
use std::path::Path;
use std::time::Duration;

use procfs::ProcResult;
use procfs::process::Process;

use crate::cgroup::Cgroup;
use crate::layout::SessionFolder;
use regent_linux::family::Member;

/// Interval between memory checks. Shorter peaks are not noticed.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Consecutive checks above the limit after which the whole session is killed. A process can evade its kill by changing its pid.
pub(crate) const MAX_EXCESSES: u32 = 10;
/// Interval at which the agent looks for new kills.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the processes to kill so that the others use at most `limit` bytes, each with its size. Chooses the largest ones,
/// as the kernel would.
pub(crate) fn victims(members: &[Member], limit: u64) -> Vec<(Member, u64)> {
    let measure = |used: fn(&Process) -> ProcResult<u64>| -> Vec<(Member, u64)> {
        let size = |member: &Member| Some((*member, used(&open(member)?).ok()?));
        members.iter().filter_map(size).collect()
    };
    let sum = |sizes: &[(Member, u64)]| sizes.iter().map(|(_, size)| size).sum::<u64>();
    // The exact value is slower to read and never higher, so it is read only if needed.
    if sum(&measure(resident)) <= limit {
        return Vec::new();
    }
    let mut sizes = measure(proportional);
    sizes.sort_by_key(|(_, size)| *size);
    let mut total = 0;
    sizes.retain(|(_, size)| {
        total += size;
        total > limit
    });
    sizes
}

/// Adds one to the count of kills, which needs no disk space.
pub(crate) fn count_kill(file: &Path) -> io::Result<()> {
    let file = OpenOptions::new().create(true).append(true).open(file)?;
    file.set_len(file.metadata()?.len() + 1)
}

/// Calls `report` whenever the kernel or the shim has killed further processes of a session.
pub(crate) async fn watch_kills(folder: SessionFolder, report: impl Fn()) -> ! {
    let file = folder.kills_file();
    let running = regent_runtime::run_blocking(move || folder.running()).await;
    let cgroups = running.ok().flatten().map_or_default(|running| running.cgroups);
    let mut reported = None;
    loop {
        let (file, cgroups) = (file.clone(), cgroups.clone());
        let count = move || {
            let by_shim = fs::metadata(file).map_or(0, |file| file.len());
            by_shim + cgroups.iter().map(Cgroup::memory_kills).sum::<u64>()
        };
        let kills = regent_runtime::run_blocking(count).await;
        if reported.replace(kills).is_some_and(|earlier| kills > earlier) {
            report();
        }
        tokio::time::sleep(REPORT_INTERVAL).await;
    }
}

/// Returns the memory that counts against the limit.
pub(crate) fn used(members: &[Member]) -> u64 {
    let size = |member| proportional(&open(member)?).ok();
    members.iter().filter_map(size).sum()
}

/// Opens a thread of the process. After its first thread has exited, only the others show the memory.
fn open(member: &Member) -> Option<Process> {
    let process = Process::new(member.process.pid.cast_signed()).ok()?;
    if member.state != 'Z' {
        return Some(process);
    }
    let other = process
        .tasks()
        .ok()?
        .flatten()
        .find(|task| task.tid != process.pid)?;
    Process::new(other.tid).ok()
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
