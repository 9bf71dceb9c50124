//! Lists sessions and describes their containers to the agent.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use regent_runtime::{Exit, Observed, ObservedState, RuntimeError};
use regent_types::{SessionName, Time};

use crate::backend::Backend;
use crate::containers::{ContainerPhase, SessionContainer};
use crate::names::{self, VolumePurpose};
use crate::pruned;

impl Backend {
    /// Lists all sessions, each with its newest start. Removes older starts that run beside it.
    pub(crate) async fn list(&self) -> Result<Vec<Observed>, RuntimeError> {
        let Some(scope) = self.scope() else {
            return Ok(Vec::new());
        };
        let mut newest: BTreeMap<SessionName, SessionContainer> = BTreeMap::new();
        let mut containers = self.list_containers(&scope, None).await?;
        containers.sort_by_key(|container| container.identity.start_id);
        for container in containers {
            // A container that was created and never started belongs to an unfinished start, which is not a session
            // yet.
            let is_session = match container.phase() {
                ContainerPhase::Created | ContainerPhase::Removing => false,
                // The next attempt has the same start id, so the agent must not record an exit for that.
                ContainerPhase::Exited(_) => !self.exits.lock().is_discarded(&container.id),
                ContainerPhase::Running | ContainerPhase::Paused | ContainerPhase::Hibernated => true,
            };
            if is_session && let Some(older) = newest.insert(container.identity.session.clone(), container) {
                self.remove_replaced(&older).await;
            }
        }
        let volumes = self.list_volumes(&scope.filter(None)).await?;
        let pruned = pruned::hibernated(&volumes).filter(|spec| !newest.contains_key(&spec.session));
        let mut sessions: Vec<Observed> = pruned.map(pruned::to_observed).collect();
        let engine_start = self.engine_start().await;
        for (session, container) in &newest {
            let mut observed = self.observe(container);
            let start_id = observed.start_id;
            let purpose = VolumePurpose::HaltMarker;
            let is_halted = || {
                volumes
                    .iter()
                    .any(|volume| names::is_volume_of(&volume.labels, session, start_id, purpose))
            };
            // A shutdown or a power failure leaves exit codes that look like the program's own.
            let is_of_earlier_engine = observed
                .started_at_ms
                .is_some_and(|started| Some(started) < engine_start);
            if matches!(observed.state, ObservedState::Exited(_)) && is_of_earlier_engine && !is_halted() {
                observed.state = ObservedState::Exited(Exit::Unknown);
            }
            // The SIGKILL after the grace period of a halt also hits the watchdog.
            if observed.state == ObservedState::Exited(Exit::Fenced) && is_halted() {
                observed.state = ObservedState::Exited(Exit::Signal(9));
            }
            sessions.push(observed);
        }
        sessions.sort_by(|a, b| a.session.cmp(&b.session));
        Ok(sessions)
    }

    /// Removes a container that a former leader has started too late. Needs no fence: the newer start has replaced it for good.
    async fn remove_replaced(&self, container: &SessionContainer) {
        let session = &container.identity.session;
        let start = container.identity.start_id;
        tracing::warn!(%session, %start, "found the container of a replaced start; removing it");
        if let Err(error) = self.remove_container(session, container, Duration::ZERO).await {
            tracing::warn!(%session, %error, "failed to remove the container; retrying with the next list");
        }
    }

    /// Returns the start time of the engine in milliseconds since the Unix epoch, if it is known. The API does not have it,
    /// but each start creates the default network and the socket again.
    async fn engine_start(&self) -> Option<u64> {
        if let Ok(network) = self.docker.inspect_network("bridge", None).await {
            return Some(network.created?.parse::<Time>().ok()?.0);
        }
        let socket = tokio::fs::metadata(self.engine_info.socket.as_ref()?)
            .await
            .ok()?;
        let created = socket.modified().ok()?.duration_since(UNIX_EPOCH).ok()?;
        created.as_millis().try_into().ok()
    }

    /// Returns the observed state of a container. Starts tracking one that runs or is hibernated, so that its exit is
    /// reported.
    pub(crate) fn observe(&self, container: &SessionContainer) -> Observed {
        let mut exits = self.exits.lock();
        let mut state = container.state();
        if matches!(container.phase(), ContainerPhase::Exited(_))
            && exits.was_lost_with_engine(&container.run_id())
        {
            state = ObservedState::Exited(Exit::Unknown);
        }
        // A container that an action is about to end must not be tracked again.
        let is_exit_expected = exits.is_exit_expected(&container.identity.session);
        if !is_exit_expected && !matches!(state, ObservedState::Exited(_)) {
            exits.track(&container.id, &container.identity);
        }
        drop(exits);
        container.to_observed(state)
    }
}
