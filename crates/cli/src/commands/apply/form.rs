//! Parses the documents in which an omitted field keeps its value. They have the form of a template: `kind`, `metadata.name`
//! and `spec`.
//!
//! Invariant: each key has an effect or is an error, which names its path.

use anyhow::{anyhow, ensure};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::documents::Document;
use super::{plan, scalars};
use crate::memory_size;

/// A document without its kind.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Manifest<Name, Spec> {
    pub(super) metadata: Metadata<Name>,
    #[serde(default)]
    pub(super) spec: Spec,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Metadata<Name> {
    pub(super) name: Name,
}

/// Removes the kind of a document, and rejects a key without a value. That key could mean both "keep" and "remove".
pub(super) fn open(mut document: Document) -> anyhow::Result<Document> {
    plan::remove(&mut document.value, &["kind"]);
    require_values("", &document.value)?;
    Ok(document)
}

/// Gives the scalars of a document the types of `T`, and deserializes it.
pub(super) fn parse<T: DeserializeOwned>(document: &mut Document) -> anyhow::Result<T> {
    scalars::retype::<T>(&mut document.value, &document.texts);
    deserialize(&document.value)
}

/// Deserializes a value. An error names the path of its field.
pub(super) fn deserialize<T: DeserializeOwned>(value: &Value) -> anyhow::Result<T> {
    serde_path_to_error::deserialize(value).map_err(|error| anyhow!("{error}"))
}

/// Rejects a size such as `16`, which would mean bytes.
pub(super) fn require_unit(field: &str, size: &Value) -> anyhow::Result<()> {
    if size.is_null() {
        return Ok(());
    }
    let text = size.as_str().map_or_else(|| size.to_string(), str::to_owned);
    memory_size::parse(&text)
        .map(drop)
        .map_err(|error| anyhow!("{field}: {error}"))
}

/// Returns the name that messages give to a JSON pointer, such as `spec.role`.
pub(super) fn field_name(pointer: &str) -> String {
    pointer.trim_start_matches('/').replace('/', ".")
}

fn require_values(field: &str, value: &Value) -> anyhow::Result<()> {
    ensure!(
        !value.is_null(),
        "{field} has no value: write one, such as [] for an empty list or `none` for no limit, or remove the key"
    );
    for (key, inner) in value.as_object().into_iter().flatten() {
        require_values(&plan::child(field, key), inner)?;
    }
    for (index, inner) in value.as_array().into_iter().flatten().enumerate() {
        require_values(&format!("{field}[{index}]"), inner)?;
    }
    Ok(())
}
