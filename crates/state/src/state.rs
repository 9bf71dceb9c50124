//! The replicated state: its tables and all queries.
//!
//! Tables are persistent ordered maps. A clone copies only a few pointers, so every reader gets an immutable snapshot.
//! Only installing a change set changes the state of a node.

use std::fmt::Display;
use std::ops::{Bound, Deref};
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use regent_types::session::SessionState as StateKind;
use regent_types::{
    AgentId, CandidateId, ClusterId, Epoch, HomeId, LeaseName, Principal, Revision, SessionName, TokenId,
    UserId, UserName,
};

use crate::actor::Identity;
use crate::event::EventId;
use crate::level::FIRST_LEVEL;
use crate::outcome::Rejection;
use crate::record::{
    Agent, ApiToken, Candidate, Cluster, Command, LeasePrefix, Restored, Role, Session, Subject, User,
};
use crate::store::events::Events;
use crate::store::idempotency::RecordedResults;
use crate::store::index::{Indexes, SessionSummary};
use crate::store::share::RecentValues;
use crate::store::tables::{Stored, Tables};

/// Memory of a record up to which it counts once in [`State::snapshot_cost`].
const ORDINARY_RECORD_BYTES: u64 = 1_024;
/// Further bytes that take as long to write or read as one more record.
const BYTES_PER_RECORD: u64 = 256;

/// The replicated state. Cheap to clone. Dereferences to its [`Tables`].
#[derive(Debug, Clone, Default)]
pub struct State {
    pub(crate) revision: Revision,
    pub(crate) now: u64,
    pub(crate) time_offset: i64,
    pub(crate) digest: u64,
    pub(crate) tables: Tables,
    pub(crate) recorded: RecordedResults,
    pub(crate) events: Events,
    pub(crate) events_floor: EventId,
    /// Highest id that a home has got.
    pub(crate) last_home: HomeId,
    pub(crate) index: Indexes,
    pub(crate) recent: RecentValues,
}

impl Deref for State {
    type Target = Tables;

    fn deref(&self) -> &Tables {
        &self.tables
    }
}

impl State {
    /// Returns the state before the first operation.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns a record, or a rejection if it does not exist.
    pub fn require<R: Stored<Key: Display>>(&self, key: &R::Key) -> Result<&Arc<R>, Rejection> {
        R::table(self).get(key).ok_or_else(|| Rejection::NotFound {
            noun: R::KIND,
            name: key.to_string(),
        })
    }

    /// Returns a rejection if the record exists.
    pub(crate) fn require_absent<R: Stored<Key: Display>>(&self, key: &R::Key) -> Result<(), Rejection> {
        if R::table(self).contains_key(key) {
            return Err(Rejection::AlreadyExists {
                noun: R::KIND,
                name: key.to_string(),
            });
        }
        Ok(())
    }

    /// Returns an agent if this connection leads it.
    pub(crate) fn require_led_by(&self, id: &AgentId, epoch: Epoch) -> Result<&Arc<Agent>, Rejection> {
        let is_led = |agent: &&Arc<Agent>| {
            agent
                .leading()
                .is_some_and(|connection| connection.epoch == epoch)
        };
        self.agent(id).filter(is_led).ok_or(Rejection::Superseded)
    }

    /// Returns the revision of the last change set. It rises by one with each, and jumps at a restore.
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

    /// Returns a hash of all change sets since the first one. States with equal digests have installed the same sets.
    pub fn digest(&self) -> u64 {
        self.digest
    }

    /// Returns the record of the cluster, or `None` before the first operation.
    pub(crate) fn cluster(&self) -> Option<&Arc<Cluster>> {
        self.clusters().get(&())
    }

    /// Returns the id of the cluster, or `None` before the first operation.
    pub fn cluster_id(&self) -> Option<&ClusterId> {
        self.cluster().map(|cluster| &cluster.id)
    }

    /// Returns the feature level of the cluster, at which everything is encoded.
    pub fn feature_level(&self) -> u32 {
        self.cluster()
            .map_or(FIRST_LEVEL, |cluster| cluster.feature_level)
    }

    /// Returns the sessions of an agent, including ended ones.
    pub fn sessions_of_agent(&self, agent: &AgentId) -> impl Iterator<Item = &Arc<Session>> {
        self.summaries_of_agent(agent)
            .filter_map(|(name, _)| self.session(name))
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

    /// Returns false if the template of a session forbids programs and file copies, or did so when the session was created.
    pub fn allows_exec(&self, session: &Session) -> bool {
        let is_forbidden_now = self
            .template(&session.template)
            .is_some_and(|template| template.settings.forbids_exec);
        !is_forbidden_now && !session.options.forbids_exec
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
            .filter_map(|name| self.session(name))
    }

    /// Returns the sessions that wait for capacity, oldest first.
    pub fn waiting_sessions(&self) -> impl Iterator<Item = &Arc<Session>> {
        self.index
            .waiting
            .iter()
            .filter_map(|(_, name)| self.session(name))
    }

    /// Returns each user with sessions that wait for capacity, and those sessions, oldest first.
    pub fn waiting_by_user(&self) -> impl Iterator<Item = (UserId, impl Iterator<Item = &Arc<Session>>)> {
        let queues = self.index.waiting_of_user.iter();
        queues.map(|(user, queue)| (*user, queue.iter().filter_map(|(_, name)| self.session(name))))
    }

    /// Returns the number of sessions that wait for capacity.
    pub fn waiting_count(&self) -> usize {
        self.index.waiting.len()
    }

    /// Returns the open commands of an agent in queue order.
    pub fn queue(&self, agent: &AgentId) -> impl Iterator<Item = &Arc<Command>> {
        self.index
            .commands
            .queue
            .get(agent)
            .into_iter()
            .flat_map(OrdMap::values)
            .filter_map(|id| self.command(id))
    }

    /// Returns the number of open commands of an agent.
    pub fn queued(&self, agent: &AgentId) -> usize {
        self.index.commands.queue.get(agent).map_or(0, OrdMap::len)
    }

    /// Returns the commands whose `seq` is above this one, in the order of their creation.
    pub fn commands_after(&self, seq: (Revision, u32)) -> impl Iterator<Item = &Arc<Command>> {
        let later = self
            .index
            .by_position
            .range((Bound::Excluded(seq), Bound::Unbounded));
        later.map(|(_, command)| command)
    }

    /// Returns the commands with a `seq` below this one, newest first.
    pub fn commands_before(&self, seq: (Revision, u32)) -> impl Iterator<Item = &Arc<Command>> {
        self.index
            .by_position
            .range(..seq)
            .rev()
            .map(|(_, command)| command)
    }

    /// Returns the commands of all sessions that have had this name, in queue order, including ended ones.
    pub fn commands_named(&self, session: &SessionName) -> impl Iterator<Item = &Arc<Command>> {
        self.index.commands_of(session).filter_map(|id| self.command(id))
    }

    /// Returns the commands of a session in queue order, including ended ones.
    pub fn session_commands(&self, session: &Session) -> impl Iterator<Item = &Arc<Command>> {
        let id = session.id;
        self.commands_named(&session.name)
            .filter(move |command| command.start.session == id)
    }

    /// Returns the session of a command, unless its record is gone. A later session of the same name is not returned.
    pub fn session_of(&self, command: &Command) -> Option<&Arc<Session>> {
        let session = self.session(command.session.as_ref()?)?;
        (session.id == command.start.session).then_some(session)
    }

    /// Returns the number of open commands of all agents.
    pub fn open_commands(&self) -> usize {
        self.index.commands.len()
    }

    /// Returns the first open command of a session on an agent, or of the commands without a session. The others wait
    /// for it.
    pub fn head_of_line(&self, agent: &AgentId, session: Option<&SessionName>) -> Option<&Arc<Command>> {
        self.command(self.index.commands.first_in_line(agent, session)?)
    }

    /// Returns the open commands of an agent that name no session, in their order.
    pub fn commands_without_session(&self, agent: &AgentId) -> impl Iterator<Item = &Arc<Command>> {
        self.index
            .commands
            .line(agent, None)
            .filter_map(|id| self.command(id))
    }

    /// Returns the one of [`State::commands_without_session`] that is handed out.
    pub fn running_command(&self, agent: &AgentId) -> Option<&Arc<Command>> {
        self.head_of_line(agent, None).filter(|command| command.is_out())
    }

    /// Returns the number of [`State::commands_without_session`].
    pub fn queued_without_session(&self, agent: &AgentId) -> usize {
        self.index
            .commands
            .without_session
            .get(agent)
            .copied()
            .unwrap_or(0)
    }

    /// Returns the agents that have [`State::commands_without_session`].
    pub fn agents_with_commands(&self) -> impl Iterator<Item = &Arc<Agent>> {
        self.index
            .commands
            .without_session
            .keys()
            .filter_map(|id| self.agent(id))
    }

    /// Returns the candidates for a lease in queue order.
    pub fn queue_of(&self, name: &LeaseName) -> impl Iterator<Item = &Arc<Candidate>> {
        let places = (name.clone(), Revision(0))..=(name.clone(), Revision(u64::MAX));
        self.candidates().range(places).map(|(_, candidate)| candidate)
    }

    /// Returns the number of candidates for a lease.
    pub fn queue_len(&self, name: &LeaseName) -> usize {
        self.index.queue_lengths.get(name).copied().unwrap_or(0)
    }

    /// Returns a candidate by id.
    pub fn candidate(&self, name: &LeaseName, id: &CandidateId) -> Option<&Arc<Candidate>> {
        let place = self.index.candidacies.get(&(name.clone(), id.clone()))?;
        self.candidate_at(name, *place)
    }

    /// Returns a candidate by queue position.
    pub fn candidate_at(&self, name: &LeaseName, place: Revision) -> Option<&Arc<Candidate>> {
        self.candidates().get(&(name.clone(), place))
    }

    /// Returns the number of leases that a user or agent holds.
    pub fn leases_held(&self, owner: &Principal) -> usize {
        self.index.leases_of.get(owner).map_or(0, OrdSet::len)
    }

    /// Returns the number of candidates of a user or agent for all leases.
    pub fn candidacies_of(&self, owner: &Principal) -> usize {
        self.index.candidacies_of.get(owner).map_or(0, OrdSet::len)
    }

    /// Returns true if an agent without a leader will get one: a replica holds the lease and is about to take over, or
    /// is waiting for it.
    pub fn has_successor(&self, agent: &AgentId) -> bool {
        let name = LeaseName::of_agent(agent);
        self.leases().contains_key(&name) || self.queue_len(&name) > 0
    }

    /// Returns the API tokens of a user or agent.
    pub fn tokens_of(&self, subject: &Subject) -> impl Iterator<Item = &Arc<ApiToken>> {
        self.index
            .tokens_of
            .get(subject)
            .into_iter()
            .flatten()
            .filter_map(|id| self.token(id))
    }

    /// Returns the API token with this SHA-256 of its secret. It may have expired.
    pub fn token_by_hash(&self, hash: &[u8; 32]) -> Option<&Arc<ApiToken>> {
        self.token(self.index.token_hashes.get(hash)?)
    }

    /// Returns the user or agent that a token authenticates at `now`, with its role. Returns `None` if the token is
    /// unknown, expired or revoked.
    pub fn identity(&self, id: &TokenId, now: u64) -> Option<Identity> {
        let token = self.token(id)?;
        if token.expires_at.is_some_and(|at| at.0 <= now) {
            return None;
        }
        let (principal, role) = match &token.subject {
            Subject::User(name) => (Principal::User(name.clone()), self.user(name)?.role),
            // The token may be older than the agent's registration.
            Subject::Agent(id) => (Principal::Agent(id.clone()), Role::Agent),
            // Join tokens do not authenticate a user or agent.
            Subject::Join(_) => return None,
        };
        Some(Identity {
            token: id.clone(),
            principal,
            role,
        })
    }

    /// Returns the longest reserved prefix of a lease name.
    pub(crate) fn prefix_of(&self, name: &LeaseName) -> Option<&Arc<LeasePrefix>> {
        if self.lease_prefixes().is_empty() {
            return None;
        }
        let text = name.as_str();
        let mut ends = (1..=text.len()).rev().filter(|end| text.is_char_boundary(*end));
        ends.find_map(|end| self.lease_prefixes().get(&text[..end]))
    }

    /// Returns the origin of the cluster if it was restored.
    pub fn restored(&self) -> Option<&Arc<Restored>> {
        self.restores().get(&())
    }

    /// Returns the former clusters from which this one was restored, newest first.
    pub fn former_clusters(&self) -> &[ClusterId] {
        self.restored().map_or(&[], |restored| &restored.from)
    }

    /// Returns the time from which leases are granted, if that is later than `now`. See [`crate::LEASE_FREEZE_MS`].
    pub fn leases_frozen(&self, now: u64) -> Option<u64> {
        let until = self.restored()?.no_lease_before?.0;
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
        self.recorded.by_key.len()
    }

    /// Returns the number of records, without events.
    pub fn record_count(&self) -> u64 {
        (self.tables.rows() + self.recorded.by_key.len()) as u64
    }

    /// Returns the cost of a snapshot, as a number of ordinary records. Large ones count many times.
    pub fn snapshot_cost(&self) -> u64 {
        let count = self.record_count();
        count.max(self.bytes().saturating_sub(count * ORDINARY_RECORD_BYTES) / BYTES_PER_RECORD)
    }
}
