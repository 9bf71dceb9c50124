//! The fields that the `podTemplate` of a template may set. Each other one needs the permission `field=PATH`.
//!
//! Many fields give rights outside of the pod: a priority evicts other pods, a label selects network policies, and an annotation can
//! grant a role in a cloud. Invariant: an unknown field of the pod or of a container needs a permission. The agent's own patch is
//! exempt, because its author also gives the permissions.

use serde_json::{Map, Value};

use crate::permissions::{Kind, Permission, require};

/// Paths that are allowed with everything below them. Those of `containers` also apply to `initContainers`.
const ALLOWED: &[&str] = &[
    // They affect only the pod, or count against the quota of its namespace.
    "spec.containers.args",
    "spec.containers.command",
    "spec.containers.image",
    "spec.containers.imagePullPolicy",
    "spec.containers.name",
    "spec.containers.resources.limits.cpu",
    "spec.containers.resources.limits.ephemeral-storage",
    "spec.containers.resources.limits.memory",
    "spec.containers.resources.requests.cpu",
    "spec.containers.resources.requests.ephemeral-storage",
    "spec.containers.resources.requests.memory",
    "spec.containers.restartPolicy",
    "spec.containers.volumeMounts",
    "spec.containers.workingDir",
    "spec.dnsConfig",
    "spec.dnsPolicy",
    "spec.hostAliases",
    // `permissions`, `security` and `pod_template` check their values.
    "spec.automountServiceAccountToken",
    "spec.containers.env",
    "spec.containers.envFrom",
    "spec.containers.lifecycle",
    "spec.containers.livenessProbe",
    "spec.containers.ports",
    "spec.containers.readinessProbe",
    "spec.containers.securityContext",
    "spec.containers.startupProbe",
    "spec.hostIPC",
    "spec.hostNetwork",
    "spec.hostPID",
    "spec.imagePullSecrets",
    "spec.runtimeClassName",
    "spec.securityContext",
    "spec.serviceAccount",
    "spec.serviceAccountName",
    "spec.volumes",
];
/// Objects whose keys are permitted one by one.
const PERMITTED_BY_KEY: [&str; 4] = [
    "metadata",
    "metadata.annotations",
    "metadata.labels",
    "spec.nodeSelector",
];

/// Returns an error that names the missing permission if a patch sets or removes a field that is not allowed.
pub(crate) fn check(permissions: &[Permission], patch: &Map<String, Value>) -> Result<(), String> {
    patch
        .iter()
        .try_for_each(|(key, value)| check_field(permissions, key, value))
}

fn check_field(permissions: &[Permission], path: &str, value: &Value) -> Result<(), String> {
    let path = if path == "spec.initContainers" && value.is_array() {
        "spec.containers"
    } else {
        path
    };
    if ALLOWED.contains(&path) {
        return Ok(());
    }
    let Err(refusal) = require(permissions, Kind::Field, path) else {
        return Ok(());
    };

    // The field is not permitted as a whole, but each of its parts may be.
    let prefix = format!("{path}.");
    let has_parts =
        PERMITTED_BY_KEY.contains(&path) || ALLOWED.iter().any(|allowed| allowed.starts_with(&prefix));
    match value {
        Value::Object(fields) if has_parts => fields
            .iter()
            .try_for_each(|(key, field)| check_field(permissions, &format!("{prefix}{key}"), field)),
        Value::Array(containers) if path == "spec.containers" => containers
            .iter()
            .try_for_each(|container| check_field(permissions, path, container)),
        _ => Err(refusal),
    }
}

#[cfg(test)]
mod tests {
    use crate::options::KubernetesOptions;
    use crate::test_spec::{options, patched, pod};

    /// Regression: with `system-node-critical`, a session evicted a pod of another namespace.
    #[test]
    fn unlisted_field_needs_a_permission_only_in_a_template() {
        for (path, patch) in [
            (
                "spec.priorityClassName",
                "spec: {priorityClassName: system-node-critical}",
            ),
            ("spec.tolerations", "spec: {tolerations: [{operator: Exists}]}"),
            ("spec.tolerations", "spec: {tolerations: []}"),
            ("spec.nodeSelector", "spec: {nodeSelector: null}"),
            ("spec.nodeSelector.pool", "spec: {nodeSelector: {pool: null}}"),
            ("spec.initContainers", "spec: {initContainers: null}"),
            ("spec.futureField", "spec: {futureField: {}}"),
            ("metadata.labels.role", "metadata: {labels: {role: database}}"),
            (
                "metadata.annotations.example.org/role",
                "metadata: {annotations: {example.org/role: admin}}",
            ),
            (
                "spec.containers.resources.limits.example.org/kvm",
                "spec: {initContainers: [{name: i, resources: {limits: {cpu: 1, example.org/kvm: 1}}}]}",
            ),
        ] {
            let permission = format!("field={path}");
            let error = pod(&options(), &patched(patch)).unwrap_err();
            assert!(error.contains(&format!("`{permission}`")), "{patch}: {error}");

            let permitting = KubernetesOptions {
                permissions: vec![permission.parse().unwrap()],
                ..options()
            };
            pod(&permitting, &patched(patch)).unwrap();
            let patching = KubernetesOptions {
                pod_template: patched(patch).container.pod_template,
                ..options()
            };
            pod(&patching, &patched("{}")).unwrap();
        }
    }
}
