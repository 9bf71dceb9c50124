//! Keeps the parts of a response that its type cannot hold, so that a client can write the record back.
//!
//! Invariant: a field or value of a newer version returns to the node unchanged, unless the caller has replaced it.

use std::collections::BTreeSet;

use serde::ser::Error as _;
use serde::{Serialize, Serializer};
use serde_json::{Error, Map, Value};

/// The JSON from which a record was read. Empty if the record holds all of it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Original(Option<Box<Versions>>);

#[derive(Debug, Clone, PartialEq, Eq)]
struct Versions {
    received: Value,
    /// The record before any edit: without unknown fields, and with fallbacks for unknown values.
    understood: Value,
}

impl Original {
    pub(crate) fn new(received: Value, record: &impl Serialize) -> Result<Self, Error> {
        let understood = serde_json::to_value(record)?;
        if understood == received {
            return Ok(Self(None));
        }
        Ok(Self(Some(Box::new(Versions { received, understood }))))
    }

    /// Returns the received JSON with the edits of the record.
    pub(crate) fn with_edits(&self, record: &impl Serialize) -> Result<Value, Error> {
        let edited = serde_json::to_value(record)?;
        match &self.0 {
            Some(versions) => merge("", &versions.received, &versions.understood, &edited),
            None => Ok(edited),
        }
    }

    /// Serializes the result of [`Self::with_edits`].
    pub(crate) fn write<S: Serializer>(&self, record: &impl Serialize, to: S) -> Result<S::Ok, S::Error> {
        if self.0.is_none() {
            // This keeps the order of the fields.
            return record.serialize(to);
        }
        self.with_edits(record).map_err(S::Error::custom)?.serialize(to)
    }
}

/// Applies the difference between `understood` and `edited` to `received`. Null stands for an absent field.
fn merge(field: &str, received: &Value, understood: &Value, edited: &Value) -> Result<Value, Error> {
    if edited == understood {
        return Ok(received.clone());
    }
    if received == understood {
        return Ok(edited.clone());
    }
    match received {
        Value::Object(fields) => {
            let edited_names = edited.as_object().into_iter().flat_map(Map::keys);
            let names: BTreeSet<&String> = fields.keys().chain(edited_names).collect();
            let mut merged = Map::new();
            for name in names {
                let value = merge(name, &received[name], &understood[name], &edited[name])?;
                if !value.is_null() {
                    merged.insert(name.clone(), value);
                }
            }
            Ok(Value::Object(merged))
        }
        // Entries have no identity, so an unknown field could end up in the wrong one.
        Value::Array(_) => Err(Error::custom(format!(
            "`{field}` has settings that this version does not know; upgrade the client to change it"
        ))),
        _ => Ok(edited.clone()),
    }
}
