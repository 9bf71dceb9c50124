//! Measures sessions through the statistics of the engine, with the formulas of `docker stats`, and their disk space.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bollard::models::{ContainerCpuStats, ContainerInspectResponse, ContainerStatsResponse};
use bollard::query_parameters::{
    InspectContainerOptions, InspectContainerOptionsBuilder, StatsOptionsBuilder, TopOptionsBuilder,
};
use futures::TryStreamExt as _;
use regent_linux::usage;
use regent_runtime::disk::{self, DiskSpace, DiskTarget, DiskUsage};
use regent_runtime::{Runtime, RuntimeError, StartId};
use regent_types::SessionName;
use regent_types::observe::SessionUsage;

use crate::backend::Backend;
use crate::error::{engine_error, is_missing};
use crate::tools::Tool;

/// Default `root` of containerd.
const CONTAINERD_FOLDER: &str = "/var/lib/containerd";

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
        let without_size = InspectContainerOptionsBuilder::new().size(false).build();
        let inspected = self.inspect_or_default(&container, without_size).await?;
        let volume = self.docker.inspect_volume(&home).await;
        let volume = volume.map_err(engine_error("cannot inspect the home"))?;
        let home_folder = PathBuf::from(volume.mountpoint);

        // Only writable volumes count. Both ways to measure expect the home first.
        let mut volumes = inspected.mounts.unwrap_or_default();
        volumes.retain(|mount| {
            let is_volume = mount.name.as_ref().is_some_and(|name| !name.is_empty());
            is_volume && mount.rw == Some(true)
        });
        volumes.sort_by_key(|mount| mount.name.as_ref() != Some(&home));

        // A volume outside of the engine's folder has another driver, which may mount it only for a container.
        let is_readable = home_folder.starts_with(&self.engine_info.root)
            && tokio::fs::read_dir(&home_folder).await.is_ok();
        let mut usage = if is_readable {
            let mut folders = vec![home_folder];
            folders.extend(
                volumes
                    .into_iter()
                    .skip(1)
                    .filter_map(|mount| mount.source.map(PathBuf::from)),
            );
            let layer = inspected
                .graph_driver
                .and_then(|mut driver| driver.data.remove("UpperDir"));
            if let Some(layer) = layer {
                folders.push(PathBuf::from(layer));
                return disk::measure(&folders).await;
            }
            disk::measure(&folders).await?
        } else {
            let folders = volumes
                .into_iter()
                .filter_map(|mount| mount.destination.map(PathBuf::from));
            disk::measure_inside(runtime, target, &folders.collect::<Vec<_>>()).await?
        };

        // The agent cannot measure the writable layer itself, so ask the engine. This is only the fallback, because the engine's
        // figure has no inodes and counts the holes of sparse files.
        let with_size = InspectContainerOptionsBuilder::new().size(true).build();
        let layer_bytes = self.inspect_or_default(&container, with_size).await?.size_rw;
        let layer_bytes = layer_bytes.and_then(|bytes| u64::try_from(bytes).ok());
        usage.total.bytes = usage.total.bytes.saturating_add(layer_bytes.unwrap_or_default());
        Ok(usage)
    }

    /// Inspects a container. Returns an empty description for a missing container, whose home may still exist.
    async fn inspect_or_default(
        &self,
        container: &str,
        options: InspectContainerOptions,
    ) -> Result<ContainerInspectResponse, RuntimeError> {
        match self.docker.inspect_container(container, Some(options)).await {
            Err(error) if is_missing(&error) => Ok(ContainerInspectResponse::default()),
            inspected => inspected.map_err(engine_error("cannot measure the container")),
        }
    }

    /// Returns the space of the engine's disks, if the engine is on this machine.
    pub(crate) async fn disk_space(&self) -> Vec<DiskSpace> {
        if self.engine_info.socket.is_none() {
            return Vec::new();
        }
        let root = &self.engine_info.root;
        let folders = if Path::new("/.dockerenv").exists() && tokio::fs::metadata(root).await.is_err() {
            // An agent in a container does not see the engine's folders. But its data is a volume, and its root a layer.
            vec![self.options.data.clone(), PathBuf::from("/")]
        } else if self.engine_info.uses_containerd_store {
            let found = self.layers_folder.get().and_then(Option::as_deref);
            vec![
                root.clone(),
                found.unwrap_or(Path::new(CONTAINERD_FOLDER)).to_owned(),
            ]
        } else {
            vec![root.clone()]
        };
        disk::space_of(folders).await
    }

    /// Finds the folder of containerd's image store, unless that is known.
    pub(crate) async fn find_layers(&self) {
        let find = async || self.run_tool(&Tool::Layers, "none").await.map(|tool| tool.value);
        if self.engine_info.uses_containerd_store
            && let Err(error) = self.layers_folder.get_or_try_init(find).await
        {
            tracing::warn!(%error, "failed to find the folder of containerd; watching {CONTAINERD_FOLDER} until the next start");
        }
    }
}

/// Converts the engine's statistics. `processes` is `None` if the engine has no `ps`; the count then includes threads.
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
