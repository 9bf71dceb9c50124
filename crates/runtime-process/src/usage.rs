//! Measures a session: by its control groups where they count CPU or memory, and otherwise by its processes.

use std::fs;
use std::sync::Arc;
use std::time::{Duration, Instant};

use regent_linux::family::{Family, Member};
use regent_linux::lifeline::stat;
use regent_linux::usage;
use regent_runtime::{RuntimeError, StartId};
use regent_types::SessionName;
use regent_types::observe::SessionUsage;

use crate::engine::{Engine, io_error};
use crate::{ProcessRuntimeState, memory};

/// Concurrent readings. Each blocks a thread, and the actions on sessions need threads, too.
pub(crate) const MAX_READINGS: usize = 4;

struct Reading {
    at: Instant,
    cpu_time: Duration,
    memory_bytes: u64,
    processes: u64,
}

pub(crate) async fn measure(
    state: &Arc<ProcessRuntimeState>,
    session: &SessionName,
    start_id: StartId,
) -> Result<SessionUsage, RuntimeError> {
    let take = || async {
        let _permit = state.readings.acquire().await;
        let session = session.clone();
        state
            .blocking(move |engine| read(engine, &session, start_id))
            .await
    };
    let first = take().await?;
    tokio::time::sleep(usage::INTERVAL).await;
    let last = take().await?;
    let used = last.cpu_time.saturating_sub(first.cpu_time);
    Ok(SessionUsage {
        cpu_millis: usage::cpu_millis(used, last.at - first.at).unwrap_or_default(),
        memory_bytes: last.memory_bytes,
        processes: last.processes,
        disk_bytes: None,
    })
}

fn read(engine: &Engine, session: &SessionName, start_id: StartId) -> Result<Reading, RuntimeError> {
    let inspection = engine.inspect_existing(session, start_id)?;
    inspection.observed.state.require_running(session, "measure")?;
    let running = inspection.running.ok_or_else(|| RuntimeError::WrongState {
        session: session.clone(),
        action: "measure",
        state: "does not run yet".to_owned(),
    })?;
    let members = Family::of(running.parent).members();
    let members = members.map_err(io_error("cannot list the processes of the session".to_owned()))?;
    // With version 1, each controller has its own group.
    let file = |name: &str| -> String {
        let paths = running.cgroups.iter().map(|cgroup| cgroup.path.join(name));
        paths.filter_map(|path| fs::read_to_string(path).ok()).collect()
    };
    Ok(Reading {
        at: Instant::now(),
        cpu_time: usage::cpu_time(file).unwrap_or_else(|| cpu_time(running.parent.pid, &members)),
        memory_bytes: usage::memory(file).unwrap_or_else(|| memory::used(&members)),
        processes: members.len() as u64,
    })
}

/// Returns the CPU time of processes and of their ended children. The kernel adds the time of a child to the parent that reaps it.
fn cpu_time(parent: u32, members: &[Member]) -> Duration {
    let pids = std::iter::once(parent).chain(members.iter().map(|member| member.process.pid));
    let ticks = pids.filter_map(|pid| stat(pid).ok());
    let ticks = ticks.map(|stat| stat.utime + stat.stime + (stat.cutime + stat.cstime).unsigned_abs());
    Duration::from_millis(ticks.sum::<u64>() * 1000 / procfs::ticks_per_second())
}
