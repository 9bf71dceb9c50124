//! Checks the keys of a manifest against its schema, for all clients of the API.
//!
//! Invariant: a key is either known, listed in [`FOREIGN`], or an error. A misspelt key would otherwise leave its default in force.
//! A key without a value is absent, unless its absence would lift a restriction.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use regent_node::api::error::{ApiError, Result};
use regent_types::template::Manifest;
use serde_json::{Map, Value, json};
use utoipa::{PartialSchema as _, ToSchema as _};

/// Fields that Kubernetes and StreamSpace put into manifests, and that only give a warning.
const FOREIGN: [&str; 16] = [
    "metadata.creationTimestamp",
    "metadata.finalizers",
    "metadata.generateName",
    "metadata.generation",
    "metadata.managedFields",
    "metadata.namespace",
    "metadata.ownerReferences",
    "metadata.resourceVersion",
    "metadata.selfLink",
    "metadata.uid",
    "spec.appType",
    "spec.capabilities",
    "spec.kasmvnc",
    "spec.vnc.encryption",
    "spec.webapp",
    "status",
];
/// Keys whose absence lifts a restriction. So does that of each key in `placement` and `security`.
const RESTRICTIONS: [&str; 16] = [
    "allowArgs",
    "allowEnv",
    "allowExec",
    "allowedGroups",
    "allowedImages",
    "allowedUsers",
    "choices",
    "exclusive",
    "maxSessionDuration",
    "network",
    "placement",
    "podTemplate",
    "readOnly",
    "secret",
    "security",
    "sizes",
];
/// Names of GPUs in Kubernetes, which count as `gpu`.
const GPU_RESOURCES: [&str; 2] = ["amd.com/gpu", "nvidia.com/gpu"];
/// Fields of a pod that people expect in `spec`.
const POD_FIELDS: [&str; 8] = [
    "affinity",
    "imagePullSecrets",
    "initContainers",
    "nodeSelector",
    "priorityClassName",
    "serviceAccountName",
    "tolerations",
    "volumes",
];
/// Characters of an unknown key that are compared and reported.
const MAX_KEY_CHARS: usize = 64;

/// Schemas of the parts of a manifest by name, as in the OpenAPI document.
static SCHEMAS: LazyLock<BTreeMap<String, Value>> = LazyLock::new(|| {
    let mut schemas = vec![(Manifest::name().into_owned(), Manifest::schema())];
    Manifest::schemas(&mut schemas);
    let as_json = |(name, schema)| (name, json!(schema));
    schemas.into_iter().map(as_json).collect()
});

/// Rejects a request body with an unknown key, and removes its keys without a value. Returns a warning for each part that has no
/// effect.
pub(super) fn check(body: &mut Value) -> Result<Vec<String>> {
    let mut warnings = Vec::new();
    check_below("", body, &SCHEMAS[&*Manifest::name()], &mut warnings)?;
    Ok(warnings)
}

fn check_below(path: &str, value: &mut Value, schema: &Value, warnings: &mut Vec<String>) -> Result<()> {
    for (n, item) in value.as_array_mut().into_iter().flatten().enumerate() {
        check_below(&format!("{path}[{n}]"), item, &schema["items"], warnings)?;
    }
    let Some((object, known)) = value.as_object_mut().zip(properties(schema)) else {
        return Ok(());
    };
    let is_resource = known.contains_key("cpuRequest");
    let has_groups = is_resource && !path.ends_with("limits") && !path.ends_with("requests");
    for (key, value) in &mut *object {
        let key: String = key.chars().take(MAX_KEY_CHARS).collect();
        let field = field_name(path, &key);
        let is_group = has_groups && matches!(key.as_str(), "limits" | "requests");
        if let Some(schema) = known.get(&key).or(is_group.then_some(schema)) {
            if let Some(message) = empty_restriction(path, &key, value) {
                return Err(ApiError::field(field, message));
            }
            check_below(&field, value, schema, warnings)?;
        } else if field == "spec.capabilities" {
            warnings.push(format!(
                "{field} has no effect; Linux capabilities belong in spec.security.capabilities"
            ));
        } else if FOREIGN.contains(&field.as_str()) && !key.contains('.') {
            warnings.push(format!("{field} has no effect"));
        } else if !is_resource || !GPU_RESOURCES.contains(&key.as_str()) {
            let message = format!("is unknown; {}", advice(path, &key, known));
            return Err(ApiError::field(field, message));
        }
    }
    object.retain(|_, value| !value.is_null());
    if has_groups {
        for group in ["limits", "requests"] {
            warnings.extend(replaced_amount(&field_name(path, group), group, object));
        }
    }
    Ok(())
}

fn field_name(path: &str, key: &str) -> String {
    if path.is_empty() {
        key.to_owned()
    } else {
        format!("{path}.{key}")
    }
}

/// Returns the error for a restriction that has lost its value, for example with the last line of a list.
fn empty_restriction(path: &str, key: &str, value: &Value) -> Option<&'static str> {
    if path == "spec" && matches!(key, "allowedUsers" | "allowedGroups") {
        return value
            .is_null()
            .then_some("has no value; list the names, or write [] to admit none");
    }
    let is_list_of_allowed = matches!(key, "allowedGroups" | "allowedImages" | "choices");
    if is_list_of_allowed && value.as_array().is_some_and(Vec::is_empty) {
        return Some("is empty; add an entry, or remove the key");
    }
    let is_restriction =
        RESTRICTIONS.contains(&key) || path.ends_with("placement") || path.ends_with("security");
    (is_restriction && value.is_null()).then_some("has no value; give it one, or remove the key")
}

/// Names the right key for an unknown one, or else all keys of its object.
fn advice(path: &str, key: &str, known: &Map<String, Value>) -> String {
    let names: Vec<&str> = known.keys().map(String::as_str).collect();
    if let Some(name) = closest(key, &names) {
        return format!("did you mean `{name}`?");
    }
    if path == "spec" && POD_FIELDS.contains(&key) {
        return "it is a field of a pod, so move it to spec.podTemplate.spec".to_owned();
    }
    let places = places_of(key, "", &SCHEMAS[&*Manifest::name()]);
    if places.is_empty() {
        format!("the keys here are {}", names.join(", "))
    } else {
        format!("did you mean `{}`?", places.join("` or `"))
    }
}

/// Returns the fields in a schema that have this key as their last part.
fn places_of(key: &str, path: &str, schema: &Value) -> Vec<String> {
    if let Some(items) = schema.get("items") {
        return places_of(key, &format!("{path}[]"), items);
    }
    let mut places = Vec::new();
    for (name, schema) in properties(schema).into_iter().flatten() {
        let field = field_name(path, name);
        places.extend(places_of(key, &field, schema));
        if simplified(name) == simplified(key) {
            places.push(field);
        }
    }
    places
}

/// Returns a warning if a value in the `limits` or `requests` of some resources gives way to another one.
fn replaced_amount(field: &str, key: &str, resources: &Map<String, Value>) -> Option<String> {
    let is_replaced = |name: &str| {
        let used = resources.get(name).or_else(|| resources.get("limits")?.get(name));
        used.zip(resources.get(key).and_then(|group| group.get(name)))
            .is_some_and(|(used, own)| used != own)
    };
    if is_replaced("memory") {
        return Some(format!(
            "{field}.memory has no effect; a session reserves as much memory as it may use"
        ));
    }
    (key == "limits" && is_replaced("cpu")).then(|| format!("{field}.cpu has no effect; `cpu` is the limit"))
}

/// Returns the schemas of the keys of an object, or `None` if it can have any key.
fn properties(schema: &Value) -> Option<&Map<String, Value>> {
    match (schema["$ref"].as_str(), schema["oneOf"].as_array()) {
        (Some(reference), _) => properties(SCHEMAS.get(reference.rsplit('/').next()?)?),
        (_, Some(choices)) => choices.iter().find_map(properties),
        _ => schema["properties"].as_object(),
    }
}

/// Returns the known key that `key` is probably a misspelling of: one wrong letter in four, and at most three.
fn closest<'a>(key: &str, known: &[&'a str]) -> Option<&'a str> {
    let key = simplified(key);
    let known = known
        .iter()
        .copied()
        .filter(|known| known.len().abs_diff(key.len()) <= 3);
    let distances = known.map(|known| (strsim::osa_distance(&key, &simplified(known)), known));
    let near = distances.filter(|(distance, known)| *distance <= ((known.len() + 1) / 4).min(3));
    near.min().map(|(_, known)| known)
}

fn simplified(key: &str) -> String {
    let letters = key.chars().filter(|c| c.is_alphanumeric());
    letters.map(|c| c.to_ascii_lowercase()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the warnings about a container's template with more keys in its `spec`, or the error.
    fn checked(more: &str) -> std::result::Result<(Manifest, String), String> {
        let text = format!(
            r#"{{"metadata":{{"name":"t","labels":{{"any":""}}}},"spec":{{"baseImage":"a",{more}}}}}"#
        );
        let mut body: Value = serde_json::from_str(&text).unwrap();
        let warnings = check(&mut body).map_err(|error| error.problem().detail.clone())?;
        Ok((serde_json::from_value(body).unwrap(), warnings.join("\n")))
    }

    /// Regression: `persistantHome` gave only a warning, and the files of its sessions were deleted.
    #[test]
    fn unknown_key_is_an_error_that_names_the_right_one() {
        for (more, expected) in [
            (
                r#""persistantHome":true"#,
                "spec.persistantHome: is unknown; did you mean `persistentHome`?",
            ),
            (r#""persistent_home":true"#, "`persistentHome`"),
            (r#""alowedUsers":["a"]"#, "`allowedUsers`"),
            (
                r#""env":[{"name":"A","vaule":""}]"#,
                "spec.env[0].vaule: is unknown; did you mean `value`?",
            ),
            (r#""healthCheck":{"tcp":{"prot":1}}"#, "`port`"),
            (r#""placement":{"regoin":"eu"}"#, "`region`"),
            (r#""sizes":[{"name":"a","resources":{"gpus":1}}]"#, "`gpu`"),
            (r#""runAsUser":1"#, "`spec.security.runAsUser`"),
            (r#""vnc":{"network":"none"}"#, "`spec.network`"),
            (r#""volumes":[]"#, "spec.podTemplate.spec"),
            (r#""env":[{"name":"A","valueFrom":{}}]"#, "name, secret, value"),
            (
                r#""defaultResources":{"limits":{"example.org/fpga":1}}"#,
                "the keys here are",
            ),
            (
                r#""defaultResources":{"limits":{"limits":{}}}"#,
                "the keys here are",
            ),
            (r#""colour":null"#, "the keys here are"),
        ] {
            let error = checked(more).unwrap_err();
            assert!(error.contains(expected), "{more}: {error}");
        }
    }

    /// Regression: `description:` without a value was an error.
    #[test]
    fn key_without_a_value_is_absent() {
        let empty = r#""description":null,"tags":null,"allowImage":null,"defaultResources":{"limits":null},
            "env":[{"name":"A","value":null}],"podTemplate":{"spec":{"hostname":null}}"#;
        let absent = r#""env":[{"name":"A"}],"podTemplate":{"spec":{"hostname":null}}"#;
        let (manifest, warnings) = checked(empty).unwrap();
        assert_eq!(
            json!(manifest.spec.pod_template),
            json!({ "spec": { "hostname": null } })
        );
        assert_eq!((manifest, warnings), checked(absent).unwrap());
    }

    #[test]
    fn empty_restriction_is_an_error() {
        for (more, field) in [
            (r#""allowedUsers":null"#, "spec.allowedUsers"),
            (r#""allowedGroups":null"#, "spec.allowedGroups"),
            (r#""allowedImages":[]"#, "spec.allowedImages"),
            (r#""allowExec":null"#, "spec.allowExec"),
            (r#""network":null"#, "spec.network"),
            (r#""placement":{"labels":null}"#, "spec.placement.labels"),
            (r#""security":{"runtime":null}"#, "spec.security.runtime"),
            (r#""env":[{"name":"A","secret":null}]"#, "spec.env[0].secret"),
            (
                r#""parameters":[{"name":"A","choices":[]}]"#,
                "spec.parameters[0].choices",
            ),
            (
                r#""sizes":[{"name":"a","allowedGroups":null}]"#,
                "spec.sizes[0].allowedGroups",
            ),
            (
                r#""sizes":[{"name":"a","allowedGroups":[]}]"#,
                "spec.sizes[0].allowedGroups",
            ),
        ] {
            let error = checked(more).unwrap_err();
            assert!(error.starts_with(&format!("{field}: ")), "{more}: {error}");
        }
    }

    #[test]
    fn foreign_key_gives_a_warning() {
        let mut body = json!({
            "metadata": { "name": "t", "namespace": "n", "uid": "1", "creationTimestamp": null },
            "spec": { "kasmvnc": { "port": 1 }, "capabilities": ["Audio"], "podTemplate": { "spec": { "any": 1 } } },
            "status": { "valid": true },
        });
        let warnings = check(&mut body).unwrap();
        assert_eq!(warnings.len(), 6, "{warnings:?}");
    }

    #[test]
    fn replaced_limit_gives_a_warning() {
        let (_, warning) = checked(r#""defaultResources":{"cpu":"1","limits":{"cpu":"2"}}"#).unwrap();
        assert_eq!(
            warning,
            "spec.defaultResources.limits.cpu has no effect; `cpu` is the limit"
        );
    }

    #[test]
    fn gpus_and_cpu_requests_of_kubernetes_take_effect() {
        for (resources, expected) in [
            (r#"{"limits":{"nvidia.com/gpu":"1"}}"#, json!({ "gpu": 1 })),
            (r#"{"amd.com/gpu":2}"#, json!({ "gpu": 2 })),
            (
                r#"{"requests":{"cpu":"100m"},"limits":{"cpu":"2"}}"#,
                json!({ "cpu": "2", "cpuRequest": "100m" }),
            ),
        ] {
            let more =
                format!(r#""defaultResources":{resources},"sizes":[{{"name":"a","resources":{resources}}}]"#);
            let (manifest, warning) = checked(&more).unwrap();
            assert_eq!(json!(manifest.spec.default_resources), expected);
            assert_eq!(json!(manifest.spec.sizes[0].resources), expected);
            assert_eq!(warning, "");
        }
    }

    #[test]
    fn limits_take_precedence_over_requests() {
        let both = r#""defaultResources":{"requests":{"cpu":"1","memory":"1Gi"},"limits":{"memory":"2Gi"}}"#;
        let (manifest, warning) = checked(both).unwrap();
        assert_eq!(
            json!(manifest.spec.default_resources),
            json!({ "cpu": "1", "memory": "2Gi" })
        );
        assert!(warning.starts_with("spec.defaultResources.requests.memory has no effect"));
        assert_eq!(
            checked(r#""defaultResources":{"requests":{"cpu":"1"}}"#)
                .unwrap()
                .1,
            ""
        );
    }
}
