//! Validates the variables that get their values later: from parameters and from secrets.

use std::collections::BTreeSet;

use regent_node::api::error::{ApiError, Result};
use regent_state::limits::MAX_SECRET_REFERENCES;
use regent_state::record::SecretReferences;
use regent_types::template::ManifestSpec;

/// Maximum length of the name of such a variable.
const MAX_NAME_BYTES: usize = 256;

/// Returns the references of a template to secrets. Rejects two variables with one name.
pub(super) fn secrets_of(spec: &ManifestSpec) -> Result<SecretReferences> {
    let mut references = SecretReferences::new();
    let mut names = BTreeSet::new();
    for (n, variable) in spec.env.iter().enumerate() {
        if !names.insert(&variable.name) {
            let message = "has the name of another variable; remove one of them";
            return Err(ApiError::field(format!("spec.env[{n}]"), message));
        }
        let Some(secret) = &variable.secret else {
            continue;
        };
        if !variable.value.is_empty() {
            let message = "has both `value` and `secret`; remove one of them";
            return Err(ApiError::field(format!("spec.env[{n}]"), message));
        }
        references.insert(variable.name.clone(), secret.clone());
    }
    check_references("spec.env", &references)?;
    Ok(references)
}

pub(crate) fn check_references(field: &str, references: &SecretReferences) -> Result<()> {
    if references.len() > MAX_SECRET_REFERENCES {
        let message = format!("must refer to at most {MAX_SECRET_REFERENCES} secrets");
        return Err(ApiError::field(field, message));
    }
    for variable in references.keys() {
        check_name(&format!("{field}.{variable:.MAX_NAME_BYTES$}"), variable)?;
    }
    Ok(())
}

/// Rejects a name that a runtime would refuse or replace.
pub(super) fn check_name(field: &str, name: &str) -> Result<()> {
    if name.len() > MAX_NAME_BYTES
        || !name.starts_with(|c: char| !c.is_ascii_digit())
        || name.contains(|c: char| !c.is_ascii_alphanumeric() && c != '_')
    {
        return Err(ApiError::field(
            field,
            "must be the name of a variable, such as GIT_BRANCH",
        ));
    }
    if name.starts_with("REGENT_") || ["HOME", "PORT"].contains(&name) {
        return Err(ApiError::field(field, "is set by Regent; choose another name"));
    }
    Ok(())
}
