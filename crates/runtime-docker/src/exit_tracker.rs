//! Tracks running containers so that the exit of each session is reported exactly once.
//!
//! The tracker is kept in memory only. After an agent restart, [`Runtime::list`](regent_runtime::Runtime::list) returns
//! the exits that happened before it, and tracking starts again with the containers found there.

use std::collections::{BTreeMap, BTreeSet};

use regent_runtime::{Exit, StartId};
use regent_types::SessionName;
use tokio::time::Instant;

use crate::names::ContainerIdentity;

/// One run of a container: its id and start time. A container that is started again begins a new run.
pub(crate) type RunId = (String, String);

#[derive(Debug, Default)]
pub(crate) struct ExitTracker {
    /// Newest container of each session that was seen running.
    tracked: BTreeMap<SessionName, TrackedContainer>,
    /// Number of actions per session that end its container on purpose. Such exits are not reported.
    expected_exits: BTreeMap<SessionName, usize>,
    /// Runs that ended because the engine stopped. The control plane starts these sessions again.
    lost_with_engine: BTreeSet<RunId>,
    /// Containers of failed starts whose removal failed too. The engine may still carry out their stop.
    discarded: BTreeSet<String>,
    /// Containers that still ran when the engine came back, and the time until which the engine may still end them.
    running_after_restart: Option<(Instant, BTreeSet<String>)>,
}

/// A container that was seen running.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct TrackedContainer {
    pub(crate) id: String,
    pub(crate) identity: ContainerIdentity,
    exit_reported: bool,
}

impl ExitTracker {
    /// Starts tracking a container, unless a newer start of its session is tracked.
    pub(crate) fn track(&mut self, id: &str, identity: &ContainerIdentity) {
        let tracked = self.tracked.get(&identity.session);
        if tracked.is_none_or(|tracked| tracked.id != id && tracked.identity.start_id <= identity.start_id) {
            let container = TrackedContainer {
                id: id.to_owned(),
                identity: identity.clone(),
                exit_reported: false,
            };
            self.tracked.insert(identity.session.clone(), container);
        }
    }

    /// Stops tracking a session up to this start.
    pub(crate) fn untrack(&mut self, session: &SessionName, start_id: StartId) {
        let tracked = self.tracked.get(session);
        if tracked.is_some_and(|tracked| tracked.identity.start_id <= start_id) {
            self.tracked.remove(session);
        }
    }

    /// Returns the tracked container of a session if its exit was not reported yet.
    pub(crate) fn unreported(&self, session: &SessionName) -> Option<TrackedContainer> {
        let tracked = self.tracked.get(session);
        tracked.filter(|tracked| !tracked.exit_reported).cloned()
    }

    /// Returns all tracked containers without a reported exit.
    pub(crate) fn all_unreported(&self) -> Vec<TrackedContainer> {
        let tracked = self.tracked.values();
        tracked
            .filter(|tracked| !tracked.exit_reported)
            .cloned()
            .collect()
    }

    /// Records the exit of a container. Returns whether the caller must report it: false if it was reported before, if
    /// an action expects it, or if the container is not the tracked one of its session.
    pub(crate) fn record_exit(&mut self, id: &str, session: &SessionName, exit: Exit) -> bool {
        if self.is_exit_expected(session) {
            return false;
        }
        let is_new = match self.tracked.get_mut(session) {
            Some(tracked) if tracked.id == id => !std::mem::replace(&mut tracked.exit_reported, true),
            Some(_) | None => return false,
        };
        if exit == Exit::Removed {
            // Another replica may have stopped the session, and then no action of this one would untrack it.
            self.tracked.remove(session);
            self.forget_container(id);
        }
        is_new
    }

    /// Forgets a container that was removed from the engine.
    pub(crate) fn forget_container(&mut self, id: &str) {
        self.lost_with_engine.retain(|(container, _)| container != id);
        self.discarded.remove(id);
    }

    /// Records that the container of a failed start could not be removed. Its exit is not the program's own.
    pub(crate) fn mark_discarded(&mut self, id: &str) {
        self.discarded.insert(id.to_owned());
    }

    pub(crate) fn is_discarded(&self, id: &str) -> bool {
        self.discarded.contains(id)
    }

    /// Records the start of an action that ends the session's container on purpose.
    pub(crate) fn expect_exit(&mut self, session: &SessionName) {
        *self.expected_exits.entry(session.clone()).or_default() += 1;
    }

    /// Records the end of such an action.
    pub(crate) fn end_expecting_exit(&mut self, session: &SessionName) {
        if let Some(count) = self.expected_exits.get_mut(session) {
            *count -= 1;
            if *count == 0 {
                self.expected_exits.remove(session);
            }
        }
    }

    pub(crate) fn is_exit_expected(&self, session: &SessionName) -> bool {
        self.expected_exits.contains_key(session)
    }

    /// Records that a run ended because the engine stopped.
    pub(crate) fn mark_lost_with_engine(&mut self, run: RunId, session: &SessionName) {
        self.lost_with_engine.insert(run);
        self.tracked.remove(session);
    }

    pub(crate) fn was_lost_with_engine(&self, run: &RunId) -> bool {
        self.lost_with_engine.contains(run)
    }

    /// Records the containers that still run after an engine restart. Exits before `deadline` count as caused by it.
    pub(crate) fn set_running_after_restart(&mut self, deadline: Instant, containers: BTreeSet<String>) {
        self.running_after_restart = Some((deadline, containers));
    }

    /// Returns whether an exit at `now` is a late effect of an engine restart. An engine that was killed leaves its
    /// containers running and ends them only after it is back.
    pub(crate) fn is_ended_by_restart(&self, id: &str, now: Instant) -> bool {
        self.running_after_restart
            .as_ref()
            .is_some_and(|(deadline, containers)| now < *deadline && containers.contains(id))
    }
}

#[cfg(test)]
mod tests {
    use regent_types::FencingToken;

    use super::*;

    #[test]
    fn exit_is_reported_once_unless_an_action_expects_it() {
        let session = SessionName::new("s").unwrap();
        let identity = ContainerIdentity {
            session: session.clone(),
            start_id: StartId::new(1, 1),
            token: FencingToken(1),
        };
        let mut tracker = ExitTracker::default();
        assert!(!tracker.record_exit("c", &session, Exit::Code(0)), "not tracked");
        tracker.track("c", &identity);
        tracker.expect_exit(&session);
        assert!(!tracker.record_exit("c", &session, Exit::Code(0)), "expected");
        tracker.end_expecting_exit(&session);
        assert!(tracker.record_exit("c", &session, Exit::Code(0)));
        assert!(
            !tracker.record_exit("c", &session, Exit::Removed),
            "reported before"
        );
        assert_eq!(tracker.unreported(&session), None);
    }
}
