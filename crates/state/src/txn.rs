//! Write access to the state while an operation is applied.
//!
//! Each method changes one record together with everything that depends on it: indexes, usage of agent and user, event,
//! digest. So a handler cannot forget any of them.
//!
//! Handlers must check everything before the first change, because there is no rollback.

mod time;

use std::sync::Arc;

use regent_types::{
    AgentId, CommandId, LeaseName, Revision, SessionName, TemplateName, TokenId, UserId, UserName,
};

use crate::actor::Actor;
use crate::event::{Event, EventId, EventKind, EventRecord};
use crate::operation::Meta;
use crate::placement::Load;
use crate::record::{
    Agent, ApiToken, Candidate, Command, Lease, LeasePrefix, Member, Placement, Restored, Role, Session,
    Tags, Template, Usage, User,
};
use crate::state::{ClusterIdentity, RecordedResult, State};

/// Maximum number of events. Covers some minutes of heavy use, so that clients can resume a watch.
pub const MAX_EVENTS: usize = 20_000;
/// Maximum encoded size of all events in bytes. Records can have some hundred kilobytes, and each change of a record is
/// an event.
pub const MAX_EVENT_BYTES: u64 = 64 << 20;
/// Maximum number of idempotency keys.
pub const MAX_RECORDED: usize = 100_000;
/// Maximum number of idempotency keys per user or agent. Operators are exempt.
pub const MAX_RECORDED_EACH: usize = 20_000;
/// Maximum size of the recorded results per user or agent, in bytes. Operators are exempt.
pub const MAX_RECORDED_BYTES_EACH: u64 = 16 << 20;
/// Maximum size of all recorded results in bytes.
pub const MAX_RECORDED_BYTES: u64 = 256 << 20;

/// Tag of a record's table in the digest.
#[derive(Debug, Clone, Copy)]
#[repr(u8)]
enum Table {
    Session,
    Agent,
    Command,
    Lease,
    Template,
    User,
    ApiToken,
    RecordedResult,
    Identity,
    Removed,
    Candidate,
    Member,
    Restored,
    LeasePrefix,
}

/// An operation that is being applied.
pub(crate) struct Txn<'a> {
    pub(crate) meta: &'a Meta,
    pub(crate) actor: Actor,
    state: &'a mut State,
    events: u32,
    seqs: u32,
}

impl<'a> Txn<'a> {
    pub(crate) fn new(state: &'a mut State, meta: &'a Meta, actor: Actor) -> Self {
        Self {
            meta,
            actor,
            state,
            events: 0,
            seqs: 0,
        }
    }

    /// Returns the cluster time. Only [`Txn::correct_time`] can set it back.
    pub(crate) fn now(&self) -> u64 {
        self.state.now
    }

    /// Returns the revision of this operation.
    pub(crate) fn revision(&self) -> Revision {
        self.meta.revision
    }

    /// Returns the state, including the changes so far.
    pub(crate) fn state(&self) -> &State {
        self.state
    }

    /// Returns the next queue position for a command.
    pub(crate) fn next_seq(&mut self) -> (Revision, u32) {
        let seq = (self.meta.revision, self.seqs);
        self.seqs += 1;
        seq
    }

    /// Returns tags that share memory with those of other sessions if they are equal.
    pub(crate) fn share_tags(&mut self, tags: &Tags) -> Tags {
        self.state.recent.tags.share(tags, || tags.clone())
    }

    /// Returns constraints that share memory with those of other sessions if they are equal.
    pub(crate) fn share_placement(&mut self, placement: &Placement) -> Arc<Placement> {
        let placements = &mut self.state.recent.placements;
        placements.share(placement, || Arc::new(placement.clone()))
    }

    /// Creates or updates a session. Sets `changed` and `updated_at`.
    pub(crate) fn put_session(&mut self, kind: EventKind, mut session: Session) -> Arc<Session> {
        session.changed = self.meta.revision;
        session.updated_at = self.timestamp();
        let session = Arc::new(session);
        let old = self.state.sessions.insert(session.name.clone(), session.clone());
        self.state.index.change_session(old.as_deref(), Some(&session));
        self.update_usage(old.as_deref(), Some(&session));
        self.state.contribution.changed(Table::Session as u8, &session);
        self.emit(kind, EventRecord::Session(session.clone()));
        session
    }

    /// Deletes a session.
    pub(crate) fn remove_session(&mut self, name: &SessionName) {
        if let Some(old) = self.state.sessions.remove(name) {
            self.state.index.change_session(Some(&old), None);
            self.update_usage(Some(&old), None);
            self.removed(Table::Session, name.as_str());
            self.emit(EventKind::SessionDeleted, EventRecord::Session(old));
        }
    }

    /// Creates or updates a command. Sets `changed`.
    pub(crate) fn put_command(&mut self, kind: EventKind, mut command: Command) -> Arc<Command> {
        command.changed = self.meta.revision;
        let command = Arc::new(command);
        if let Some(old) = self.state.commands.insert(command.id.clone(), command.clone()) {
            self.state.index.remove_command(&old);
        }
        self.state.index.add_command(&command);
        self.state.contribution.changed(Table::Command as u8, &command);
        self.emit(kind, EventRecord::Command(command.clone()));
        command
    }

    /// Deletes a command.
    pub(crate) fn remove_command(&mut self, id: &CommandId) {
        if let Some(old) = self.state.commands.remove(id) {
            self.state.index.remove_command(&old);
            self.removed(Table::Command, id.as_str());
            self.emit(EventKind::CommandDeleted, EventRecord::Command(old));
        }
    }

    /// Creates or updates an agent. Sets `changed` and `updated_at`, and ignores `allocated`, which is computed from
    /// the sessions.
    pub(crate) fn put_agent(&mut self, kind: EventKind, mut agent: Agent) -> Arc<Agent> {
        agent.allocated = self
            .state
            .agents
            .get(&agent.id)
            .map(|a| a.allocated)
            .unwrap_or_default();
        agent.changed = self.meta.revision;
        agent.updated_at = self.timestamp();
        let agent = Arc::new(agent);
        let old = self.state.agents.insert(agent.id.clone(), agent.clone());
        self.state.index.change_agent(old.as_deref(), Some(&agent));
        self.state.contribution.changed(Table::Agent as u8, &agent);
        self.emit(kind, EventRecord::Agent(agent.clone()));
        agent
    }

    /// Deletes an agent.
    pub(crate) fn remove_agent(&mut self, id: &AgentId) {
        if let Some(old) = self.state.agents.remove(id) {
            self.state.index.change_agent(Some(&old), None);
            self.removed(Table::Agent, id.as_str());
            self.emit(EventKind::AgentDeleted, EventRecord::Agent(old));
        }
    }

    /// Grants or revokes a lease. `kind` and `reason` go into the event.
    pub(crate) fn put_lease(&mut self, kind: EventKind, lease: Lease, reason: &str) -> Arc<Lease> {
        let lease = Arc::new(lease);
        if let Some(old) = self.state.leases.insert(lease.name.clone(), lease.clone()) {
            self.state.index.remove_lease(&old);
        }
        self.state.index.add_lease(&lease);
        self.state.contribution.changed(Table::Lease as u8, &lease);
        self.emit_with_reason(kind, EventRecord::Lease(lease.clone()), reason);
        lease
    }

    /// Ends a lease. `kind` and `reason` go into the event.
    pub(crate) fn remove_lease(&mut self, kind: EventKind, name: &LeaseName, reason: &str) {
        if let Some(old) = self.state.leases.remove(name) {
            self.state.index.remove_lease(&old);
            self.removed(Table::Lease, name.as_str());
            self.emit_with_reason(kind, EventRecord::Lease(old), reason);
        }
    }

    /// Reserves a lease prefix or updates its holders. Sets `changed`.
    pub(crate) fn put_lease_prefix(&mut self, mut prefix: LeasePrefix) -> Arc<LeasePrefix> {
        prefix.changed = self.meta.revision;
        let prefix = Arc::new(prefix);
        self.state
            .lease_prefixes
            .insert(prefix.name.clone(), prefix.clone());
        self.state.contribution.changed(Table::LeasePrefix as u8, &prefix);
        self.emit(
            EventKind::LeasePrefixSet,
            EventRecord::LeasePrefix(prefix.clone()),
        );
        prefix
    }

    /// Removes the reservation of a prefix.
    pub(crate) fn remove_lease_prefix(&mut self, name: &LeaseName) {
        if let Some(old) = self.state.lease_prefixes.remove(name) {
            self.removed(Table::LeasePrefix, name.as_str());
            self.emit(EventKind::LeasePrefixDeleted, EventRecord::LeasePrefix(old));
        }
    }

    /// Adds a candidate to the queue of its lease, or updates it.
    pub(crate) fn put_candidate(&mut self, candidate: Candidate) -> Arc<Candidate> {
        let candidate = Arc::new(candidate);
        self.state.index.add_candidate(&candidate);
        self.state
            .candidates
            .entry(candidate.lease.clone())
            .or_default()
            .insert(candidate.place, candidate.clone());
        self.state
            .contribution
            .changed(Table::Candidate as u8, &candidate);
        self.emit(EventKind::LeaseQueued, EventRecord::Candidate(candidate.clone()));
        candidate
    }

    /// Removes a candidate without granting it the lease.
    pub(crate) fn remove_candidate(&mut self, candidate: &Arc<Candidate>, reason: &str) {
        self.promote_candidate(candidate);
        self.emit_with_reason(
            EventKind::LeaseLeft,
            EventRecord::Candidate(candidate.clone()),
            reason,
        );
    }

    /// Removes a candidate that is getting the lease. There is no event besides that of the grant.
    pub(crate) fn promote_candidate(&mut self, candidate: &Candidate) {
        let name = &candidate.lease;
        if let Some(queue) = self.state.candidates.get_mut(name) {
            queue.remove(&candidate.place);
            if queue.is_empty() {
                self.state.candidates.remove(name);
            }
            self.state.index.remove_candidate(candidate);
            self.state.contribution.changed(
                Table::Removed as u8,
                &(Table::Candidate as u8, name, candidate.place),
            );
        }
    }

    /// Creates or updates a template. Sets `changed` and `updated_at`.
    pub(crate) fn put_template(&mut self, mut template: Template) -> Arc<Template> {
        template.changed = self.meta.revision;
        template.updated_at = self.timestamp();
        let template = Arc::new(template);
        self.state
            .templates
            .insert(template.name.clone(), template.clone());
        self.state.contribution.changed(Table::Template as u8, &template);
        self.emit(
            EventKind::TemplateApplied,
            EventRecord::Template(template.clone()),
        );
        template
    }

    /// Deletes a template.
    pub(crate) fn remove_template(&mut self, name: &TemplateName) {
        if let Some(old) = self.state.templates.remove(name) {
            self.removed(Table::Template, name.as_str());
            self.emit(EventKind::TemplateDeleted, EventRecord::Template(old));
        }
    }

    /// Creates or updates a user. Sets `changed`, and ignores `used`, which is computed from the sessions.
    pub(crate) fn put_user(&mut self, kind: EventKind, mut user: User) -> Arc<User> {
        user.used = self
            .state
            .users
            .get(&user.name)
            .map(|u| u.used)
            .unwrap_or_default();
        user.changed = self.meta.revision;
        let user = Arc::new(user);
        self.state.users.insert(user.name.clone(), user.clone());
        self.state.contribution.changed(Table::User as u8, &user);
        self.emit(kind, EventRecord::User(user.clone()));
        user
    }

    /// Deletes a user.
    pub(crate) fn remove_user(&mut self, name: &UserName) {
        if let Some(old) = self.state.users.remove(name) {
            self.removed(Table::User, name.as_str());
            self.emit(EventKind::UserDeleted, EventRecord::User(old));
        }
    }

    /// Creates an API token.
    pub(crate) fn put_token(&mut self, token: ApiToken) -> Arc<ApiToken> {
        let token = Arc::new(token);
        if let Some(old) = self.state.tokens.insert(token.id.clone(), token.clone()) {
            self.state.index.remove_token(&old);
        }
        self.state.index.add_token(&token);
        self.state.contribution.changed(Table::ApiToken as u8, &token);
        self.emit(EventKind::TokenCreated, EventRecord::ApiToken(token.clone()));
        token
    }

    /// Deletes an API token.
    pub(crate) fn remove_token(&mut self, id: &TokenId) {
        if let Some(old) = self.state.tokens.remove(id) {
            self.state.index.remove_token(&old);
            self.removed(Table::ApiToken, id.as_str());
            self.emit(EventKind::TokenDeleted, EventRecord::ApiToken(old));
        }
    }

    /// Creates or updates a member. Sets `changed`.
    pub(crate) fn put_member(&mut self, kind: EventKind, mut member: Member, reason: &str) -> Arc<Member> {
        member.changed = self.meta.revision;
        let member = Arc::new(member);
        self.state.members.insert(member.id, member.clone());
        self.state.contribution.changed(Table::Member as u8, &member);
        self.emit_with_reason(kind, EventRecord::Member(member.clone()), reason);
        member
    }

    /// Deletes the members of the old cluster in a restore.
    pub(crate) fn clear_members(&mut self) {
        for (id, _) in std::mem::take(&mut self.state.members) {
            self.removed(Table::Member, &id.to_string());
        }
    }

    /// Records the origin of a restored cluster.
    pub(crate) fn put_restored(&mut self, restored: Restored) {
        let restored = Arc::new(restored);
        self.state.restored = Some(restored.clone());
        self.state.contribution.changed(Table::Restored as u8, &restored);
        self.emit(EventKind::ClusterRestored, EventRecord::Restored(restored));
    }

    /// Raises the feature level.
    pub(crate) fn raise_level(&mut self, level: u32) {
        if let Some(identity) = &mut self.state.identity {
            identity.feature_level = level;
            self.state.contribution.changed(Table::Identity as u8, identity);
        }
    }

    /// Sets the identity of the cluster.
    pub(crate) fn set_identity(&mut self, identity: ClusterIdentity) {
        self.state.contribution.changed(Table::Identity as u8, &identity);
        self.state.identity = Some(identity);
    }

    /// Records the result of a request under its idempotency key. Beyond the limits, the oldest keys are deleted, first
    /// those of the same user or agent.
    pub(crate) fn record(&mut self, key: [u8; 16], recorded: RecordedResult) {
        self.state
            .contribution
            .changed(Table::RecordedResult as u8, &(key, recorded.body));
        let by = recorded.by.clone();
        let by = by.filter(|_| !self.actor.is_at_least(Role::Operator));
        let recorded = Arc::new(recorded);
        if let Some(old) = self.state.recorded.insert(key, recorded.clone()) {
            self.state.index.remove_recorded(&old);
        }
        self.state.index.add_recorded(key, &recorded);
        while let Some(keys) = by.as_ref().and_then(|by| self.state.index.recorded_of.get(by))
            && let Some(at) = keys.oldest_beyond(MAX_RECORDED_EACH, MAX_RECORDED_BYTES_EACH)
        {
            self.delete_recorded(at);
        }
        let all = |state: &State| {
            state
                .index
                .recorded
                .oldest_beyond(MAX_RECORDED, MAX_RECORDED_BYTES)
        };
        while let Some(at) = all(self.state) {
            self.delete_recorded(at);
        }
    }

    /// Deletes the idempotency key that was recorded at this time and revision.
    pub(crate) fn delete_recorded(&mut self, at: (u64, Revision)) {
        if let Some(key) = self.state.index.recorded.by_time.get(&at).copied()
            && let Some(recorded) = self.state.recorded.remove(&key)
        {
            self.state.index.remove_recorded(&recorded);
            self.state
                .contribution
                .changed(Table::Removed as u8, &(Table::RecordedResult as u8, key));
        }
    }

    /// Deletes the oldest event.
    pub(crate) fn drop_event(&mut self) {
        if let Some((id, _)) = self.state.events.pop_first() {
            self.state.events_floor = id.next();
            self.state.contribution.changed(Table::Removed as u8, &id);
        }
    }

    fn removed(&mut self, table: Table, name: &str) {
        self.state
            .contribution
            .changed(Table::Removed as u8, &(table as u8, name));
    }

    fn emit(&mut self, kind: EventKind, record: EventRecord) {
        self.emit_with_reason(kind, record, "");
    }

    /// Appends an event. The digest need not cover it, because it covers the record.
    pub(crate) fn emit_with_reason(&mut self, kind: EventKind, record: EventRecord, reason: &str) {
        let id = EventId(self.meta.revision, self.events);
        self.events += 1;
        let event = Event {
            kind,
            at: self.state.now,
            record,
            actor: self.actor.to_string(),
            reason: (!reason.is_empty()).then(|| reason.to_owned()),
        };
        let is_next = self.state.events.push(id, Arc::new(event));
        assert!(
            is_next,
            "revisions grow, and so do the numbers of one revision's events"
        );
        while self.state.events.len() > MAX_EVENTS || self.state.events.bytes() > MAX_EVENT_BYTES {
            self.drop_event();
        }
    }

    /// Moves the usage of a session from its previous agent and user to the current ones.
    fn update_usage(&mut self, old: Option<&Session>, new: Option<&Session>) {
        let before = old.map(Session::taken).unwrap_or_default();
        let after = new.map(Session::taken).unwrap_or_default();
        let held = |session: Option<&Session>| session.and_then(|s| s.agent.clone());
        let owner = |session: Option<&Session>| session.map(|s| (s.user.clone(), s.user_id));
        if before == after && held(old) == held(new) && owner(old) == owner(new) {
            return;
        }
        if let Some(agent) = held(old) {
            self.update_agent_usage(&agent, |used| used.minus(before));
        }
        if let Some(agent) = held(new) {
            self.update_agent_usage(&agent, |used| used.plus(after));
        }
        if let Some(user) = owner(old) {
            self.update_user_usage(&user, |used| used.minus(before));
        }
        if let Some(user) = owner(new) {
            self.update_user_usage(&user, |used| used.plus(after));
        }
    }

    fn update_agent_usage(&mut self, id: &AgentId, change: impl Fn(Usage) -> Usage) {
        let revision = self.meta.revision;
        if let Some(agent) = self.state.agents.get_mut(id) {
            let agent = Arc::make_mut(agent);
            let before = Load::of(agent);
            agent.allocated = change(agent.allocated);
            agent.changed = revision;
            self.state.index.change_load(before, Load::of(agent));
            self.state
                .contribution
                .changed(Table::Agent as u8, &(&agent.id, agent.allocated));
        }
    }

    fn update_user_usage(&mut self, (name, id): &(UserName, UserId), change: impl Fn(Usage) -> Usage) {
        let revision = self.meta.revision;
        if self.state.user(name).is_some_and(|user| user.id == *id)
            && let Some(user) = self.state.users.get_mut(name)
        {
            let user = Arc::make_mut(user);
            user.used = change(user.used);
            user.changed = revision;
            self.state
                .contribution
                .changed(Table::User as u8, &(&user.name, user.used));
        }
    }

    fn timestamp(&self) -> u64 {
        #[cfg(any(test, feature = "faults"))]
        return self.state.now + self.state.skew;
        #[cfg(not(any(test, feature = "faults")))]
        self.state.now
    }
}
