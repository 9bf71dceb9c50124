//! Empties volumes that the engine cannot remove.
//!
//! The engine keeps a file open for each level of folders that it deletes. A session can nest more folders than the engine may
//! open files, and its stop would then fail for ever. The cleaner is a container that deletes them without recursion.

use bollard::errors::Error;
use bollard::models::{ContainerCreateBody, HostConfig};
use bollard::query_parameters::{CreateContainerOptionsBuilder, RemoveContainerOptionsBuilder};
use futures::StreamExt as _;

use crate::backend::Backend;
use crate::error::{is_conflict, status};
use crate::names::{REGENT_PATH, Scope};
use crate::volumes::NO_FORCE;

/// Mount path of the volume in the cleaner.
pub const VOLUME_PATH: &str = "/.regent-volume";

impl Backend {
    /// Removes a volume with files of a session. Returns a conflict if a container uses it.
    pub(crate) async fn remove_deep_volume(&self, scope: &Scope, volume: &str) -> Result<(), Error> {
        let name = format!("{volume}.cleaner");
        let force = || Some(RemoveContainerOptionsBuilder::new().force(true).build());
        match self.docker.remove_volume(volume, NO_FORCE).await {
            Err(error) if status(&error) == Some(500) => {}
            // The cleaner of an interrupted stop may still use the volume.
            Err(error) if is_conflict(&error) => {
                self.docker
                    .remove_container(&name, force())
                    .await
                    .or(Err(error))?;
            }
            removed => return removed,
        }
        tracing::warn!(volume, "failed to remove a volume; emptying it first");
        let cleaner = ContainerCreateBody {
            image: Some(self.ensure_regent_image(scope).await?.name.to_string()),
            cmd: Some(
                [REGENT_PATH, "internal", "empty-volume"]
                    .map(str::to_owned)
                    .into(),
            ),
            labels: Some(self.transient_labels()),
            user: Some("0".to_owned()),
            network_disabled: Some(true),
            host_config: Some(HostConfig {
                binds: Some(vec![format!("{volume}:{VOLUME_PATH}")]),
                cap_drop: Some(vec!["ALL".to_owned()]),
                cap_add: Some(vec!["DAC_OVERRIDE".to_owned(), "FOWNER".to_owned()]),
                readonly_rootfs: Some(true),
                ..HostConfig::default()
            }),
            ..ContainerCreateBody::default()
        };
        let options = CreateContainerOptionsBuilder::new().name(&name).build();
        self.create(&self.docker, Some(options), cleaner).await?;
        self.start_container(&name).await?;
        // If the cleaner fails, the removal of the volume reports it.
        self.docker.wait_container(&name, None).next().await;
        self.docker.remove_container(&name, force()).await?;
        self.docker.remove_volume(volume, NO_FORCE).await
    }
}
