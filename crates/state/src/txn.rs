//! Write access to a draft while an operation is evaluated.
//!
//! Each method changes one record together with everything that depends on it: indexes, usage of agent and user, event,
//! change set. So a handler cannot forget any of them.
//!
//! Handlers must check everything before the first change, because a rejection does not undo it. [`Txn::run`] enforces that.

mod correction;
mod journal;
mod turn;

use std::sync::Arc;

use regent_types::{HomeId, Revision};

pub(crate) use self::journal::Journal;
pub(crate) use self::turn::Turn;
use crate::actor::Actor;
use crate::limits::MAX_EVICTED;
use crate::meta::Leadership;
use crate::outcome::{Applied, Rejection};
use crate::policy::{self, Permission};
use crate::record::{Charge, Timestamp, Usage};
use crate::state::State;
use crate::store::idempotency::RecordedResult;
use crate::store::tables::{AnyKey, AnyRecord, EventKind, Writable};
use crate::usage::NewUsage;

/// An operation that is being evaluated.
pub(crate) struct Txn<'a> {
    /// Leadership that evaluates the operation.
    pub(crate) leadership: Leadership,
    pub(crate) actor: Actor,
    state: &'a mut State,
    journal: &'a mut Journal,
    seqs: u32,
}

impl<'a> Txn<'a> {
    /// Begins a transaction. `state` already has its revision and time.
    pub(crate) fn new(
        state: &'a mut State,
        journal: &'a mut Journal,
        leadership: Leadership,
        actor: Actor,
    ) -> Self {
        Self {
            leadership,
            actor,
            state,
            journal,
            seqs: 0,
        }
    }

    /// Runs the rule of an operation.
    ///
    /// # Panics
    /// The rule rejects the operation after a change. As after any panic, the request fails and the draft is discarded.
    pub(crate) fn run(&mut self, rule: impl FnOnce(&mut Self) -> Applied) -> Applied {
        let applied = rule(self);
        assert!(
            applied.is_ok() || self.journal.is_empty(),
            "a rule has changed records before its rejection"
        );
        applied
    }

    /// Like [`Txn::run`]. If the records are at their budget, undoes and rejects the operation unless they have not grown.
    pub(crate) fn run_within_budget(&mut self, rule: impl FnOnce(&mut Self) -> Applied) -> Applied {
        let bytes = self.state.bytes();
        if bytes < self.state.budget() {
            return self.run(rule);
        }
        let before = self.state.clone();
        let applied = self.run(rule);
        if self.state.bytes() <= bytes {
            return applied;
        }
        *self.state = before;
        *self.journal = Journal::default();
        Err(self.state.budget_refusal())
    }

    /// Returns the cluster time. Only [`Txn::correct_time`] can set it back.
    pub(crate) fn now(&self) -> Timestamp {
        Timestamp(self.state.now)
    }

    /// Returns the revision of this operation.
    pub(crate) fn revision(&self) -> Revision {
        self.state.revision
    }

    /// Returns the state, including the changes so far.
    pub(crate) fn state(&self) -> &State {
        self.state
    }

    /// Returns the keys that were put or removed so far, each with its record from before the transaction.
    pub(crate) fn written(&self) -> impl Iterator<Item = (&AnyKey, Option<&AnyRecord>)> {
        self.journal.written()
    }

    /// Returns the next queue position for a command.
    pub(crate) fn next_seq(&mut self) -> (Revision, u32) {
        let seq = (self.state.revision, self.seqs);
        self.seqs += 1;
        seq
    }

    /// Returns the id for a new home. Revisions jump at a restore, so it is also above the ids of a former cluster.
    pub(crate) fn next_home_id(&mut self) -> HomeId {
        self.state.last_home = HomeId(self.state.revision.0.max(self.state.last_home.0 + 1));
        self.state.last_home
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
        record.stamp(old.map(Arc::as_ref), self.state.revision, self.now());
        let record = Arc::new(record);
        let old = self.state.tables.insert(&record, &mut self.state.index);
        self.move_charge(old.as_deref().and_then(R::charge), record.charge());
        self.journal.write(R::any_key(record.key()), old.map(R::into_any));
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
        self.journal
            .write(R::any_key(key.clone()), Some(old.clone().into_any()));
        Some(old)
    }

    /// Records the result of a request under its idempotency key. Beyond the limits, the oldest keys are deleted, first
    /// those of the same user or agent.
    pub(crate) fn record(&mut self, recorded: RecordedResult) {
        self.journal.write_result(recorded.key);
        let limited = if self.has_limits() {
            recorded.by.clone()
        } else {
            None
        };
        self.state.recorded.insert(&Arc::new(recorded));
        let budget = self.state.budget();
        // After the budget was lowered, many are beyond it.
        for _ in 0..MAX_EVICTED {
            let Some(key) = self.state.recorded.beyond_limits(limited.as_ref(), budget) else {
                break;
            };
            self.delete_recorded(key);
        }
    }

    /// Deletes an idempotency key.
    pub(crate) fn delete_recorded(&mut self, key: [u8; 16]) {
        self.state.recorded.remove(key);
        self.journal.write_result(key);
    }

    /// Appends an event.
    pub(crate) fn emit(&mut self, kind: EventKind, record: AnyRecord, reason: &str) {
        #[cfg(any(test, feature = "testing"))]
        panic_if_asked(kind, &record);
        self.journal.emit(&self.actor, kind, record, reason);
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
        if let Some(agent) = charge.agent.and_then(|id| self.state.agent(id)) {
            self.journal.charge(AnyKey::Agent(agent.id.clone()));
            let usage = NewUsage::Agent(agent.id.clone(), change(agent.allocated, charge.usage));
            self.state.set_usage(&usage);
        }
        if let Some(user) = self
            .state
            .user(charge.user)
            .filter(|user| user.id == charge.user_id)
        {
            self.journal.charge(AnyKey::User(user.name.clone()));
            let usage = NewUsage::User(user.name.clone(), change(user.used, charge.usage));
            self.state.set_usage(&usage);
        }
    }
}

/// Panics at the events that [`PANICKING_NAME`](crate::faults::PANICKING_NAME) describes.
#[cfg(any(test, feature = "testing"))]
fn panic_if_asked(kind: EventKind, record: &AnyRecord) {
    let name = match (kind, record) {
        (EventKind::TemplateApplied, AnyRecord::Template(template)) => template.name.as_str(),
        (EventKind::SessionState, AnyRecord::Session(session)) if session.state.is_ending() => {
            session.name.as_str()
        }
        _ => return,
    };
    assert_ne!(
        name,
        crate::faults::PANICKING_NAME,
        "a test has asked for this panic"
    );
}
