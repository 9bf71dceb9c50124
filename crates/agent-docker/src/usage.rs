//! Measures sessions through the statistics of the engine, with the formulas of `docker stats`.

use std::time::Duration;

use bollard::models::{ContainerCpuStats, ContainerStatsResponse};
use bollard::query_parameters::{StatsOptionsBuilder, TopOptionsBuilder};
use futures::TryStreamExt as _;
use regent_runtime::{RuntimeError, StartId, usage};
use regent_types::SessionName;
use regent_types::observe::SessionUsage;

use crate::backend::Backend;
use crate::error::engine_error;

impl Backend {
    /// Measures the container of a running session.
    pub(crate) async fn usage(
        &self,
        session: &SessionName,
        start_id: StartId,
    ) -> Result<SessionUsage, RuntimeError> {
        let container = self.running_container(session, start_id, "measure").await?;
        // Without a stream, the engine takes two readings and answers once.
        let once = StatsOptionsBuilder::new().stream(false).build();
        let mut stats = std::pin::pin!(self.docker.stats(&container.id, Some(once)));
        // Leaves out the command lines, whose size the session chooses.
        let pids = TopOptionsBuilder::new().ps_args("-e -o pid").build();
        let (stats, top) = tokio::join!(
            stats.try_next(),
            self.docker.top_processes(&container.id, Some(pids))
        );
        let stats = stats.map_err(engine_error("cannot read the statistics of the container"))?;
        let processes = top.ok().and_then(|top| top.processes).map(|all| all.len() as u64);
        let measured = stats.and_then(|stats| convert(stats, processes));
        measured.ok_or_else(|| RuntimeError::WrongState {
            session: session.clone(),
            action: "measure",
            state: "has just ended, or its Docker engine runs without control groups".to_owned(),
        })
    }
}

/// `processes` is `None` if the engine has no `ps`. Threads then count, too.
fn convert(stats: ContainerStatsResponse, processes: Option<u64>) -> Option<SessionUsage> {
    let (now, before, memory) = (stats.cpu_stats?, stats.precpu_stats?, stats.memory_stats?);
    let increase = |nanos: fn(&ContainerCpuStats) -> Option<u64>| {
        Some(Duration::from_nanos(nanos(&now)?.saturating_sub(nanos(&before)?)))
    };
    let used = increase(|cpu| cpu.cpu_usage.as_ref()?.total_usage)?;
    let elapsed = increase(|cpu| cpu.system_cpu_usage)?.checked_div(now.online_cpus?)?;
    let cache = memory.stats.and_then(|stats| stats.get("inactive_file").copied());
    Some(SessionUsage {
        cpu_millis: usage::cpu_millis(used, elapsed)?,
        memory_bytes: memory.usage?.saturating_sub(cache.unwrap_or_default()),
        processes: processes.or_else(|| stats.pids_stats?.current)?,
    })
}
