//! Runs the helper of saves in a container that has only the volume of the home.

use bollard::container::LogOutput;
use bollard::errors::Error;
use bollard::models::{ContainerCreateBody, HostConfig, HostConfigLogConfig};
use bollard::query_parameters::{AttachContainerOptionsBuilder, CreateContainerOptionsBuilder};
use futures::TryStreamExt as _;
use regent_runtime::RuntimeError;
use regent_runtime::saves::{Access, HELPER_MEMORY_BYTES, HelperSpec};
use regent_stream::BoxedDuplex;
use tokio_util::io::StreamReader;

use crate::backend::Backend;
use crate::cleaner::VOLUME_PATH;
use crate::error::engine_error;
use crate::names::{REGENT_PATH, Scope};

/// Weight of a background helper. A session has 1024.
const BACKGROUND_SHARES: i64 = 335;
/// The helper has a few threads for each processor.
const MAX_THREADS: i64 = 4096;

impl Backend {
    pub(crate) async fn start_helper(&self, spec: HelperSpec) -> Result<BoxedDuplex, RuntimeError> {
        let (scope, home) = (self.require_scope()?, spec.home.home_id);
        let (volume, exists) = self.own_home(&scope, home).await?;
        match spec.access {
            Access::Write if !exists => self.create_volume(&volume, scope.home_labels(&spec.home)).await?,
            // The engine would create an empty volume.
            Access::Read if !exists => {
                return Err(RuntimeError::HomeNotFound {
                    session: spec.home.session_id,
                    home,
                });
            }
            Access::None | Access::Read | Access::Write => {}
        }
        self.run_helper(&scope, &spec, &volume)
            .await
            .map_err(engine_error("cannot start the helper"))
    }

    async fn run_helper(&self, scope: &Scope, spec: &HelperSpec, volume: &str) -> Result<BoxedDuplex, Error> {
        // Not DAC_READ_SEARCH, which can open any file of the volume's file system.
        let (mode, capabilities): (_, &[&str]) = match spec.access {
            Access::None => (None, &[]),
            Access::Read => (Some("ro"), &["DAC_OVERRIDE"]),
            Access::Write => (Some("rw"), &["DAC_OVERRIDE", "CHOWN", "FOWNER", "FSETID"]),
        };
        let helper = ContainerCreateBody {
            image: Some(self.ensure_regent_image(scope).await?.name.to_string()),
            cmd: Some(
                [REGENT_PATH, "internal", "home", mode.map_or("/", |_| VOLUME_PATH)]
                    .map(str::to_owned)
                    .into(),
            ),
            env: Some(vec!["TZ=UTC".to_owned()]),
            labels: Some(self.transient_labels()),
            user: Some("0".to_owned()),
            open_stdin: Some(true),
            stdin_once: Some(true),
            network_disabled: Some(true),
            host_config: Some(HostConfig {
                binds: mode.map(|mode| vec![format!("{volume}:{VOLUME_PATH}:{mode}")]),
                auto_remove: Some(true),
                cap_drop: Some(vec!["ALL".to_owned()]),
                cap_add: Some(capabilities.iter().map(ToString::to_string).collect()),
                security_opt: Some(vec!["no-new-privileges".to_owned()]),
                readonly_rootfs: Some(true),
                memory: Some(HELPER_MEMORY_BYTES.cast_signed()),
                oom_score_adj: Some(regent_runtime::OOM_SCORE_ADJ),
                pids_limit: Some(MAX_THREADS),
                cpu_shares: spec.is_background.then_some(BACKGROUND_SHARES),
                // The log would be a copy of the whole home.
                log_config: Some(HostConfigLogConfig {
                    typ: Some("none".to_owned()),
                    config: None,
                }),
                ..HostConfig::default()
            }),
            ..ContainerCreateBody::default()
        };
        if mode.is_some() {
            self.remove_helper(volume).await?;
        }
        let name = mode.map(|_| {
            CreateContainerOptionsBuilder::new()
                .name(&name_of(volume))
                .build()
        });
        let id = self.create(&self.docker, name, helper).await?.id;
        self.start_attached(&id).await
    }

    /// Starts a container, and returns its standard input and output.
    pub(crate) async fn start_attached(&self, id: &str) -> Result<BoxedDuplex, Error> {
        let streams = AttachContainerOptionsBuilder::new()
            .stream(true)
            .stdin(true)
            .stdout(true);
        let attached = self.docker.attach_container(id, Some(streams.build())).await?;
        self.start_container(id).await?;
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
    pub(crate) async fn remove_helper(&self, volume: &str) -> Result<(), Error> {
        self.remove_by_force(&name_of(volume)).await
    }
}

fn name_of(volume: &str) -> String {
    format!("{volume}.helper")
}
