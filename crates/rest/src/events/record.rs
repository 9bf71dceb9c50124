//! Converts the record of an event, of any table.

use std::collections::BTreeMap;
use std::mem::take;

use regent_state::{AnyRecord, State};
use regent_types::json_text::JsonText;
use serde::Serialize;
use serde_json::{Map, Value, json};

use crate::{
    agents, cluster, commands, homes, leases, providers, rollouts, secrets, sessions, templates, tokens,
    users,
};

/// A record in the format of its `GET` request.
#[derive(Serialize)]
pub(crate) struct EventRecord<'a> {
    #[serde(flatten)]
    pub(super) fields: Map<String, Value>,
    /// Its other fields, which are not parsed.
    #[serde(flatten)]
    texts: BTreeMap<&'static str, JsonText<'a>>,
}

/// Converts a record. Returns `None` for those that the API does not show.
pub(super) fn view<'a>(record: &'a AnyRecord, state: &State) -> Option<EventRecord<'a>> {
    let mut texts = BTreeMap::new();
    let shown = match record {
        AnyRecord::Session(record) => json!(sessions::view::view(record, None)),
        AnyRecord::Home(record) => json!(homes::view(record)),
        AnyRecord::Saves(record) => json!(homes::save_status::view(record, None)),
        // They have no events.
        AnyRecord::Repository(_) | AnyRecord::Origin(_) => Value::Null,
        AnyRecord::Agent(record) => {
            let mut agent = agents::view(record, state);
            texts.insert("metadata", take(&mut agent.metadata));
            agent.queue = None;
            without("drain", without("activeSessions", json!(agent)))
        }
        AnyRecord::Command(record) => {
            let mut command = commands::view(record);
            texts.insert("payload", take(&mut command.payload));
            texts.insert("result", take(&mut command.result));
            json!(command)
        }
        AnyRecord::Rollout(record) => json!(rollouts::view(record)),
        // Recipients have no events.
        AnyRecord::Recipient(_) => return None,
        // Candidates have events of their own.
        AnyRecord::Lease(record) => json!(leases::view(record, None, [])),
        AnyRecord::Candidate(record) => json!(leases::view_candidate(record)),
        // Clients may store events.
        AnyRecord::Template(record) => json!(templates::view(record, false)),
        AnyRecord::Secret(record) => json!(secrets::view(record)),
        AnyRecord::User(record) => json!(users::view(record)),
        AnyRecord::Token(record) => without("role", json!(tokens::view(record, state))),
        AnyRecord::Member(record) => cluster::members::view(record),
        AnyRecord::LeasePrefix(record) => json!(leases::prefixes::view(record)),
        AnyRecord::Provider(record) => json!(providers::view(record).ok()),
        AnyRecord::Restored(record) => cluster::view_restored(record),
        AnyRecord::Cluster(record) => json!({ "clusterId": record.id }),
    };
    let Value::Object(mut fields) = shown else {
        return None;
    };
    fields.retain(|field, _| !texts.contains_key(field.as_str()));
    Some(EventRecord { fields, texts })
}

/// Removes a field that is computed from the current state, because an event must be the same on every node.
fn without(field: &str, mut record: Value) -> Value {
    if let Some(record) = record.as_object_mut() {
        record.remove(field);
    }
    record
}
