//! Lists sessions and describes their containers to the agent.

use std::collections::BTreeMap;

use regent_runtime::{Exit, Observed, ObservedState, RuntimeError};
use regent_types::SessionName;

use crate::backend::Backend;
use crate::containers::{ContainerPhase, SessionContainer};

impl Backend {
    /// Lists all sessions, each with its newest generation.
    pub(crate) async fn list(&self) -> Result<Vec<Observed>, RuntimeError> {
        let Some(scope) = self.scope() else {
            return Ok(Vec::new());
        };
        let mut newest: BTreeMap<SessionName, SessionContainer> = BTreeMap::new();
        for container in self.list_containers(&scope, None).await? {
            let is_newer = newest
                .get(&container.identity.session)
                .is_none_or(|other| other.identity.generation < container.identity.generation);
            // A container that was created and never started belongs to an unfinished start, which is not a session
            // yet.
            let is_session = !matches!(
                container.phase(),
                ContainerPhase::Created | ContainerPhase::Removing
            );
            if is_newer && is_session {
                newest.insert(container.identity.session.clone(), container);
            }
        }
        Ok(newest.values().map(|container| self.observe(container)).collect())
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
