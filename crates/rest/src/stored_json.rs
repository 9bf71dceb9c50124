//! Parses JSON that the state stores as text.

use serde_json::Value;

/// Parses stored JSON. Text from an agent may be invalid and becomes null.
pub(super) fn parse(text: &str) -> Value {
    if text.is_empty() {
        Value::Null
    } else {
        serde_json::from_str(text).unwrap_or(Value::Null)
    }
}

/// Parses stored JSON. Returns an empty object instead of null.
pub(super) fn object(text: &str) -> Value {
    match parse(text) {
        Value::Null => Value::Object(serde_json::Map::new()),
        value => value,
    }
}
