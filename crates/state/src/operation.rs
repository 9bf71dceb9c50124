//! Operations: the requests that nodes send to the leader, with the handler of each.
//!
//! The encoding is positional, so variants are only appended. A new variant or argument needs a feature level (`level`).

#![allow(missing_docs, reason = "the names and types of most fields say everything")]

mod classes;
mod unchanged;

use std::collections::BTreeSet;

use regent_types::keys::Keyring;
use regent_types::level::Since;
use regent_types::{
    AgentId, CandidateId, CommandId, Epoch, FencingToken, HomeId, HomeName, LeaseName, NodeId, Principal,
    ProviderName, ReplicaName, RepositoryId, Revision, RolloutName, SessionName, StoreId, TemplateName,
    TokenId, UserName,
};
use serde::{Deserialize, Serialize};

pub use self::unchanged::{Guarded, IfUnchanged};
pub use crate::core::agents::RegisterAgent;
pub use crate::core::agents::connections::{AgentConnected, Resign};
pub use crate::core::agents::copies::RefuseCopy;
pub use crate::core::agents::reports::{AgentDescribed, AgentFolders};
pub use crate::core::cluster::browser_access::FinishOrder;
pub use crate::core::cluster::change_user::ChangeUser;
pub use crate::core::cluster::quotas::ChangeQuota;
pub use crate::core::cluster::{AuditedRequest, InitCluster};
pub use crate::core::commands::delivery::{CommandProgressed, CommandReport, OutcomeDetails};
pub use crate::core::commands::requests::CreateCommand;
pub use crate::core::leases::queue::Campaign;
pub use crate::core::logins::RenewLogin;
pub use crate::core::members::AdmitMember;
pub use crate::core::providers::link::{LinkAccounts, LinkedUsers};
pub use crate::core::providers::names::NameClaim;
pub use crate::core::providers::{SignIn, SignOut, VerifiedAccount};
pub use crate::core::rollouts::requests::StartRollout;
pub use crate::core::tokens::CreateToken;
pub use crate::core::users::CreateUser;
use crate::core::{agents, cluster, commands, leases, logins, members, providers, rollouts, tokens, users};
use crate::disk::Disk;
use crate::level::LATEST_LEVEL;
pub use crate::machines::{JoinMachine, JoinedMachine, NewNode};
use crate::meta::{Caller, Idempotency, Leadership};
use crate::outcome::Applied;
use crate::record::{
    Audience, BrowserSettings, Capacity, IdentityProvider, KeyPart, Quota, RecoveryKey, Role, Scheduling,
    SecretKey, Store, WaiterLocation,
};
use crate::store::codec::{self, CodecError};
use crate::txn::Txn;
pub use crate::workloads::homes::discarded::FreeDisk;
use crate::workloads::homes::saves::manifests::Manifest;
pub use crate::workloads::homes::saves::reports::{JobResult, ReportJob};
pub use crate::workloads::homes::saves::requests::SaveRequest;
pub use crate::workloads::homes::saves::stores::mirrors::{MirrorResult, ReportMirror, Upload};
pub use crate::workloads::homes::{HomePath, ReportedHome};
pub use crate::workloads::secrets::SetSecret;
pub use crate::workloads::sessions::access::SessionAccess;
pub use crate::workloads::sessions::create::CreateSession;
pub use crate::workloads::sessions::reported::{ReportedSession, ReportedStart, ReportedState};
pub use crate::workloads::sessions::reports::ReportSession;
pub use crate::workloads::sessions::requests::{PatchSession, SessionOperation};
pub use crate::workloads::sessions::update::UpdateSession;
pub use crate::workloads::templates::PutTemplate;
use crate::workloads::{homes, secrets, sessions, templates};
use crate::{faults, machines, prune};

/// An operation and its caller.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// Permissions are checked when the operation is evaluated, so a revoked token cannot change anything.
    pub caller: Caller,
    /// Makes retries safe: the operation takes effect once per key.
    pub idempotency: Option<Idempotency>,
    pub operation: Operation,
}

impl Request {
    /// Encodes the request. Fails if it needs a higher feature level.
    pub fn encode(&self, level: u32) -> Result<Vec<u8>, CodecError> {
        if let Operation::PutTemplate(op) = &self.operation
            && faults::needs_next_level(&op.name)
            && level <= LATEST_LEVEL
        {
            return Err(CodecError::AboveLevel(level));
        }
        codec::encode(level, self)
    }

    /// Decodes the output of [`Request::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        codec::decode(bytes)
    }
}

/// An operation on the replicated state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    /// Initializes the cluster: its id, first user and built-in templates. Always the first operation.
    InitCluster(InitCluster),
    /// Creates a session, places it on an agent and queues its start command.
    CreateSession(Box<CreateSession>),
    /// Changes the tags and time limits of a session.
    PatchSession(PatchSession),
    /// Ends a session and deletes its temporary home. Idempotent: later calls return the stop command of the first one.
    DeleteSession(SessionOperation),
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
    PutTemplate(Box<PutTemplate>),
    /// Deletes a template. Its sessions keep their copy of the manifest.
    DeleteTemplate { name: TemplateName },
    /// Creates a user.
    CreateUser(CreateUser),
    /// Deletes a user with its tokens and leases, and ends its sessions.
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
        /// Delete it although it has live sessions. They move or become lost.
        force: bool,
    },
    /// Cordons, uncordons or drains an agent.
    SetScheduling {
        id: AgentId,
        scheduling: Scheduling,
        /// When draining: end the remaining sessions after this many milliseconds.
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
    /// Hands out a command that no other change set has handed out.
    CommandSent {
        id: CommandId,
        run: u32,
        /// Epoch of the connection that will carry it.
        epoch: Epoch,
        /// Number of the attempt within the run, from 1.
        attempt: u32,
    },
    /// Marks a command as acknowledged by its agent.
    CommandAcked(CommandReport),
    /// Marks a command as completed by its agent.
    CommandCompleted {
        report: CommandReport,
        /// JSON text.
        result: String,
        /// New address of the session.
        url: Option<String>,
        /// New metadata of the session, as JSON text.
        metadata: Option<String>,
        details: OutcomeDetails,
    },
    /// Marks a run of a command as failed by its agent.
    CommandFailed {
        report: CommandReport,
        error: String,
        /// The agent considers a retry useful.
        retryable: bool,
        details: OutcomeDetails,
    },
    /// Handles a command that was not acknowledged or completed in time, has expired, or has timed out.
    CommandOverdue {
        id: CommandId,
        /// Revision of the command that the reconciler saw. Ignored if the command has changed since.
        changed: Revision,
    },
    /// Cancels a command, or asks its agent to stop it.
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
    ReleaseLease { name: LeaseName, token: FencingToken },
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
        leases: Vec<(LeaseName, FencingToken)>,
        /// Candidates to remove, by queue position and process. Ignored if they wait through another process now.
        lapsed: Vec<(LeaseName, Revision, WaiterLocation)>,
    },
    /// Releases a lease because its holder's connection was lost for too long. Ignored if the replica has connected
    /// again.
    ReleaseAbandoned {
        name: LeaseName,
        token: FencingToken,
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
        #[serde(with = "Since::<3>")]
        readers: BTreeSet<UserName>,
    },
    /// Removes the reservation of a prefix.
    DeleteLeasePrefix { prefix: LeaseName },
    /// Records that the caller uses a session, as an event. Appended before the access is granted.
    AccessSession {
        name: SessionName,
        access: SessionAccess,
    },
    /// Refuses further renewals of a lease. It ends when its TTL is over, so that its holder has stopped by then.
    RevokeLease { name: LeaseName, reason: String },
    /// Starts the next generation of a session, with the same files.
    RestartSession(SessionOperation),
    /// Ends the program of a session on an agent that is being drained, and then starts it on another one.
    MoveSession(SessionOperation),
    /// Moves the sessions of an agent whose host timeout is over, unless they wait for it.
    HostTimedOut {
        id: AgentId,
        /// Revision of the agent that the leader saw. Ignored if the agent has changed since.
        changed: Revision,
    },
    /// Moves or ends all sessions of an offline agent.
    DeclareAgentLost {
        id: AgentId,
        /// The operator confirms that no program runs on its machine.
        powered_off: bool,
    },
    /// Records that an agent has missed a heartbeat, or responds again.
    AgentSilent {
        agent: AgentId,
        /// Epoch of its leading connection.
        epoch: Epoch,
        is_silent: bool,
    },
    /// Creates or replaces an identity provider.
    PutProvider(IdentityProvider),
    /// Deletes an identity provider and revokes the tokens of its users.
    DeleteProvider { name: ProviderName },
    /// Creates a login token for an account that a node has verified, and creates or updates its user.
    SignIn(Box<SignIn>),
    /// Lets users and groups open the pages of a session, or takes that back.
    ShareSession {
        name: SessionName,
        with: Audience,
        is_shared: bool,
    },
    /// Changes the role of a user.
    SetRole { name: UserName, role: Role },
    /// Replaces the groups of a user.
    SetGroups {
        name: UserName,
        groups: BTreeSet<String>,
    },
    /// Ends a session and keeps its files, because its owner has not asked for that end.
    EndSession(SessionOperation),
    /// Deletes a home that no session uses, for good.
    DeleteHome(HomePath),
    /// Gives a home to a user as a persistent one.
    AssignHome {
        home: HomePath,
        user: UserName,
        /// New name of the home.
        name: Option<HomeName>,
    },
    /// Records the homes of an agent that the log does not know.
    ReportHomes {
        agent: AgentId,
        /// Epoch of the reporting connection.
        epoch: Epoch,
        homes: Vec<ReportedHome>,
    },
    /// Records that an agent cannot start sessions, or that it can again.
    AgentHealth {
        agent: AgentId,
        /// Epoch of its leading connection.
        epoch: Epoch,
        problem: Option<String>,
        /// See [`Agent::is_broken`](crate::record::Agent::is_broken).
        is_low_on_disk: bool,
        /// See [`Agent::missing`](crate::record::Agent::missing).
        missing: Option<BTreeSet<String>>,
    },
    /// Records the space on the disk of an agent.
    AgentDisk {
        agent: AgentId,
        /// Epoch of its leading connection.
        epoch: Epoch,
        disk: Disk,
    },
    /// Ends the wait after a restore, because the old cluster and its lease holders have stopped.
    Unfreeze,
    /// Records the size of a home.
    HomeMeasured {
        agent: AgentId,
        /// Epoch of the reporting connection.
        epoch: Epoch,
        home: HomeId,
        bytes: u64,
    },
    /// Records the store of a member, or that it has none.
    SetStore {
        node: NodeId,
        store: Option<Store>,
        /// Used if the cluster has no recovery key yet.
        new_key: Option<RecoveryKey>,
    },
    /// Gives an agent a repository for its next save of a home.
    PrepareSave { agent: AgentId, home: HomeId },
    /// Applies the result of a save, a restore or the removal of a copy.
    ReportJob(ReportJob),
    /// Continues the move or repair of a home.
    ReviewHome(HomeId),
    /// Applies the request of a user about the saves of a home.
    RequestSave(HomePath, SaveRequest),
    /// Applies the result of a node's work on its copy of a repository.
    ReportMirror(ReportMirror),
    /// Links users to accounts at a provider, and revokes their tokens.
    LinkAccounts(LinkAccounts),
    /// Ends the access of an account that no rule of its provider admits any more.
    SignOut(SignOut),
    /// Adds and drops mirrors of these repositories.
    ReviewRepositories(Vec<RepositoryId>),
    /// Removes a member after other stores have taken over its repositories.
    RetireMember {
        id: NodeId,
        /// Members that the proposing node cannot reach.
        unreachable: Vec<NodeId>,
    },
    /// Moves a home that no session uses to the trash.
    TrashHome(HomePath),
    /// Takes a home out of the trash, possibly under a new name.
    UndeleteHome(HomePath, Option<HomeName>),
    /// Applies a manifest that a former cluster has left in a store.
    AdoptManifest(Manifest),
    /// Ends the wait for a store whose manifests were adopted.
    StoreRead(StoreId),
    /// Ends the wait for a store that is lost.
    GiveUpStore(StoreId),
    /// Records that the machine of an agent shuts down. Contains the epoch of its leading connection.
    AgentShuttingDown(AgentId, Epoch),
    /// Creates a token of an admin with this id and hash, for a person who can write the data folder of a node.
    RecoverAdmin(TokenId, [u8; 32]),
    /// Adds a machine that has a join token, possibly in place of a dead one.
    JoinMachine(Box<JoinMachine>),
    /// Completes the machine that has created or restored the cluster.
    NameFirstMachine {
        node: NodeId,
        name: AgentId,
        /// Id and SHA-256 of the token of its agent.
        agent_token: Option<(TokenId, [u8; 32])>,
    },
    /// Creates a token of an admin for the root user of a member's machine.
    CreateRootToken {
        node: NodeId,
        id: TokenId,
        hash: [u8; 32],
    },
    /// Exchanges the token of a link to the console for a login with this id, hash and lifetime.
    RedeemLink {
        /// SHA-256 of the token in the link.
        link: [u8; 32],
        id: TokenId,
        hash: [u8; 32],
        ttl_ms: u64,
    },
    /// Stores the CA with which the first nodes have started, and a new recovery key. Each is ignored if the cluster has one.
    SetFirstKeyring(Keyring, RecoveryKey),
    /// Begins a rotation of the keys.
    RotateKeys {
        /// `None` if the nodes have their certificates from files.
        keyring: Option<Keyring>,
        recovery_part: KeyPart,
    },
    /// Records that a member has stored the keyring of a rotation.
    ConfirmKeyring { node: NodeId, generation: u32 },
    /// Sets or removes the names and the certificate for browsers.
    SetBrowserAccess(Option<BrowserSettings>),
    /// Begins an order of a certificate for browsers.
    BeginOrder {
        /// Time of the leader's wall clock.
        wall_ms: u64,
    },
    /// Records the result of that order.
    FinishOrder(FinishOrder),
    /// Sets the limits of users who have none of their own.
    SetDefaultQuota(Quota),
    /// Restarts a session with its current template, and possibly with another size.
    UpdateSession(Box<UpdateSession>),
    /// Takes a hibernated session from its agent, after `stopAfter` or for a drain. It stays asleep.
    StopHibernated(SessionOperation),
    /// Extends a login.
    RenewLogin(Box<RenewLogin>),
    /// Makes the current expiry of a login final.
    EndRenewal(TokenId),
    /// Records that a copy of an agent's machine has tried to connect.
    RefuseCopy(RefuseCopy),
    /// Creates a secret, or replaces its value.
    #[serde(serialize_with = "Since::<2>::variant")]
    SetSecret(SetSecret),
    /// Deletes a secret.
    #[serde(serialize_with = "Since::<2>::variant")]
    DeleteSecret(SecretKey),
    /// Erases temporary homes in the trash, because their agent needs this many bytes.
    #[serde(serialize_with = "Since::<3>::variant")]
    FreeDisk(FreeDisk),
    /// Lets users log in again after a restore.
    #[serde(serialize_with = "Since::<3>::unit_variant")]
    ConfirmAccounts,
    /// Records the ids of an agent's shared folders.
    #[serde(serialize_with = "Since::<3>::variant")]
    AgentFolders(AgentFolders),
    /// Changes some limits of a user's quota, or of the default quota.
    #[serde(serialize_with = "Since::<3>::variant")]
    ChangeQuota(ChangeQuota),
    /// Deletes a command that has ended.
    #[serde(serialize_with = "Since::<3>::variant")]
    DeleteCommand(CommandId),
    /// Sets the budget of all records, in bytes.
    #[serde(serialize_with = "Since::<3>::variant")]
    SetBudget(u64),
    /// Stores the progress of a custom action.
    #[serde(serialize_with = "Since::<3>::variant")]
    CommandProgressed(CommandProgressed),
    /// Releases the lease of a replica that stops in order, and takes back the commands that it has not started.
    #[serde(serialize_with = "Since::<3>::variant")]
    Resign(Resign),
    /// Starts a rollout, or returns the one with this name and content.
    #[serde(serialize_with = "Since::<3>::variant")]
    StartRollout(StartRollout),
    /// Takes the steps of a rollout that no other operation has taken.
    #[serde(serialize_with = "Since::<3>::variant")]
    AdvanceRollout(RolloutName),
    /// Cancels a rollout, and asks its commands to stop.
    #[serde(serialize_with = "Since::<3>::variant")]
    CancelRollout(RolloutName),
    /// Runs the failed commands of a rollout again, and continues it.
    #[serde(serialize_with = "Since::<3>::variant")]
    RetryRollout(RolloutName),
    /// Deletes a rollout that has ended, with its commands.
    #[serde(serialize_with = "Since::<3>::variant")]
    DeleteRollout(RolloutName),
    /// Records the labels and the metadata that an agent gives itself.
    #[serde(serialize_with = "Since::<3>::variant")]
    AgentDescribed(AgentDescribed),
    /// Removes or changes something, unless it has changed since the caller has read it.
    #[serde(serialize_with = "Since::<3>::variant")]
    IfUnchanged(IfUnchanged),
    /// Changes the role, the quota and the password of a user together.
    #[serde(serialize_with = "Since::<3>::variant")]
    ChangeUser(ChangeUser),
}

impl Operation {
    /// Calls the handler of the operation.
    pub(crate) fn execute(&self, txn: &mut Txn<'_>) -> Applied {
        match self {
            Self::InitCluster(op) => cluster::init(txn, op),
            Self::CreateSession(op) => sessions::create::create(txn, op),
            Self::AccessSession { name, access } => sessions::access::record(txn, name, access),
            Self::PatchSession(op) => sessions::requests::patch(txn, op),
            Self::ShareSession {
                name,
                with,
                is_shared,
            } => sessions::requests::share(txn, name, with, *is_shared),
            Self::DeleteSession(op) => sessions::requests::delete(txn, op),
            Self::EndSession(op) => sessions::requests::end(txn, op),
            Self::TrashHome(path) => sessions::homes::trash(txn, path),
            Self::UndeleteHome(path, name) => homes::trash::undelete(txn, path, name.as_ref()),
            Self::DeleteHome(path) => homes::delete(txn, path),
            Self::AssignHome { home, user, name } => homes::assign(txn, home, user, name.as_ref()),
            Self::ReportHomes { agent, epoch, homes } => homes::report(txn, agent, *epoch, homes),
            Self::HibernateSession(op) => sessions::sleep::requests::hibernate(txn, op),
            Self::WakeSession(op) => sessions::sleep::requests::wake(txn, op),
            Self::StopHibernated(op) => sessions::sleep::requests::stop(txn, op),
            Self::UpdateSession(op) => sessions::update::update(txn, op),
            Self::RestartSession(op) if op.from_save => sessions::hosts::continue_from_save(txn, op),
            Self::RestartSession(op) => sessions::requests::restart(txn, op),
            Self::MoveSession(op) => sessions::hosts::begin_move(txn, op),
            Self::HostTimedOut { id, changed } => sessions::hosts::timed_out(txn, id, *changed),
            Self::DeclareAgentLost { id, powered_off } => {
                sessions::hosts::declare_lost(txn, id, *powered_off)
            }
            Self::PlaceQueued(waiting) => sessions::create::place_queued(txn, waiting),
            Self::SessionOverdue {
                name,
                changed,
                command,
            } => sessions::overdue::overdue(txn, name, *changed, command),
            Self::ReportSession(op) => sessions::reports::report(txn, op),
            Self::PutTemplate(op) => templates::put(txn, op),
            Self::DeleteTemplate { name } => templates::delete(txn, name),
            Self::SetSecret(op) => secrets::set(txn, op),
            Self::DeleteSecret(key) => secrets::delete(txn, key),
            Self::CreateUser(op) => users::create(txn, op),
            Self::DeleteUser { name } => users::delete(txn, name),
            Self::SetPassword {
                name,
                password_hash,
                revoke_tokens,
            } => users::set_password(txn, name, password_hash, *revoke_tokens),
            Self::SetQuota { name, quota } => users::set_quota(txn, name, *quota),
            Self::SetRole { name, role } => users::set_role(txn, name, *role),
            Self::SetGroups { name, groups } => users::set_groups(txn, name, groups),
            Self::CreateToken(op) => tokens::create(txn, op),
            Self::DeleteToken { id } => tokens::delete(txn, id),
            Self::RegisterAgent(op) => agents::register(txn, op),
            Self::DeleteAgent { id, force } => agents::delete(txn, id, *force),
            Self::SetScheduling {
                id,
                scheduling,
                deadline_ms,
            } => agents::set_scheduling(txn, id, *scheduling, *deadline_ms),
            Self::RefuseCopy(op) => agents::copies::refuse(txn, op),
            Self::AgentConnected(op) => agents::connections::connected(txn, op),
            Self::AgentDisconnected {
                agent,
                replica,
                epoch,
                reason,
            } => agents::connections::disconnected(txn, agent, replica, *epoch, reason),
            Self::AgentSilent {
                agent,
                epoch,
                is_silent,
            } => agents::reports::silent(txn, agent, *epoch, *is_silent),
            Self::AgentCapacity {
                agent,
                epoch,
                capacity,
            } => agents::reports::capacity(txn, agent, *epoch, *capacity),
            Self::AgentHealth {
                agent,
                epoch,
                problem,
                is_low_on_disk,
                missing,
            } => agents::reports::health(
                txn,
                agent,
                *epoch,
                problem.as_deref(),
                *is_low_on_disk,
                missing.as_ref(),
            ),
            Self::AgentDisk { agent, epoch, disk } => agents::reports::disk(txn, agent, *epoch, *disk),
            Self::HomeMeasured {
                agent,
                epoch,
                home,
                bytes,
            } => homes::measured(txn, agent, *epoch, *home, *bytes),
            Self::SetStore { node, store, new_key } => {
                homes::saves::stores::set(txn, *node, store.as_ref(), new_key.as_ref())
            }
            Self::PrepareSave { agent, home } => homes::saves::jobs::prepare(txn, agent, *home),
            Self::ReportJob(op) => sessions::homes::report_job(txn, op),
            Self::AdoptManifest(manifest) => sessions::homes::adopt_manifest(txn, manifest),
            Self::StoreRead(store) => homes::saves::stores::awaited::read(txn, store),
            Self::GiveUpStore(store) => homes::saves::stores::awaited::give_up(txn, store),
            Self::AgentShuttingDown(agent, epoch) => agents::reports::shutting_down(txn, agent, *epoch),
            Self::RecoverAdmin(id, hash) => tokens::recover_admin(txn, id, *hash),
            Self::JoinMachine(op) => machines::join(txn, op),
            Self::NameFirstMachine {
                node,
                name,
                agent_token,
            } => machines::name_first(txn, *node, name, agent_token.as_ref()),
            Self::CreateRootToken { node, id, hash } => tokens::create_for_root(txn, *node, id, *hash),
            Self::RedeemLink {
                link,
                id,
                hash,
                ttl_ms,
            } => tokens::redeem_link(txn, link, id, *hash, *ttl_ms),
            Self::SetFirstKeyring(keyring, key) => cluster::keys::set_first(txn, keyring, key),
            Self::RotateKeys {
                keyring,
                recovery_part,
            } => cluster::keys::rotate(txn, keyring.as_ref(), recovery_part),
            Self::ConfirmKeyring { node, generation } => cluster::keys::confirm(txn, *node, *generation),
            Self::SetBrowserAccess(settings) => cluster::browser_access::set(txn, settings.as_ref()),
            Self::BeginOrder { wall_ms } => cluster::browser_access::begin_order(txn, *wall_ms),
            Self::FinishOrder(op) => cluster::browser_access::finish_order(txn, op),
            Self::SetBudget(bytes) => cluster::budget::set(txn, *bytes),
            Self::SetDefaultQuota(quota) => cluster::quotas::set_default_quota(txn, *quota),
            Self::ReviewHome(id) => sessions::transfers::review(txn, *id),
            Self::RequestSave(path, request) => sessions::homes::request_save(txn, path, request),
            Self::ReportMirror(op) => homes::saves::stores::mirrors::report(txn, op),
            Self::ReviewRepositories(ids) => homes::saves::stores::mirrors::review(txn, ids),
            Self::RetireMember { id, unreachable } => {
                homes::saves::stores::removal::retire_member(txn, *id, unreachable)
            }
            Self::CreateCommand(op) => commands::requests::create(txn, op),
            Self::CommandSent {
                id,
                run,
                epoch,
                attempt,
            } => commands::hand_out::sent(txn, id, *run, *epoch, *attempt),
            Self::CommandAcked(report) => commands::delivery::acked(txn, report),
            Self::CommandCompleted {
                report,
                result,
                url,
                metadata,
                details,
            } => commands::delivery::completed(
                txn,
                report,
                result,
                url.as_deref(),
                metadata.as_deref(),
                details,
            ),
            Self::CommandFailed {
                report,
                error,
                retryable,
                details,
            } => commands::delivery::failed(txn, report, error, *retryable, details),
            Self::CommandOverdue { id, changed } => commands::delivery::overdue(txn, id, *changed),
            Self::CommandProgressed(op) => commands::delivery::progressed(txn, op),
            Self::Resign(op) => agents::connections::resign(txn, op),
            Self::CancelCommand { id } => commands::requests::cancel(txn, id),
            Self::RetryCommand { id } => commands::requests::retry(txn, id),
            Self::DeleteCommand(id) => commands::requests::delete(txn, id),
            Self::StartRollout(op) => rollouts::requests::start(txn, op),
            Self::AdvanceRollout(name) => rollouts::advance(txn, name),
            Self::CancelRollout(name) => rollouts::requests::cancel(txn, name),
            Self::RetryRollout(name) => rollouts::requests::retry(txn, name),
            Self::DeleteRollout(name) => rollouts::requests::delete(txn, name),
            Self::AgentDescribed(op) => agents::reports::described(txn, op),
            Self::AcquireLease { name, holder, ttl_ms } => leases::acquire(txn, name, holder, *ttl_ms),
            Self::ReleaseLease { name, token } => leases::release(txn, name, *token),
            Self::RevokeLease { name, reason } => leases::revoke(txn, name, reason),
            Self::ForceReleaseLease { name, reason } => leases::force_release(txn, name, reason),
            Self::Unfreeze => cluster::unfreeze(txn),
            Self::ConfirmAccounts => cluster::confirm_accounts(txn),
            Self::AgentFolders(op) => agents::reports::folders(txn, op),
            Self::ChangeQuota(op) => cluster::quotas::apply(txn, op),
            Self::IfUnchanged(op) => unchanged::execute(txn, op),
            Self::ChangeUser(op) => cluster::change_user::apply(txn, op),
            Self::FreeDisk(op) => homes::discarded::free_disk(txn, op),
            Self::Prune => prune::prune(txn),
            Self::Campaign(op) => leases::queue::campaign(txn, op),
            Self::Withdraw { name, candidate, at } => leases::queue::withdraw(txn, name, candidate, *at),
            Self::EndLeases {
                leadership,
                leases,
                lapsed,
            } => leases::expire(txn, *leadership, leases, lapsed),
            Self::ReleaseAbandoned {
                name,
                token,
                agent,
                replica,
                epoch,
            } => leases::release_abandoned(txn, name, *token, agent, (replica, *epoch)),
            Self::AdmitMember(op) => members::admit(txn, op),
            Self::MemberMoved { id, peer, http } => members::moved(txn, *id, peer, http),
            Self::RemoveMember { id, reason } => members::remove(txn, *id, reason),
            Self::EnrolAgent { join, token } => members::enrol(txn, join, token),
            Self::RaiseFeatureLevel { level } => cluster::raise_level(txn, *level),
            Self::AuditedRequest(request) => cluster::audit_request(txn, request),
            Self::CorrectTime { offset_ms } => cluster::correct_time(txn, *offset_ms),
            Self::SetLeasePrefix {
                prefix,
                holders,
                readers,
            } => leases::prefixes::set(txn, prefix, holders, readers),
            Self::DeleteLeasePrefix { prefix } => leases::prefixes::delete(txn, prefix),
            Self::PutProvider(provider) => providers::put(txn, provider),
            Self::DeleteProvider { name } => providers::delete(txn, name),
            Self::LinkAccounts(op) => providers::link::link(txn, op),
            Self::SignOut(op) => providers::refuse(txn, op),
            Self::RenewLogin(op) => logins::renew(txn, op),
            Self::EndRenewal(id) => logins::end_renewal(txn, id),
            Self::SignIn(op) => providers::sign_in(txn, op),
        }
    }

    /// Returns the name of the variant. Slow, because it formats the arguments, too.
    pub(crate) fn name(&self) -> String {
        let text = format!("{self:?}");
        text.chars().take_while(char::is_ascii_alphanumeric).collect()
    }
}
