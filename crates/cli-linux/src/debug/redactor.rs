//! Redacts secrets in a diagnostic bundle.
//!
//! Documents are redacted by field name. All text, such as logs, is also searched for known secrets and for anything that
//! looks like an API token.

use std::path::Path;

use serde_json::Value;

/// Replaces a secret.
const MASKED: &str = "(masked)";
/// Replaces the value of a field in [`USER_DATA`].
const OMITTED: &str = "(left out)";
/// Fields with data of users, which may contain secrets in any form.
const USER_DATA: [&str; 5] = ["payload", "result", "metadata", "env", "url"];
/// Shorter values are not treated as secrets: replacing them everywhere would make logs unreadable.
const MIN_SECRET_LENGTH: usize = 8;
/// Prefix of all API tokens.
const TOKEN_PREFIX: &str = "regent_";
/// Length of an API token without its prefix. Metric names have the same prefix, but no upper-case letters.
const TOKEN_LENGTH: usize = 43;

/// Redacts documents and text.
pub(super) struct Redactor {
    /// Longest first, so that a secret that contains another one is replaced as a whole.
    secrets: Vec<String>,
}

impl Redactor {
    /// Collects the secrets in a configuration and in the files that it names.
    pub(super) fn new(configuration: &Value) -> Self {
        let mut secrets = Vec::new();
        collect_secrets(configuration, &mut secrets);
        secrets.retain(|secret| secret.len() >= MIN_SECRET_LENGTH);
        secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
        Self { secrets }
    }

    /// Redacts the fields of a document by their names.
    pub(super) fn redact_fields(value: &mut Value) {
        match value {
            Value::Object(fields) => {
                for (name, value) in fields {
                    if USER_DATA.contains(&name.as_str()) && !value.is_null() {
                        *value = Value::from(OMITTED);
                    } else if is_secret(name) && value.is_string() {
                        *value = Value::from(MASKED);
                    } else {
                        Self::redact_fields(value);
                    }
                }
            }
            Value::Array(values) => values.iter_mut().for_each(Self::redact_fields),
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
        }
    }

    /// Redacts known secrets and API tokens in text.
    pub(super) fn redact_text(&self, text: &str) -> String {
        let mut text = text.to_owned();
        for secret in &self.secrets {
            text = text.replace(secret.as_str(), MASKED);
        }
        redact_tokens(&text)
    }
}

/// Returns whether the name of a field indicates a secret. The path of a secret file is not one.
fn is_secret(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    !name.ends_with("file")
        && ["token", "password", "secret"]
            .iter()
            .any(|word| name.contains(word))
}

fn collect_secrets(value: &Value, secrets: &mut Vec<String>) {
    match value {
        Value::Object(fields) => {
            for (name, value) in fields {
                match value {
                    Value::String(text) if is_secret(name) => secrets.push(text.clone()),
                    Value::String(file) if name.ends_with("-file") => {
                        secrets.extend(
                            std::fs::read_to_string(Path::new(file)).map(|text| text.trim().to_owned()),
                        );
                    }
                    _ => collect_secrets(value, secrets),
                }
            }
        }
        Value::Array(values) => values.iter().for_each(|value| collect_secrets(value, secrets)),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

/// Redacts every word that has the form of an API token.
fn redact_tokens(text: &str) -> String {
    let is_token_char = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '-';
    let mut masked = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find(TOKEN_PREFIX) {
        let (before, found) = rest.split_at(at);
        masked.push_str(before);
        let length = found.find(|c| !is_token_char(c)).unwrap_or(found.len());
        let (word, after) = found.split_at(length);
        let is_token = word.len() >= TOKEN_PREFIX.len() + TOKEN_LENGTH
            && word.contains(|c: char| c.is_ascii_uppercase());
        masked.push_str(if is_token { MASKED } else { word });
        rest = after;
    }
    masked + rest
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn secrets_are_redacted_by_field_name_value_and_form() {
        let redactor = Redactor::new(&json!({ "file": { "token": "a-chosen-token", "node-id": 1 } }));
        let mut value = json!({
            "token": 17, "apiToken": "abc", "token-file": "/etc/token", "payload": { "x": 1 }, "result": null,
            "inner": [{ "password": "p" }],
        });
        Redactor::redact_fields(&mut value);
        let expected = json!({
            "token": 17, "apiToken": MASKED, "token-file": "/etc/token", "payload": OMITTED, "result": null,
            "inner": [{ "password": MASKED }],
        });
        assert_eq!(value, expected);
        let token = format!("regent_{}", "aB3_-".repeat(9));
        assert_eq!(
            redactor.redact_text(&format!(
                "x=a-chosen-token {token}, regent_agent_connections_superseded_total_and_more_of_it 1"
            )),
            "x=(masked) (masked), regent_agent_connections_superseded_total_and_more_of_it 1"
        );
    }
}
