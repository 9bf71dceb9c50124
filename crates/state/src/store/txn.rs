//! Write access to the state while an operation is applied.
//!
//! Each method changes one record together with everything that depends on it: indexes, usage of agent and user, event,
//! digest. So a handler cannot forget any of them.
//!
//! Handlers must check everything before the first change, because there is no rollback.

use std::sync::Arc;

use regent_types::{HomeId, Revision};

use super::digest::Change;
use super::events::{MAX_EVENT_BYTES, MAX_EVENTS};
use super::idempotency::RecordedResult;
use super::tables::{AnyRecord, EventKind, Writable};
use crate::actor::Actor;
use crate::agents::load::Load;
use crate::event::{Event, EventId};
use crate::meta::Meta;
use crate::outcome::Rejection;
use crate::policy::{self, Permission};
use crate::record::{Agent, Charge, SessionOptions, Tags, Timestamp, Usage, User};
use crate::state::State;

/// An operation that is being applied.
pub(crate) struct Txn<'a> {
    pub(crate) meta: &'a Meta,
    pub(crate) actor: Actor,
    pub(super) state: &'a mut State,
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
    pub(crate) fn now(&self) -> Timestamp {
        Timestamp(self.state.now)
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

    /// Returns the id for a new home. Revisions jump at a restore, so it is also above the ids of a former cluster.
    pub(crate) fn next_home_id(&mut self) -> HomeId {
        self.state.last_home = HomeId(self.meta.revision.0.max(self.state.last_home.0 + 1));
        self.state.last_home
    }

    /// Returns tags that share memory with those of other sessions if they are equal.
    pub(crate) fn share_tags(&mut self, tags: &Tags) -> Tags {
        self.state.recent.tags.share(tags, || tags.clone())
    }

    /// Returns options that share memory with those of other sessions if they are equal.
    pub(crate) fn share_options(&mut self, options: &SessionOptions) -> Arc<SessionOptions> {
        let recent = &mut self.state.recent.options;
        recent.share(options, || Arc::new(options.clone()))
    }

    /// Rejects the operation unless its caller has the permission. The cluster itself has all.
    pub(crate) fn authorize(&self, permission: Permission<'_>) -> Result<(), Rejection> {
        match &self.actor {
            Actor::Client(client) => policy::authorize(self.state, client, permission),
            Actor::Node(_) => Ok(()),
        }
    }

    /// Returns true if the caller has the permission.
    pub(crate) fn may(&self, permission: Permission<'_>) -> bool {
        let client = self.actor.client();
        client.is_none_or(|client| policy::may(self.state, client, permission))
    }

    /// Returns true if the limits per user or agent apply to the caller.
    pub(crate) fn has_limits(&self) -> bool {
        self.actor
            .client()
            .is_some_and(|client| policy::has_limits(client.role))
    }

    /// Creates or updates a record.
    pub(crate) fn put<R: Writable>(&mut self, kind: EventKind, record: R) -> Arc<R> {
        self.put_with_reason(kind, record, "")
    }

    /// Like [`Txn::put`], with a reason in the event.
    pub(crate) fn put_with_reason<R: Writable>(
        &mut self,
        kind: EventKind,
        record: R,
        reason: &str,
    ) -> Arc<R> {
        let record = self.put_without_event(record);
        self.emit(kind, record.clone().into_any(), reason);
        record
    }

    pub(crate) fn put_without_event<R: Writable>(&mut self, mut record: R) -> Arc<R> {
        let old = R::table(self.state).get(&record.key());
        record.stamp(old.map(Arc::as_ref), self.meta.revision, self.timestamp());
        let record = Arc::new(record);
        let old = self.state.tables.insert(&record, &mut self.state.index);
        self.move_charge(old.as_deref().and_then(R::charge), record.charge());
        self.state.contribution.add(&Change::Put(R::KIND), &record);
        record
    }

    /// Deletes a record if it exists. `reason` goes into the event and may be empty.
    pub(crate) fn remove<R: Writable>(&mut self, kind: EventKind, key: &R::Key, reason: &str) {
        if let Some(old) = self.remove_without_event::<R>(key) {
            self.emit(kind, old.into_any(), reason);
        }
    }

    pub(crate) fn remove_without_event<R: Writable>(&mut self, key: &R::Key) -> Option<Arc<R>> {
        let old = self.state.tables.remove::<R>(key, &mut self.state.index)?;
        self.move_charge(old.charge(), None);
        self.state.contribution.add(&Change::Removed(R::KIND), key);
        Some(old)
    }

    /// Records the result of a request under its idempotency key. Beyond the limits, the oldest keys are deleted, first
    /// those of the same user or agent.
    pub(crate) fn record(&mut self, recorded: RecordedResult) {
        let contribution = &mut self.state.contribution;
        contribution.add(&Change::KeyRecorded, &(recorded.key, recorded.body));
        let limited = if self.has_limits() {
            recorded.by.clone()
        } else {
            None
        };
        self.state.recorded.insert(&Arc::new(recorded));
        while let Some(key) = self.state.recorded.beyond_limits(limited.as_ref()) {
            self.delete_recorded(key);
        }
    }

    /// Deletes an idempotency key.
    pub(crate) fn delete_recorded(&mut self, key: [u8; 16]) {
        self.state.recorded.remove(key);
        self.state.contribution.add(&Change::KeyRemoved, &key);
    }

    /// Deletes the oldest event.
    pub(crate) fn drop_event(&mut self) {
        if let Some((id, _)) = self.state.events.pop_first() {
            self.state.events_floor = self.state.events_floor.max(id.next());
            self.state.contribution.add(&Change::EventDropped, &id);
        }
    }

    /// Appends an event. The digest need not cover it, because it covers the record.
    pub(crate) fn emit(&mut self, kind: EventKind, mut record: AnyRecord, reason: &str) {
        if let AnyRecord::Session(session) = &mut record {
            // The manifest is large and contains secrets.
            Arc::make_mut(session).manifest.text = arcstr::ArcStr::new();
        }
        if let AnyRecord::Template(template) = &mut record {
            Arc::make_mut(template).settings.icon = None;
        }
        let id = EventId(self.meta.revision, self.events);
        self.events += 1;
        let event = Event {
            kind,
            at: self.now(),
            record,
            actor: self.actor.to_string(),
            token: self.actor.client().map(|client| client.token.clone()),
            reason: (!reason.is_empty()).then(|| reason.to_owned()),
        };
        let is_next = self.state.events.push(id, Arc::new(event));
        assert!(
            is_next,
            "revisions grow, and so do the numbers of one revision's events"
        );
        while let Some(id) = self.state.events.archive_beyond(MAX_EVENTS, MAX_EVENT_BYTES) {
            self.state.events_floor = id.next();
            self.state.contribution.add(&Change::EventDropped, &id);
        }
    }

    /// Moves the usage of a record from its previous agent and user to the current ones.
    fn move_charge(&mut self, old: Option<Charge<'_>>, new: Option<Charge<'_>>) {
        if old == new {
            return;
        }
        if let Some(old) = old {
            self.change_usage(&old, Usage::minus);
        }
        if let Some(new) = new {
            self.change_usage(&new, Usage::plus);
        }
    }

    fn change_usage(&mut self, charge: &Charge<'_>, change: fn(Usage, Usage) -> Usage) {
        let state = &mut *self.state;
        let agents = Agent::table_mut(&mut state.tables);
        if let Some(agent) = charge.agent.and_then(|id| agents.get_mut(id)) {
            let agent = Arc::make_mut(agent);
            let before = Load::of(agent);
            agent.allocated = change(agent.allocated, charge.usage);
            agent.changed = self.meta.revision;
            state.index.change_load(before, Load::of(agent));
            state
                .contribution
                .add(&Change::Usage, &(&agent.id, agent.allocated));
        }
        let user = User::table_mut(&mut state.tables).get_mut(charge.user);
        if let Some(user) = user.filter(|user| user.id == charge.user_id) {
            let user = Arc::make_mut(user);
            user.used = change(user.used, charge.usage);
            user.changed = self.meta.revision;
            state.contribution.add(&Change::Usage, &(&user.name, user.used));
        }
    }

    fn timestamp(&self) -> Timestamp {
        #[cfg(any(test, feature = "testing"))]
        return self.now().plus(self.state.skew);
        #[cfg(not(any(test, feature = "testing")))]
        self.now()
    }
}
