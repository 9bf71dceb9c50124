//! Events: one per record that an operation changed, in order.
//!
//! Change sets carry the events, so they have the same ids everywhere, and a client can resume its watch on any node. The node's
//! own components (dispatcher, reconcilers) learn from them what has changed. Old events are dropped locally.

use serde::{Deserialize, Serialize};

use regent_types::command::CommandStatus;
use regent_types::rollout::RolloutStatus;
use regent_types::session::SessionState;
use regent_types::{Revision, TokenId};

use crate::store::tables::{AnyRecord, EventKind};
use crate::time::Timestamp;

/// Id of an event: the revision of its operation, and its number within that revision from 0.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize, derive_more::Display,
)]
#[display("{_0}.{_1}")]
pub struct EventId(pub Revision, pub u32);

impl EventId {
    /// Returns the lowest id that is higher than this one.
    #[must_use]
    pub fn next(self) -> Self {
        match self.1.checked_add(1) {
            Some(n) => Self(self.0, n),
            None => Self(Revision(self.0.0.saturating_add(1)), 0),
        }
    }
}

/// An event.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// Kind of the change.
    pub kind: EventKind,
    /// Cluster time of the operation.
    pub at: Timestamp,
    /// The record after the change, or before it if it was deleted.
    pub record: AnyRecord,
    /// Caller of the operation: `user:alice`, `agent:dev`, or `system` for the cluster itself.
    pub actor: String,
    /// API token of the caller. `None` for the cluster itself.
    pub token: Option<TokenId>,
    /// Explanation for users, if the kind does not say enough.
    pub reason: Option<String>,
}

impl Event {
    /// Returns the event's name in the API, such as `agent.offline`. For a change of state it contains the new state:
    /// `session.running`, `command.sent`.
    pub fn name(&self) -> String {
        match (self.kind, &self.record) {
            (EventKind::SessionState, AnyRecord::Session(session)) => {
                format!("session.{}", session.state.as_str())
            }
            (EventKind::CommandStatus, AnyRecord::Command(command)) => {
                format!("command.{}", command.state.as_str())
            }
            (EventKind::RolloutStatus, AnyRecord::Rollout(rollout)) => {
                format!("rollout.{}", rollout.state.status().as_str())
            }
            (kind, _) => kind.as_str().to_owned(),
        }
    }

    /// Returns all values of [`Event::name`].
    pub fn names() -> impl Iterator<Item = String> {
        let kinds = EventKind::ALL.iter();
        let kinds = kinds.filter(|kind| {
            !matches!(
                kind,
                EventKind::SessionState | EventKind::CommandStatus | EventKind::RolloutStatus
            )
        });
        kinds
            .map(|kind| kind.as_str().to_owned())
            .chain(SessionState::ALL.map(|state| format!("session.{}", state.as_str())))
            .chain(CommandStatus::ALL.map(|status| format!("command.{}", status.as_str())))
            .chain(RolloutStatus::ALL.map(|status| format!("rollout.{}", status.as_str())))
    }
}
