//! The replicated state: its tables and all queries.
//!
//! Tables are persistent ordered maps. A clone copies only a few pointers, so every reader gets an immutable snapshot.
//! Only [`crate::txn::Txn`] changes tables.

use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

use regent_types::session::SessionState as StateKind;
use regent_types::{
    AgentId, CandidateId, ClusterId, CommandId, Epoch, LeaseName, NodeId, Principal, Revision, SessionName,
    TemplateName, TokenId, UserName,
};

use crate::digest::Contribution;
use crate::event::EventId;
use crate::events::Events;
use crate::index::Indexes;
use crate::outcome::Applied;
use crate::recent::RecentValues;
use crate::record::{
    Agent, ApiToken, Candidate, Command, Lease, LeasePrefix, Member, Restored, Role, Session, Subject,
    Template, User,
};
use crate::sessions::summary::SessionSummary;

/// Maximum number of commands that [`State::deliverable`] returns.
pub const MAX_DELIVERABLE: usize = 64;

/// Identity of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClusterIdentity {
    pub(crate) cluster: ClusterId,
    pub(crate) feature_level: u32,
}

/// Result that is returned when an idempotency key is used again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RecordedResult {
    /// User or agent that used the key.
    pub(crate) by: Option<Principal>,
    pub(crate) body: [u8; 16],
    pub(crate) at: u64,
    pub(crate) revision: Revision,
    pub(crate) applied: Applied,
}

/// The replicated state. Cheap to clone.
#[derive(Debug, Clone)]
pub struct State {
    pub(crate) revision_base: u64,
    pub(crate) revision: Revision,
    pub(crate) now: u64,
    pub(crate) time_offset: i64,
    pub(crate) digest: u64,
    pub(crate) identity: Option<ClusterIdentity>,
    pub(crate) sessions: OrdMap<SessionName, Arc<Session>>,
    pub(crate) agents: OrdMap<AgentId, Arc<Agent>>,
    pub(crate) commands: OrdMap<CommandId, Arc<Command>>,
    pub(crate) leases: OrdMap<LeaseName, Arc<Lease>>,
    /// Candidates of each lease by queue position. Contains no empty queues.
    pub(crate) candidates: OrdMap<LeaseName, OrdMap<Revision, Arc<Candidate>>>,
    pub(crate) lease_prefixes: OrdMap<LeaseName, Arc<LeasePrefix>>,
    pub(crate) templates: OrdMap<TemplateName, Arc<Template>>,
    pub(crate) users: OrdMap<UserName, Arc<User>>,
    pub(crate) tokens: OrdMap<TokenId, Arc<ApiToken>>,
    pub(crate) recorded: OrdMap<[u8; 16], Arc<RecordedResult>>,
    pub(crate) members: OrdMap<NodeId, Arc<Member>>,
    pub(crate) restored: Option<Arc<Restored>>,
    pub(crate) events: Events,
    pub(crate) events_floor: EventId,
    pub(crate) index: Indexes,
    pub(crate) contribution: Contribution,
    pub(crate) recent: RecentValues,
    #[cfg(any(test, feature = "faults"))]
    pub(crate) skew: u64,
}

impl Default for State {
    fn default() -> Self {
        Self::new()
    }
}

impl State {
    /// Returns the state before the first operation.
    pub fn new() -> Self {
        Self {
            revision_base: 0,
            revision: Revision(0),
            now: 0,
            time_offset: 0,
            digest: 0,
            identity: None,
            sessions: OrdMap::new(),
            agents: OrdMap::new(),
            commands: OrdMap::new(),
            leases: OrdMap::new(),
            candidates: OrdMap::new(),
            lease_prefixes: OrdMap::new(),
            templates: OrdMap::new(),
            users: OrdMap::new(),
            tokens: OrdMap::new(),
            recorded: OrdMap::new(),
            members: OrdMap::new(),
            restored: None,
            events: Events::default(),
            events_floor: EventId(Revision(0), 0),
            index: Indexes::default(),
            contribution: Contribution::default(),
            recent: RecentValues::default(),
            #[cfg(any(test, feature = "faults"))]
            skew: 0,
        }
    }

    /// Returns the difference between revisions and log indexes.
    pub fn revision_base(&self) -> u64 {
        self.revision_base
    }

    /// Returns the revision of the last applied operation.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the cluster time of the last applied operation, in milliseconds since the Unix epoch.
    pub fn now(&self) -> u64 {
        self.now
    }

    /// Returns the difference between cluster time and log time, in milliseconds. Changed only by
    /// [`crate::Operation::CorrectTime`].
    pub fn time_offset(&self) -> i64 {
        self.time_offset
    }

    /// Converts log time to cluster time.
    pub fn cluster_time(&self, log_time: u64) -> u64 {
        log_time.saturating_add_signed(self.time_offset)
    }

    /// Returns the log time of the last applied operation. Log time is set by the leader and never goes back.
    pub fn log_time(&self) -> u64 {
        self.now.saturating_add_signed(self.time_offset.saturating_neg())
    }

    /// Returns the rolling digest of all results and changed records since the first operation.
    pub fn digest(&self) -> u64 {
        self.digest
    }

    /// Returns the id of the cluster, or `None` before the first operation.
    pub fn cluster_id(&self) -> Option<&ClusterId> {
        self.identity.as_ref().map(|i| &i.cluster)
    }

    /// Returns the feature level of the cluster, or 0 before the first operation.
    pub fn feature_level(&self) -> u32 {
        self.identity.as_ref().map_or(0, |i| i.feature_level)
    }

    /// Returns a session.
    pub fn session(&self, name: &SessionName) -> Option<&Arc<Session>> {
        self.sessions.get(name)
    }

    /// Returns all sessions.
    pub fn sessions(&self) -> &OrdMap<SessionName, Arc<Session>> {
        &self.sessions
    }

    /// Returns the sessions of an agent, including ended ones.
    pub fn sessions_of_agent(&self, agent: &AgentId) -> impl Iterator<Item = &Arc<Session>> {
        self.summaries_of_agent(agent)
            .filter_map(|(name, _)| self.sessions.get(name))
    }

    /// Returns the number of an agent's sessions that are neither hibernated nor ended.
    pub fn active_sessions(&self, agent: &AgentId) -> usize {
        self.summaries_of_agent(agent)
            .filter(|(_, summary)| !summary.state.is_final() && summary.state != StateKind::Hibernated)
            .count()
    }

    /// Returns the summaries of an agent's sessions, sorted by name.
    pub(crate) fn summaries_of_agent(
        &self,
        agent: &AgentId,
    ) -> impl Iterator<Item = (&SessionName, &SessionSummary)> {
        self.index.by_agent.get(agent).into_iter().flatten()
    }

    /// Returns the owner of a session, or `None` if it was deleted. A later user of the same name is not the owner.
    pub fn owner_of(&self, session: &Session) -> Option<&Arc<User>> {
        self.user(&session.user).filter(|user| user.id == session.user_id)
    }

    /// Returns the names of a user's sessions, including ended ones.
    pub(crate) fn names_of_user(&self, user: &UserName) -> Option<&OrdSet<SessionName>> {
        self.index.by_user.get(&self.user(user)?.id)
    }

    /// Returns the sessions of a user, including ended ones.
    pub fn sessions_of_user(&self, user: &UserName) -> impl Iterator<Item = &Arc<Session>> {
        self.names_of_user(user)
            .into_iter()
            .flatten()
            .filter_map(|name| self.sessions.get(name))
    }

    /// Returns the sessions that wait for capacity, oldest first.
    pub fn waiting_sessions(&self) -> impl Iterator<Item = &Arc<Session>> {
        self.index
            .waiting
            .iter()
            .filter_map(|(_, name)| self.sessions.get(name))
    }

    /// Returns the number of sessions that wait for capacity.
    pub fn waiting_count(&self) -> usize {
        self.index.waiting.len()
    }

    /// Returns an agent.
    pub fn agent(&self, id: &AgentId) -> Option<&Arc<Agent>> {
        self.agents.get(id)
    }

    /// Returns all agents.
    pub fn agents(&self) -> &OrdMap<AgentId, Arc<Agent>> {
        &self.agents
    }

    /// Returns a command.
    pub fn command(&self, id: &CommandId) -> Option<&Arc<Command>> {
        self.commands.get(id)
    }

    /// Returns all commands.
    pub fn commands(&self) -> &OrdMap<CommandId, Arc<Command>> {
        &self.commands
    }

    /// Returns the open commands of an agent in queue order.
    pub fn queue(&self, agent: &AgentId) -> impl Iterator<Item = &Arc<Command>> {
        self.index
            .queue
            .get(agent)
            .into_iter()
            .flat_map(OrdMap::values)
            .filter_map(|id| self.commands.get(id))
    }

    /// Returns the number of open commands of an agent.
    pub fn queued(&self, agent: &AgentId) -> usize {
        self.index.queue.get(agent).map_or(0, OrdMap::len)
    }

    /// Returns the commands of a session in queue order, including ended ones.
    pub fn session_commands(&self, session: &SessionName) -> impl Iterator<Item = &Arc<Command>> {
        self.index
            .commands_of(session)
            .filter_map(|id| self.commands.get(id))
    }

    /// Returns the number of open commands of all agents.
    pub fn open_commands(&self) -> usize {
        self.index.open_commands()
    }

    /// Returns the first open command of a session on an agent, or of the commands without a session. The others wait
    /// for it.
    pub fn head_of_line(&self, agent: &AgentId, session: Option<&SessionName>) -> Option<&Arc<Command>> {
        self.commands.get(self.index.first_in_line(agent, session)?)
    }

    /// Returns the commands to send over the agent's leading connection now, in queue order. These are the first
    /// commands of each session that were never sent, were not acknowledged in time, or were sent over an earlier
    /// connection.
    ///
    /// Returns at most [`MAX_DELIVERABLE`], and none without a leading connection. The cost does not depend on the
    /// number of commands that the agent is already executing.
    pub fn deliverable(&self, agent: &AgentId, now: u64) -> Vec<Arc<Command>> {
        let Some(leading) = self.agent(agent).and_then(|a| a.leading()) else {
            return Vec::new();
        };
        let due = self.index.unsent.get(agent).into_iter();
        let due = due.flat_map(OrdMap::values).filter_map(|id| self.head(id));
        let due = due.filter(|command| command.backoff().is_some_and(|not_before| not_before <= now));
        let mut found: Vec<_> = due.take(MAX_DELIVERABLE).cloned().collect();
        let (before, after) = (
            ..(leading.epoch, (Revision(0), 0)),
            (Epoch(leading.epoch.0.saturating_add(1)), (Revision(0), 0))..,
        );
        if let Some(in_hand) = self.index.in_flight.get(agent) {
            let lost = in_hand.range(before).chain(in_hand.range(after));
            let lost = lost.filter_map(|(_, id)| self.head(id));
            found.extend(lost.take(MAX_DELIVERABLE).cloned());
        }
        found.sort_unstable_by_key(|command| command.seq);
        found.truncate(MAX_DELIVERABLE);
        found
    }

    /// Returns the time at which the next backoff of the agent's commands ends.
    pub fn next_wakeup(&self, agent: &AgentId) -> Option<u64> {
        let backoffs = self.index.backoffs.get(agent)?;
        let later = backoffs.iter().filter(|(at, _)| *at > self.now);
        later
            .filter(|(_, id)| self.head(id).is_some())
            .map(|(at, _)| *at)
            .next()
    }

    /// Returns the command if it is the first open one of its session.
    fn head(&self, id: &CommandId) -> Option<&Arc<Command>> {
        let command = self.commands.get(id)?;
        let first = self.head_of_line(&command.agent, command.session.as_ref())?;
        (first.id == command.id).then_some(command)
    }

    /// Returns a lease.
    pub fn lease(&self, name: &LeaseName) -> Option<&Arc<Lease>> {
        self.leases.get(name)
    }

    /// Returns all leases.
    pub fn leases(&self) -> &OrdMap<LeaseName, Arc<Lease>> {
        &self.leases
    }

    /// Returns the reserved lease prefixes.
    pub fn lease_prefixes(&self) -> &OrdMap<LeaseName, Arc<LeasePrefix>> {
        &self.lease_prefixes
    }

    /// Returns the candidates for a lease in queue order.
    pub fn queue_of(&self, name: &LeaseName) -> impl Iterator<Item = &Arc<Candidate>> {
        self.candidates.get(name).into_iter().flat_map(OrdMap::values)
    }

    /// Returns the number of candidates for a lease.
    pub fn queue_len(&self, name: &LeaseName) -> usize {
        self.candidates.get(name).map_or(0, OrdMap::len)
    }

    /// Returns a candidate by id.
    pub fn candidate(&self, name: &LeaseName, id: &CandidateId) -> Option<&Arc<Candidate>> {
        let place = self.index.candidacies.get(&(name.clone(), id.clone()))?;
        self.candidate_at(name, *place)
    }

    /// Returns a candidate by queue position.
    pub fn candidate_at(&self, name: &LeaseName, place: Revision) -> Option<&Arc<Candidate>> {
        self.candidates.get(name)?.get(&place)
    }

    /// Returns the number of leases that a user or agent holds.
    pub fn leases_held(&self, owner: &Principal) -> usize {
        self.index.leases_of.get(owner).map_or(0, OrdSet::len)
    }

    /// Returns the number of candidates of a user or agent for all leases.
    pub fn candidacies_of(&self, owner: &Principal) -> usize {
        self.index.candidacies_of.get(owner).map_or(0, OrdSet::len)
    }

    /// Returns all candidates.
    pub fn candidates(&self) -> impl Iterator<Item = &Arc<Candidate>> {
        self.candidates.values().flat_map(OrdMap::values)
    }

    /// Returns true if an agent without a leader will get one: a replica holds the lease and is about to take over, or
    /// is waiting for it.
    pub fn has_successor(&self, agent: &AgentId) -> bool {
        let name = LeaseName::of_agent(agent);
        self.leases.contains_key(&name) || self.candidates.contains_key(&name)
    }

    /// Returns a template.
    pub fn template(&self, name: &TemplateName) -> Option<&Arc<Template>> {
        self.templates.get(name)
    }

    /// Returns all templates.
    pub fn templates(&self) -> &OrdMap<TemplateName, Arc<Template>> {
        &self.templates
    }

    /// Returns a user.
    pub fn user(&self, name: &UserName) -> Option<&Arc<User>> {
        self.users.get(name)
    }

    /// Returns all users.
    pub fn users(&self) -> &OrdMap<UserName, Arc<User>> {
        &self.users
    }

    /// Returns an API token, which may have expired.
    pub fn token(&self, id: &TokenId) -> Option<&Arc<ApiToken>> {
        self.tokens.get(id)
    }

    /// Returns all API tokens.
    pub fn tokens(&self) -> &OrdMap<TokenId, Arc<ApiToken>> {
        &self.tokens
    }

    /// Returns the API tokens of a user or agent.
    pub fn tokens_of(&self, subject: &Subject) -> impl Iterator<Item = &Arc<ApiToken>> {
        self.index
            .tokens_of
            .get(subject)
            .into_iter()
            .flatten()
            .filter_map(|id| self.tokens.get(id))
    }

    /// Returns the API token with this SHA-256 of its secret. It may have expired.
    pub fn token_by_hash(&self, hash: &[u8; 32]) -> Option<&Arc<ApiToken>> {
        self.tokens.get(self.index.token_hashes.get(hash)?)
    }

    /// Returns the user or agent that a token authenticates at `now`, with its role. Returns `None` if the token is
    /// unknown, expired or revoked.
    pub fn principal_of(&self, id: &TokenId, now: u64) -> Option<(Principal, Role)> {
        let token = self.tokens.get(id)?;
        if token.expires_at.is_some_and(|at| at <= now) {
            return None;
        }
        match &token.subject {
            Subject::User(name) => Some((Principal::User(name.clone()), self.users.get(name)?.role)),
            // The token may be older than the agent's registration.
            Subject::Agent(id) => Some((Principal::Agent(id.clone()), Role::Agent)),
            // Join tokens do not authenticate a user or agent.
            Subject::Join(_) => None,
        }
    }

    /// Returns a current or former member.
    pub fn member(&self, id: NodeId) -> Option<&Arc<Member>> {
        self.members.get(&id)
    }

    /// Returns all current and former members.
    pub fn members(&self) -> &OrdMap<NodeId, Arc<Member>> {
        &self.members
    }

    /// Returns the origin of the cluster if it was restored.
    pub fn restored(&self) -> Option<&Arc<Restored>> {
        self.restored.as_ref()
    }

    /// Returns the former clusters from which this one was restored, newest first.
    pub fn former_clusters(&self) -> &[ClusterId] {
        self.restored.as_ref().map_or(&[], |restored| &restored.from)
    }

    /// Returns the time from which leases are granted, if that is later than `now`. See [`crate::LEASE_FREEZE_MS`].
    pub fn leases_frozen(&self, now: u64) -> Option<u64> {
        let until = self.restored.as_ref()?.no_lease_before;
        (now < until).then_some(until)
    }

    /// Returns the retained events in order.
    pub fn events(&self) -> &Events {
        &self.events
    }

    /// Returns the id of the first event that is certainly retained. A client that has seen all events up to `id` has
    /// missed none if `id.next()` is at least this id.
    pub fn events_floor(&self) -> EventId {
        self.events_floor
    }

    /// Returns the number of stored idempotency keys.
    pub fn idempotency_count(&self) -> usize {
        self.recorded.len()
    }

    /// Injects a fault: the state diverges from that of other nodes from now on.
    #[cfg(any(test, feature = "faults"))]
    pub fn skew(&mut self, by: u64) {
        self.skew = by;
    }
}
