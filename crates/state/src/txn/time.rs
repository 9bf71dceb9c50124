//! Corrects cluster time.
//!
//! Cluster time is log time, which never goes back, plus an offset. The leader proposes a new offset if a majority of
//! the nodes' wall clocks differ from cluster time: after downtime, or if the first leader's clock was wrong.
//!
//! Invariant: a correction neither shortens nor extends a running interval. Deadlines move with the clock, so no
//! command, session or drain becomes overdue, and a restored cluster does not grant leases earlier. Times that refer to
//! the calendar stay: expiry of tokens, maximum duration of sessions, retention.
//!
//! If the clock is set back, some records have timestamps in the future, because a wrong clock has set them. They are
//! moved as well.

use std::sync::Arc;

use imbl::OrdMap;
use regent_types::LeaseName;

use super::{Table, Txn};
use crate::event::{Event, EventRecord};
use crate::record::{
    Agent, ApiToken, Candidate, Command, CommandState, Lease, Member, PreviousState, Restored, Scheduling,
    Session, SessionState, Template, User,
};
use crate::state::RecordedResult;

/// A correction.
#[derive(Debug, Clone, Copy)]
struct Correction {
    by_ms: i64,
    /// Cluster time after the correction.
    now: u64,
}

impl Txn<'_> {
    /// Sets the difference between cluster time and log time, and adjusts the times of all records.
    pub(crate) fn correct_time(&mut self, offset_ms: i64) {
        let by_ms = offset_ms.saturating_sub(self.state.time_offset);
        let state = &mut *self.state;
        state.now = state.now.saturating_add_signed(by_ms);
        state.time_offset = offset_ms;
        let correction = Correction {
            by_ms,
            now: state.now,
        };
        let index = &mut state.index;
        // Each restart of the cluster sets the clock forward. That only moves deadlines, which the indexes contain.
        let (sessions, commands) = if by_ms > 0 {
            let with_deadline = index.session_deadlines.iter().map(|(_, name)| name);
            let open = index.queue.values().flat_map(OrdMap::values);
            (
                update_keys(&mut state.sessions, with_deadline, |record| {
                    correction.session(record);
                }),
                update_keys(&mut state.commands, open, |record| correction.command(record)),
            )
        } else {
            (
                update(&mut state.sessions, |record| correction.session(record)),
                update(&mut state.commands, |record| correction.command(record)),
            )
        };
        for (_, old, new) in sessions {
            index.change_session(Some(&old), Some(&new));
        }
        for (_, old, new) in commands {
            index.remove_command(&old);
            index.add_command(&new);
        }
        for (_, old, new) in update(&mut state.tokens, |record| correction.token(record)) {
            index.remove_token(&old);
            index.add_token(&new);
        }
        for (key, old, new) in update(&mut state.recorded, |record: &mut RecordedResult| {
            correction.stamp(&mut record.at);
        }) {
            index.remove_recorded(&old);
            index.add_recorded(key, &new);
        }
        // No index contains the times of the other records.
        update(&mut state.agents, |record| correction.agent(record));
        update(&mut state.leases, |record| correction.lease(record));
        let queues: Vec<LeaseName> = state.candidates.keys().cloned().collect();
        for lease in &queues {
            if let Some(queue) = state.candidates.get_mut(lease) {
                update(queue, |record| correction.candidate(record));
            }
        }
        update(&mut state.templates, |record| correction.template(record));
        update(&mut state.users, |record| correction.user(record));
        update(&mut state.members, |record| correction.member(record));
        if let Some(restored) = &mut state.restored {
            correction.restored(Arc::make_mut(restored));
        }
        state.events.change(|event| correction.event(event));
        state.contribution.changed(Table::Identity as u8, &offset_ms);
    }
}

/// Modifies the records of a table. Returns the changed ones with their key and their previous value.
fn update<K: Ord + Clone, V: Clone + PartialEq>(
    table: &mut OrdMap<K, Arc<V>>,
    change: impl Fn(&mut V),
) -> Vec<(K, Arc<V>, Arc<V>)> {
    let before = table.clone();
    update_keys(table, before.keys(), change)
}

/// Like [`update`], but only for the records with these keys.
fn update_keys<'a, K: Ord + Clone + 'a, V: Clone + PartialEq>(
    table: &mut OrdMap<K, Arc<V>>,
    keys: impl Iterator<Item = &'a K>,
    change: impl Fn(&mut V),
) -> Vec<(K, Arc<V>, Arc<V>)> {
    let mut changed = Vec::new();
    for key in keys {
        let Some(old) = table.get(key) else { continue };
        let mut new = V::clone(old);
        change(&mut new);
        if new != **old {
            let new = Arc::new(new);
            changed.push((key.clone(), old.clone(), new.clone()));
            table.insert(key.clone(), new);
        }
    }
    changed
}

impl Correction {
    /// Moves the end of a running interval.
    fn deadline(self, at: &mut u64) {
        *at = at.saturating_add_signed(self.by_ms);
    }

    /// Moves a timestamp if it is in the future.
    fn stamp(self, at: &mut u64) {
        if *at > self.now {
            self.deadline(at);
        }
    }

    /// Moves an expiry if the record's creation is moved.
    fn expiry(self, created_at: u64, at: &mut Option<u64>) {
        if let Some(at) = at.as_mut().filter(|_| created_at > self.now) {
            self.deadline(at);
        }
    }

    fn session(self, session: &mut Session) {
        match &mut session.state {
            SessionState::Running { since: at }
            | SessionState::Hibernating {
                running_since: at, ..
            }
            | SessionState::Terminating {
                previous: Some(PreviousState::Running { since: at }),
                ..
            }
            | SessionState::Terminated { at, .. }
            | SessionState::Failed { at }
            | SessionState::Lost { at, .. } => self.stamp(at),
            SessionState::Pending { .. }
            | SessionState::Starting { .. }
            | SessionState::Hibernated { .. }
            | SessionState::Waking { .. }
            | SessionState::Terminating { .. } => {}
        }
        if let Some(mut at) = session.state.deadline() {
            self.deadline(&mut at);
            session.state.set_deadline(Some(at));
        }
        self.stamp(&mut session.created_at);
        self.stamp(&mut session.updated_at);
    }

    fn agent(self, agent: &mut Agent) {
        if let Scheduling::Draining { deadline: Some(at) } = &mut agent.scheduling {
            self.deadline(at);
        }
        for connection in agent.connections.values_mut() {
            self.stamp(&mut connection.connected_at);
        }
        self.stamp(&mut agent.offline_since);
        self.stamp(&mut agent.created_at);
        self.stamp(&mut agent.updated_at);
    }

    fn command(self, command: &mut Command) {
        match &mut command.state {
            CommandState::Pending { not_before } => self.deadline(not_before),
            CommandState::Sent { at, deadline, .. } | CommandState::Acknowledged { at, deadline, .. } => {
                self.stamp(at);
                self.deadline(deadline);
            }
            CommandState::Completed { at, .. }
            | CommandState::Failed { at, .. }
            | CommandState::Cancelled { at, .. }
            | CommandState::Expired { at } => self.stamp(at),
        }
        self.expiry(command.created_at, &mut command.expires_at);
        self.stamp(&mut command.created_at);
        for at in [&mut command.sent_at, &mut command.acknowledged_at]
            .into_iter()
            .flatten()
        {
            self.stamp(at);
        }
    }

    fn lease(self, lease: &mut Lease) {
        self.stamp(&mut lease.granted_at);
    }

    fn candidate(self, candidate: &mut Candidate) {
        self.stamp(&mut candidate.since);
    }

    fn template(self, template: &mut Template) {
        self.stamp(&mut template.created_at);
        self.stamp(&mut template.updated_at);
    }

    fn user(self, user: &mut User) {
        self.stamp(&mut user.created_at);
    }

    fn token(self, token: &mut ApiToken) {
        self.expiry(token.created_at, &mut token.expires_at);
        self.stamp(&mut token.created_at);
    }

    fn member(self, member: &mut Member) {
        self.stamp(&mut member.since);
        member.removed_at.iter_mut().for_each(|at| self.stamp(at));
    }

    fn restored(self, restored: &mut Restored) {
        self.stamp(&mut restored.at);
        // 0 means that leases are granted immediately.
        if restored.no_lease_before > 0 {
            self.deadline(&mut restored.no_lease_before);
        }
    }

    fn event(self, event: &mut Event) {
        self.stamp(&mut event.at);
        match &mut event.record {
            EventRecord::Session(record) => self.session(Arc::make_mut(record)),
            EventRecord::Agent(record) => self.agent(Arc::make_mut(record)),
            EventRecord::Command(record) => self.command(Arc::make_mut(record)),
            EventRecord::Lease(record) => self.lease(Arc::make_mut(record)),
            EventRecord::Template(record) => self.template(Arc::make_mut(record)),
            EventRecord::User(record) => self.user(Arc::make_mut(record)),
            EventRecord::ApiToken(record) => self.token(Arc::make_mut(record)),
            EventRecord::Candidate(record) => self.candidate(Arc::make_mut(record)),
            EventRecord::Member(record) => self.member(Arc::make_mut(record)),
            EventRecord::Restored(record) => self.restored(Arc::make_mut(record)),
            EventRecord::Cluster(_) | EventRecord::LeasePrefix(_) => {}
        }
    }
}
