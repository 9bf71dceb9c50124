//! Connects to ports of sessions.
//!
//! The agent uses the container's address on the network of the sessions, because every port is reachable there, not only
//! published ones. An agent that runs in a container itself joins that network first. Where these addresses cannot be
//! reached, for example with a rootless engine or an engine on another machine, the published ports are used.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use bollard::models::ContainerInspectResponse;
use regent_runtime::direct::DirectError;
use regent_runtime::{Generation, RuntimeError};
use regent_types::SessionName;
use regent_types::stream::PortTarget;
use tokio::net::TcpStream;

use crate::backend::Backend;
use crate::containers::{ContainerPhase, PublishedPort, SessionContainer, published_port};
use crate::names;

/// Timeout for connecting to a published port.
const PUBLISHED_TIMEOUT: Duration = Duration::from_secs(3);

impl Backend {
    /// Connects to a port of a running session.
    pub(crate) async fn open(
        &self,
        session: &SessionName,
        generation: Generation,
        target: PortTarget,
    ) -> Result<TcpStream, RuntimeError> {
        let container = self.running_container(session, generation, "connect to").await?;
        let unreachable = |reason: String| RuntimeError::PortUnreachable {
            session: session.clone(),
            target,
            reason,
        };
        let PortTarget(port) = target;
        let port = port
            .or_else(|| main_port(&container.inspected))
            .ok_or_else(|| unreachable("its template names no TCP port".to_owned()))?;
        if let Some(address) = self.container_address(&container.inspected)
            && self.join_session_network().await
        {
            match self.direct.connect(SocketAddr::new(address, port)).await {
                Ok(stream) => return Ok(stream),
                Err(error @ DirectError::Refused) => return Err(unreachable(error.to_string())),
                Err(DirectError::Unreachable) => {}
            }
        }
        let published = published_port(&container.inspected, &format!("{port}/tcp"))
            .ok_or_else(|| unreachable("this agent only reaches ports that the template names".to_owned()))?;
        let address = self.published_address(&published).ok_or_else(|| {
            unreachable(
                "the engine is on another machine and publishes ports there only; set --docker-publish"
                    .to_owned(),
            )
        })?;
        match tokio::time::timeout(PUBLISHED_TIMEOUT, TcpStream::connect(address)).await {
            Ok(Ok(stream)) => {
                let _ = stream.set_nodelay(true);
                Ok(stream)
            }
            Ok(Err(error)) => Err(unreachable(error.to_string())),
            Err(_) => Err(unreachable("it does not answer".to_owned())),
        }
    }

    /// Returns the container of a running session. `action` completes the error for other states.
    pub(crate) async fn running_container(
        &self,
        session: &SessionName,
        asked: Generation,
        action: &'static str,
    ) -> Result<SessionContainer, RuntimeError> {
        let container = self.container(session, asked).await?;
        let state = match container.phase() {
            ContainerPhase::Running => return Ok(container),
            ContainerPhase::Paused | ContainerPhase::Hibernated => "is hibernated",
            ContainerPhase::Created | ContainerPhase::Exited(_) | ContainerPhase::Removing => "does not run",
        };
        Err(RuntimeError::WrongState {
            session: session.clone(),
            action,
            state: state.to_owned(),
        })
    }

    /// Returns the container of a session in any state.
    pub(crate) async fn container(
        &self,
        session: &SessionName,
        asked: Generation,
    ) -> Result<SessionContainer, RuntimeError> {
        let scope = self.require_scope()?;
        let containers = self.list_containers(&scope, Some(session)).await?;
        let newest = containers
            .into_iter()
            .max_by_key(|container| container.identity.generation);
        let container = newest.ok_or_else(|| RuntimeError::NotFound {
            session: session.clone(),
        })?;
        let (session, have) = (session.clone(), container.identity.generation);
        match have.cmp(&asked) {
            std::cmp::Ordering::Greater => Err(RuntimeError::StaleGeneration { session, have, asked }),
            std::cmp::Ordering::Less => Err(RuntimeError::GenerationNotFound { session, have, asked }),
            std::cmp::Ordering::Equal => Ok(container),
        }
    }

    /// Returns the address of a container, or `None` if the engine is on another machine. There, the same address could
    /// belong to a different container of this machine.
    fn container_address(&self, inspected: &ContainerInspectResponse) -> Option<IpAddr> {
        self.engine_info.socket.as_ref()?;
        let networks = inspected.network_settings.as_ref()?.networks.as_ref()?;
        let mut addresses = networks
            .values()
            .filter_map(|network| network.ip_address.as_deref());
        addresses.find_map(|address| address.parse().ok())
    }

    /// Returns host and port at which this agent reaches a published port, or `None` if only the engine's machine does.
    fn published_address(&self, published: &PublishedPort) -> Option<(String, u16)> {
        let host = match published.address {
            _ if self.engine_info.socket.is_some() => published.local_address().ip().to_string(),
            address if address.is_loopback() => return None,
            // Published on all addresses, also on the one at which the agent reaches the engine.
            address if address.is_unspecified() => {
                let (_, engine) = self.options.host.split_once("://")?;
                let (host, _) = engine.rsplit_once(':')?;
                host.trim_matches(['[', ']']).to_owned()
            }
            address => address.to_string(),
        };
        Some((host, published.port))
    }
}

/// Returns the first TCP port of the template.
fn main_port(inspected: &ContainerInspectResponse) -> Option<u16> {
    let name = names::record(inspected)?.port?;
    name.strip_suffix("/tcp")?.parse().ok()
}
