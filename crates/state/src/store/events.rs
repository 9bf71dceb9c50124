//! The retained events, in order.
//!
//! Each operation appends events, and old ones leave at the front. A persistent vector suits that better than a map: a
//! published copy of the state shares whole chunks with it. It has no gaps, so watchers resume from it.
//!
//! Events that leave it before their time move to the [`Archive`]. One account can fill at most half of the archive, and the
//! other half holds as much as the vector. So a flood by one user erases no event that the vector would have kept for others.

use std::sync::Arc;

use arcstr::ArcStr;
use imbl::{OrdMap, OrdSet, Vector};

use super::codec;
use super::tables::AnyRecord;
use crate::event::{Event, EventId};
use crate::record::Subject;

/// Retention of events, in milliseconds. They are dropped at the next change after that.
pub const EVENT_RETENTION_MS: u64 = 3_600_000;
/// Maximum number of events without a gap. Covers some minutes of heavy use, so that clients can resume a watch.
pub const MAX_EVENTS: usize = 20_000;
/// Maximum encoded size of these events in bytes. Records can have some hundred kilobytes, and each change of a record is
/// an event.
pub const MAX_EVENT_BYTES: u64 = 64 << 20;
/// Minimum size for which an event counts. Turns the limit on the number of events into one on bytes.
const MIN_CHARGED_BYTES: u64 = MAX_EVENT_BYTES.div_ceil(MAX_EVENTS as u64);
/// Maximum size of the recent and archived events of one account. An account that is alone needs no archive.
const MAX_ACCOUNT_BYTES: u64 = MIN_CHARGED_BYTES * MAX_EVENTS as u64;
/// Maximum size of the archive: one full account, and as much for all others.
const MAX_ARCHIVE_BYTES: u64 = 2 * MAX_ACCOUNT_BYTES;
/// Number of events that a search tries one by one, from the end. Each step of a binary search descends the whole tree.
const NEAR_END: usize = 64;

/// Events in the order of their ids. Cheap to clone.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Events {
    recent: Vector<(EventId, Arc<Event>)>,
    bytes: u64,
    recent_sizes: Sizes,
    archive: Archive,
}

impl Events {
    /// Returns the number of events.
    pub fn len(&self) -> usize {
        self.recent.len() + self.archive.events.len()
    }

    /// Returns true if there are no events.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Moves the oldest event without a gap after it to the archive, if there are more such events or bytes than given.
    /// Returns its id.
    pub(crate) fn archive_beyond(&mut self, count: usize, bytes: u64) -> Option<EventId> {
        if self.recent.len() <= count && self.bytes <= bytes {
            return None;
        }
        let (id, event) = self.pop_recent()?;
        if let Some(account) = account(&event) {
            let room = MAX_ACCOUNT_BYTES.saturating_sub(self.recent_sizes.of(&account));
            if room > 0 {
                self.archive.insert(id, event);
            }
            while self.archive.sizes.of(&account) > room && self.archive.remove_oldest(account.clone()) {}
        }
        Some(id)
    }

    /// Adds an archived event of a snapshot. Returns false if its id is not higher than that of the last event.
    #[must_use]
    pub(crate) fn push_archived(&mut self, id: EventId, event: Arc<Event>) -> bool {
        let is_next = self.recent.is_empty() && self.archive.ends_before(id);
        if is_next {
            self.archive.insert(id, event);
        }
        is_next
    }

    /// Returns the oldest event.
    pub fn first(&self) -> Option<&(EventId, Arc<Event>)> {
        let archived = self.archive.events.get_min();
        archived.map(|(_, first)| first).or(self.recent.front())
    }

    /// Returns all events.
    pub fn iter(&self) -> impl Iterator<Item = &(EventId, Arc<Event>)> {
        self.archive.events.values().chain(&self.recent)
    }

    /// Returns the events with this id or a higher one.
    pub fn from(&self, id: EventId) -> impl Iterator<Item = &(EventId, Arc<Event>)> {
        // Most callers have seen all events but the last few.
        let mut newest = self.recent.iter().rev().take(NEAR_END);
        let start = match newest.position(|(found, _)| *found < id) {
            Some(unseen) => self.recent.len() - unseen,
            None => (self.recent.binary_search_by(|(found, _)| found.cmp(&id))).unwrap_or_else(|start| start),
        };
        let archived = (!self.archive.ends_before(id)).then(|| self.archive.events.range(id..));
        let archived = archived.into_iter().flatten().map(|(_, event)| event);
        archived.chain(self.recent.focus().narrow(start..self.recent.len()))
    }

    /// Appends an event. Returns false if its id is not higher than that of the last event.
    #[must_use]
    pub(crate) fn push(&mut self, id: EventId, event: Arc<Event>) -> bool {
        let is_next = self.recent.back().is_none_or(|(last, _)| *last < id);
        if is_next {
            let size = codec::size(&*event);
            self.bytes += size;
            self.recent_sizes.charge(&event, size, u64::saturating_add);
            self.recent.push_back((id, event));
        }
        is_next
    }

    /// Modifies all events.
    pub(crate) fn change(&mut self, change: impl Fn(&mut Event)) {
        for (_, (id, event)) in std::mem::take(&mut self.archive).events {
            let mut new = Event::clone(&event);
            change(&mut new);
            self.archive.insert(id, Arc::new(new));
        }
        for (_, event) in &mut self.recent {
            let mut new = Event::clone(event);
            change(&mut new);
            if new != **event {
                let before = codec::size(&**event);
                let after = codec::size(&new);
                self.bytes = self.bytes - before + after;
                self.recent_sizes.charge(event, before, u64::saturating_sub);
                self.recent_sizes.charge(&new, after, u64::saturating_add);
                *event = Arc::new(new);
            }
        }
    }

    /// Removes the oldest event.
    pub(crate) fn pop_first(&mut self) -> Option<(EventId, Arc<Event>)> {
        if let Some(&(id, _)) = self.archive.events.get_min() {
            return self.archive.remove(id);
        }
        self.pop_recent()
    }

    fn pop_recent(&mut self) -> Option<(EventId, Arc<Event>)> {
        let (id, event) = self.recent.pop_front()?;
        let size = codec::size(&*event);
        self.bytes -= size;
        self.recent_sizes.charge(&event, size, u64::saturating_sub);
        Some((id, event))
    }
}

/// Bytes of events per account.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Sizes(OrdMap<ArcStr, u64>);

impl Sizes {
    fn of(&self, account: &ArcStr) -> u64 {
        self.0.get(account).copied().unwrap_or_default()
    }

    /// Adds or subtracts the size of an event. Returns its account, with the bytes before and after.
    fn charge(
        &mut self,
        event: &Event,
        size: u64,
        change: fn(u64, u64) -> u64,
    ) -> Option<(ArcStr, u64, u64)> {
        let account = account(event)?;
        let before = self.of(&account);
        let after = change(before, size.max(MIN_CHARGED_BYTES));
        if after > 0 {
            self.0.insert(account.clone(), after);
        } else {
            self.0.remove(&account);
        }
        Some((account, before, after))
    }
}

/// Older events, with gaps. When it is full, the account with the most bytes loses its oldest event.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Archive {
    events: OrdMap<EventId, (EventId, Arc<Event>)>,
    by_account: OrdSet<(ArcStr, EventId)>,
    sizes: Sizes,
    by_size: OrdSet<(u64, ArcStr)>,
    bytes: u64,
}

impl Archive {
    fn ends_before(&self, id: EventId) -> bool {
        self.events.get_max().is_none_or(|(last, _)| *last < id)
    }

    fn insert(&mut self, id: EventId, event: Arc<Event>) {
        let Some(account) = self.charge(&event, u64::saturating_add) else {
            return;
        };
        self.by_account.insert((account, id));
        self.events.insert(id, (id, event));
        while self.bytes > MAX_ARCHIVE_BYTES
            && let Some((_, largest)) = self.by_size.get_max().cloned()
            && self.remove_oldest(largest)
        {}
    }

    /// Removes the oldest event of an account that has events. Returns false if the archive is empty.
    fn remove_oldest(&mut self, account: ArcStr) -> bool {
        let oldest = self.by_account.get_next(&(account, EventId::default()));
        oldest.map(|(_, id)| *id).and_then(|id| self.remove(id)).is_some()
    }

    fn remove(&mut self, id: EventId) -> Option<(EventId, Arc<Event>)> {
        let removed = self.events.remove(&id)?;
        let account = self.charge(&removed.1, u64::saturating_sub)?;
        self.by_account.remove(&(account, id));
        Some(removed)
    }

    /// Adds or subtracts the size of an event. Returns its account.
    fn charge(&mut self, event: &Event, change: fn(u64, u64) -> u64) -> Option<ArcStr> {
        let (account, before, after) = self.sizes.charge(event, codec::size(event), change)?;
        self.by_size.remove(&(before, account.clone()));
        if after > 0 {
            self.by_size.insert((after, account.clone()));
        }
        self.bytes = self.bytes - before + after;
        Some(account)
    }
}

/// Returns the user or agent that caused an event, or `None` if the event is not archived. The cluster and agents also act for
/// users: they start their sessions, expire their leases and log them in.
fn account(event: &Event) -> Option<ArcStr> {
    if event.actor.starts_with("user:") {
        return Some(event.actor.as_str().into());
    }
    Some(match &event.record {
        // The progress of a command names no user, so it would let one user flood a second account. Its table keeps it longer.
        AnyRecord::Command(_) => return None,
        AnyRecord::Session(session) => format!("user:{}", session.user).into(),
        AnyRecord::Home(home) if home.user_id.is_some() => format!("user:{}", home.user).into(),
        _ if event.actor != "system" => event.actor.as_str().into(),
        AnyRecord::User(user) => format!("user:{}", user.name).into(),
        AnyRecord::Token(token) => match &token.subject {
            Subject::User(name) => format!("user:{name}").into(),
            Subject::Agent(id) => format!("agent:{id}").into(),
            Subject::Join(_) => "system".into(),
        },
        AnyRecord::Lease(lease) => lease.owner.to_string().into(),
        AnyRecord::Candidate(candidate) => candidate.owner.to_string().into(),
        AnyRecord::Agent(agent) => format!("agent:{}", agent.id).into(),
        _ => "system".into(),
    })
}

#[cfg(test)]
mod tests {
    use regent_types::Revision;

    use super::*;
    use crate::store::tables::{AnyRecord, EventKind};
    use crate::time::Timestamp;

    fn event(actor: &str) -> Arc<Event> {
        let user = crate::record::User {
            name: regent_types::UserName::new("u").unwrap(),
            id: regent_types::UserId(1),
            password_hash: None,
            role: crate::record::Role::User,
            groups: std::collections::BTreeSet::new(),
            quota: crate::record::Quota::default(),
            used: crate::record::Usage::default(),
            created_at: Timestamp(0),
            changed: Revision(0),
            account: None,
        };
        Arc::new(Event {
            kind: EventKind::UserCreated,
            at: Timestamp(0),
            record: AnyRecord::User(Arc::new(user)),
            actor: actor.to_owned(),
            token: None,
            reason: None,
        })
    }

    /// A flood used to leave a busy user only an equal share of a small archive.
    #[test]
    fn flood_spares_all_events_of_a_busy_user() {
        let mut events = Events::default();
        let mut revisions = (1..).map(Revision);
        let mut add = |events: &mut Events, actor: &str, count: usize| {
            let event = event(actor);
            for revision in revisions.by_ref().take(count) {
                assert!(events.push(EventId(revision, 0), event.clone()));
                while events.archive_beyond(MAX_EVENTS, MAX_EVENT_BYTES).is_some() {}
            }
        };
        let count = |events: &Events, actor| events.iter().filter(|(_, event)| event.actor == actor).count();
        add(&mut events, "user:busy", MAX_EVENTS + 100);
        assert_eq!(events.len(), MAX_EVENTS, "a single user needs no archive");
        add(&mut events, "user:flood", 2 * MAX_EVENTS + 100);
        assert_eq!(count(&events, "user:busy"), MAX_EVENTS);
        assert_eq!(count(&events, "user:flood"), MAX_EVENTS);
    }

    #[test]
    fn from_returns_all_later_events() {
        let event = event("");
        let mut events = Events::default();
        for revision in 0..500 {
            for n in 0..=u32::from(revision % 5 == 0) {
                assert!(events.push(EventId(Revision(revision * 2), n), event.clone()));
            }
            if revision % 3 == 0 {
                events.pop_first();
            }
        }
        assert!(
            !events.push(EventId(Revision(998), 0), event),
            "it is not after the last"
        );
        let all: Vec<EventId> = events.iter().map(|(id, _)| *id).collect();
        for revision in 0..1_002 {
            for n in 0..3 {
                let id = EventId(Revision(revision), n);
                let found: Vec<EventId> = events.from(id).map(|(id, _)| *id).collect();
                let expected: Vec<EventId> = all.iter().copied().filter(|other| *other >= id).collect();
                assert_eq!(found, expected, "from {id}");
            }
        }
    }
}
