//! Loads the settings of `regent server`, `regent agent run` and `regent agent serve`.
//!
//! Sources in order of precedence: flags, `REGENT_*` environment variables, the TOML file of `--config`, defaults.
//! An unknown key in the file is an error. Unknown variables are ignored here; [`crate::unknown_variables`] reports them.
//! An empty variable counts as absent.

use std::ffi::OsString;
use std::path::Path;

use figment::providers::Serialized;
use figment::value::{Dict, Map, Value};
use figment::{Figment, Metadata, Profile, Provider};
use regent_cli::settings::toml;
pub(crate) use regent_cli::settings::{from_environment, read_unchecked};
use serde::Serialize;
use serde::de::{DeserializeOwned, Deserializer, Visitor};

use crate::usage_error::UsageError;

/// Keys that `regent dev` sets for its child processes. A variable must not set them by accident.
const INTERNAL: [&str; 2] = ["dev", "lifeline"];

/// Settings that can be set in a file, by environment variables and by flags.
pub(crate) trait Settings: Serialize + DeserializeOwned {
    /// Keys with a list as value. Their variables use the syntax of the file: `["a", "b"]`.
    const LISTS: &'static [&'static str];

    /// Returns the keys that variables can set, as written in the file.
    fn keys() -> Vec<&'static str> {
        let mut keys: &[&str] = &[];
        // Always fails, after it has stored the keys.
        let _ = Self::deserialize(FieldNames(&mut keys));
        keys.iter()
            .copied()
            .filter(|key| !INTERNAL.contains(key))
            .collect()
    }
}

/// Stores the field names of the struct that is deserialized from it.
struct FieldNames<'a>(&'a mut &'static [&'static str]);

impl<'de> Deserializer<'de> for FieldNames<'_> {
    type Error = serde::de::value::Error;

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Self::Error> {
        *self.0 = fields;
        self.deserialize_any(visitor)
    }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Self::Error> {
        Err(serde::de::Error::custom("there are no values"))
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit unit_struct newtype_struct seq
        tuple tuple_struct map enum identifier ignored_any
    }
}

/// Loads the settings of a command from all sources.
pub(crate) fn load<S: Settings>(file: Option<&Path>, flags: S) -> anyhow::Result<S> {
    let file = file.map(toml).transpose()?;
    let variables = std::env::vars_os().filter_map(|(name, value)| {
        let name = name.to_str()?.strip_prefix("REGENT_")?.to_ascii_lowercase();
        Some((name, value.into_string()))
    });
    Ok(combine(file, variables, flags)?)
}

/// Merges the sources. Variable names are passed in lower case and without `REGENT_`.
pub(crate) fn combine<S: Settings>(
    file: Option<impl Provider>,
    all: impl Iterator<Item = (String, Result<String, OsString>)>,
    flags: S,
) -> Result<S, UsageError> {
    let keys = S::keys();
    let mut variables = Variables(Dict::new());
    for (name, value) in all {
        let key = name.replace('_', "-");
        if !keys.contains(&key.as_str()) || value.as_ref().is_ok_and(String::is_empty) {
            continue;
        }
        let text =
            value.map_err(|_| UsageError(format!("the value of {} is not valid UTF-8", variable(&key))))?;
        let value = match text.parse() {
            Ok(value @ Value::Array(..)) if S::LISTS.contains(&key.as_str()) => value,
            // Text even if it looks like a number: `7` is a valid agent ID.
            _ => Value::from(text),
        };
        variables.0.insert(key, value);
    }
    let mut figment = Figment::new();
    if let Some(file) = file {
        figment = figment.merge(file);
    }
    figment
        .merge(variables)
        .merge(Serialized::defaults(flags))
        // Converts the text of variables to numbers where a setting needs one.
        .extract_lossy()
        .map_err(|error| UsageError(format!("invalid configuration: {error}")))
}

/// Returns the environment variable of a setting.
pub(crate) fn variable(key: &str) -> String {
    format!("REGENT_{}", key.to_ascii_uppercase().replace('-', "_"))
}

/// Returns the value of a required setting, or an error that lists the ways to set it.
pub(crate) fn required<T>(value: Option<T>, key: &str) -> Result<T, UsageError> {
    value.ok_or_else(|| {
        let variable = variable(key);
        UsageError(format!(
            "{key} is not set: use --{key}, the environment variable {variable}, or {key} in the configuration file"
        ))
    })
}

/// Provides environment variables as settings.
struct Variables(Dict);

impl Provider for Variables {
    fn metadata(&self) -> Metadata {
        Metadata::named("environment variables").interpolater(|_, keys| variable(&keys.join(".")))
    }

    fn data(&self) -> Result<Map<Profile, Dict>, figment::Error> {
        Ok(Profile::Default.collect(self.0.clone()))
    }
}
