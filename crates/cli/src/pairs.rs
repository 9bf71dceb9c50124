//! Collects the values of a repeatable flag of the form `KEY=VALUE`.

use std::collections::BTreeMap;

use crate::usage_error::UsageError;

/// Parses the value of `--label`.
pub fn label(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err("a label must be KEY=VALUE".to_owned()),
    }
}

/// Returns the value of each key. Rejects a key with two different values, because one of them would be lost.
pub fn unique<V: PartialEq>(
    flag: &str,
    pairs: impl IntoIterator<Item = (String, V)>,
) -> Result<BTreeMap<String, V>, UsageError> {
    let mut values: BTreeMap<String, V> = BTreeMap::new();
    for (key, value) in pairs {
        if values.get(&key).is_some_and(|earlier| *earlier != value) {
            return Err(UsageError(format!(
                "{flag} gives {key} two values; remove one of them"
            )));
        }
        values.insert(key, value);
    }
    Ok(values)
}
