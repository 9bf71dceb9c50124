//! Waits until the engine responds, and until a started session passes its health check or accepts connections.

use std::time::Duration;

use bollard::models::{ContainerStateStatusEnum, HealthStatusEnum};
use regent_runtime::RuntimeError;
use tokio::time::Instant;

use crate::backend::{Backend, POLL_INTERVAL};
use crate::containers::main_port;
use crate::error::{engine_error, is_missing};

/// Timeout for an engine that does not respond, long enough for a restart of the engine.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(45);
/// Interval at which an engine that does not respond is called again.
const ENGINE_PING_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for the image's own health check.
const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(10);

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
        let began = Instant::now();
        let mut deadline = began + timeout;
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
                Some(HealthStatusEnum::STARTING | HealthStatusEnum::UNHEALTHY) => {
                    deadline = began + timeout.max(HEALTH_CHECK_TIMEOUT);
                    false
                }
                Some(HealthStatusEnum::NONE | HealthStatusEnum::EMPTY) | None => {
                    match main_port(&inspected) {
                        Some(port) => {
                            let connected =
                                tokio::time::timeout_at(deadline, self.connect(id, &inspected, port));
                            matches!(connected.await, Ok(Ok(_)))
                        }
                        None => true,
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
