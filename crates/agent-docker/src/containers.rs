//! Containers of sessions: reading them from the engine, starting, stopping and removing them.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use bollard::models::{
    ContainerConfig, ContainerInspectResponse, ContainerState, ContainerStateStatusEnum, ContainerSummary,
    ContainerSummaryStateEnum,
};
use bollard::query_parameters::{
    ListContainersOptionsBuilder, RemoveContainerOptionsBuilder, StopContainerOptionsBuilder,
};
use futures::{StreamExt as _, TryStreamExt as _};
use regent_runtime::{Exit, Observed, ObservedState, RuntimeError, SessionRef};
use regent_types::{SessionName, Time, Token};
use tokio::time::Instant;

use crate::backend::{Backend, CALL_TIMEOUT, POLL_INTERVAL};
use crate::error::{engine_error, is_conflict, is_missing, is_unchanged, message};
use crate::exit_tracker::RunId;
use crate::names::{self, ContainerIdentity, Scope, VolumePurpose};
use crate::options::DockerOptions;

/// Timeout for the removal of a container by another client.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of inspecting a listed container that runs or is paused. Its summary is used afterwards.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Containers inspected in parallel while all are listed.
const PARALLEL_INSPECTIONS: usize = 16;
/// Timeout for resolving duplicate networks, during which no container starts.
const DUPLICATE_NETWORK_TIMEOUT: Duration = Duration::from_secs(5);

/// A container of this agent, as read from the engine.
#[derive(Debug, Clone)]
pub(crate) struct SessionContainer {
    pub(crate) id: String,
    pub(crate) identity: ContainerIdentity,
    pub(crate) inspected: ContainerInspectResponse,
    /// Whether the current run was ended by a hibernation.
    is_hibernated: bool,
}

/// State of a session's container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ContainerPhase {
    /// Created and never started. Its start is in progress or was interrupted.
    Created,
    Running,
    Paused,
    /// Stopped by a hibernation.
    Hibernated,
    Removing,
    Exited(Exit),
}

impl SessionContainer {
    pub(crate) fn phase(&self) -> ContainerPhase {
        let state = self.inspected.state.clone().unwrap_or_default();
        match state.status {
            Some(ContainerStateStatusEnum::CREATED) => ContainerPhase::Created,
            Some(ContainerStateStatusEnum::RUNNING | ContainerStateStatusEnum::RESTARTING) => {
                ContainerPhase::Running
            }
            Some(ContainerStateStatusEnum::PAUSED) => ContainerPhase::Paused,
            Some(ContainerStateStatusEnum::REMOVING | ContainerStateStatusEnum::DEAD) => {
                ContainerPhase::Removing
            }
            _ if self.is_hibernated => ContainerPhase::Hibernated,
            _ => ContainerPhase::Exited(exit_of(&state)),
        }
    }

    /// Returns the start time of the current run as the engine formats it, or "" if there is none.
    fn started_at(&self) -> &str {
        let state = self.inspected.state.as_ref();
        state
            .and_then(|state| state.started_at.as_deref())
            .unwrap_or_default()
    }

    /// Identifies the current run of this container.
    pub(crate) fn run_id(&self) -> RunId {
        (self.id.clone(), self.started_at().to_owned())
    }

    pub(crate) fn session_ref(&self, token: Token) -> SessionRef {
        SessionRef {
            session: self.identity.session.clone(),
            generation: self.identity.generation,
            token,
        }
    }

    /// Returns the name of the volume that marks the current run as ended by a hibernation. The name contains the start
    /// time, so a marker that was left over does not apply to the next run.
    pub(crate) fn hibernation_marker(&self, scope: &Scope) -> String {
        let suffix = format!("asleep-{}", self.started_at());
        scope.volume(&self.identity.session, self.identity.generation, &suffix)
    }

    /// Describes the session to the agent.
    pub(crate) fn to_observed(&self, state: ObservedState, options: &DockerOptions) -> Observed {
        let inspected = &self.inspected;
        let record = names::record(inspected);
        let mut metadata = record.map(|record| record.metadata).unwrap_or_default();
        let host = inspected.host_config.clone().unwrap_or_default();
        let limit = |limit: Option<i64>, unit: &dyn Fn(i64) -> String| {
            limit
                .filter(|limit| *limit > 0)
                .map_or_else(|| "none".to_owned(), unit)
        };
        metadata.insert(
            "cpuLimit".to_owned(),
            limit(host.nano_cpus, &|nano| format!("{}m", nano / 1_000_000)),
        );
        metadata.insert(
            "memoryLimit".to_owned(),
            limit(host.memory, &|bytes| bytes.to_string()),
        );
        metadata.insert(
            "container".to_owned(),
            inspected
                .name
                .clone()
                .unwrap_or_default()
                .trim_start_matches('/')
                .to_owned(),
        );
        let port = published_main_port(inspected).map(|published| published.port);
        let running = state == ObservedState::Running;
        let pid = inspected
            .state
            .as_ref()
            .and_then(|state| state.pid)
            .and_then(|pid| u32::try_from(pid).ok());
        let host = options.url_host.clone().unwrap_or_else(|| match options.publish {
            // The port is published on every address, including the loopback address.
            IpAddr::V4(address) if address.is_unspecified() => "127.0.0.1".to_owned(),
            IpAddr::V6(address) if address.is_unspecified() => "[::1]".to_owned(),
            IpAddr::V6(address) => format!("[{address}]"),
            IpAddr::V4(address) => address.to_string(),
        });
        Observed {
            session: self.identity.session.clone(),
            generation: self.identity.generation,
            token: self.identity.token,
            state,
            pid: pid.filter(|pid| *pid > 0),
            port,
            url: port
                .filter(|_| running)
                .map(|port| format!("http://{host}:{port}/")),
            started_at_ms: self.started_at().parse::<Time>().ok().map(|time| time.0),
            metadata,
        }
    }
}

fn exit_of(state: &ContainerState) -> Exit {
    let code = state.exit_code.unwrap_or_default();
    match i32::try_from(code) {
        Ok(code) if code != 0 && state.oom_killed == Some(true) => {
            tracing::debug!(code, "container was killed because it ran out of memory");
            Exit::OutOfMemory
        }
        // The engine reports a signal as 128 plus its number.
        Ok(code @ 129..=192) => Exit::Signal(code - 128),
        Ok(code) => Exit::Code(code),
        Err(_) => Exit::Unknown,
    }
}

/// Address of the engine's machine at which a port of a container is published.
pub(crate) struct PublishedPort {
    /// Unspecified if the port is published on all addresses.
    pub(crate) address: IpAddr,
    pub(crate) port: u16,
    pub(crate) is_tcp: bool,
}

impl PublishedPort {
    /// Returns the address for connections from the engine's machine.
    pub(crate) fn local_address(&self) -> SocketAddr {
        let address = match self.address {
            IpAddr::V4(address) if address.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
            IpAddr::V6(address) if address.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
            address => address,
        };
        SocketAddr::new(address, self.port)
    }
}

/// Returns where the session's main port is published, or `None` if the session has no port.
pub(crate) fn published_main_port(inspected: &ContainerInspectResponse) -> Option<PublishedPort> {
    published_port(inspected, &names::record(inspected)?.port?)
}

/// Returns where a container port such as `3000/tcp` is published.
pub(crate) fn published_port(inspected: &ContainerInspectResponse, name: &str) -> Option<PublishedPort> {
    let ports = inspected.network_settings.as_ref()?.ports.as_ref()?;
    let binding = ports.get(name)?.as_ref()?.first()?;
    Some(PublishedPort {
        address: binding.host_ip.as_deref()?.parse().ok()?,
        port: binding.host_port.as_deref()?.parse().ok()?,
        is_tcp: name.ends_with("/tcp"),
    })
}

impl Backend {
    /// Lists the agent's containers in any state, of one session or of all.
    pub(crate) async fn list_containers(
        &self,
        scope: &Scope,
        session: Option<&SessionName>,
    ) -> Result<Vec<SessionContainer>, RuntimeError> {
        let filter = scope.filter(session);
        let options = ListContainersOptionsBuilder::new()
            .all(true)
            .filters(&filter)
            .build();
        let listed: Vec<ContainerSummary> = self
            .docker
            .list_containers(Some(options))
            .await
            .map_err(engine_error("cannot list containers"))?;
        let markers: BTreeSet<String> = self
            .hibernation_markers(scope, session)
            .await?
            .into_iter()
            .map(|volume| volume.name)
            .collect();
        futures::stream::iter(listed)
            .map(|summary| self.inspect_or_use_summary(scope, summary, &markers))
            .buffer_unordered(PARALLEL_INSPECTIONS)
            .try_filter_map(|container| std::future::ready(Ok(container)))
            .try_collect()
            .await
    }

    /// Inspects a listed container. If the engine does not answer for it, the summary is used for a container that runs
    /// or is paused, so that one blocked container does not hide the others.
    async fn inspect_or_use_summary(
        &self,
        scope: &Scope,
        summary: ContainerSummary,
        markers: &BTreeSet<String>,
    ) -> Result<Option<SessionContainer>, RuntimeError> {
        let id = summary.id.clone().unwrap_or_default();
        let inspection = self.inspect_with_markers(scope, id.clone(), markers);
        let status = match summary.state {
            Some(ContainerSummaryStateEnum::RUNNING) => ContainerStateStatusEnum::RUNNING,
            Some(ContainerSummaryStateEnum::PAUSED) => ContainerStateStatusEnum::PAUSED,
            // The summary has neither the exit code nor the start time that a hibernation marker refers to. So wait
            // for the engine, which does not answer for a container while it starts it.
            _ => return inspection.await,
        };
        let error = match tokio::time::timeout(INSPECT_TIMEOUT, inspection).await {
            Ok(Ok(container)) => return Ok(container),
            Ok(Err(error)) => error,
            Err(elapsed) => RuntimeError::Engine {
                what: format!("cannot inspect container {id}"),
                retryable: true,
                source: Box::new(elapsed),
            },
        };
        tracing::warn!(container = id, %error, "failed to inspect container; using its summary");
        let labels = summary.labels.unwrap_or_default();
        Ok(names::identity(&labels).map(|identity| SessionContainer {
            id,
            identity,
            inspected: ContainerInspectResponse {
                name: summary.names.and_then(|names| names.into_iter().next()),
                config: Some(ContainerConfig {
                    labels: Some(labels),
                    ..ContainerConfig::default()
                }),
                state: Some(ContainerState {
                    status: Some(status),
                    ..ContainerState::default()
                }),
                ..ContainerInspectResponse::default()
            },
            is_hibernated: false,
        }))
    }

    /// Returns a container by id, or `None` if it does not exist or belongs to another cluster.
    pub(crate) async fn inspect(
        &self,
        scope: &Scope,
        id: &str,
    ) -> Result<Option<SessionContainer>, RuntimeError> {
        let no_markers = BTreeSet::new();
        let Some(container) = self
            .inspect_with_markers(scope, id.to_owned(), &no_markers)
            .await?
        else {
            return Ok(None);
        };
        let markers = self
            .hibernation_markers(scope, Some(&container.identity.session))
            .await?;
        let own_marker = container.hibernation_marker(scope);
        let is_hibernated = markers.iter().any(|marker| marker.name == own_marker);
        Ok(Some(SessionContainer {
            is_hibernated,
            ..container
        }))
    }

    async fn inspect_with_markers(
        &self,
        scope: &Scope,
        id: String,
        markers: &BTreeSet<String>,
    ) -> Result<Option<SessionContainer>, RuntimeError> {
        let inspected = match self.docker.inspect_container(&id, None).await {
            Ok(inspected) => inspected,
            Err(error) if is_missing(&error) => return Ok(None),
            Err(error) => return Err(engine_error(format!("cannot inspect container {id}"))(error)),
        };
        let labels = inspected
            .config
            .as_ref()
            .and_then(|config| config.labels.clone())
            .unwrap_or_default();
        let is_ours = labels.get(names::CLUSTER).map(String::as_str) == Some(scope.cluster.as_str());
        let Some(identity) = names::identity(&labels).filter(|_| is_ours) else {
            return Ok(None);
        };
        let mut container = SessionContainer {
            id,
            identity,
            inspected,
            is_hibernated: false,
        };
        container.is_hibernated = markers.contains(&container.hibernation_marker(scope));
        Ok(Some(container))
    }

    async fn hibernation_markers(
        &self,
        scope: &Scope,
        session: Option<&SessionName>,
    ) -> Result<Vec<bollard::models::Volume>, RuntimeError> {
        let filter = scope.filter_volumes(session, VolumePurpose::HibernationMarker);
        self.list_volumes(&filter).await
    }

    /// Starts a container that was created or has exited. Succeeds if it already runs.
    pub(crate) async fn start_container(&self, id: &str) -> Result<(), bollard::errors::Error> {
        let deadline = Instant::now() + DUPLICATE_NETWORK_TIMEOUT;
        loop {
            match self.docker.start_container(id, None).await {
                Err(error) if is_unchanged(&error) => return Ok(()),
                // Another agent created a network of the same name at the same time.
                Err(error) if message(&error).contains("ambiguous") && Instant::now() < deadline => {
                    if let Some(scope) = self.scope()
                        && let Err(error) = self.ensure_network(&scope).await
                    {
                        tracing::debug!(%error, "failed to remove duplicate network; retrying");
                    }
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                other => return other,
            }
        }
    }

    /// Sends the stop signal to a container and kills it after the grace period. Succeeds if it has already exited.
    pub(crate) async fn stop_container(
        &self,
        id: &str,
        grace: Duration,
    ) -> Result<(), bollard::errors::Error> {
        // The engine accepts whole seconds only.
        let seconds = i32::try_from(grace.as_millis().div_ceil(1000)).unwrap_or(i32::MAX);
        let options = StopContainerOptionsBuilder::new().t(seconds).build();
        let docker = self.docker.clone().with_timeout(grace + CALL_TIMEOUT);
        match docker.stop_container(id, Some(options)).await {
            Err(error) if !is_unchanged(&error) => Err(error),
            _ => Ok(()),
        }
    }

    /// Stops and removes a container, together with its anonymous volumes.
    pub(crate) async fn remove_container(
        &self,
        session: &SessionName,
        container: &SessionContainer,
        grace: Duration,
    ) -> Result<(), RuntimeError> {
        let incomplete = |error: bollard::errors::Error| RuntimeError::StopIncomplete {
            session: session.clone(),
            left: format!("its container: {}", message(&error)),
        };
        if container.phase() == ContainerPhase::Paused {
            // A paused process cannot handle the stop signal.
            match self.docker.unpause_container(&container.id).await {
                Err(error) if !is_conflict(&error) && !is_missing(&error) => return Err(incomplete(error)),
                _ => {}
            }
        }
        match self.stop_container(&container.id, grace).await {
            Err(error) if !is_missing(&error) => return Err(incomplete(error)),
            _ => {}
        }
        self.exits.lock().forget_container(&container.id);
        let options = RemoveContainerOptionsBuilder::new().force(true).v(true).build();
        match self.docker.remove_container(&container.id, Some(options)).await {
            Ok(()) => Ok(()),
            Err(error) if is_missing(&error) => Ok(()),
            // Another client is removing it. Its volumes cannot be removed earlier.
            Err(error) if is_conflict(&error) => {
                self.wait_until_removed(&container.id).await.map_err(incomplete)
            }
            Err(error) => Err(incomplete(error)),
        }
    }

    async fn wait_until_removed(&self, id: &str) -> Result<(), bollard::errors::Error> {
        let deadline = Instant::now() + REMOVAL_TIMEOUT;
        loop {
            match self.docker.inspect_container(id, None).await {
                Err(error) if is_missing(&error) => return Ok(()),
                Err(error) => return Err(error),
                Ok(_) if Instant::now() >= deadline => {
                    return Err(bollard::errors::Error::DockerStreamError {
                        error: "still being removed".to_owned(),
                    });
                }
                Ok(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }
}
