//! Containers of sessions: reading them from the engine, starting, stopping and removing them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::pin::pin;
use std::time::Duration;

use bollard::models::{
    ContainerConfig, ContainerInspectResponse, ContainerState, ContainerStateStatusEnum, ContainerSummary,
    ContainerSummaryStateEnum,
};
use bollard::query_parameters::{
    ListContainersOptionsBuilder, RemoveContainerOptionsBuilder, StopContainerOptionsBuilder,
};
use futures::{StreamExt as _, TryStreamExt as _};
use regent_linux::watchdog::{CHILD_KILLED, FENCED};
use regent_runtime::{Exit, Observed, ObservedState, RuntimeError, SessionRef, StartId};
use regent_types::template::DEFAULT_STOP_TIMEOUT;
use regent_types::{FencingToken, SessionName, Time};
use tokio::time::Instant;

use crate::backend::{Backend, CALL_TIMEOUT, POLL_INTERVAL};
use crate::error::{engine_error, is_conflict, is_missing, is_unchanged, message};
use crate::exit_tracker::RunId;
use crate::names::{self, ContainerIdentity, Scope, VolumePurpose};
use crate::tools::Tool;

/// Exit code after SIGKILL.
pub(crate) const KILLED: u8 = 128 + 9;
/// Time for a container to end after the engine has killed its init.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for the removal of a container by another client.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of inspecting a listed container that runs or is paused. Its summary is used afterwards.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Containers inspected in parallel while all are listed.
const PARALLEL_INSPECTIONS: usize = 16;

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
            _ if names::record(&self.inspected).is_some_and(|record| record.is_exclusive) => {
                ContainerPhase::Exited(exit_of_watchdog(state))
            }
            _ => ContainerPhase::Exited(exit_of(&state)),
        }
    }

    pub(crate) fn state(&self) -> ObservedState {
        match self.phase() {
            ContainerPhase::Running => ObservedState::Running,
            ContainerPhase::Paused | ContainerPhase::Hibernated => ObservedState::Hibernated,
            ContainerPhase::Exited(exit) => ObservedState::Exited(exit),
            ContainerPhase::Created | ContainerPhase::Removing => ObservedState::Exited(Exit::Removed),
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

    pub(crate) fn session_ref(&self, token: FencingToken) -> SessionRef {
        SessionRef {
            session: self.identity.session.clone(),
            start_id: self.identity.start_id,
            token,
        }
    }

    /// Returns the name of the volume that marks the current run as ended by a hibernation. The name contains the start
    /// time, so a marker that was left over does not apply to the next run.
    pub(crate) fn hibernation_marker(&self, scope: &Scope) -> String {
        let suffix = format!("asleep-{}", self.started_at());
        scope.volume(&self.identity.session, self.identity.start_id, &suffix)
    }

    /// Describes the session to the agent.
    pub(crate) fn to_observed(&self, state: ObservedState) -> Observed {
        let inspected = &self.inspected;
        let record = names::record(inspected);
        let mut metadata = BTreeMap::new();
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
        let port = main_port(inspected);
        // The summary of a container has no address.
        let has_url = state == ObservedState::Running && inspected.network_settings.is_some();
        let url = match port {
            Some(port) if has_url => Some(format!("http://{}/", SocketAddr::new(address(inspected), port))),
            _ => None,
        };
        let pid = inspected
            .state
            .as_ref()
            .and_then(|state| state.pid)
            .and_then(|pid| u32::try_from(pid).ok());
        Observed {
            session: self.identity.session.clone(),
            start_id: self.identity.start_id,
            notes: record.map_or_default(|record| record.notes),
            token: self.identity.token,
            state,
            pid: pid.filter(|pid| *pid > 0),
            port,
            url,
            started_at_ms: self.started_at().parse::<Time>().ok().map(|time| time.0),
            metadata,
            scheduling: regent_runtime::Scheduling::default(),
        }
    }
}

fn stop_incomplete(session: &SessionName) -> impl Fn(bollard::errors::Error) -> RuntimeError {
    |error| RuntimeError::StopIncomplete {
        session: session.clone(),
        left: format!("its container: {}", message(&error)),
    }
}

/// Decodes the exit code of an exclusive session, as [`regent_linux::watchdog`] defines it. Its timer kills the watchdog, whatever
/// `OOMKilled` says about other processes.
fn exit_of_watchdog(mut state: ContainerState) -> Exit {
    match state.exit_code.and_then(|code| u8::try_from(code).ok()) {
        Some(FENCED | KILLED) => return Exit::Fenced,
        Some(CHILD_KILLED) => state.exit_code = Some(KILLED.into()),
        _ => {}
    }
    exit_of(&state)
}

fn exit_of(state: &ContainerState) -> Exit {
    let code = state.exit_code.unwrap_or_default();
    match i32::try_from(code) {
        // `OOMKilled` can be from another process; see `memory_kills`.
        Ok(code) if code == i32::from(KILLED) && state.oom_killed == Some(true) => Exit::OutOfMemory,
        // The engine reports a signal as 128 plus its number.
        Ok(code @ 129..=192) => Exit::Signal(code - 128),
        Ok(code) => Exit::Code(code),
        Err(_) => Exit::Unknown,
    }
}

/// Returns the address of a container in its network, or the loopback address if it has no network.
pub(crate) fn address(inspected: &ContainerInspectResponse) -> IpAddr {
    let settings = inspected.network_settings.as_ref();
    let networks = settings.and_then(|settings| settings.networks.as_ref());
    let address = networks.and_then(|networks| {
        networks
            .values()
            .find_map(|network| network.ip_address.as_ref()?.parse().ok())
    });
    address.unwrap_or(Ipv4Addr::LOCALHOST.into())
}

/// Returns the first port of the template if it is a TCP port.
pub(crate) fn main_port(inspected: &ContainerInspectResponse) -> Option<u16> {
    let name = names::record(inspected)?.port?;
    name.strip_suffix("/tcp")?.parse().ok()
}

impl Backend {
    /// Returns the container of a running session. `action` completes the error for other states.
    pub(crate) async fn running_container(
        &self,
        session: &SessionName,
        requested: StartId,
        action: &'static str,
    ) -> Result<SessionContainer, RuntimeError> {
        let container = self.container(session, requested).await?;
        container.state().require_running(session, action)?;
        Ok(container)
    }

    /// Returns the container of exactly this start, in any state.
    pub(crate) async fn container(
        &self,
        session: &SessionName,
        requested: StartId,
    ) -> Result<SessionContainer, RuntimeError> {
        let containers = self
            .list_containers(&self.require_scope()?, Some(session))
            .await?;
        let newest = containers
            .into_iter()
            .max_by_key(|container| container.identity.start_id);
        let container = newest.ok_or_else(|| RuntimeError::NotFound {
            session: session.clone(),
        })?;
        RuntimeError::check_start(session, container.identity.start_id, requested)?;
        Ok(container)
    }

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
            Some(ContainerSummaryStateEnum::PAUSED) if self.is_frozen(&id) => {
                ContainerStateStatusEnum::RUNNING
            }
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
        let _thawed = self.thawed(&id).await;
        let mut inspected = match self.docker.inspect_container(&id, None).await {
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
        if !is_ours {
            return Ok(None);
        }
        let Some(identity) = names::identity(&labels) else {
            return Ok(None);
        };
        if let Some(state) = &mut inspected.state {
            self.forget_earlier_memory_kill(&id, state).await;
        }
        let mut container = SessionContainer {
            id,
            identity,
            inspected,
            is_hibernated: false,
        };
        container.is_hibernated = markers.contains(&container.hibernation_marker(scope));
        Ok(Some(container))
    }

    pub(crate) async fn hibernation_markers(
        &self,
        scope: &Scope,
        session: Option<&SessionName>,
    ) -> Result<Vec<bollard::models::Volume>, RuntimeError> {
        let filter = scope.filter_volumes(session, VolumePurpose::HibernationMarker);
        self.list_volumes(&filter).await
    }

    /// Starts a container that was created or has exited. Succeeds if it already runs.
    pub(crate) async fn start_container(&self, id: &str) -> Result<(), bollard::errors::Error> {
        match self.docker.start_container(id, None).await {
            Err(error) if !is_unchanged(&error) => Err(error),
            _ => Ok(()),
        }
    }

    /// Sends the stop signal to a container and kills it after the grace period. Succeeds if it has already exited.
    pub(crate) async fn stop_container(
        &self,
        container: &SessionContainer,
        grace: Duration,
    ) -> Result<(), bollard::errors::Error> {
        let configured_seconds = container
            .inspected
            .config
            .as_ref()
            .and_then(|config| config.stop_timeout);
        let max_grace = configured_seconds.map_or(DEFAULT_STOP_TIMEOUT, |seconds| {
            Duration::from_secs(seconds.unsigned_abs())
        });
        let grace = grace.min(max_grace);

        // The engine accepts whole seconds only.
        let seconds = i32::try_from(grace.as_millis().div_ceil(1000)).unwrap_or(i32::MAX);
        let options = StopContainerOptionsBuilder::new().t(seconds).build();
        let docker = self.docker.clone().with_timeout(grace + CALL_TIMEOUT);
        let mut stop = pin!(docker.stop_container(&container.id, Some(options)));
        let stopped = if let Ok(stopped) = tokio::time::timeout(grace + KILL_TIMEOUT, &mut stop).await {
            stopped
        } else {
            // The engine kills only the init. Other processes can keep the init from ending, by tracing it or locking its pipe.
            let kill = Tool::Kill(container.id.clone());
            if let Err(error) = Box::pin(self.run_tool::<()>(&kill, "host")).await {
                tracing::warn!(id = container.id, %error, "failed to kill the processes of a container; waiting for the engine");
            }
            stop.await
        };
        match stopped {
            Err(error) if !is_unchanged(&error) => Err(error),
            _ => Ok(()),
        }
    }

    /// Stops a container, also a paused one. Succeeds if it has exited or does not exist.
    pub(crate) async fn end_program(
        &self,
        session: &SessionName,
        container: &SessionContainer,
        grace: Duration,
    ) -> Result<(), RuntimeError> {
        let incomplete = stop_incomplete(session);
        if container.phase() == ContainerPhase::Paused {
            // A paused process cannot handle the stop signal.
            match self.docker.unpause_container(&container.id).await {
                Err(error) if !is_conflict(&error) && !is_missing(&error) => return Err(incomplete(error)),
                _ => {}
            }
        }
        match self.stop_container(container, grace).await {
            Err(error) if !is_missing(&error) => return Err(incomplete(error)),
            _ => {}
        }
        self.exits.lock().forget_container(&container.id);
        self.relays.lock().remove(&container.id);
        Ok(())
    }

    /// Stops and removes a container, together with its anonymous volumes.
    pub(crate) async fn remove_container(
        &self,
        session: &SessionName,
        container: &SessionContainer,
        grace: Duration,
    ) -> Result<(), RuntimeError> {
        self.end_program(session, container, grace).await?;
        let incomplete = stop_incomplete(session);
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: a session that was fenced after a child had run out of memory counted as failed.
    #[test]
    fn memory_explains_only_the_kill_of_a_program() {
        let after_a_kill_for_memory = |code: u8| ContainerState {
            exit_code: Some(code.into()),
            oom_killed: Some(true),
            ..ContainerState::default()
        };
        for (code, exit) in [
            (KILLED, Exit::Fenced),
            (CHILD_KILLED, Exit::OutOfMemory),
            (1, Exit::Code(1)),
        ] {
            assert_eq!(exit_of_watchdog(after_a_kill_for_memory(code)), exit);
        }
    }
}
