//! The retained events, in order.
//!
//! Each operation appends events, and old ones are dropped at the front. A persistent vector suits that better than a
//! map: a published copy of the state shares whole chunks with it.

use std::sync::Arc;

use imbl::Vector;

use super::codec;
use crate::event::{Event, EventId};

/// Events in the order of their ids. Cheap to clone.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Events {
    events: Vector<(EventId, Arc<Event>)>,
    bytes: u64,
}

impl Events {
    /// Returns the number of events.
    pub fn len(&self) -> usize {
        self.events.len()
    }

    /// Returns true if there are no events.
    pub fn is_empty(&self) -> bool {
        self.events.is_empty()
    }

    /// Returns the encoded size of all events in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the oldest event.
    pub fn first(&self) -> Option<&(EventId, Arc<Event>)> {
        self.events.front()
    }

    /// Returns all events.
    pub fn iter(&self) -> impl Iterator<Item = &(EventId, Arc<Event>)> {
        self.events.iter()
    }

    /// Returns the events with this id or a higher one.
    pub fn from(&self, id: EventId) -> impl Iterator<Item = &(EventId, Arc<Event>)> {
        let start = match self.events.back() {
            // Fast path: most watchers ask for events that do not exist yet.
            Some((last, _)) if *last < id => self.events.len(),
            _ => self
                .events
                .binary_search_by(|(found, _)| found.cmp(&id))
                .unwrap_or_else(|start| start),
        };
        self.events.focus().narrow(start..self.events.len()).into_iter()
    }

    /// Appends an event. Returns false if its id is not higher than that of the last event.
    #[must_use]
    pub(crate) fn push(&mut self, id: EventId, event: Arc<Event>) -> bool {
        let is_next = self.events.back().is_none_or(|(last, _)| *last < id);
        if is_next {
            self.bytes += codec::size(&*event);
            self.events.push_back((id, event));
        }
        is_next
    }

    /// Modifies all events. Unchanged ones keep their allocation.
    pub(crate) fn change(&mut self, change: impl Fn(&mut Event)) {
        for (_, event) in &mut self.events {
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
        let first = self.events.pop_front()?;
        self.bytes -= codec::size(&*first.1);
        Some(first)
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
            quota: crate::record::Quota::default(),
            used: crate::record::Usage::default(),
            created_at: Timestamp(0),
            changed: Revision(0),
            optional: crate::record::UserFields {},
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
