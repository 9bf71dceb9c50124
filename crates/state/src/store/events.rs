//! The retained events, in order.
//!
//! Each operation appends events, and old ones leave at the front. A persistent vector suits that better than a map: a
//! published copy of the state shares whole chunks with it. It has no gaps, so watchers resume from it.
//!
//! Events that leave it before their time move to the [`Archive`], which is shared fairly. So a flood of events by one user
//! does not erase what others did.

use std::sync::Arc;

use arcstr::ArcStr;
use imbl::{OrdMap, OrdSet, Vector};

use super::codec;
use super::tables::AnyRecord;
use crate::event::{Event, EventId};
use crate::record::Subject;

/// Maximum size of the archive in bytes.
const MAX_ARCHIVE_BYTES: u64 = 16 << 20;
/// Minimum size for which an archived event counts. Covers its indexes, and limits the number of events.
const MIN_ARCHIVED_BYTES: u64 = 2 << 10;

/// Events in the order of their ids. Cheap to clone.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Events {
    recent: Vector<(EventId, Arc<Event>)>,
    bytes: u64,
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
        let (id, event) = self.recent.pop_front()?;
        self.bytes -= codec::size(&*event);
        self.archive.insert(id, event);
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
        let start = match self.recent.back() {
            // Fast path: most watchers ask for events that do not exist yet.
            Some((last, _)) if *last < id => self.recent.len(),
            _ => self
                .recent
                .binary_search_by(|(found, _)| found.cmp(&id))
                .unwrap_or_else(|start| start),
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
            self.bytes += codec::size(&*event);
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
                self.bytes = self.bytes - codec::size(&**event) + codec::size(&new);
                *event = Arc::new(new);
            }
        }
    }

    /// Removes the oldest event.
    pub(crate) fn pop_first(&mut self) -> Option<(EventId, Arc<Event>)> {
        if let Some(&(id, _)) = self.archive.events.get_min() {
            return self.archive.remove(id);
        }
        let first = self.recent.pop_front()?;
        self.bytes -= codec::size(&*first.1);
        Some(first)
    }
}

/// Older events, with gaps. When it is full, the account with the most bytes loses its oldest event.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Archive {
    events: OrdMap<EventId, (EventId, Arc<Event>)>,
    by_account: OrdSet<(ArcStr, EventId)>,
    sizes: OrdMap<ArcStr, u64>,
    by_size: OrdSet<(u64, ArcStr)>,
    bytes: u64,
}

impl Archive {
    fn ends_before(&self, id: EventId) -> bool {
        self.events.get_max().is_none_or(|(last, _)| *last < id)
    }

    fn insert(&mut self, id: EventId, event: Arc<Event>) {
        let account = self.charge(&event, u64::saturating_add);
        self.by_account.insert((account, id));
        self.events.insert(id, (id, event));
        while self.bytes > MAX_ARCHIVE_BYTES
            && let Some((_, largest)) = self.by_size.get_max().cloned()
            && let Some(&(_, oldest)) = self.by_account.get_next(&(largest, EventId::default()))
        {
            self.remove(oldest);
        }
    }

    fn remove(&mut self, id: EventId) -> Option<(EventId, Arc<Event>)> {
        let removed = self.events.remove(&id)?;
        let account = self.charge(&removed.1, u64::saturating_sub);
        self.by_account.remove(&(account, id));
        Some(removed)
    }

    /// Adds or subtracts the size of an event. Returns its account.
    fn charge(&mut self, event: &Event, change: fn(u64, u64) -> u64) -> ArcStr {
        let (account, size) = (account(event), codec::size(event).max(MIN_ARCHIVED_BYTES));
        let before = self.sizes.remove(&account).unwrap_or_default();
        self.by_size.remove(&(before, account.clone()));
        let after = change(before, size);
        if after > 0 {
            self.sizes.insert(account.clone(), after);
            self.by_size.insert((after, account.clone()));
        }
        self.bytes = change(self.bytes, size);
        account
    }
}

/// Returns the user or agent that caused an event. The cluster also acts for users: it starts their sessions, expires their
/// leases and logs them in.
fn account(event: &Event) -> ArcStr {
    if event.actor != "system" {
        return event.actor.as_str().into();
    }
    match &event.record {
        AnyRecord::Session(session) => format!("user:{}", session.user).into(),
        AnyRecord::User(user) => format!("user:{}", user.name).into(),
        AnyRecord::Token(token) => match &token.subject {
            Subject::User(name) => format!("user:{name}").into(),
            Subject::Agent(id) => format!("agent:{id}").into(),
            Subject::Join(_) => "system".into(),
        },
        AnyRecord::Lease(lease) => lease.owner.to_string().into(),
        AnyRecord::Candidate(candidate) => candidate.owner.to_string().into(),
        AnyRecord::Agent(agent) => format!("agent:{}", agent.id).into(),
        // Commands do not name the user of their session.
        AnyRecord::Command(_) => "commands".into(),
        _ => "system".into(),
    }
}

#[cfg(test)]
mod tests {
    use regent_types::Revision;

    use super::*;
    use crate::store::tables::{AnyRecord, EventKind};
    use crate::time::Timestamp;

    #[test]
    fn from_returns_all_later_events() {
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
            optional: crate::record::UserFields::default(),
        };
        let event = Arc::new(Event {
            kind: EventKind::UserCreated,
            at: Timestamp(0),
            record: AnyRecord::User(Arc::new(user)),
            actor: String::new(),
            reason: None,
        });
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
