//! Hibernates and wakes sessions.
//!
//! The template selects the mode: `Pause` pauses the container and keeps its memory, `Restart` stops the container and
//! starts it again on wake.

use regent_runtime::{FULL_GRACE, HibernateMode, Observed, READY_TIMEOUT, RuntimeError, SessionRef};
use regent_types::template::Network;

use crate::backend::Backend;
use crate::containers::{ContainerPhase, SessionContainer};
use crate::error::{engine_error, is_conflict};
use crate::names::{self, Scope, VolumePurpose};

impl Backend {
    pub(crate) async fn hibernate(&self, session: &SessionRef) -> Result<Observed, RuntimeError> {
        let hibernated = self.pause_or_stop(session).await;
        if hibernated.is_err() {
            self.report_missed_exit(&session.session).await;
        }
        hibernated
    }

    async fn pause_or_stop(&self, session: &SessionRef) -> Result<Observed, RuntimeError> {
        let scope = self.require_scope()?;
        self.wait_for_engine().await?;
        self.check_fence(session.token).await?;
        let _expected_exit = self.expect_exit(&session.session);
        let container = self.container(&session.session, session.start_id).await?;
        let _thawed = self.thawed(&container.id).await;
        let failed = || engine_error(format!("cannot hibernate session {}", session.session));
        match container.phase() {
            ContainerPhase::Exited(exit) => return Err(wrong_state(session, "hibernate", exit.to_string())),
            ContainerPhase::Created | ContainerPhase::Removing => {
                return Err(wrong_state(
                    session,
                    "hibernate",
                    "is neither running nor hibernated".to_owned(),
                ));
            }
            ContainerPhase::Hibernated | ContainerPhase::Paused => return Ok(self.observe(&container)),
            ContainerPhase::Running => {}
        }

        let mode =
            names::record(&container.inspected).map_or(HibernateMode::Restart, |record| record.hibernate);
        match mode {
            HibernateMode::Pause => match self.docker.pause_container(&container.id).await {
                Err(error) if !is_conflict(&error) => return Err(failed()(error)),
                _ => {}
            },
            HibernateMode::Restart => {
                // Create the marker first. Otherwise a crash between the two calls would make the stop look like an
                // exit of the program. The marker applies to the current run only.
                let marker = container.hibernation_marker(&scope);
                let labels = scope.volume_labels(
                    &container.session_ref(session.token),
                    VolumePurpose::HibernationMarker,
                );
                self.create_volume(&marker, labels).await?;
                if let Err(error) = self.stop_container(&container, FULL_GRACE).await {
                    // The container still runs, so a later exit is the program's own.
                    self.remove_volume(&session.session, &marker).await?;
                    return Err(failed()(error));
                }
            }
        }
        let container = self.container(&session.session, session.start_id).await?;
        match container.phase() {
            ContainerPhase::Hibernated | ContainerPhase::Paused => Ok(self.observe(&container)),
            other => Err(wrong_state(
                session,
                "hibernate",
                format!("is {other:?} and not hibernated"),
            )),
        }
    }

    pub(crate) async fn wake(&self, session: &SessionRef) -> Result<Observed, RuntimeError> {
        let scope = self.require_scope()?;
        self.wait_for_engine().await?;
        self.check_fence(session.token).await?;

        // If the container was pruned, create it again from the stored start request.
        let found = self.container(&session.session, session.start_id).await;
        let needs_start = match &found {
            // An interrupted wake may have created the container again.
            Ok(container) => {
                container.phase() == ContainerPhase::Created || self.exits.lock().is_discarded(&container.id)
            }
            Err(error) => matches!(error, RuntimeError::NotFound { .. }),
        };
        if needs_start && let Some(spec) = self.hibernated_spec(&scope, session).await? {
            let spec = spec.for_wake(session.token);
            let started = Box::pin(self.start(&spec)).await?;
            let container = self.container(&session.session, session.start_id).await?;
            self.remove_old_markers(&scope, session, &container).await?;
            return Ok(started);
        }

        let container = found?;
        let host = container.inspected.host_config.as_ref();
        if host.and_then(|host| host.network_mode.as_deref()) != Some("none") {
            self.require_separation().await?;
        }
        let spec = self.hibernated_spec(&scope, session).await?;
        if let Some(spec) = spec.filter(|spec| spec.network != Network::None) {
            // `docker network prune` removes the networks of stopped and waiting containers.
            self.reserve_network(&scope, &spec).await?;
        }

        let failed = || engine_error(format!("cannot wake session {}", session.session));
        match container.phase() {
            ContainerPhase::Exited(exit) => return Err(wrong_state(session, "wake", exit.to_string())),
            ContainerPhase::Created | ContainerPhase::Removing => {
                return Err(wrong_state(
                    session,
                    "wake",
                    "is neither running nor hibernated".to_owned(),
                ));
            }
            ContainerPhase::Running => self.open_gate(&container.id).await.map_err(failed())?,
            ContainerPhase::Paused => match self.docker.unpause_container(&container.id).await {
                Err(error) if !is_conflict(&error) => return Err(failed()(error)),
                _ => {}
            },
            ContainerPhase::Hibernated if !names::gpus(&container.inspected).is_empty() => {
                let state = "has given back its GPUs; restart it".to_owned();
                return Err(wrong_state(session, "wake", state));
            }
            ContainerPhase::Hibernated => {
                Box::pin(self.start_connected(&container.id))
                    .await
                    .map_err(failed())?;
                if let Err(error) = self.wait_until_ready(&container.id, READY_TIMEOUT).await {
                    tracing::warn!(%error, "failed to check readiness; the session runs");
                }
            }
        }
        let container = self.container(&session.session, session.start_id).await?;
        self.remove_old_markers(&scope, session, &container).await?;
        Ok(self.observe(&container))
    }

    /// Removes the hibernation markers of earlier runs.
    async fn remove_old_markers(
        &self,
        scope: &Scope,
        session: &SessionRef,
        container: &SessionContainer,
    ) -> Result<(), RuntimeError> {
        let filter = scope.filter_volumes(Some(&session.session), VolumePurpose::HibernationMarker);
        let current = container.hibernation_marker(scope);
        for marker in self.list_volumes(&filter).await? {
            if marker.name != current {
                self.remove_volume(&session.session, &marker.name).await?;
            }
        }
        Ok(())
    }
}

fn wrong_state(session: &SessionRef, action: &'static str, state: String) -> RuntimeError {
    RuntimeError::WrongState {
        session: session.session.clone(),
        action,
        state,
    }
}
