//! State that all actions on one Docker engine share: connection, options, fence and the cluster that the agent joined.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::{OnceLock, Weak};
use std::time::{Duration, Instant};

use bollard::Docker;
use bollard::errors::Error;
use bollard::models::{ContainerCreateBody, ContainerCreateResponse};
use bollard::query_parameters::CreateContainerOptions;
use bytes::Bytes;
use http_body_util::Empty;
use hyper::client::conn::http2;
use parking_lot::Mutex;
use regent_linux::deadlines::Deadlines;
use regent_runtime::fence::{Fence, FenceError};
use regent_runtime::{RuntimeError, RuntimeEvent};
use regent_types::cidr::Cidr;
use regent_types::image::ImageReference;
use regent_types::{ClusterId, FencingToken, SessionName, StartId};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use tokio::sync::{broadcast, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::exit_tracker::ExitTracker;
use crate::names::Scope;
use crate::options::DockerOptions;

/// Timeout of one call to the engine. Calls that stop a container add its grace period.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval at which the engine is polled while an action waits for a container.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Events buffered for a slow subscriber. A subscriber that falls further behind receives `Lagged`.
const EVENT_BUFFER: usize = 1024;

/// Pull of an image for one start.
pub(crate) struct Pull {
    pub(crate) start_id: StartId,
    pub(crate) task: AbortOnDropHandle<Result<(), RuntimeError>>,
    /// Last report of progress, with its time.
    pub(crate) progress: watch::Receiver<(String, tokio::time::Instant)>,
}

/// State of one agent on one Docker engine, shared by all actions.
pub(crate) struct Backend {
    pub(crate) docker: Docker,
    pub(crate) options: DockerOptions,
    pub(crate) engine_info: EngineInfo,
    fence: Fence,
    cluster: OnceLock<ClusterId>,
    pub(crate) events: broadcast::Sender<RuntimeEvent>,
    pub(crate) exits: Mutex<ExitTracker>,
    /// Image that contains the agent's own executable, once it is known. Locked while it is built.
    pub(crate) regent_image: tokio::sync::Mutex<Option<RegentImage>>,
    /// Name of that image, which does not depend on the cluster. Locked during its import.
    pub(crate) own_image: tokio::sync::Mutex<Option<ImageReference>>,
    /// Last result of `Tool::Addresses`, and its time.
    pub(crate) addresses: tokio::sync::Mutex<Option<(MachineAddresses, Instant)>>,
    /// Locked while the firewall rule that separates users is added.
    pub(crate) separation: tokio::sync::Mutex<Separation>,
    /// Result of `Tool::Limits`.
    pub(crate) default_limits: tokio::sync::OnceCell<HardLimits>,
    /// Result of `Tool::Layers`.
    pub(crate) layers_folder: tokio::sync::OnceCell<Option<PathBuf>>,
    /// The agent is exiting. Each creation of a container holds this for reading.
    pub(crate) is_closed: Arc<tokio::sync::RwLock<bool>>,
    /// Volumes of each container that is being created.
    creations: watch::Sender<Vec<Arc<[String]>>>,
    /// Pulls for which no start is waiting at the moment.
    pub(crate) pulls: Mutex<HashMap<SessionName, Pull>>,
    /// Relays by container id.
    pub(crate) relays: Mutex<HashMap<String, RelaySlot>>,
    /// Locks by container id. A freeze holds one for writing.
    pub(crate) freezes: Mutex<HashMap<String, Weak<tokio::sync::RwLock<()>>>>,
    /// Locked from the choice of GPUs until their container exists.
    pub(crate) gpu_assignment: tokio::sync::Mutex<()>,
    /// Networks of starts in progress. Locked while networks are created or removed.
    pub(crate) network_reservations: tokio::sync::Mutex<Vec<Weak<str>>>,
}

impl Backend {
    pub(crate) fn new(docker: Docker, options: DockerOptions, engine_info: EngineInfo, fence: Fence) -> Self {
        Self {
            docker,
            options,
            engine_info,
            fence,
            cluster: OnceLock::new(),
            events: broadcast::channel(EVENT_BUFFER).0,
            exits: Mutex::default(),
            regent_image: tokio::sync::Mutex::default(),
            own_image: tokio::sync::Mutex::default(),
            addresses: tokio::sync::Mutex::default(),
            separation: tokio::sync::Mutex::default(),
            default_limits: tokio::sync::OnceCell::new(),
            layers_folder: tokio::sync::OnceCell::new(),
            is_closed: Arc::default(),
            creations: watch::Sender::default(),
            freezes: Mutex::default(),
            pulls: Mutex::default(),
            relays: Mutex::default(),
            gpu_assignment: tokio::sync::Mutex::default(),
            network_reservations: tokio::sync::Mutex::default(),
        }
    }

    /// Returns an id that the replicas of this agent share, also before they have joined a cluster.
    pub(crate) fn installation(&self) -> String {
        let hash = Sha256::digest(format!("{} {}", self.options.agent, self.options.data.display()));
        format!("{:08x}", u32::from_le_bytes([hash[0], hash[1], hash[2], hash[3]]))
    }

    /// Creates a container. The engine completes that even if the caller is cancelled, so the agent's exit waits for it.
    pub(crate) async fn create(
        &self,
        docker: &Docker,
        options: Option<CreateContainerOptions>,
        body: ContainerCreateBody,
    ) -> Result<ContainerCreateResponse, Error> {
        let docker = docker.clone();
        let is_closed = self.is_closed.clone().read_owned().await;
        if *is_closed {
            // The agent is exiting. Never return, because an error would be recorded as the outcome of a command.
            drop(is_closed);
            return std::future::pending().await;
        }

        let volumes = mounted_volumes(&body);
        let creations = self.creations.clone();
        creations.send_modify(|all| all.push(volumes.clone()));
        let call = tokio::spawn(async move {
            let _in_flight = is_closed;
            let created = docker.create_container(options, body).await;
            creations.send_modify(|all| all.retain(|other| !Arc::ptr_eq(other, &volumes)));
            created
        });
        call.await.map_err(std::io::Error::other)?
    }

    /// Waits until no container with this volume is being created, also for a cancelled caller.
    pub(crate) async fn wait_for_creations(&self, volume: &str) {
        let has_volume = |volumes: &Arc<[String]>| volumes.iter().any(|name| name == volume);
        let mut creations = self.creations.subscribe();
        drop(creations.wait_for(|all| !all.iter().any(has_volume)).await);
    }

    /// Sets the cluster of this agent. Only the first call has an effect.
    pub(crate) fn join(&self, cluster: &ClusterId) {
        if self.cluster.get_or_init(|| cluster.clone()) != cluster {
            tracing::error!(%cluster, "ignoring this cluster; the agent already belongs to another one");
        }
    }

    /// Returns the scope of this agent's containers, or `None` before the agent joined a cluster.
    pub(crate) fn scope(&self) -> Option<Scope> {
        Some(Scope {
            agent: self.options.agent.clone(),
            cluster: self.cluster.get()?.clone(),
        })
    }

    /// Returns the scope like [`Backend::scope`], or a retryable error before the agent joined a cluster.
    pub(crate) fn require_scope(&self) -> Result<Scope, RuntimeError> {
        self.scope().ok_or_else(|| RuntimeError::Engine {
            what: "the agent has not joined a cluster yet".to_owned(),
            retryable: true,
            source: "not connected to the control plane".into(),
        })
    }

    /// Rejects a fencing token older than the highest one seen, and raises the fence to a newer one.
    pub(crate) async fn check_fence(&self, token: FencingToken) -> Result<(), RuntimeError> {
        let fence = self.fence.clone();
        let admitted = tokio::task::spawn_blocking(move || fence.admit(token)).await;
        admitted.unwrap_or_else(|error| {
            let source = std::io::Error::other(error);
            let path = "the fence".into();
            Err(FenceError::Io { path, source })
        })?;
        Ok(())
    }
}

/// State of the firewall rule that separates users.
#[derive(Default)]
pub(crate) struct Separation {
    /// False for a runtime that only cleans up.
    pub(crate) is_requested: bool,
    pub(crate) keeper: Option<RuleKeeper>,
    /// The engine has created a network since the keeper started.
    pub(crate) is_engine_tested: bool,
    /// Time and cause, if the last attempt has failed.
    pub(crate) last_failure: Option<(Instant, String)>,
}

/// The running tool that restores the agent's firewall rule. Dropping this ends it.
pub(crate) struct RuleKeeper {
    /// Cancelled once the tool has found the rule missing, or has ended.
    pub(crate) disturbed: CancellationToken,
    pub(crate) _task: AbortOnDropHandle<()>,
}

/// Addresses that a packet filter needs to know, as the engine's machine sees them.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct MachineAddresses {
    /// Networks that a session with `network: public` must not reach.
    pub(crate) closed_networks: Vec<Cidr>,
    pub(crate) name_servers: Vec<Cidr>,
}

/// Hard resource limits that the engine gives a container by default. `None` means unlimited.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct HardLimits {
    pub(crate) open_files: Option<i64>,
    pub(crate) queued_signals: Option<i64>,
    pub(crate) message_queue_bytes: Option<i64>,
}

/// Properties of the engine that affect container configuration.
#[derive(Debug, Clone, Default)]
pub(crate) struct EngineInfo {
    /// The engine's socket if it is on this host. Sessions cannot mount it.
    pub(crate) socket: Option<PathBuf>,
    /// Data folder of the engine, on its machine.
    pub(crate) root: PathBuf,
    /// Whether images and layers are in the folder of containerd, which need not be below `root`. The default since Docker 29.
    pub(crate) uses_containerd_store: bool,
    /// Number of processors. The engine rejects a higher limit.
    pub(crate) cores: Option<u64>,
    /// Whether the engine logs to JSON files, which grow without bound unless a container sets a limit.
    pub(crate) logs_to_json_files: bool,
    /// Whether the engine has an init process that it can run in containers.
    pub(crate) has_init: bool,
    /// Runtime of containers that name none.
    pub(crate) default_runtime: Option<String>,
    /// `None` if the engine cannot run exclusive sessions.
    pub(crate) deadlines: Option<SharedDeadlines>,
}

/// Deadlines of exclusive sessions, in a folder that the engine can mount.
#[derive(Debug, Clone)]
pub(crate) struct SharedDeadlines {
    pub(crate) deadlines: Deadlines,
    /// Path of the folder as the engine sees it.
    pub(crate) source: String,
}

/// Objects of the engine that contain the agent's executable.
#[derive(Debug, Clone)]
pub(crate) struct RegentImage {
    /// Its tag identifies the version of the files.
    pub(crate) name: ImageReference,
    /// Name of the container whose volume is [`RELAY_FOLDER`](crate::names::RELAY_FOLDER).
    pub(crate) holder: String,
    /// Command that runs the executable in any container.
    pub(crate) command: Vec<String>,
}

impl RegentImage {
    /// Returns the command that runs `regent internal` with these arguments in any container.
    pub(crate) fn internal(&self, arguments: &[&str]) -> Vec<String> {
        let words = ["internal"].iter().chain(arguments).map(|&word| word.to_owned());
        self.command.iter().cloned().chain(words).collect()
    }
}

/// Connection to the relay of one container, once it was started.
pub(crate) type RelaySlot = Arc<tokio::sync::Mutex<Option<Relay>>>;

pub(crate) type Relay = http2::SendRequest<Empty<Bytes>>;

/// Returns the sources of a container's mounts.
fn mounted_volumes(body: &ContainerCreateBody) -> Arc<[String]> {
    let mut sources = Vec::new();
    if let Some(host) = &body.host_config {
        let binds = host.binds.iter().flatten();
        sources.extend(binds.filter_map(|bind| bind.split(':').next()));
        let mounts = host.mounts.iter().flatten();
        sources.extend(mounts.filter_map(|mount| mount.source.as_deref()));
    }
    sources.into_iter().map(str::to_owned).collect()
}
