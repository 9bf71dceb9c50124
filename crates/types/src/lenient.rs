//! Deserializes values that a newer version may have extended.
//!
//! Responses and frames use these functions, so that an older client or agent can read them. Requests do not, so that a
//! typing error is rejected.

use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer};
use serde_json::Value;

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

/// Deserializes resources without unknown fields.
pub(crate) fn resources<'de, D: Deserializer<'de>, T: DeserializeOwned>(from: D) -> Result<T, D::Error> {
    retaining(&["cpu", "cpuRequest", "memory", "disk", "gpu"], from)
}

/// Deserializes a quota without unknown fields.
pub(crate) fn quota<'de, D: Deserializer<'de>, T: DeserializeOwned>(from: D) -> Result<T, D::Error> {
    retaining(&["sessions", "cpu", "memory", "disk", "gpu"], from)
}

fn retaining<'de, D: Deserializer<'de>, T: DeserializeOwned>(known: &[&str], from: D) -> Result<T, D::Error> {
    let mut value = Value::deserialize(from)?;
    if let Value::Object(object) = &mut value {
        object.retain(|field, _| known.contains(&field.as_str()));
    }
    T::deserialize(value).map_err(D::Error::custom)
}
