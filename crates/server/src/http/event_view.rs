//! Converts events into their API type.

use regent_state::{AnyRecord, Event, EventId, State, record};
use regent_types::{LeaseName, Time};
use serde_json::{Value, json};

use super::{agents, commands, lease_prefixes, leases, sessions, templates, tokens, users};

/// Converts an event. The result is the same on every node, whatever revision it has applied.
pub(super) fn event(id: EventId, event: &Event, state: &State) -> regent_types::event::Event {
    let record = match &event.record {
        _ if event.kind.is_removal() => Value::Null,
        AnyRecord::Session(record) => value(&sessions::view(record, None)),
        AnyRecord::Agent(record) => without("activeSessions", value(&agents::view(record, state, None))),
        AnyRecord::Command(record) => value(&commands::view(record)),
        // Candidates have events of their own.
        AnyRecord::Lease(record) => value(&leases::view(record, None, [])),
        AnyRecord::Candidate(record) => value(&leases::view_candidate(record)),
        // Clients may store events.
        AnyRecord::Template(record) => value(&templates::view(record, false)),
        AnyRecord::User(record) => value(&users::view(record)),
        AnyRecord::Token(record) => without("role", value(&tokens::view(record, state))),
        AnyRecord::Member(record) => value(&member(record)),
        AnyRecord::LeasePrefix(record) => value(&lease_prefixes::view(record)),
        AnyRecord::Restored(record) => restored(record),
        AnyRecord::Cluster(record) => json!({ "clusterId": record.id }),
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

/// Removes a field that is computed from the current state, because an event must be the same on every node.
fn without(field: &str, mut record: Value) -> Value {
    if let Some(record) = record.as_object_mut() {
        record.remove(field);
    }
    record
}

/// Returns the first event of a lease stream, which contains the current lease.
pub(super) fn lease_state(id: EventId, name: &LeaseName, state: &State) -> regent_types::event::Event {
    regent_types::event::Event {
        by: "system".to_owned(),
        reason: None,
        id: id.to_string(),
        revision: id.0,
        time: Time(state.now()),
        kind: "lease.state".to_owned(),
        subject: name.to_string(),
        record: state.lease(name).map_or(Value::Null, |record| {
            value(&leases::view(record, None, state.queue_of(name)))
        }),
    }
}

/// Parses an event id of the form `REVISION.N`.
pub(super) fn parse_event_id(text: &str) -> Option<EventId> {
    let (revision, n) = text.split_once('.')?;
    let digits = |part: &str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_digit());
    (digits(revision) && digits(n)).then_some(())?;
    Some(EventId(revision.parse().ok()?, n.parse().ok()?))
}

/// Returns the record of a restore: the origin of the cluster's state.
fn restored(record: &record::Restored) -> Value {
    json!({
        "clusterId": record.cluster,
        "formerClusterIds": record.from,
        "at": Time::from(record.at),
        "revision": record.revision,
        "stateRevision": record.state_revision,
        "noLeaseBefore": record.no_lease_before.map(Time::from),
    })
}

/// Returns a member as stored in the member table.
fn member(record: &record::Member) -> Value {
    json!({
        "id": record.id,
        "peer": record.peer,
        "http": record.http,
        "removed": !record.is_live(),
    })
}

fn value<T: serde::Serialize>(record: &T) -> Value {
    serde_json::to_value(record).unwrap_or(Value::Null)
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
