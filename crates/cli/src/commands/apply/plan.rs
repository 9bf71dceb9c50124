//! The difference between a record and its document, field by field, and the requests that remove it.

use std::collections::BTreeSet;
use std::fmt;

use futures::future::LocalBoxFuture;
use serde::Serialize;
use serde_json::{Map, Value};

/// Placeholder for a value that must not be printed.
pub(super) const HIDDEN: &str = "(hidden)";

/// The result of a comparison.
pub(super) struct Plan<'a> {
    pub(super) action: Action,
    pub(super) changes: Vec<Change>,
    /// Sends the requests when it is awaited, and not before.
    pub(super) write: LocalBoxFuture<'a, anyhow::Result<()>>,
}

impl<'a> Plan<'a> {
    pub(super) fn new(
        is_new: bool,
        changes: Vec<Change>,
        write: impl Future<Output = anyhow::Result<()>> + 'a,
    ) -> Self {
        let action = if is_new {
            Action::Create
        } else if changes.is_empty() {
            Action::Keep
        } else {
            Action::Update
        };
        Self {
            action,
            changes,
            write: Box::pin(write),
        }
    }
}

/// The effect of a document on its record.
#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Action {
    Create,
    Update,
    Keep,
}

impl Action {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Create => "create",
            Self::Update => "update",
            Self::Keep => "keep",
        }
    }
}

/// A field that differs. `None` means that it is absent.
#[derive(Serialize)]
pub(super) struct Change {
    pub(super) field: String,
    pub(super) from: Option<Value>,
    pub(super) to: Option<Value>,
}

impl Change {
    /// Returns the change without its values.
    pub(super) fn hidden(self) -> Self {
        Self {
            field: self.field,
            from: self.from.and(Some(HIDDEN.into())),
            to: self.to.and(Some(HIDDEN.into())),
        }
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = |value: Option<&Value>| value.map_or_else(|| "(none)".to_owned(), ToString::to_string);
        write!(
            f,
            "{}: {} -> {}",
            self.field,
            text(self.from.as_ref()),
            text(self.to.as_ref())
        )
    }
}

/// Returns the innermost fields in which two values differ. A list of scalars counts as one field.
pub(super) fn difference(field: &str, old: Option<&Value>, new: Option<&Value>) -> Vec<Change> {
    if old == new {
        return Vec::new();
    }
    let present = || old.into_iter().chain(new);
    let mut changes = Vec::new();
    if present().all(Value::is_object) {
        let keys: BTreeSet<&String> = present()
            .filter_map(Value::as_object)
            .flat_map(Map::keys)
            .collect();
        for key in keys {
            let [old, new] = [old, new].map(|value| value?.get(key));
            changes.extend(difference(&child(field, key), old, new));
        }
    } else if present().all(is_list_of_objects) {
        let length = present().filter_map(Value::as_array).map(Vec::len).max();
        for index in 0..length.unwrap_or_default() {
            let [old, new] = [old, new].map(|value| value?.get(index));
            changes.extend(difference(&format!("{field}[{index}]"), old, new));
        }
    }
    // An empty list or object has no inner field, and can mean something else than its absence.
    let is_root = field.is_empty();
    if changes.is_empty() && !is_root {
        changes.push(Change {
            field: field.to_owned(),
            from: old.cloned(),
            to: new.cloned(),
        });
    }
    changes
}

fn is_list_of_objects(value: &Value) -> bool {
    value
        .as_array()
        .is_some_and(|items| items.iter().all(Value::is_object))
}

/// Returns the path of a key below a field.
pub(super) fn child(field: &str, key: &str) -> String {
    if field.is_empty() {
        key.to_owned()
    } else {
        format!("{field}.{key}")
    }
}

/// Removes keys from an object.
pub(super) fn remove(value: &mut Value, keys: &[&str]) {
    if let Value::Object(object) = value {
        object.retain(|key, _| !keys.contains(&key.as_str()));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn difference_names_the_innermost_fields() {
        let old = json!({ "args": ["a"], "env": [{ "name": "A" }], "same": { "a": 1 } });
        let new = json!({ "args": ["a", "b"], "env": [{ "name": "B" }, { "name": "C" }], "same": { "a": 1 }, "users": [] });
        let changes = difference("", Some(&old), Some(&new));
        assert_eq!(
            changes.iter().map(ToString::to_string).collect::<Vec<_>>(),
            [
                r#"args: ["a"] -> ["a","b"]"#,
                r#"env[0].name: "A" -> "B""#,
                r#"env[1].name: (none) -> "C""#,
                "users: (none) -> []",
            ]
        );
    }
}
