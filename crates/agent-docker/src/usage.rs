//! Measures sessions through the statistics of the engine, with the formulas of `docker stats`, and their disk space.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bollard::models::{ContainerCpuStats, ContainerInspectResponse, ContainerStatsResponse};
use bollard::query_parameters::{InspectContainerOptionsBuilder, StatsOptionsBuilder, TopOptionsBuilder};
use futures::TryStreamExt as _;
use regent_linux::usage;
use regent_runtime::disk::{self, DiskSpace, DiskTarget, DiskUsage};
use regent_runtime::{Runtime, RuntimeError, StartId};
use regent_types::SessionName;
use regent_types::observe::SessionUsage;

use crate::backend::Backend;
use crate::error::{engine_error, is_missing};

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

    /// Measures the volumes of a session and the writable layer of its container. An agent that cannot read the engine's folders
    /// needs a running container with `du`.
    pub(crate) async fn disk_usage(
        &self,
        runtime: &dyn Runtime,
        target: &DiskTarget,
    ) -> Result<DiskUsage, RuntimeError> {
        let scope = self.require_scope()?;
        let home = self.home_volume(&scope, target.home).await?;
        let container = scope.container(&target.session, target.start_id);
        let inspect = async |size| {
            let options = InspectContainerOptionsBuilder::new().size(size).build();
            match self.docker.inspect_container(&container, Some(options)).await {
                Err(error) if is_missing(&error) => Ok(ContainerInspectResponse::default()),
                inspected => inspected.map_err(engine_error("cannot measure the container")),
            }
        };
        let inspected = inspect(false).await?;
        let volume = self.docker.inspect_volume(&home).await;
        let folder = PathBuf::from(
            volume
                .map_err(engine_error("cannot inspect the home"))?
                .mountpoint,
        );
        let mut volumes = inspected.mounts.unwrap_or_default();
        volumes.retain(|mount| {
            mount.name.as_ref().is_some_and(|name| !name.is_empty()) && mount.rw == Some(true)
        });
        volumes.sort_by_key(|mount| mount.name.as_ref() != Some(&home));
        // A volume of another driver may not be mounted without its container.
        let is_readable =
            folder.starts_with(&self.engine_info.root) && tokio::fs::read_dir(&folder).await.is_ok();
        let layer = inspected
            .graph_driver
            .and_then(|mut driver| driver.data.remove("UpperDir"))
            .filter(|_| is_readable);
        let mut usage = if is_readable {
            let others = volumes
                .into_iter()
                .skip(1)
                .filter_map(|mount| mount.source)
                .chain(layer.clone());
            disk::measure(
                &std::iter::once(folder)
                    .chain(others.map(PathBuf::from))
                    .collect::<Vec<_>>(),
            )
            .await?
        } else {
            let folders = volumes
                .into_iter()
                .filter_map(|mount| mount.destination.map(PathBuf::from));
            disk::measure_inside(runtime, target, &folders.collect::<Vec<_>>()).await?
        };
        // The engine's figure has no inodes, and counts the holes of sparse files.
        if layer.is_none() {
            let bytes = inspect(true)
                .await?
                .size_rw
                .and_then(|bytes| u64::try_from(bytes).ok());
            usage.total.bytes = usage.total.bytes.saturating_add(bytes.unwrap_or_default());
        }
        Ok(usage)
    }

    /// Returns the space of the engine's disk, if the engine is on this machine.
    pub(crate) async fn disk_space(&self) -> Vec<DiskSpace> {
        if self.engine_info.socket.is_none() {
            return Vec::new();
        }
        // An agent in a container does not see the engine's folder, but its own root is on that disk.
        let own_root = Path::new("/.dockerenv").exists().then(|| PathBuf::from("/"));
        let mut spaces = disk::space_of(
            std::iter::once(self.engine_info.root.clone())
                .chain(own_root)
                .collect(),
        )
        .await;
        spaces.truncate(1);
        spaces
    }
}

/// `processes` is `None` if the engine has no `ps`. Threads then count, too.
fn convert(stats: ContainerStatsResponse, processes: Option<u64>) -> Option<SessionUsage> {
    let now = stats.cpu_stats?;
    let before = stats.precpu_stats?;
    let memory = stats.memory_stats?;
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
        disk_bytes: None,
    })
}
