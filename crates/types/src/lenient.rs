//! Deserializes values that a newer version may have extended.
//!
//! Responses and frames use these functions, so that an older client or agent can read them. Requests do not, so that a
//! typing error is rejected.

mod known_fields;
mod original;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use self::known_fields::KnownFields;
pub(crate) use self::original::Original;

/// Deserializes a response. Ignores unknown fields at any depth, also in types that reject them in a request.
pub fn from_slice<T: DeserializeOwned>(json: &[u8]) -> Result<T, serde_json::Error> {
    // Most responses need no second attempt, which is slower.
    serde_json::from_slice(json).or_else(|_| from_value(serde_json::from_slice(json)?))
}

/// Like [`from_slice`], for a part of a response.
pub fn from_value<T: DeserializeOwned>(value: Value) -> Result<T, serde_json::Error> {
    T::deserialize(KnownFields(value))
}

/// An enum with a variant for the values of newer versions.
pub(crate) trait Fallback {
    const UNKNOWN: Self;
}

impl<T: Fallback> Fallback for Option<T> {
    const UNKNOWN: Self = Some(T::UNKNOWN);
}

/// Deserializes an enum, with its fallback for unknown values.
pub(crate) fn or_unknown<'de, D: Deserializer<'de>, T: DeserializeOwned + Fallback>(
    from: D,
) -> Result<T, D::Error> {
    Ok(T::deserialize(Value::deserialize(from)?).unwrap_or(T::UNKNOWN))
}

/// Removes a field from an object and deserializes it as [`or_unknown`] does. Returns `None` if it is missing or null.
pub(crate) fn take<T: DeserializeOwned + Fallback>(object: Option<&mut Value>, field: &str) -> Option<T> {
    let value = object?.as_object_mut()?.remove(field)?;
    (!value.is_null()).then(|| T::deserialize(value).unwrap_or(T::UNKNOWN))
}
