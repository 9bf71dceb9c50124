//! Events of `GET /events` and of the watch streams: one per change of a record, in the order of the Raft log.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::agent::Agent;
use crate::auth::User;
use crate::command::Command;
use crate::lease::Lease;
use crate::lenient;
use crate::rollout::Rollout;
use crate::session::Session;
use crate::template::Template;
use crate::{Revision, Time};

/// A change of a record. All nodes produce the same events with the same ids.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
#[cfg_attr(feature = "openapi", schema(bound = ""))]
pub struct Event<Json = Value> {
    /// Id `REVISION.N`: event number N of the revision, starting at 0. Send it as `Last-Event-ID` to continue a stream
    /// after this event.
    pub id: String,
    /// Revision of the change.
    pub revision: Revision,
    /// Time of the change according to the cluster clock.
    pub time: Time,
    /// Kind of the event, such as `session.running` or `agent.offline`.
    pub kind: String,
    /// Name or id of the changed record.
    pub subject: String,
    /// Principal that caused the change, such as `user:alice` or `agent:docker-1`; `system` for the cluster itself.
    #[serde(default)]
    pub by: String,
    /// Human-readable reason; absent if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Record after the change, in the format of its `GET` request; `null` if it was deleted. Fields that are not
    /// replicated are `null`, and fields that depend on other records are missing (`activeSessions` of agents, `role`
    /// of tokens).
    #[cfg_attr(feature = "openapi", schema(value_type = Value))]
    pub record: Json,
}

/// Typed content of an [`Event`]: the record after the change.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the names say everything")]
pub enum Change {
    Session(Box<Session>),
    /// `active_sessions` is always 0, because events do not contain it.
    Agent(Box<Agent>),
    Command(Box<Command>),
    Rollout(Box<Rollout>),
    /// A lease was granted, or is held at the start of a watch.
    Lease(Box<Lease>),
    Template(Box<Template>),
    User(Box<User>),
    /// The record [`Event::subject`] was deleted, or the lease has ended.
    Removed,
    /// Any other event, also of a kind that this version does not know. Read [`Event::record`].
    Other,
}

impl Event {
    /// Returns the record as the type that belongs to the kind of the event.
    pub fn change(&self) -> Change {
        let mut record = self.record.clone();
        let typed = match (
            self.kind.split_once('.').unwrap_or_default(),
            record.as_object_mut(),
        ) {
            ((_, "deleted" | "prefix_deleted" | "released" | "expired" | "force_released"), None) => {
                Ok(Change::Removed)
            }
            (("session", _), _) => lenient::from_value(record).map(Change::Session),
            (("agent", _), Some(fields)) => {
                fields.insert("activeSessions".to_owned(), 0.into());
                lenient::from_value(record).map(Change::Agent)
            }
            (("command", _), _) => lenient::from_value(record).map(Change::Command),
            (("rollout", _), _) => lenient::from_value(record).map(Change::Rollout),
            (("lease", _), _) => lenient::from_value(record).map(Change::Lease),
            (("template", _), _) => lenient::from_value(record).map(Change::Template),
            (("user", _), _) => lenient::from_value(record).map(Change::User),
            _ => Ok(Change::Other),
        };
        typed.unwrap_or(Change::Other)
    }
}
