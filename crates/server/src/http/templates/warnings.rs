//! Finds the parts of a manifest that have no effect, for all clients of the API.
//!
//! Manifests of StreamSpace and Kubernetes have keys that Regent does not know, so such keys only give a warning.
//! Invariant: an unknown key that may be meant to protect sessions, or to give them a volume or a device, is an error.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use regent_types::template::Manifest;
use serde_json::{Map, Value, json};
use utoipa::{PartialSchema as _, ToSchema as _};

use crate::api::error::{ApiError, Result};

/// Keys that restrict a session or supply its secrets, here or in Kubernetes.
const PROTECTIVE: [&str; 26] = [
    "allowArgs",
    "allowEnv",
    "allowExec",
    "allowedGroups",
    "allowedImages",
    "allowedNetworks",
    "allowedUsers",
    "envFrom",
    "exclusive",
    "exec",
    "isolation",
    "maxSessionDuration",
    "network",
    "nodeSelector",
    "placement",
    "podTemplate",
    "readOnly",
    "readOnlyRootFilesystem",
    "runAsUser",
    "runtime",
    "security",
    "sizes",
    "startAsRoot",
    "subPath",
    "users",
    "valueFrom",
];
/// Beginnings of other keys of this kind, such as `allowUsers` and `securityContext`.
const PROTECTIVE_PREFIXES: [&str; 8] = [
    "allow", "deny", "disable", "network", "runas", "runtime", "save", "security",
];
/// Parts of keys that ask for a volume or a device.
const EQUIPMENT: [&str; 6] = ["device", "folder", "gpu", "hostpath", "mount", "volume"];
/// Names of GPUs in Kubernetes, which count as `gpu`.
const GPU_RESOURCES: [&str; 2] = ["amd.com/gpu", "nvidia.com/gpu"];
/// Fields of a pod without which a session would run in the wrong place, or lose files.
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
/// Objects in which any key may restrict a session.
const STRICT_PATHS: [&str; 5] = [
    "spec.folders",
    "spec.parameters",
    "spec.security",
    "spec.sizes",
    "spec.volumeMounts",
];
/// Maximum number of unknown keys, which bounds the work and the size of the response.
const MAX_UNKNOWN_KEYS: usize = 100;
/// Characters of an unknown key that are compared and reported.
const MAX_KEY_CHARS: usize = 64;

/// Schemas of the parts of a manifest by name, as in the OpenAPI document.
static SCHEMAS: LazyLock<BTreeMap<String, Value>> = LazyLock::new(|| {
    let mut schemas = vec![(Manifest::name().into_owned(), Manifest::schema())];
    Manifest::schemas(&mut schemas);
    let as_json = |(name, schema)| (name, json!(schema));
    schemas.into_iter().map(as_json).collect()
});

/// Returns the warnings about a request body. Removes an icon that cannot be stored from its `manifest`, and adds the settings
/// that images of LinuxServer.io need.
pub(super) fn review(body: &Value, manifest: &mut Manifest) -> Result<Vec<String>> {
    let mut warnings = Vec::new();
    check_keys("", body, &SCHEMAS[&*Manifest::name()], &mut warnings)?;
    let spec = &mut manifest.spec;
    if !spec.icon.is_empty() && !spec.icon.starts_with("data:") {
        spec.icon.clear();
        warnings.push(
            "spec.icon has no effect: send a data: URL, or use `regent template apply` to load the image"
                .to_owned(),
        );
    }
    let security = &mut spec.security;
    if !spec.base_image.is_empty()
        && spec.env.iter().any(|variable| variable.name == "PUID")
        && (security.start_as_root, security.run_as_user) == (None, None)
        && security.capabilities.is_empty()
    {
        security.start_as_root = Some(true);
        warnings.push(
            "spec.security.startAsRoot was added, because images with PUID start as root; agents must allow the \
             capabilities `start-as-root`"
                .to_owned(),
        );
    }
    Ok(warnings)
}

fn check_keys(path: &str, value: &Value, schema: &Value, warnings: &mut Vec<String>) -> Result<()> {
    for (n, item) in value.as_array().into_iter().flatten().enumerate() {
        check_keys(&format!("{path}[{n}]"), item, &schema["items"], warnings)?;
    }
    let Some((object, known)) = value.as_object().zip(properties(schema)) else {
        return Ok(());
    };
    for (key, value) in object {
        let key: String = key.chars().take(MAX_KEY_CHARS).collect();
        let field = format!("{path}{}{key}", if path.is_empty() { "" } else { "." });
        if let Some(schema) = known.get(&key) {
            check_keys(&field, value, schema, warnings)?;
            continue;
        }
        if path == "spec" && POD_FIELDS.contains(&key.as_str()) {
            return Err(ApiError::field(
                field,
                "is a field of a pod; move it to spec.podTemplate.spec",
            ));
        }
        let is_resource = known.contains_key("cpuRequest");
        if is_resource && GPU_RESOURCES.contains(&key.as_str()) {
            continue;
        }
        if is_resource && matches!(key.as_str(), "limits" | "requests") {
            check_keys(&field, value, schema, warnings)?;
            warnings.extend(replaced_amount(&field, &key, object));
            continue;
        }
        if (is_resource && key.contains('/')) || asks_for_equipment(&key, value) {
            return Err(ApiError::field(
                field,
                "is unknown, and sessions must not run without a volume or device; use `gpu` in the resources, `folders`, \
                 `volumeMounts` or `podTemplate`",
            ));
        }
        let hint = match field.as_str() {
            "spec.capabilities" => "; Linux capabilities belong in spec.security.capabilities".to_owned(),
            _ => closest(&key, known.keys().map(String::as_str))
                .map_or_else(String::new, |known| format!("; did you mean `{known}`?")),
        };
        if STRICT_PATHS.iter().any(|strict| path.starts_with(strict)) || may_protect(&key, value) {
            let advice = if hint.is_empty() {
                "; correct, move or remove it"
            } else {
                &hint
            };
            let message = format!("is unknown, and is not ignored because it may protect sessions{advice}");
            return Err(ApiError::field(field, message));
        }
        if warnings.len() >= MAX_UNKNOWN_KEYS {
            return Err(ApiError::field(
                "body",
                format!("has more than {MAX_UNKNOWN_KEYS} unknown keys"),
            ));
        }
        warnings.push(format!("{field} has no effect{hint}"));
    }
    Ok(())
}

/// Returns a warning if a value in the `limits` or `requests` of some resources gives way to another one.
fn replaced_amount(field: &str, key: &str, resources: &Map<String, Value>) -> Option<String> {
    let is_replaced = |name: &str| {
        let used = resources.get(name).or_else(|| resources.get("limits")?.get(name));
        used.zip(resources[key].get(name))
            .is_some_and(|(used, own)| used != own)
    };
    if is_replaced("memory") {
        return Some(format!(
            "{field}.memory has no effect; a session reserves as much memory as it may use"
        ));
    }
    (key == "limits" && is_replaced("cpu")).then(|| format!("{field}.cpu has no effect; `cpu` is the limit"))
}

/// Returns whether an unknown key, or a key inside its value, names a volume or a device.
fn asks_for_equipment(key: &str, value: &Value) -> bool {
    EQUIPMENT.iter().any(|part| simplified(key).contains(part))
        || match value {
            Value::Object(object) => object.iter().any(|(key, value)| asks_for_equipment(key, value)),
            Value::Array(items) => items.iter().any(|item| asks_for_equipment("", item)),
            _ => false,
        }
}

/// Returns the schemas of the keys of an object, or `None` if it can have any key.
fn properties(schema: &Value) -> Option<&Map<String, Value>> {
    match (schema["$ref"].as_str(), schema["oneOf"].as_array()) {
        (Some(reference), _) => properties(SCHEMAS.get(reference.rsplit('/').next()?)?),
        (_, Some(choices)) => choices.iter().find_map(properties),
        _ => schema["properties"].as_object(),
    }
}

/// Returns whether an unknown key, or a key inside its value, resembles a protective one.
fn may_protect(key: &str, value: &Value) -> bool {
    let simple = simplified(key);
    let is_protective = PROTECTIVE_PREFIXES
        .iter()
        .any(|prefix| simple.starts_with(prefix))
        || closest(key, PROTECTIVE).is_some();
    is_protective
        || match value {
            Value::Object(object) => object.iter().any(|(key, value)| may_protect(key, value)),
            Value::Array(items) => items.iter().any(|item| may_protect("", item)),
            _ => false,
        }
}

/// Returns the known key that `key` is probably a misspelling of: one wrong letter in four, and at most three.
fn closest<'a>(key: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let key = simplified(key);
    let known = known
        .into_iter()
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
    fn reviewed(more: &str) -> std::result::Result<(Manifest, String), String> {
        let text = format!(
            r#"{{"metadata":{{"name":"t","labels":{{"allow":""}}}},"spec":{{"baseImage":"a",{more}}}}}"#
        );
        let mut manifest = serde_json::from_str(&text).unwrap();
        let warnings = review(&serde_json::from_str(&text).unwrap(), &mut manifest);
        let warnings = warnings.map_err(|error| format!("{error:?}"))?;
        Ok((manifest, warnings.join("\n")))
    }

    #[test]
    fn key_without_effect_gives_a_warning() {
        for (more, expected) in [
            (r#""podTemplate":{"spec":{"any":"key"}},"healthCheck":null"#, ""),
            (r#""kasmvnc":{"enabled":true}"#, "spec.kasmvnc has no effect"),
            (
                r#""comand":[]"#,
                "spec.comand has no effect; did you mean `command`?",
            ),
            (
                r#""shm_size":"1Gi""#,
                "spec.shm_size has no effect; did you mean `shmSize`?",
            ),
            (
                r#""env":[{"name":"A","vaule":""}]"#,
                "spec.env[0].vaule has no effect; did you mean `value`?",
            ),
            (
                r#""healthCheck":{"tcp":{"prot":1}}"#,
                "spec.healthCheck.tcp.prot has no effect; did you mean `port`?",
            ),
            (
                r#""defaultResources":{"cpu":"1","limits":{"cpu":"2"}}"#,
                "spec.defaultResources.limits.cpu has no effect; `cpu` is the limit",
            ),
        ] {
            assert_eq!(reviewed(more).unwrap().1, expected);
        }
        let (manifest, warning) = reviewed(r#""icon":"https://example.org/a.png""#).unwrap();
        assert!(manifest.spec.icon.is_empty() && warning.starts_with("spec.icon has no effect"));
    }

    #[test]
    fn misspelt_or_misplaced_protection_is_an_error() {
        for more in [
            r#""alowedUsers":["a"]"#,
            r#""allowUsers":["a"]"#,
            r#""allowed_groups":["a"]"#,
            r#""AllowExec":false"#,
            r#""netwrok":"none""#,
            r#""networkPolicy":"none""#,
            r#""securty":{}"#,
            r#""securityContext":{}"#,
            r#""security":{"anything":1}"#,
            r#""runAsUser":1"#,
            r#""exclusiv":true"#,
            r#""placment":{}"#,
            r#""sizes":[{"name":"a","groups":["a"]}]"#,
            r#""access":[{"allowedUsers":["a"]}]"#,
            r#""vnc":{"network":"none"}"#,
            r#""volumeMounts":[{"name":"a","mountPath":"/a","readonly":true}]"#,
            r#""volumeMounts":[{"name":"a","mountPath":"/a","ro":true}]"#,
            r#""env":[{"name":"PASSWORD","valueFrom":{}}]"#,
        ] {
            assert!(reviewed(more).unwrap_err().contains("may protect"), "{more}");
        }
    }

    #[test]
    fn unknown_volume_or_device_is_an_error() {
        for more in [
            r#""gpus":1"#,
            r#""devices":["/dev/dri"]"#,
            r#""extraVolumes":[]"#,
            r#""storage":[{"hostPath":"/data"}]"#,
            r#""volumeMounts":[{"name":"a","mountPath":"/a","hostPath":"/srv"}]"#,
            r#""resources":{"limits":{"nvidia.com/gpu":1}}"#,
            r#""defaultResources":{"limits":{"example.org/fpga":1}}"#,
            r#""sizes":[{"name":"a","resources":{"gpus":1}}]"#,
        ] {
            assert!(reviewed(more).unwrap_err().contains("volume or device"), "{more}");
        }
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
            let (manifest, warning) = reviewed(&more).unwrap();
            assert_eq!(json!(manifest.spec.default_resources), expected);
            assert_eq!(json!(manifest.spec.sizes[0].resources), expected);
            assert_eq!(warning, "");
        }
    }

    #[test]
    fn field_of_a_pod_points_to_the_pod_template() {
        assert!(
            reviewed(r#""volumes":[]"#)
                .unwrap_err()
                .contains("spec.podTemplate.spec")
        );
    }

    #[test]
    fn limits_take_precedence_over_requests() {
        let both = r#""defaultResources":{"requests":{"cpu":"1","memory":"1Gi"},"limits":{"memory":"2Gi"}}"#;
        let (manifest, warning) = reviewed(both).unwrap();
        assert_eq!(
            json!(manifest.spec.default_resources),
            json!({ "cpu": "1", "memory": "2Gi" })
        );
        assert!(warning.starts_with("spec.defaultResources.requests.memory has no effect"));
        assert_eq!(
            reviewed(r#""defaultResources":{"requests":{"cpu":"1"}}"#)
                .unwrap()
                .1,
            ""
        );
    }

    #[test]
    fn puid_starts_as_root_unless_security_says_otherwise() {
        for (security, expected) in [
            ("{}", Some(true)),
            (r#"{"startAsRoot":false}"#, Some(false)),
            (r#"{"runAsUser":1000}"#, None),
            (r#"{"capabilities":["CHOWN"]}"#, None),
        ] {
            let more = format!(r#""env":[{{"name":"PUID","value":"1000"}}],"security":{security}"#);
            assert_eq!(reviewed(&more).unwrap().0.spec.security.start_as_root, expected);
        }
    }
}
