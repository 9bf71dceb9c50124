//! Stops a session and removes its containers, its volumes except the home, and its network if no other session uses it. A halt only
//! stops the container.
//!
//! Containers are removed by id and volumes by start, so a delayed call cannot affect the next start.

use std::time::Duration;

use regent_runtime::{RuntimeError, SessionRef, StartId};
use regent_types::SessionName;

use crate::backend::Backend;
use crate::containers::SessionContainer;
use crate::names::{self, Scope, VolumePurpose};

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
        reject_stale_start(&containers, name, session.start_id)?;
        for container in &containers {
            self.end_program(name, container, grace).await?;
            let purpose = VolumePurpose::HaltMarker;
            let marker = scope.volume(name, container.identity.start_id, purpose.as_str());
            let labels = scope.volume_labels(&container.session_ref(session.token), purpose);
            // Fails on a full disk. The caller must still learn that the halt has ended the program.
            if let Err(error) = self.create_volume(&marker, labels).await {
                tracing::warn!(session = %name, %error, "failed to record the halt; a restart of the engine hides its exit code");
            }
        }
        for marker in self.hibernation_markers(&scope, Some(name)).await? {
            if names::start_of(&marker.labels) <= Some(session.start_id) {
                self.remove_volume(name, &marker.name).await?;
            }
        }
        self.exits.lock().untrack(name, session.start_id);
        Ok(())
    }

    pub(crate) async fn stop(&self, session: &SessionRef, grace: Duration) -> Result<(), RuntimeError> {
        self.cancel_pull(session);
        let stopped = self.stop_and_remove(session, grace).await;
        if stopped.is_err() {
            self.report_missed_exit(&session.session).await;
        }
        stopped
    }

    async fn stop_and_remove(&self, session: &SessionRef, grace: Duration) -> Result<(), RuntimeError> {
        let scope = self.require_scope()?;
        self.wait_for_engine().await?;
        self.check_fence(session.token).await?;
        let _expected_exit = self.expect_exit(&session.session);
        let containers = self.list_containers(&scope, Some(&session.session)).await?;
        reject_stale_start(&containers, &session.session, session.start_id)?;
        let is_included = |start_id| start_id <= session.start_id;
        self.remove_session(&scope, &session.session, is_included, grace)
            .await?;
        self.exits.lock().untrack(&session.session, session.start_id);
        self.remove_unused_networks(session.token).await;
        Ok(())
    }

    /// Removes containers and volumes of some starts under a name.
    pub(crate) async fn remove_session(
        &self,
        scope: &Scope,
        session: &SessionName,
        is_included: impl Fn(StartId) -> bool,
        grace: Duration,
    ) -> Result<(), RuntimeError> {
        let _expected_exit = self.expect_exit(session);
        for container in self.list_containers(scope, Some(session)).await? {
            if is_included(container.identity.start_id) {
                self.remove_container(session, &container, grace).await?;
            }
        }
        for volume in self.list_volumes(&scope.filter(Some(session))).await? {
            if names::start_of(&volume.labels).is_some_and(&is_included) {
                self.remove_volume(session, &volume.name).await?;
            }
        }
        Ok(())
    }
}

/// Returns an error if a newer start than the requested one exists.
pub(crate) fn reject_stale_start(
    containers: &[SessionContainer],
    session: &SessionName,
    requested: StartId,
) -> Result<(), RuntimeError> {
    let starts = containers.iter().map(|container| container.identity.start_id);
    RuntimeError::check_start(session, starts.fold(requested, StartId::max), requested)
}
