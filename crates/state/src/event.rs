//! Events: one per record that an operation changed, in order.
//!
//! Events are part of the replicated state. So a client can resume its watch on any node, and the node's own components
//! (dispatcher, reconcilers) learn from them what was applied. Old events are dropped.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use regent_types::{ClusterId, Revision};

use crate::record::{
    Agent, ApiToken, Candidate, Command, Lease, LeasePrefix, Member, Restored, Session, Template, User,
};

/// Id of an event: the revision of its operation, and its number within that revision from 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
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

impl fmt::Display for EventId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0, self.1)
    }
}

/// An event.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// Kind of the change.
    pub kind: EventKind,
    /// Cluster time of the operation, in milliseconds.
    pub at: u64,
    /// The record after the change, or before it if it was deleted.
    pub record: EventRecord,
    /// Caller of the operation: `user:alice`, `agent:dev`, or `system` for the cluster itself.
    pub actor: String,
    /// Explanation for users, if the kind does not say enough.
    pub reason: Option<String>,
}

/// The record that an event is about.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names say everything")]
pub enum EventRecord {
    Session(Arc<Session>),
    Agent(Arc<Agent>),
    Command(Arc<Command>),
    Lease(Arc<Lease>),
    Template(Arc<Template>),
    User(Arc<User>),
    ApiToken(Arc<ApiToken>),
    Candidate(Arc<Candidate>),
    Member(Arc<Member>),
    Restored(Arc<Restored>),
    /// The cluster as a whole.
    Cluster(ClusterId),
    LeasePrefix(Arc<LeasePrefix>),
}

/// Kind of a change. [`Event::name`] returns its name in the API, such as `session.running`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names say everything")]
pub enum EventKind {
    SessionCreated,
    /// Anything but the state changed.
    SessionUpdated,
    /// The state changed.
    SessionState,
    SessionDeleted,
    AgentRegistered,
    AgentUpdated,
    /// The first replica connected.
    AgentOnline,
    /// The last replica disconnected.
    AgentOffline,
    /// Another replica connected, or a connection was superseded.
    AgentConnected,
    /// One of several replicas disconnected.
    AgentDisconnected,
    /// The agent was cordoned, uncordoned or drained.
    AgentScheduling,
    AgentDeleted,
    CommandCreated,
    /// The state changed.
    CommandStatus,
    CommandDeleted,
    LeaseGranted,
    LeaseReleased,
    LeaseExpired,
    /// The lease was taken from its holder. Unless it was also ended, `LeaseExpired` follows when its TTL is over.
    LeaseForceReleased,
    /// The template was created or updated.
    TemplateApplied,
    TemplateDeleted,
    UserCreated,
    UserUpdated,
    UserDeleted,
    TokenCreated,
    /// The token was revoked or has expired.
    TokenDeleted,
    /// A candidate joined the queue, or waits through another process.
    LeaseQueued,
    /// A candidate left the queue without getting the lease.
    LeaseLeft,
    MemberAdded,
    /// The member's addresses changed.
    MemberUpdated,
    MemberRemoved,
    ClusterRestored,
    ClusterTransferRequested,
    ClusterBackupRequested,
    MemberPromotionRequested,
    ClusterTimeCorrected,
    /// The prefix was reserved, or its holders changed.
    LeasePrefixSet,
    LeasePrefixDeleted,
    /// A user opened the session in a browser, started a program in it or copied files. The reason says which.
    SessionAccessed,
}

impl Event {
    /// Returns the event's name in the API, such as `agent.offline`. For a change of state it contains the new state:
    /// `session.running`, `command.sent`.
    pub fn name(&self) -> String {
        match (self.kind, &self.record) {
            (EventKind::SessionState, EventRecord::Session(session)) => {
                format!("session.{}", session.state.as_str())
            }
            (EventKind::CommandStatus, EventRecord::Command(command)) => {
                format!("command.{}", command.state.as_str())
            }
            (kind, _) => kind.as_str().to_owned(),
        }
    }

    /// Returns the name or id of the record.
    pub fn subject(&self) -> Cow<'_, str> {
        Cow::Borrowed(match &self.record {
            EventRecord::Session(r) => r.name.as_str(),
            EventRecord::Agent(r) => r.id.as_str(),
            EventRecord::Command(r) => r.id.as_str(),
            EventRecord::Lease(r) => r.name.as_str(),
            EventRecord::LeasePrefix(r) => r.name.as_str(),
            EventRecord::Template(r) => r.name.as_str(),
            EventRecord::User(r) => r.name.as_str(),
            EventRecord::ApiToken(r) => r.id.as_str(),
            EventRecord::Candidate(r) => r.lease.as_str(),
            EventRecord::Member(r) => return Cow::Owned(r.id.to_string()),
            EventRecord::Restored(r) => r.cluster.as_str(),
            EventRecord::Cluster(id) => id.as_str(),
        })
    }
}

impl EventKind {
    /// Returns the name in the API without the state; see [`Event::name`].
    pub fn as_str(self) -> &'static str {
        match self {
            Self::SessionCreated => "session.created",
            Self::SessionUpdated => "session.updated",
            Self::SessionState => "session.state",
            Self::SessionDeleted => "session.deleted",
            Self::AgentRegistered => "agent.registered",
            Self::AgentUpdated => "agent.updated",
            Self::AgentOnline => "agent.online",
            Self::AgentOffline => "agent.offline",
            Self::AgentConnected => "agent.connected",
            Self::AgentDisconnected => "agent.disconnected",
            Self::AgentScheduling => "agent.scheduling",
            Self::AgentDeleted => "agent.deleted",
            Self::CommandCreated => "command.created",
            Self::CommandStatus => "command.status",
            Self::CommandDeleted => "command.deleted",
            Self::LeaseGranted => "lease.granted",
            Self::LeaseReleased => "lease.released",
            Self::LeaseExpired => "lease.expired",
            Self::LeaseForceReleased => "lease.force_released",
            Self::TemplateApplied => "template.applied",
            Self::TemplateDeleted => "template.deleted",
            Self::UserCreated => "user.created",
            Self::UserUpdated => "user.updated",
            Self::UserDeleted => "user.deleted",
            Self::TokenCreated => "token.created",
            Self::TokenDeleted => "token.deleted",
            Self::LeaseQueued => "lease.queued",
            Self::LeaseLeft => "lease.left",
            Self::MemberAdded => "member.added",
            Self::MemberUpdated => "member.updated",
            Self::MemberRemoved => "member.removed",
            Self::ClusterRestored => "cluster.restored",
            Self::ClusterTransferRequested => "cluster.transfer_requested",
            Self::ClusterBackupRequested => "cluster.backup_requested",
            Self::MemberPromotionRequested => "member.promotion_requested",
            Self::ClusterTimeCorrected => "cluster.time_corrected",
            Self::LeasePrefixSet => "lease.prefix_set",
            Self::LeasePrefixDeleted => "lease.prefix_deleted",
            Self::SessionAccessed => "session.accessed",
        }
    }
}
