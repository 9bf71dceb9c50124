//! Converts events into their API type.

use regent_state::{Event, EventId, State};
use regent_types::{LeaseName, Time};
use serde_json::{Value, json};

use super::record::{self, EventRecord};
use crate::leases;

/// Converts an event. The result is the same on every node, whatever revision it has applied.
pub(crate) fn event<'a>(
    id: EventId,
    event: &'a Event,
    state: &State,
) -> regent_types::event::Event<Option<EventRecord<'a>>> {
    let record = if event.kind.is_removal() {
        None
    } else {
        record::view(&event.record, state)
    };
    regent_types::event::Event {
        by: event.actor.clone(),
        reason: event.reason.clone(),
        id: id.to_string(),
        revision: id.0,
        time: event.at.into(),
        kind: event.name(),
        subject: event.record.subject(),
        record,
    }
}

/// Returns the first event of a lease stream, which contains the current lease.
pub(crate) fn lease_state(id: EventId, name: &LeaseName, state: &State) -> regent_types::event::Event {
    regent_types::event::Event {
        by: "system".to_owned(),
        reason: None,
        id: id.to_string(),
        revision: id.0,
        time: Time(state.now()),
        kind: "lease.state".to_owned(),
        subject: name.to_string(),
        record: state.lease(name).map_or(Value::Null, |record| {
            json!(leases::view(record, None, state.queue_of(name)))
        }),
    }
}

/// Parses an event id of the form `REVISION.N`.
pub(crate) fn parse_event_id(text: &str) -> Option<EventId> {
    let (revision, n) = text.split_once('.')?;
    let digits = |part: &str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_digit());
    (digits(revision) && digits(n)).then_some(())?;
    Some(EventId(revision.parse().ok()?, n.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use regent_types::Revision;

    use super::*;

    #[test]
    fn only_well_formed_event_ids_are_parsed() {
        let id = EventId(Revision(12), 3);
        assert_eq!(parse_event_id(&id.to_string()), Some(id));
        for bad in [
            "",
            "1",
            "1.",
            ".1",
            "a.b",
            "-1.0",
            "+1.0",
            "1.0.0",
            "1.4294967296",
            "99999999999999999999.0",
        ] {
            assert_eq!(parse_event_id(bad), None, "{bad:?} was accepted");
        }
    }
}
