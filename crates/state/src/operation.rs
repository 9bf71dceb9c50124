//! Operations: the content of log entries.
//!
//! The encoding is positional (`codec`), so variants are only appended, and a changed operation is a new variant. A
//! golden file in the tests holds one encoded example of each.

#![allow(missing_docs, reason = "the names and types of most fields say everything")]

mod arguments;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use regent_types::{
    AgentId, CandidateId, CommandId, Epoch, LeaseName, NodeId, Principal, ReplicaName, Revision, SessionName,
    TemplateName, Token, TokenId, UserName,
};

use crate::faults;
use crate::level::{
    FIRST_LEVEL, LATEST_LEVEL, REVOCATION_LEVEL, SESSION_ACCESS_LEVEL, UnsupportedLevel, check_level,
};
use crate::record::{Capacity, Quota, Role, Scheduling, WaiterLocation};

pub use arguments::{
    AdmitMember, AgentConnected, AuditedRequest, Campaign, CreateCommand, CreateSession, CreateToken,
    CustomSession, InitCluster, PatchSession, RegisterAgent, ReportSession, ReportedSession, ReportedState,
    SessionOperation,
};

/// The content of a log entry: an operation and its caller.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// Permissions are checked when the entry is applied, so a revoked token cannot change anything.
    pub caller: Caller,
    /// Makes retries safe: the operation is applied once per key.
    pub idempotency: Option<Idempotency>,
    pub operation: Operation,
}

/// Caller of an operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Caller {
    /// A user or agent, authenticated by an API token.
    Token(TokenId),
    /// A node of the cluster: a gateway, a reconciler, or the bootstrap. Never set from external input.
    Node(NodeId),
}

/// Idempotency key of a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Idempotency {
    /// Hash of principal, route and the caller's key.
    pub key: [u8; 16],
    /// Hash of the body. The same key with another body is rejected.
    pub body: [u8; 16],
}

/// Identifies one leadership of the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Leadership {
    /// Raft term.
    pub term: u64,
    /// Leader of that term.
    pub node: NodeId,
}

/// Metadata of a log entry. Equal on every node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Meta {
    /// Revision base plus log index.
    pub revision: Revision,
    /// Leadership that appended the entry.
    pub leadership: Leadership,
    /// Log time in milliseconds, set by the leader; see [`crate::State::log_time`].
    pub at: u64,
}

/// An operation on the replicated state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    /// Initializes the cluster: its id, first user and built-in templates. Always the first operation.
    InitCluster(InitCluster),
    /// Creates a session, places it on an agent and queues its start command.
    CreateSession(CreateSession),
    /// Changes the tags and time limits of a session.
    PatchSession(PatchSession),
    /// Stops a session. Idempotent: later calls return the stop command of the first one.
    StopSession(SessionOperation),
    /// Hibernates a running session.
    HibernateSession(SessionOperation),
    /// Wakes a hibernated session.
    WakeSession(SessionOperation),
    /// Tries to place sessions that wait for capacity. Each comes with an id for its start command.
    PlaceQueued(Vec<(SessionName, CommandId)>),
    /// Ends an overdue transitional state of a session.
    SessionOverdue {
        name: SessionName,
        /// Revision of the session that the reconciler saw. Ignored if the session has changed since.
        changed: Revision,
        /// Id for a stop command, if one is needed.
        command: CommandId,
    },
    /// Updates a session from a report of its agent.
    ReportSession(ReportSession),
    /// Creates or updates a template.
    PutTemplate {
        name: TemplateName,
        /// JSON text, validated and normalized by the proposing node.
        manifest: String,
        /// Default CPU from the manifest, in thousandths of a core.
        cpu: u64,
        /// Default memory from the manifest, in bytes.
        memory: u64,
        /// Reject if the template exists.
        create_only: bool,
        /// Reject if the template has changed since this revision.
        if_match: Option<Revision>,
    },
    /// Deletes a template. Its sessions keep their copy of the manifest.
    DeleteTemplate { name: TemplateName },
    /// Creates a user.
    CreateUser {
        name: UserName,
        /// Password hash in PHC format.
        password_hash: String,
        role: Role,
        quota: Quota,
    },
    /// Deletes a user with its tokens and leases, and stops its sessions.
    DeleteUser { name: UserName },
    /// Changes a password and revokes the tokens of earlier logins.
    SetPassword {
        name: UserName,
        /// Password hash in PHC format.
        password_hash: String,
        /// Revoke all other tokens of the user, too.
        revoke_tokens: bool,
    },
    /// Changes the quota of a user.
    SetQuota { name: UserName, quota: Quota },
    /// Creates an API token.
    CreateToken(CreateToken),
    /// Revokes an API token.
    DeleteToken { id: TokenId },
    /// Registers an agent or updates its properties. Does not affect whether it is online.
    RegisterAgent(RegisterAgent),
    /// Deletes an agent and its tokens.
    DeleteAgent {
        id: AgentId,
        /// Delete it although it has live sessions. They become lost.
        force: bool,
    },
    /// Cordons, uncordons or drains an agent.
    SetScheduling {
        id: AgentId,
        scheduling: Scheduling,
        /// When draining: stop the remaining sessions after this many milliseconds.
        deadline_ms: Option<u64>,
    },
    /// Accepts a connection of an agent. Its epoch is the revision of this operation. An older connection of the same
    /// replica is superseded. If the connection leads, the agent's sessions are reconciled.
    AgentConnected(AgentConnected),
    /// Closes a connection of an agent. Ignored if it was superseded.
    AgentDisconnected {
        agent: AgentId,
        replica: ReplicaName,
        epoch: Epoch,
        /// Explanation for users.
        reason: String,
    },
    /// Updates the capacity that an agent reports.
    AgentCapacity {
        agent: AgentId,
        /// Epoch of the reporting connection.
        epoch: Epoch,
        capacity: Capacity,
    },
    /// Queues a command for an agent at the request of an operator.
    CreateCommand(CreateCommand),
    /// Marks a command as sent. The gateway sends it only after this was applied.
    CommandSent {
        id: CommandId,
        run: u32,
        /// Epoch of the connection that will carry it.
        epoch: Epoch,
        /// Number of the attempt within the run, from 1.
        attempt: u32,
    },
    /// Marks a command as acknowledged by its agent.
    CommandAcked {
        id: CommandId,
        /// `None` means the current run.
        run: Option<u32>,
        agent: AgentId,
        /// Epoch of the reporting connection.
        epoch: Epoch,
    },
    /// Marks a command as completed by its agent.
    CommandCompleted {
        id: CommandId,
        /// `None` means the current run.
        run: Option<u32>,
        agent: AgentId,
        /// Epoch of the reporting connection.
        epoch: Epoch,
        /// JSON text.
        result: String,
        /// New address of the session.
        url: Option<String>,
        /// New metadata of the session, as JSON text.
        metadata: Option<String>,
    },
    /// Marks a run of a command as failed by its agent.
    CommandFailed {
        id: CommandId,
        /// `None` means the current run.
        run: Option<u32>,
        agent: AgentId,
        /// Epoch of the reporting connection.
        epoch: Epoch,
        error: String,
        /// The agent considers a retry useful.
        retryable: bool,
    },
    /// Handles a command that was not acknowledged or completed in time, or has expired.
    CommandOverdue {
        id: CommandId,
        /// Revision of the command that the reconciler saw. Ignored if the command has changed since.
        changed: Revision,
    },
    /// Cancels a command that is not acknowledged yet.
    CancelCommand { id: CommandId },
    /// Retries a command that failed, expired or was cancelled.
    RetryCommand { id: CommandId },
    /// Acquires a free lease.
    AcquireLease {
        name: LeaseName,
        /// Description of the holder, for users.
        holder: String,
        /// Time to live without a renewal, in milliseconds.
        ttl_ms: u64,
    },
    /// Releases a lease.
    ReleaseLease { name: LeaseName, token: Token },
    /// Ends a lease immediately, although its holder may still act.
    ForceReleaseLease {
        name: LeaseName,
        /// Explanation for users.
        reason: String,
    },
    /// Deletes old records, up to a fixed number at a time.
    Prune,
    /// Acquires a lease, or joins its queue if it is held.
    Campaign(Campaign),
    /// Removes a candidate from the queue of a lease.
    Withdraw {
        name: LeaseName,
        candidate: CandidateId,
        /// Ignored if the candidate waits through another process now.
        at: WaiterLocation,
    },
    /// Ends expired leases and removes candidates of dead server processes. The next candidate of each lease is
    /// promoted in the same step.
    EndLeases {
        /// Leadership that decided this by its lease clock. Rejected if another leadership appended the entry: a
        /// deposed leader must not expire leases.
        leadership: Leadership,
        leases: Vec<(LeaseName, Token)>,
        /// Candidates to remove, by queue position and process. Ignored if they wait through another process now.
        lapsed: Vec<(LeaseName, Revision, WaiterLocation)>,
    },
    /// Releases a lease because its holder's connection was lost for too long. Ignored if the replica has connected
    /// again.
    ReleaseAbandoned {
        name: LeaseName,
        token: Token,
        agent: AgentId,
        replica: ReplicaName,
        /// Epoch of the lost connection.
        epoch: Epoch,
    },
    /// Adds a member.
    AdmitMember(AdmitMember),
    /// Updates the addresses of a member.
    MemberMoved {
        id: NodeId,
        /// `host:port` of its peer transport.
        peer: String,
        /// Base URL of its REST API.
        http: String,
    },
    /// Removes a member permanently.
    RemoveMember {
        id: NodeId,
        /// Explanation for users.
        reason: String,
    },
    /// Exchanges a join token for an agent's API token.
    EnrolAgent {
        /// SHA-256 of the join token.
        join: [u8; 32],
        token: CreateToken,
    },
    /// Raises the feature level, after all members have confirmed that they support it.
    RaiseFeatureLevel { level: u32 },
    /// Records a request that the log does not execute itself, as an audit event. Appended before the request is
    /// executed.
    AuditedRequest(AuditedRequest),
    /// Corrects cluster time if a majority of the nodes' wall clocks differ from it.
    CorrectTime {
        /// New difference between cluster time and log time, in milliseconds. Absolute, so it can be applied twice.
        offset_ms: i64,
    },
    /// Reserves lease names with this prefix for certain users and agents.
    SetLeasePrefix {
        prefix: LeaseName,
        holders: BTreeSet<Principal>,
    },
    /// Removes the reservation of a prefix.
    DeleteLeasePrefix { prefix: LeaseName },
    /// Creates a session with a name that the caller chose, or with other settings than its template.
    CreateCustomSession(Box<CustomSession>),
    /// Records that the caller uses a session, as an event. Appended before the access is granted.
    AccessSession {
        name: SessionName,
        /// Kind of the access, for users. Must not contain secrets.
        purpose: String,
    },
    /// Refuses further renewals of a lease. It ends when its TTL is over, so that its holder has stopped by then.
    RevokeLease { name: LeaseName, reason: String },
}

impl Operation {
    /// Returns an error if it raises the cluster to a feature level that this program does not support. The program
    /// must stop then, because it could not apply the operations that follow.
    pub fn check_supported(&self) -> Result<(), UnsupportedLevel> {
        if let Self::RaiseFeatureLevel { level } = self {
            check_level(*level)?;
        }
        Ok(())
    }

    /// Returns the feature level that the operation needs. It must not be proposed in a cluster below that level: a
    /// node that cannot decode a log entry stops.
    pub fn level(&self) -> u32 {
        match self {
            Self::PutTemplate { name, .. } if faults::needs_next_level(name) => LATEST_LEVEL + 1,
            Self::CreateCustomSession(_) | Self::AccessSession { .. } => SESSION_ACCESS_LEVEL,
            // Below this level, a deletion would hand the leases of the owner over while their holders still act.
            Self::RevokeLease { .. } | Self::DeleteUser { .. } | Self::DeleteAgent { .. } => REVOCATION_LEVEL,
            // Proposed only after all members have confirmed that they support the new level.
            Self::RaiseFeatureLevel { .. }
            | Self::CreateToken(_)
            | Self::InitCluster(_)
            | Self::CreateSession(_)
            | Self::PatchSession(_)
            | Self::StopSession(_)
            | Self::HibernateSession(_)
            | Self::WakeSession(_)
            | Self::PlaceQueued(_)
            | Self::SessionOverdue { .. }
            | Self::ReportSession(_)
            | Self::PutTemplate { .. }
            | Self::DeleteTemplate { .. }
            | Self::CreateUser { .. }
            | Self::SetPassword { .. }
            | Self::SetQuota { .. }
            | Self::DeleteToken { .. }
            | Self::RegisterAgent(_)
            | Self::SetScheduling { .. }
            | Self::AgentConnected(_)
            | Self::AgentDisconnected { .. }
            | Self::AgentCapacity { .. }
            | Self::CreateCommand(_)
            | Self::CommandSent { .. }
            | Self::CommandAcked { .. }
            | Self::CommandCompleted { .. }
            | Self::CommandFailed { .. }
            | Self::CommandOverdue { .. }
            | Self::CancelCommand { .. }
            | Self::RetryCommand { .. }
            | Self::AcquireLease { .. }
            | Self::ReleaseLease { .. }
            | Self::ForceReleaseLease { .. }
            | Self::Prune
            | Self::Campaign(_)
            | Self::Withdraw { .. }
            | Self::EndLeases { .. }
            | Self::ReleaseAbandoned { .. }
            | Self::AdmitMember(_)
            | Self::MemberMoved { .. }
            | Self::RemoveMember { .. }
            | Self::EnrolAgent { .. }
            | Self::AuditedRequest(_)
            | Self::CorrectTime { .. }
            | Self::SetLeasePrefix { .. }
            | Self::DeleteLeasePrefix { .. } => FIRST_LEVEL,
        }
    }
}
