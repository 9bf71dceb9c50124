//! Waits until the engine responds, and until a started session passes its health check or accepts connections.

use std::net::SocketAddr;
use std::time::Duration;

use bollard::models::{ContainerStateStatusEnum, HealthStatusEnum};
use regent_runtime::RuntimeError;
use tokio::io::AsyncReadExt as _;
use tokio::time::Instant;

use crate::backend::{Backend, POLL_INTERVAL};
use crate::containers::published_main_port;
use crate::error::{engine_error, is_missing};

/// Timeout for an engine that does not respond, long enough for a restart of the engine.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(45);
/// Interval at which an engine that does not respond is called again.
const ENGINE_PING_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for the image's health check if the template has no port.
pub(crate) const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for connecting to a session's port, and time for which the connection must then stay open.
const PROBE_TIMEOUT: Duration = Duration::from_millis(200);

impl Backend {
    /// Waits until the engine responds. Returns the last error after `ENGINE_TIMEOUT`.
    pub(crate) async fn wait_for_engine(&self) -> Result<(), RuntimeError> {
        let deadline = Instant::now() + ENGINE_TIMEOUT;
        loop {
            match self.docker.ping().await {
                Ok(_) => return Ok(()),
                Err(error) if Instant::now() >= deadline => {
                    return Err(engine_error("the Docker engine does not respond")(error));
                }
                Err(_) => tokio::time::sleep(ENGINE_PING_INTERVAL).await,
            }
        }
    }

    /// Waits until the container is healthy or, without a health check, accepts connections on its port.
    ///
    /// Also returns `Ok` when the container exits or the timeout passes, because the session was started in any case.
    pub(crate) async fn wait_until_ready(&self, id: &str, timeout: Duration) -> Result<(), RuntimeError> {
        let deadline = Instant::now() + timeout;
        loop {
            let inspected = match self.docker.inspect_container(id, None).await {
                Ok(inspected) => inspected,
                Err(error) if is_missing(&error) => return Ok(()),
                Err(error) => return Err(engine_error(format!("cannot inspect container {id}"))(error)),
            };
            let state = inspected.state.clone().unwrap_or_default();
            if state.status != Some(ContainerStateStatusEnum::RUNNING) {
                return Ok(());
            }
            let ready = match state.health.and_then(|health| health.status) {
                Some(HealthStatusEnum::HEALTHY) => true,
                Some(HealthStatusEnum::STARTING | HealthStatusEnum::UNHEALTHY) => false,
                Some(HealthStatusEnum::NONE | HealthStatusEnum::EMPTY) | None => {
                    match published_main_port(&inspected) {
                        Some(published) if published.is_tcp => {
                            accepts_connections(published.local_address()).await
                        }
                        Some(_) | None => true,
                    }
                }
            };
            if ready {
                return Ok(());
            }
            if Instant::now() >= deadline {
                tracing::debug!(id, "session is not ready yet; continuing without waiting longer");
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Returns whether the session accepts connections. The engine's port proxy accepts every connection and closes it
/// immediately if no program listens in the container, so the connection must stay open or receive data.
async fn accepts_connections(address: SocketAddr) -> bool {
    let connect = tokio::net::TcpStream::connect(address);
    let Ok(Ok(mut socket)) = tokio::time::timeout(PROBE_TIMEOUT, connect).await else {
        return false;
    };
    let mut byte = [0; 1];
    match tokio::time::timeout(PROBE_TIMEOUT, socket.read(&mut byte)).await {
        Ok(Ok(read)) => read > 0,
        Ok(Err(_)) => false,
        // Most protocols wait for the client's first message.
        Err(_) => true,
    }
}
