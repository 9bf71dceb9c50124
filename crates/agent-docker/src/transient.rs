//! Removes abandoned transient containers: tools, helpers of saves, and cleaners.
//!
//! The engine removes most of them when they exit. But a container never starts, and so never exits, if its agent ends or its
//! task is cancelled right after the creation. A label lets each replica of the agent find those.

use std::collections::HashMap;
use std::sync::Weak;
use std::time::Duration;

use bollard::errors::Error;
use bollard::query_parameters::{ListContainersOptionsBuilder, RemoveContainerOptionsBuilder};
use tokio::time::{Instant, sleep};

use crate::backend::{Backend, CALL_TIMEOUT, POLL_INTERVAL};
use crate::error::{is_conflict, is_missing, message};
use crate::names;

const LABEL: &str = "regent.transient";
/// Interval between searches. Two calls follow the creation of a container, and both have ended by then.
const SWEEP_INTERVAL: Duration = CALL_TIMEOUT.saturating_mul(2);

/// Removes the containers that two consecutive searches find unstarted, until the runtime is dropped.
pub(crate) async fn sweep(backend: Weak<Backend>) {
    let mut previous = Vec::new();
    while let Some(backend) = backend.upgrade() {
        // The follower of events reports an unavailable engine.
        let unstarted = backend
            .transient_containers(Some("created"))
            .await
            .unwrap_or_default();
        for id in unstarted.iter().filter(|id| previous.contains(*id)) {
            if let Err(error) = backend.remove_by_force(id).await {
                tracing::warn!(
                    id,
                    error = message(&error),
                    "failed to remove an abandoned container; retrying"
                );
            }
        }
        previous = unstarted;
        drop(backend);
        sleep(SWEEP_INTERVAL).await;
    }
}

impl Backend {
    pub(crate) fn transient_labels(&self) -> HashMap<String, String> {
        [(LABEL.to_owned(), self.installation())].into()
    }

    /// Returns the ids of the agent's transient containers, of one status or of all.
    pub(crate) async fn transient_containers(&self, status: Option<&str>) -> Result<Vec<String>, Error> {
        let label = format!("{LABEL}={}", self.installation());
        let mut filters = HashMap::from([("label", vec![label.as_str()])]);
        filters.extend(status.map(|status| ("status", vec![status])));
        let options = ListContainersOptionsBuilder::new().all(true).filters(&filters);
        let found = self.docker.list_containers(Some(options.build())).await?;
        Ok(found
            .into_iter()
            // The image of a session can have any label.
            .filter(|container| container.labels.as_ref().and_then(names::identity).is_none())
            .filter_map(|container| container.id)
            .collect())
    }

    /// Removes a container and its anonymous volumes, or waits until the engine has done so.
    pub(crate) async fn remove_by_force(&self, container: &str) -> Result<(), Error> {
        let deadline = Instant::now() + CALL_TIMEOUT;
        loop {
            let force = RemoveContainerOptionsBuilder::new().force(true).v(true).build();
            match self.docker.remove_container(container, Some(force)).await {
                Err(error) if is_conflict(&error) && Instant::now() < deadline => sleep(POLL_INTERVAL).await,
                Err(error) if !is_missing(&error) => return Err(error),
                _ => return Ok(()),
            }
        }
    }
}
