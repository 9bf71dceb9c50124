//! Rejects references to variables in the form of Kubernetes, `$(NAME)`, which would reach the program as text.
//!
//! Only `$(HOME)` in the value of a variable is expanded. Expanding more would put secrets into command lines, and change stored
//! templates that have `$$` or `$(...)` for a shell. Names that the session does not define stay text, as in Kubernetes.

use regent_node::api::error::{ApiError, Result};
use regent_types::template::ManifestSpec;

/// Variables that sessions have without their template, besides `REGENT_*`.
const PROVIDED: [&str; 3] = ["HOME", "PATH", "PORT"];

pub(super) fn check(spec: &ManifestSpec) -> Result<()> {
    for (n, variable) in spec.env.iter().enumerate() {
        if variable.literal {
            continue;
        }
        if let Some(name) = references(spec, &variable.value).find(|name| *name != "HOME") {
            let message = format!(
                "has $({name}), which is not expanded; set the variable in a shell, as in `command: [sh, -c, 'export \
                 {}=\"...${{{name}}}...\"; exec PROGRAM']`, or add `literal: true` to keep the text",
                variable.name
            );
            return Err(ApiError::field(format!("spec.env[{n}].value"), message));
        }
    }
    check_words(spec, "spec.command", &spec.command)?;
    check_words(spec, "spec.args", &spec.args)?;
    for (n, port) in spec.ports.iter().enumerate() {
        check_words(spec, &format!("spec.ports[{n}].command"), &port.command)?;
    }
    match &spec.health_check {
        Some(check) => check_words(spec, "spec.healthCheck.command", &check.command),
        None => Ok(()),
    }
}

fn check_words(spec: &ManifestSpec, field: &str, words: &[String]) -> Result<()> {
    for (n, word) in words.iter().enumerate() {
        if let Some(name) = references(spec, word).next() {
            let message = format!(
                "has $({name}), which is not expanded; use a shell, as in `command: [sh, -c, 'exec PROGRAM \"${{{name}}}\"']`"
            );
            return Err(ApiError::field(format!("{field}[{n}]"), message));
        }
    }
    Ok(())
}

/// Returns the variables of the session that a text names as `$(NAME)`.
fn references<'a>(spec: &'a ManifestSpec, text: &'a str) -> impl Iterator<Item = &'a str> {
    let names = text
        .split("$(")
        .skip(1)
        .filter_map(|rest| Some(rest.split_once(')')?.0));
    names.filter(move |name| is_defined(spec, name))
}

fn is_defined(spec: &ManifestSpec, name: &str) -> bool {
    let is_of_regent =
        name.starts_with("REGENT_") && name.chars().all(|c| c.is_ascii_uppercase() || c == '_');
    is_of_regent
        || PROVIDED.contains(&name)
        || spec.env.iter().any(|variable| variable.name == name)
        || spec.parameters.iter().any(|parameter| parameter.name == name)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn checked(spec: Value) -> std::result::Result<(), String> {
        check(&serde_json::from_value(spec).unwrap()).map_err(|error| error.problem().detail.clone())
    }

    /// Regression: the reference reached the program as text, without a word.
    #[test]
    fn reference_is_refused_with_the_form_that_works() {
        let password = json!({ "name": "PW", "secret": "db" });
        for (spec, field, form) in [
            (
                json!({ "env": [password, { "name": "URL", "value": "pg://app:$(PW)@db" }] }),
                "spec.env[1].value",
                r#"export URL="...${PW}...""#,
            ),
            (
                json!({ "env": [{ "name": "A", "value": "$(HOME):$(PATH)" }] }),
                "spec.env[0].value",
                "${PATH}",
            ),
            (
                json!({ "parameters": [{ "name": "A" }], "args": ["--a=$(A)"] }),
                "spec.args[0]",
                "${A}",
            ),
            (
                json!({ "command": ["ls", "$(HOME)"] }),
                "spec.command[1]",
                "${HOME}",
            ),
            (
                json!({ "ports": [{ "containerPort": 1, "command": ["serve", "$(PORT)"] }] }),
                "spec.ports[0].command[1]",
                "${PORT}",
            ),
        ] {
            let error = checked(spec).unwrap_err();
            assert!(error.starts_with(field) && error.contains(form), "{error}");
        }
    }

    #[test]
    fn home_scripts_and_literal_values_are_accepted() {
        let env = json!([
            { "name": "A", "value": "$(HOME)/a pa$$word $(OTHER)" },
            { "name": "B", "value": "$(A)", "literal": true },
        ]);
        let spec = json!({ "env": env, "command": ["sh", "-c", "echo $(date) $((A)) $A $$"] });
        assert_eq!(checked(spec), Ok(()));
    }
}
