//! Limits of labels and of other short texts. Nodes enforce them, and agents check their own labels before they connect.

use std::collections::BTreeMap;

/// Labels per agent or placement.
const MAX_LABELS: usize = 64;
/// Length of a label's key or value, and of other short texts, in bytes.
const MAX_TEXT_BYTES: usize = 256;

/// A field that breaks a limit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Invalid {
    /// Path of the field, such as `labels.role`.
    pub field: String,
    /// Continues a sentence that begins with the field.
    pub message: String,
}

/// Checks labels.
pub fn check(field: &str, labels: &BTreeMap<String, String>) -> Result<(), Invalid> {
    if labels.len() > MAX_LABELS {
        return invalid(field, format!("must have at most {MAX_LABELS} entries"));
    }
    for (key, value) in labels {
        if key.is_empty() {
            return invalid(field, "must not have an empty key".to_owned());
        }
        let field = format!("{field}.{key}");
        check_word(&field, key)?;
        check_word(&field, value)?;
    }
    Ok(())
}

/// Checks a short text, which may be empty.
pub fn check_word(field: &str, text: &str) -> Result<(), Invalid> {
    if text.len() > MAX_TEXT_BYTES || text.chars().any(char::is_control) {
        let message = format!("must have at most {MAX_TEXT_BYTES} bytes and no control characters");
        return invalid(field, message);
    }
    Ok(())
}

fn invalid(field: &str, message: String) -> Result<(), Invalid> {
    let field = field.to_owned();
    Err(Invalid { field, message })
}
