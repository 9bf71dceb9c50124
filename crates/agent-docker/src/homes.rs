//! Homes of the Docker runtime: one volume for each, named after its id and cluster.

use std::time::Duration;

use regent_runtime::{HomeReport, RuntimeError, StartSpec};
use regent_types::{FencingToken, HomeId};

use crate::backend::Backend;
use crate::containers::ContainerPhase;
use crate::error::{engine_error, is_conflict, is_missing};
use crate::names::{self, Scope, VolumePurpose};

impl Backend {
    /// Creates the home of a start if it is missing and the start allows that. The engine would create any missing volume.
    pub(crate) async fn ensure_home(&self, scope: &Scope, spec: &StartSpec) -> Result<(), RuntimeError> {
        let name = scope.home(spec.home.id);
        match self.docker.inspect_volume(&name).await {
            Ok(_) => Ok(()),
            Err(error) if is_missing(&error) => {
                self.create_volume(&name, scope.home_labels(&spec.new_home()?))
                    .await
            }
            Err(error) => Err(engine_error(format!("cannot inspect volume {name}"))(error)),
        }
    }

    pub(crate) async fn homes(&self) -> Result<Vec<HomeReport>, RuntimeError> {
        let filter = self.require_scope()?.filter_volumes(None, VolumePurpose::Home);
        let volumes = self.list_volumes(&filter).await?;
        Ok(volumes
            .iter()
            .filter_map(|volume| names::home_of(&volume.labels))
            .collect())
    }

    pub(crate) async fn remove_home(&self, home: HomeId, token: FencingToken) -> Result<(), RuntimeError> {
        let scope = self.require_scope()?;
        self.wait_for_engine().await?;
        self.check_fence(token).await?;
        let name = scope.home(home);
        let mut removed = self.remove_deep_volume(&scope, &name).await;
        if removed.as_ref().is_err_and(is_conflict) {
            // The engine keeps a volume for as long as an ended container refers to it.
            for container in self.list_containers(&scope, None).await? {
                let has_ended = matches!(
                    container.phase(),
                    ContainerPhase::Exited(_) | ContainerPhase::Created
                );
                if has_ended
                    && names::record(&container.inspected).is_some_and(|record| record.notes.home == home)
                {
                    self.stop(&container.session_ref(token), Duration::ZERO).await?;
                }
            }
            removed = self.remove_deep_volume(&scope, &name).await;
        }
        match removed {
            Err(error) if !is_missing(&error) => {
                Err(engine_error(format!("cannot remove volume {name}"))(error))
            }
            _ => Ok(()),
        }
    }
}
