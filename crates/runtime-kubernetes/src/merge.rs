//! Merges a patch into a pod template, as `kubectl patch` does: objects by their keys, the lists of [`merge_key`] by one field of
//! their entries. `null` removes a field, and any other value replaces it.
//!
//! Unlike with `kubectl`, new entries come last, a volume is replaced as a whole, and directives such as `$patch` are unknown
//! fields. The agent merges by itself because it has to check the result before the API server gets it.

use serde_json::{Map, Value, json};

/// Lists of containers in a pod template. Kubernetes accepts no ephemeral containers there.
const CONTAINER_LISTS: [&str; 2] = ["containers", "initContainers"];

/// Applies a patch to a value.
pub(crate) fn apply(target: &mut Value, patch: &Value) {
    let Value::Object(fields) = patch else {
        return target.clone_from(patch);
    };
    let mut merged = match target.take() {
        Value::Object(existing) => existing,
        _ => Map::new(),
    };
    for (name, value) in fields {
        if value.is_null() {
            merged.remove(name);
            continue;
        }
        let field = merged.entry(name).or_insert(Value::Null);
        match (value, merge_key(name)) {
            (Value::Array(entries), Some(key)) => apply_entries(field, name, key, entries),
            _ => apply(field, value),
        }
    }
    *target = merged.into();
}

fn apply_entries(target: &mut Value, list: &str, key: &str, entries: &[Value]) {
    let mut merged: Vec<Value> = items(target).cloned().collect();
    for entry in entries {
        let index = merged
            .iter()
            .position(|existing| existing[key] == entry[key])
            .unwrap_or(merged.len());
        if index == merged.len() {
            merged.push(Value::Null);
        } else if list == "volumes" {
            // A volume has exactly one source.
            merged[index] = Value::Null;
        }
        apply(&mut merged[index], entry);
    }
    *target = merged.into();
}

/// Returns the field that identifies the entries of a list, as in the API reference of Kubernetes.
fn merge_key(list: &str) -> Option<&'static str> {
    match list {
        "containers" | "initContainers" | "volumes" | "env" | "imagePullSecrets" | "resourceClaims"
        | "schedulingGates" => Some("name"),
        "volumeMounts" => Some("mountPath"),
        "volumeDevices" => Some("devicePath"),
        "ports" => Some("containerPort"),
        "hostAliases" => Some("ip"),
        "topologySpreadConstraints" => Some("topologyKey"),
        _ => None,
    }
}

/// Inserts an entry at the start of a list, which may be missing. Leaves any other value for the API server to reject.
pub(crate) fn prepend(list: &mut Value, entry: Value) {
    match list {
        Value::Array(entries) => entries.insert(0, entry),
        Value::Null => *list = json!([entry]),
        _ => {}
    }
}

/// Returns the entries of a list, or none for any other value.
pub(crate) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Returns the fields of an object, or none for any other value.
pub(crate) fn fields(object: &Value) -> impl Iterator<Item = (&str, &Value)> {
    object
        .as_object()
        .into_iter()
        .flatten()
        .map(|(name, value)| (name.as_str(), value))
}

/// Returns the entries of a list in an object.
pub(crate) fn items_mut<'a>(object: &'a mut Value, list: &str) -> impl Iterator<Item = &'a mut Value> {
    object
        .get_mut(list)
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
}

/// Returns all containers of a pod template, including init containers.
pub(crate) fn containers(pod: &Value) -> impl Iterator<Item = &Value> {
    CONTAINER_LISTS.iter().flat_map(|list| items(&pod["spec"][list]))
}

/// Like [`containers`], for changes. Skips entries that are not objects.
pub(crate) fn containers_mut(pod: &mut Value) -> impl Iterator<Item = &mut Value> {
    let fields = pod["spec"].as_object_mut().into_iter().flatten();
    let lists = fields.filter(|(name, _)| CONTAINER_LISTS.contains(&name.as_str()));
    lists
        .filter_map(|(_, list)| list.as_array_mut())
        .flatten()
        .filter(|container| container.is_object())
}
