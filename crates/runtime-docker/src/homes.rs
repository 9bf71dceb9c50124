//! Homes of the Docker runtime: one volume for each, named after its id and cluster.
//!
//! If a home moves between two agents of one engine, that name is taken. The new volume then also has the id of its agent.
//!
//! Labels cannot change, so a stamp is an empty volume beside the home, with its value in the name. Raising a stamp creates
//! the new volume before it removes the older ones, and the highest value counts. So a crash never lowers a stamp.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use bollard::models::Volume;
use regent_runtime::stamps::HomeStamp;
use regent_runtime::{HomeReport, RuntimeError, StartSpec};
use regent_types::{FencingToken, HomeId, Revision};

use crate::backend::Backend;
use crate::containers::ContainerPhase;
use crate::error::{engine_error, is_conflict, is_missing};
use crate::names::{self, Scope, VolumePurpose};
use crate::volumes::NO_FORCE;

/// This agent's own copy of a home.
pub(crate) struct OwnHome {
    /// Name that the volume has, or will have once it is created.
    pub(crate) volume: String,
    pub(crate) exists: bool,
}

impl Backend {
    /// Returns the name of a start's home volume. Creates a missing volume only if the start allows a new home. Without this
    /// check, the engine would silently mount an empty volume.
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

    /// Looks up this agent's own copy of a home. The volume of another agent on the same engine does not count.
    pub(crate) async fn own_home(&self, scope: &Scope, home: HomeId) -> Result<OwnHome, RuntimeError> {
        let name = self.home_volume(scope, home).await?;
        Ok(match self.find_volume(&name).await? {
            Some(volume) if scope.is_of_other_agent(&volume.labels) => OwnHome {
                volume: scope.second_home(home),
                exists: false,
            },
            found => OwnHome {
                volume: name,
                exists: found.is_some(),
            },
        })
    }

    pub(crate) async fn find_volume(&self, name: &str) -> Result<Option<Volume>, RuntimeError> {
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
        let mut removed = self.remove_deep_volume(&name).await;
        if removed.as_ref().is_err_and(is_conflict) {
            // The engine keeps a volume for as long as an ended container refers to it.
            Box::pin(self.remove_ended_containers(&scope, home, token)).await?;
            removed = self.remove_deep_volume(&name).await;
        }
        if let Err(error) = removed
            && !is_missing(&error)
        {
            return Err(engine_error(format!("cannot remove volume {name}"))(error));
        }

        for stamp in HomeStamp::ALL {
            let prefix = stamp_prefix(&name, stamp);
            self.remove_stamps(&prefix, &self.stamps(&prefix).await?).await?;
        }
        self.forget_home_user(&name).await
    }

    /// Removes the record of a home's user, so that the next start checks the owners of all files.
    pub(crate) async fn forget_home_user(&self, volume: &str) -> Result<(), RuntimeError> {
        self.remove_marker(&names::home_user(volume)).await
    }

    /// Removes the containers of a home that have exited or were never started.
    async fn remove_ended_containers(
        &self,
        scope: &Scope,
        home: HomeId,
        token: FencingToken,
    ) -> Result<(), RuntimeError> {
        for container in self.list_containers(scope, None).await? {
            let has_ended = matches!(
                container.phase(),
                ContainerPhase::Exited(_) | ContainerPhase::Created
            );
            let uses_home =
                names::record(&container.inspected).is_some_and(|record| record.notes.home == home);
            if has_ended && uses_home {
                self.stop(&container.session_ref(token), Duration::ZERO).await?;
            }
        }
        Ok(())
    }

    pub(crate) async fn home_stamp(&self, home: HomeId, stamp: HomeStamp) -> Result<Revision, RuntimeError> {
        let Some(volume) = self.existing_home(home).await? else {
            return Ok(Revision(0));
        };
        let values = self.stamps(&stamp_prefix(&volume, stamp)).await?;
        Ok(values.last().copied().unwrap_or_default())
    }

    pub(crate) async fn raise_home_stamp(
        &self,
        home: HomeId,
        stamp: HomeStamp,
        value: Revision,
    ) -> Result<(), RuntimeError> {
        let Some(volume) = self.existing_home(home).await? else {
            return Ok(());
        };
        let prefix = stamp_prefix(&volume, stamp);
        let earlier = self.stamps(&prefix).await?;
        if earlier.last().is_some_and(|highest| *highest >= value) {
            return Ok(());
        }
        self.create_volume(&format!("{prefix}{value}"), self.require_scope()?.stamp_labels())
            .await?;
        self.remove_stamps(&prefix, &earlier).await
    }

    async fn existing_home(&self, home: HomeId) -> Result<Option<String>, RuntimeError> {
        let name = self.home_volume(&self.require_scope()?, home).await?;
        Ok(self.find_volume(&name).await?.map(|volume| volume.name))
    }

    /// Returns the values of a stamp. There are several after an interrupted change.
    async fn stamps(&self, prefix: &str) -> Result<BTreeSet<Revision>, RuntimeError> {
        let filter = HashMap::from([("name".to_owned(), vec![prefix.to_owned()])]);
        let volumes = self.list_volumes(&filter).await?;
        Ok(volumes
            .iter()
            .filter_map(|volume| volume.name.strip_prefix(prefix)?.parse().ok())
            .collect())
    }

    async fn remove_stamps(&self, prefix: &str, values: &BTreeSet<Revision>) -> Result<(), RuntimeError> {
        for value in values {
            self.remove_marker(&format!("{prefix}{value}")).await?;
        }
        Ok(())
    }

    async fn remove_marker(&self, name: &str) -> Result<(), RuntimeError> {
        match self.docker.remove_volume(name, NO_FORCE).await {
            Err(error) if is_missing(&error) => Ok(()),
            removed => removed.map_err(engine_error(format!("cannot remove volume {name}"))),
        }
    }
}

/// Returns the name of a stamp's volume without the value. No name of a home begins like that.
fn stamp_prefix(home: &str, stamp: HomeStamp) -> String {
    format!("regent-{}.{home}_", stamp.as_str())
}
