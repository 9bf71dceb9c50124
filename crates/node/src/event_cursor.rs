//! Reads the events that are new since the last read.
//!
//! The state keeps a limited number of events, so a slow reader can miss some. It must then examine the whole state
//! instead: no reader may depend on seeing every event.

use std::sync::Arc;

use regent_state::{Event, EventId, State};
use regent_types::Revision;

/// Position of a reader in the sequence of events.
#[derive(Debug)]
pub struct EventCursor {
    /// Lower bound for the id of the next event.
    next: EventId,
}

/// Result of [`EventCursor::advance`].
pub enum NewEvents {
    /// The new events in order.
    Events(Vec<(EventId, Arc<Event>)>),
    /// Some events were dropped before they were read.
    Lagged,
}

impl EventCursor {
    /// Starts after the last event of `state`.
    pub fn at_end_of(state: &State) -> Self {
        Self { next: end_of(state) }
    }

    /// Returns the events since the last call. A state older than the previous one has none.
    pub fn advance(&mut self, state: &State) -> NewEvents {
        let end = end_of(state);
        if end <= self.next {
            return NewEvents::Events(Vec::new());
        }
        let events = if state.events_floor() > self.next {
            NewEvents::Lagged
        } else {
            NewEvents::Events(state.events().from(self.next).cloned().collect())
        };
        self.next = end;
        events
    }
}

/// Returns the smallest id that an event of a later revision can have.
fn end_of(state: &State) -> EventId {
    EventId(Revision(state.revision().0 + 1), 0)
}
