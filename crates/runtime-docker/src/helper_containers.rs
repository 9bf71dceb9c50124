//! Runs the agent's own executable in containers: `tools`, the helper of `saves`, and the `cleaner`.
//!
//! The agent may have no rights on the engine's machine, or run on another one. So it starts a helper container, and talks to it
//! through standard input and output. The helper exits when its input ends, also if the agent is killed, and the engine removes it.
//!
//! A container never starts, and so never exits, if its agent ends or its task is cancelled right after the creation. A label lets
//! each replica of the agent find and remove those.

use std::collections::HashMap;
use std::sync::Weak;
use std::time::Duration;

use bollard::container::LogOutput;
use bollard::errors::Error;
use bollard::models::{ContainerCreateBody, HostConfig, HostConfigLogConfig};
use bollard::query_parameters::{
    AttachContainerOptionsBuilder, CreateContainerOptionsBuilder, ListContainersOptionsBuilder,
    RemoveContainerOptionsBuilder,
};
use futures::TryStreamExt as _;
use regent_stream::BoxedDuplex;
use tokio::time::{Instant, sleep};
use tokio_util::io::StreamReader;

use crate::backend::{Backend, CALL_TIMEOUT, POLL_INTERVAL};
use crate::error::{is_conflict, is_missing, message};
use crate::names::{self, REGENT_PATH};

/// Mount path of the volume in a helper container.
pub const VOLUME_PATH: &str = "/.regent-volume";
const LABEL: &str = "regent.transient";
/// Interval between searches. Two calls follow the creation of a container, and both have ended by then.
const SWEEP_INTERVAL: Duration = CALL_TIMEOUT.saturating_mul(2);

/// Program and rights of a helper container. It runs as root, on a read-only root file system.
#[derive(Default)]
pub(crate) struct HelperContainer<'a> {
    /// Arguments of `regent internal`.
    pub(crate) arguments: &'a [&'a str],
    /// All capabilities that it has.
    pub(crate) capabilities: &'a [&'a str],
    /// A volume has at most one helper. A new one replaces it.
    pub(crate) volume: Option<HelperVolume<'a>>,
    /// Namespaces and limits. Without a `network_mode`, it has no network.
    pub(crate) host: HostConfig,
}

/// Volume that a helper container has at [`VOLUME_PATH`].
#[derive(Clone, Copy)]
pub(crate) struct HelperVolume<'a> {
    pub(crate) name: &'a str,
    pub(crate) is_writable: bool,
}

/// Removes the containers that two consecutive searches find unstarted, until the runtime is dropped.
pub(crate) async fn sweep(backend: Weak<Backend>) {
    let mut previous = Vec::new();
    while let Some(backend) = backend.upgrade() {
        // The follower of events reports an unavailable engine.
        let unstarted = backend
            .helper_containers(Some("created"))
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
    /// Starts a helper container, and returns its standard input and output.
    pub(crate) async fn start_helper_container(
        &self,
        helper: HelperContainer<'_>,
    ) -> Result<BoxedDuplex, Error> {
        let mut options = None;
        let mut binds = None;
        if let Some(HelperVolume { name, is_writable }) = helper.volume {
            self.remove_helper_of(name).await?;
            options = Some(
                CreateContainerOptionsBuilder::new()
                    .name(&helper_name(name))
                    .build(),
            );
            let mode = if is_writable { "rw" } else { "ro" };
            binds = Some(vec![format!("{name}:{VOLUME_PATH}:{mode}")]);
        }
        let command = [&[REGENT_PATH, "internal"], helper.arguments].concat();
        let body = ContainerCreateBody {
            image: Some(self.ensure_own_image().await?.to_string()),
            cmd: Some(command.iter().map(ToString::to_string).collect()),
            env: Some(vec!["TZ=UTC".to_owned()]),
            labels: Some([(LABEL.to_owned(), self.installation())].into()),
            user: Some("0".to_owned()),
            open_stdin: Some(true),
            stdin_once: Some(true),
            network_disabled: Some(helper.host.network_mode.is_none()),
            host_config: Some(HostConfig {
                binds,
                auto_remove: Some(true),
                cap_drop: Some(vec!["ALL".to_owned()]),
                cap_add: Some(helper.capabilities.iter().map(ToString::to_string).collect()),
                security_opt: Some(vec!["no-new-privileges".to_owned()]),
                readonly_rootfs: Some(true),
                // The log of a save would be a copy of the whole home.
                log_config: Some(HostConfigLogConfig {
                    typ: Some("none".to_owned()),
                    config: None,
                }),
                ..helper.host
            }),
            ..ContainerCreateBody::default()
        };
        let id = self.create(&self.docker, options, body).await?.id;

        // Attach before the start, because there is no log to read earlier output from.
        let streams = AttachContainerOptionsBuilder::new()
            .stream(true)
            .stdin(true)
            .stdout(true);
        let attached = self.docker.attach_container(&id, Some(streams.build())).await?;
        self.start_container(&id).await?;
        let output = attached
            .output
            .map_ok(LogOutput::into_bytes)
            .map_err(std::io::Error::other);
        Ok(Box::new(tokio::io::join(
            StreamReader::new(output),
            attached.input,
        )))
    }

    /// Removes the helper of a volume, or waits until the engine has done so.
    pub(crate) async fn remove_helper_of(&self, volume: &str) -> Result<(), Error> {
        self.wait_for_creations(volume).await;
        self.remove_by_force(&helper_name(volume)).await
    }

    /// Returns the ids of the agent's helper containers, of one status or of all.
    pub(crate) async fn helper_containers(&self, status: Option<&str>) -> Result<Vec<String>, Error> {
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

fn helper_name(volume: &str) -> String {
    format!("{volume}.helper")
}
