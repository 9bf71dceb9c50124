//! Calls to the engine that list, create and remove volumes.

use std::collections::HashMap;

use bollard::models::{Volume, VolumeCreateRequest};
use bollard::query_parameters::{ListVolumesOptionsBuilder, RemoveVolumeOptions};
use regent_runtime::RuntimeError;
use regent_types::SessionName;

use crate::backend::Backend;
use crate::error::{engine_error, is_missing, message};

/// Makes the engine refuse to remove a volume that a container uses.
pub(crate) const NO_FORCE: Option<RemoveVolumeOptions> = None;

impl Backend {
    pub(crate) async fn list_volumes(
        &self,
        filter: &HashMap<String, Vec<String>>,
    ) -> Result<Vec<Volume>, RuntimeError> {
        let options = ListVolumesOptionsBuilder::new().filters(filter).build();
        let listed = self.docker.list_volumes(Some(options)).await;
        let listed = listed.map_err(engine_error("cannot list volumes"))?;
        Ok(listed.volumes.unwrap_or_default())
    }

    /// Creates a volume that no `docker volume prune` deletes. Succeeds if it already exists.
    pub(crate) async fn create_volume(
        &self,
        name: &str,
        labels: HashMap<String, String>,
    ) -> Result<(), RuntimeError> {
        let request = VolumeCreateRequest {
            name: Some(name.to_owned()),
            labels: Some(labels),
            // The engine prunes only volumes without options. This one means no quota, and works on each file system.
            driver_opts: Some([("size".to_owned(), "0".to_owned())].into()),
            ..VolumeCreateRequest::default()
        };
        let created = self.docker.create_volume(request).await;
        created
            .map(drop)
            .map_err(engine_error(format!("cannot create volume {name}")))
    }

    /// Removes a volume of a session. Succeeds if it does not exist.
    pub(crate) async fn remove_volume(&self, session: &SessionName, name: &str) -> Result<(), RuntimeError> {
        match self.remove_deep_volume(name).await {
            Err(error) if !is_missing(&error) => Err(RuntimeError::StopIncomplete {
                session: session.clone(),
                left: format!("volume {name}: {}", message(&error)),
            }),
            _ => Ok(()),
        }
    }
}
