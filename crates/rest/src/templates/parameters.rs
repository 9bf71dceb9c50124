//! Validates the parameters of a template, and turns the values of a user into variables.

use std::collections::{BTreeMap, BTreeSet};

use regent_node::api::error::{ApiError, Result};
use regent_types::template::{ManifestEnv, ManifestSpec, Parameter};

use super::variables::check_name;
use super::{check_count, check_text};

pub(super) fn check(spec: &ManifestSpec) -> Result<()> {
    check_count(
        "spec.parameters with spec.env",
        spec.parameters.len() + spec.env.len(),
    )?;
    let mut names: BTreeSet<_> = spec.env.iter().map(|variable| &variable.name).collect();
    for (n, parameter) in spec.parameters.iter().enumerate() {
        let name = &parameter.name;
        let field = |key| format!("spec.parameters[{n}].{key}");
        check_name(&field("name"), name)?;
        if !names.insert(name) {
            return Err(ApiError::field(
                field("name"),
                "is used by `env` or another parameter; remove one of them",
            ));
        }
        check_count(&field("choices"), parameter.choices.len())?;
        for choice in &parameter.choices {
            check_text(&field("choices"), choice)?;
        }
        if let Some(default) = &parameter.default {
            check_value(&field("default"), parameter, default)?;
        }
    }
    Ok(())
}

/// Sets a variable for each parameter. One that the user has already put into `env` counts as its value.
pub(crate) fn apply(spec: &mut ManifestSpec, values: &BTreeMap<String, String>) -> Result<()> {
    let known: Vec<_> = spec.parameters.iter().map(|parameter| &*parameter.name).collect();
    if let Some(name) = values.keys().find(|name| !known.contains(&name.as_str())) {
        let known = if known.is_empty() {
            "none".to_owned()
        } else {
            known.join(", ")
        };
        return Err(ApiError::field(
            format!("parameters.{name}"),
            format!("is unknown; the template has {known}"),
        ));
    }
    for parameter in &spec.parameters {
        let name = parameter.name.clone();
        let field = format!("parameters.{}", parameter.name);
        let variable = spec.env.extract_if(.., |variable| variable.name == name).next();
        let value = values
            .get(&name)
            .cloned()
            .or(variable.map(|variable| variable.value))
            .or(parameter.default.clone());
        let value = value.ok_or_else(|| {
            ApiError::field(&field, format!("is required; give it as in --param {name}=VALUE"))
        })?;
        check_value(&field, parameter, &value)?;
        // On the Kubernetes agent of StreamSpace, this would insert the variable, which may be a secret of a locked template.
        if spec
            .env
            .iter()
            .any(|other| value.contains(&format!("$({})", other.name)))
        {
            return Err(ApiError::field(
                field,
                "must not refer to another variable with $(NAME)",
            ));
        }
        // The author of the template has written the default and the choices.
        let is_offered = parameter.default.as_ref() == Some(&value) || parameter.choices.contains(&value);
        let mut variable = ManifestEnv::text(name, value);
        variable.literal &= !is_offered;
        spec.env.push(variable);
    }
    Ok(())
}

fn check_value(field: &str, parameter: &Parameter, value: &String) -> Result<()> {
    if !parameter.choices.is_empty() && !parameter.choices.contains(value) {
        return Err(ApiError::field(
            field,
            format!("must be one of {:?}", parameter.choices),
        ));
    }
    check_text(field, value)
}
