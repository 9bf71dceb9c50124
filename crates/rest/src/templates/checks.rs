//! Checks the fields of a manifest. Each error names its field.

use regent_node::api::error::{ApiError, Result};
use regent_node::api::validate;
use regent_types::image::ImageReference;
use regent_types::template::{self as api, HealthCheck, Manifest, Network};

use super::{API_VERSION, KIND, MAX_ITEM_BYTES, MAX_RUNTIME_BYTES, check_count, check_text, is_object_name};

/// Limits of the durations in a health check, in milliseconds.
const MIN_CHECK_MS: u64 = 100;

const MAX_CHECK_MS: u64 = 24 * 3_600_000;

/// Minimum size of `/dev/shm` in bytes. A smaller number probably lacks its unit.
const MIN_SHM_BYTES: u64 = 1 << 20;

/// Rejects a manifest that no runtime could start or that is ambiguous. The error names the field.
pub(super) fn check(manifest: &Manifest) -> Result<()> {
    let spec = &manifest.spec;
    if manifest.api_version != API_VERSION {
        return Err(ApiError::field("apiVersion", format!("must be {API_VERSION}")));
    }
    if manifest.kind != KIND {
        return Err(ApiError::field("kind", format!("must be {KIND}")));
    }
    validate::labels("metadata.labels", &manifest.metadata.labels)?;
    if spec.base_image.is_empty() && spec.command.is_empty() {
        return Err(ApiError::field(
            "spec",
            "requires `baseImage`, or `command` to run a process without an image",
        ));
    }
    check_count("spec.allowedNetworks", spec.allowed_networks.len())?;
    if !spec.allowed_networks.is_empty() && matches!(spec.network, Some(Network::Outbound | Network::None)) {
        return Err(ApiError::field(
            "spec.allowedNetworks",
            "has an effect only with `network: public` or `restricted`; use `restricted` to allow nothing else",
        ));
    }
    check_count("spec.allowedImages", spec.allowed_images.len())?;
    if !spec.base_image.is_empty() {
        check_image("spec.baseImage", &spec.base_image)?;
    }
    if spec
        .security
        .runtime
        .as_deref()
        .is_some_and(|name| !is_object_name(name))
    {
        let message = format!(
            "must be a name such as runsc: up to {MAX_RUNTIME_BYTES} letters, digits, `.`, `_` or `-`"
        );
        return Err(ApiError::field("spec.security.runtime", message));
    }
    if spec.security.start_as_root == Some(true) && spec.security.run_as_user.is_some_and(|user| user != 0) {
        return Err(ApiError::field(
            "spec.security.startAsRoot",
            "contradicts `runAsUser`: remove one of them",
        ));
    }
    if spec.shm_size.is_some_and(|size| size.0 < MIN_SHM_BYTES) {
        return Err(ApiError::field("spec.shmSize", "must be at least 1Mi"));
    }
    check_count("spec.tags", spec.tags.len())?;
    check_count("spec.command", spec.command.len())?;
    check_count("spec.args", spec.args.len())?;
    check_count("spec.env", spec.env.len())?;
    check_count("spec.ports", spec.ports.len())?;
    check_count("spec.volumeMounts", spec.volume_mounts.len())?;
    if spec.command.first().is_some_and(String::is_empty) {
        return Err(ApiError::field("spec.command[0]", "must not be empty"));
    }
    for (n, word) in spec.command.iter().enumerate() {
        check_text(&format!("spec.command[{n}]"), word)?;
    }
    for (n, word) in spec.args.iter().enumerate() {
        check_text(&format!("spec.args[{n}]"), word)?;
    }
    for (n, env) in spec.env.iter().enumerate() {
        let field = format!("spec.env[{n}]");
        if env.name.is_empty() || env.name.contains('=') {
            return Err(ApiError::field(
                format!("{field}.name"),
                "must not be empty or contain `=`",
            ));
        }
        check_text(&format!("{field}.name"), &env.name)?;
        check_text(&format!("{field}.value"), &env.value)?;
    }
    crate::templates::ports::check(spec)?;
    check_pod(spec)?;
    for (n, mount) in spec.volume_mounts.iter().enumerate() {
        if !mount.mount_path.starts_with('/') {
            return Err(ApiError::field(
                format!("spec.volumeMounts[{n}].mountPath"),
                "must be an absolute path",
            ));
        }
        check_text(&format!("spec.volumeMounts[{n}].mountPath"), &mount.mount_path)?;
    }
    match &spec.health_check {
        Some(check) => check_health_check(check, !spec.ports.is_empty()),
        None => Ok(()),
    }
}

/// Checks the outline of the settings for Kubernetes. The agent checks the resulting pod, because it has the permissions.
fn check_pod(spec: &api::ManifestSpec) -> Result<()> {
    if spec.base_image.is_empty() && (!spec.pod_template.is_empty() || spec.storage_class.is_some()) {
        return Err(ApiError::field(
            "spec.baseImage",
            "is required with `podTemplate` and `storageClass`",
        ));
    }
    if spec
        .storage_class
        .as_deref()
        .is_some_and(|name| !is_object_name(name))
    {
        return Err(ApiError::field(
            "spec.storageClass",
            "must be the name of a storage class",
        ));
    }
    for (key, value) in &spec.pod_template {
        if !matches!(key.as_str(), "metadata" | "spec") || !value.is_object() {
            return Err(ApiError::field(
                "spec.podTemplate",
                "takes only the objects `metadata` and `spec`, as a pod has them",
            ));
        }
        validate::json(
            "spec.podTemplate",
            &value.to_string(),
            regent_state::limits::MAX_MANIFEST,
        )?;
    }
    Ok(())
}

fn check_health_check(check: &HealthCheck, has_ports: bool) -> Result<()> {
    let invalid =
        |field: &str, message: &str| Err(ApiError::field(format!("spec.healthCheck{field}"), message));
    let port = match (&check.http, &check.tcp, &*check.command) {
        (Some(http), None, []) => Some((".http.port", http.port)),
        (None, Some(tcp), []) => Some((".tcp.port", tcp.port)),
        (None, None, [program, ..]) if !program.is_empty() => None,
        _ => return invalid("", "requires exactly one of `http`, `tcp` and `command`"),
    };
    match port {
        Some((field, Some(0))) => return invalid(field, "must be from 1 to 65535"),
        Some((field, None)) if !has_ports => {
            return invalid(field, "is required, because the template has no ports");
        }
        _ => {}
    }
    let is_path = |path: &str| {
        path.starts_with('/') && path.len() <= MAX_ITEM_BYTES && path.bytes().all(|b| b.is_ascii_graphic())
    };
    if !check
        .http
        .iter()
        .flat_map(|http| &http.path)
        .all(|path| is_path(path))
    {
        return invalid(
            ".http.path",
            "must start with `/`; encode spaces and other special characters with `%`",
        );
    }
    check_count("spec.healthCheck.command", check.command.len())?;
    for (n, word) in check.command.iter().enumerate() {
        check_text(&format!("spec.healthCheck.command[{n}]"), word)?;
    }
    for (field, span, min) in [
        (".interval", check.interval, MIN_CHECK_MS),
        (".timeout", check.timeout, MIN_CHECK_MS),
        (".startPeriod", check.start_period, 0),
    ] {
        if span.is_some_and(|span| !(min..=MAX_CHECK_MS).contains(&span.millis())) {
            return invalid(field, &format!("must be from {min}ms to 24h"));
        }
    }
    if check.failures == Some(0) {
        return invalid(".failures", "must be at least 1");
    }
    Ok(())
}

pub(crate) fn check_image(field: &str, image: &str) -> Result<()> {
    let parsed = image.parse::<ImageReference>();
    parsed
        .map(drop)
        .map_err(|error| ApiError::field(field, error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rejection_of(manifest: &str) -> String {
        let manifest: Manifest = serde_json::from_str(manifest).unwrap();
        format!("{:?}", check(&manifest).unwrap_err())
    }

    #[test]
    fn streamspace_manifest_is_accepted() {
        let manifest = r#"{"apiVersion":"stream.space/v1alpha1","kind":"Template",
            "metadata":{"name":"firefox-browser","namespace":"streamspace"},
            "spec":{"baseImage":"lscr.io/linuxserver/firefox:latest","ports":[{"name":"vnc","containerPort":3000}],
            "env":[{"name":"PUID","value":"1000"}],"volumeMounts":[{"name":"user-home","mountPath":"/config"}],
            "defaultResources":{"memory":"2Gi","cpu":"1000m"},"vnc":{"enabled":true,"port":3000,"protocol":"http"}}}"#;
        check(&serde_json::from_str(manifest).unwrap()).unwrap();
    }

    #[test]
    fn invalid_manifest_is_rejected_with_its_field() {
        let spec = |spec: &str| format!(r#"{{"metadata":{{"name":"t"}},"spec":{spec}}}"#);
        assert!(rejection_of(&spec("{}")).contains("baseImage"));
        assert!(rejection_of(&spec(r#"{"command":[""]}"#)).contains("spec.command[0]"));
        assert!(rejection_of(&spec(r#"{"command":["a"],"args":["\u0000"]}"#)).contains("spec.args[0]"));
        assert!(
            rejection_of(&spec(r#"{"command":["a"],"env":[{"name":"A=B","value":""}]}"#))
                .contains("spec.env[0].name")
        );
        assert!(rejection_of(&spec(r#"{"baseImage":"../info?"}"#)).contains("spec.baseImage"));
        let path = r#"{"baseImage":"a","security":{"runtime":"/bin/sh"}}"#;
        assert!(rejection_of(&spec(path)).contains("spec.security.runtime"));
        let twice = r#"{"command":["a"],"ports":[{"containerPort":1},{"containerPort":1}]}"#;
        assert!(rejection_of(&spec(twice)).contains("spec.ports[1]"));
        for (check, field) in [
            ("{}", "exactly one"),
            (r#"{"tcp":{"port":1},"command":["a"]}"#, "exactly one"),
            (r#"{"tcp":{}}"#, "tcp.port"),
            (r#"{"http":{"port":1,"path":"/a b"}}"#, "http.path"),
            (r#"{"command":["a"],"interval":"1ms"}"#, "interval"),
            (r#"{"command":["a"],"failures":0}"#, "failures"),
        ] {
            let manifest = spec(&format!(r#"{{"command":["a"],"healthCheck":{check}}}"#));
            assert!(rejection_of(&manifest).contains(field), "{check}");
        }
        assert!(
            rejection_of(r#"{"kind":"Pod","metadata":{"name":"t"},"spec":{"command":["a"]}}"#)
                .contains("kind")
        );
    }
}
