//! Homes of the Docker runtime: one volume for each, named after its id and cluster.
//!
//! If a home moves between two agents of one engine, that name is taken. The new volume then also has the id of its agent.

use std::time::Duration;

use bollard::models::Volume;
use regent_runtime::{HomeReport, RuntimeError, StartSpec};
use regent_types::{FencingToken, HomeId};

use crate::backend::Backend;
use crate::containers::ContainerPhase;
use crate::error::{engine_error, is_conflict, is_missing};
use crate::names::{self, Scope, VolumePurpose};

impl Backend {
    /// Returns the volume of a start. Creates it if it is missing and the start allows that; the engine would create any.
    pub(crate) async fn ensure_home(&self, scope: &Scope, spec: &StartSpec) -> Result<String, RuntimeError> {
        let name = self.home_volume(scope, spec.home.id).await?;
        if self.find_volume(&name).await?.is_none() {
            self.create_volume(&name, scope.home_labels(&spec.new_home()?))
                .await?;
        }
        Ok(name)
    }

    /// Returns the name of the volume that sessions of this agent use for a home.
    pub(crate) async fn home_volume(&self, scope: &Scope, home: HomeId) -> Result<String, RuntimeError> {
        let second = self.find_volume(&scope.second_home(home)).await?;
        Ok(second.map_or_else(|| scope.home(home), |volume| volume.name))
    }

    /// Returns the name of this agent's own copy of a home, and whether that exists.
    pub(crate) async fn own_home(&self, scope: &Scope, home: HomeId) -> Result<(String, bool), RuntimeError> {
        let name = self.home_volume(scope, home).await?;
        Ok(match self.find_volume(&name).await? {
            Some(volume) if scope.is_of_other_agent(&volume.labels) => (scope.second_home(home), false),
            found => (name, found.is_some()),
        })
    }

    async fn find_volume(&self, name: &str) -> Result<Option<Volume>, RuntimeError> {
        match self.docker.inspect_volume(name).await {
            Err(error) if is_missing(&error) => Ok(None),
            found => found
                .map(Some)
                .map_err(engine_error(format!("cannot inspect volume {name}"))),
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
        let name = self.home_volume(&scope, home).await?;
        let mut removed = self.remove_deep_volume(&scope, &name).await;
        if removed.as_ref().is_err_and(is_conflict) {
            self.remove_helper(&name)
                .await
                .map_err(engine_error("cannot remove the helper"))?;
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
