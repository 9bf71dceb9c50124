//! Runs the helper of saves in a container that has only the volume of the home.

use bollard::models::HostConfig;
use regent_runtime::RuntimeError;
use regent_runtime::saves::{Access, HELPER_MEMORY_BYTES, HelperSpec};
use regent_stream::BoxedDuplex;

use crate::backend::Backend;
use crate::error::engine_error;
use crate::helper_containers::{HelperContainer, HelperVolume, VOLUME_PATH};
use crate::homes::OwnHome;

/// Weight of a background helper. A session has 1024.
const BACKGROUND_SHARES: i64 = 335;
/// The helper has a few threads for each processor.
const MAX_THREADS: i64 = 4096;

impl Backend {
    pub(crate) async fn start_helper(&self, spec: HelperSpec) -> Result<BoxedDuplex, RuntimeError> {
        let scope = self.require_scope()?;
        let home = spec.home.home_id;
        let OwnHome { volume, exists } = self.own_home(&scope, home).await?;
        if spec.access == Access::Write {
            self.forget_home_user(&volume).await?;
        }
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
        let started = self.start_helper_container(container(&spec, &volume)).await;
        started.map_err(engine_error("cannot start the helper"))
    }
}

fn container<'a>(spec: &HelperSpec, volume: &'a str) -> HelperContainer<'a> {
    let host = HostConfig {
        memory: Some(HELPER_MEMORY_BYTES.cast_signed()),
        oom_score_adj: Some(regent_runtime::OOM_SCORE_ADJ),
        pids_limit: Some(MAX_THREADS),
        cpu_shares: spec.is_background.then_some(BACKGROUND_SHARES),
        ..HostConfig::default()
    };
    match spec.access {
        Access::None => HelperContainer {
            arguments: &["home", "/"],
            capabilities: &[],
            volume: None,
            host,
        },
        Access::Read => HelperContainer {
            arguments: &["home", VOLUME_PATH],
            // Not DAC_READ_SEARCH, which can open any file of the volume's file system.
            capabilities: &["DAC_OVERRIDE"],
            volume: Some(HelperVolume {
                name: volume,
                is_writable: false,
            }),
            host,
        },
        Access::Write => HelperContainer {
            arguments: &["home", VOLUME_PATH],
            capabilities: &["DAC_OVERRIDE", "CHOWN", "FOWNER", "FSETID"],
            volume: Some(HelperVolume {
                name: volume,
                is_writable: true,
            }),
            host,
        },
    }
}
