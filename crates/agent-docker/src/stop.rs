//! Stops a session and removes its containers and volumes, and its network if no other session uses it. A halt only
//! stops the container.
//!
//! Containers are removed by id and volumes by generation, so a delayed call cannot affect the next generation.

use std::time::Duration;

use bollard::models::Volume;
use regent_runtime::{Generation, RuntimeError, SessionRef, Stop};
use regent_types::SessionName;

use crate::backend::Backend;
use crate::containers::SessionContainer;
use crate::error::{is_conflict, is_missing, message};
use crate::names::{self, Scope, VolumePurpose};

/// Grace period of a generation that a newer one replaces, and of a session that is hibernated by stopping it.
pub(crate) const REPLACE_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// Homes that are removed together with a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Homes<'a> {
    /// Removes its own home, and the persistent homes that are marked for deletion.
    Remove,
    /// Keeps all persistent homes, and the volume that a newer generation takes over.
    Keep(Option<&'a str>),
}

impl Backend {
    pub(crate) async fn halt(&self, session: &SessionRef, grace: Duration) -> Result<(), RuntimeError> {
        let halted = self.stop_and_keep(session, grace).await;
        if halted.is_err() {
            self.report_missed_exit(&session.session).await;
        }
        halted
    }

    async fn stop_and_keep(&self, session: &SessionRef, grace: Duration) -> Result<(), RuntimeError> {
        let scope = self.require_scope()?;
        self.wait_for_engine().await?;
        self.check_fence(session.token).await?;
        let name = &session.session;
        let _expected_exit = self.expect_exit(name);
        let containers = self.list_containers(&scope, Some(name)).await?;
        reject_stale_generation(&containers, name, session.generation)?;
        for container in &containers {
            self.end_program(name, container, grace).await?;
            let purpose = VolumePurpose::HaltMarker;
            let marker = scope.volume(name, container.identity.generation, purpose.as_str());
            let labels = scope.volume_labels(&container.session_ref(session.token), purpose);
            self.create_volume(&marker, labels).await?;
        }
        for marker in self.hibernation_markers(&scope, Some(name)).await? {
            if names::generation_of(&marker.labels) <= Some(session.generation) {
                self.remove_volume(name, &marker.name).await?;
            }
        }
        self.exits.lock().untrack(name, session.generation);
        Ok(())
    }

    pub(crate) async fn stop(&self, session: &SessionRef, how: Stop) -> Result<(), RuntimeError> {
        let stopped = self.stop_and_remove(session, how).await;
        if stopped.is_err() {
            self.report_missed_exit(&session.session).await;
        }
        stopped
    }

    async fn stop_and_remove(&self, session: &SessionRef, how: Stop) -> Result<(), RuntimeError> {
        let scope = self.require_scope()?;
        self.wait_for_engine().await?;
        self.check_fence(session.token).await?;
        let _expected_exit = self.expect_exit(&session.session);
        let containers = self.list_containers(&scope, Some(&session.session)).await?;
        reject_stale_generation(&containers, &session.session, session.generation)?;
        if how.delete_home {
            // Only the container's labels name the home. Record it in a marker volume before the container is removed,
            // so that a repeated stop can finish an interrupted one.
            let mut home = containers
                .iter()
                .find_map(|container| names::record(&container.inspected)?.home);
            if containers.is_empty() {
                let pruned = self.pruned_session(&scope, session).await?;
                home = pruned
                    .filter(|spec| spec.persistent_home)
                    .map(|spec| scope.home(&spec));
            }
            if let Some(home) = home {
                let purpose = VolumePurpose::HomeDeletionMarker.as_str();
                let marker = scope.volume(&session.session, session.generation, purpose);
                self.create_volume(&marker, scope.delete_home_labels(session, &home))
                    .await?;
            }
        }
        self.remove_session(
            &scope,
            &session.session,
            session.generation,
            how.grace,
            Homes::Remove,
        )
        .await?;
        self.exits.lock().untrack(&session.session, session.generation);
        self.remove_unused_networks(session.token).await;
        Ok(())
    }

    /// Removes containers and volumes of a session up to the generation `newest`.
    pub(crate) async fn remove_session(
        &self,
        scope: &Scope,
        session: &SessionName,
        newest: Generation,
        grace: Duration,
        homes: Homes<'_>,
    ) -> Result<(), RuntimeError> {
        let _expected_exit = self.expect_exit(session);
        for container in self.list_containers(scope, Some(session)).await? {
            if container.identity.generation <= newest {
                self.remove_container(session, &container, grace).await?;
            }
        }
        let is_included =
            |volume: &Volume| names::generation_of(&volume.labels).is_some_and(|own| own <= newest);
        let mut markers = Vec::new();
        for volume in self
            .list_volumes(&scope.filter(Some(session)))
            .await?
            .into_iter()
            .filter(is_included)
        {
            match names::home_to_delete(&volume.labels).cloned() {
                Some(home) => markers.push((volume.name, home)),
                None if homes == Homes::Keep(Some(&volume.name)) => {}
                None => self.remove_volume(session, &volume.name).await?,
            }
        }
        for (marker, home) in markers {
            if homes != Homes::Remove {
                // The marker is from an interrupted stop. The session starts again, so its home must stay.
                self.remove_volume(session, &marker).await?;
                continue;
            }
            match self.remove_deep_volume(scope, &home).await {
                Err(error) if is_conflict(&error) => {
                    tracing::info!(%session, home, "keeping home volume; another session uses it");
                }
                Err(error) if !is_missing(&error) => {
                    return Err(RuntimeError::StopIncomplete {
                        session: session.clone(),
                        left: format!("its home {home}: {}", message(&error)),
                    });
                }
                _ => {}
            }
            self.remove_volume(session, &marker).await?;
        }
        Ok(())
    }
}

/// Returns an error if a newer generation than the requested one exists.
pub(crate) fn reject_stale_generation(
    containers: &[SessionContainer],
    session: &SessionName,
    requested: Generation,
) -> Result<(), RuntimeError> {
    let generations = containers.iter().map(|container| container.identity.generation);
    RuntimeError::check_generation(session, generations.fold(requested, Generation::max), requested)
}
