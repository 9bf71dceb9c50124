//! Applies the `podTemplate` of the agent and then that of the template to the pod of a session.
//!
//! Invariant: a patch changes nothing that Regent relies on, and the resulting pod has only what the agent's settings permit. The
//! first is checked here, the second in `allowed_fields`, `permissions` and `security`. Malformed values are left for the API server
//! to reject.

use std::collections::BTreeSet;
use std::path::{Component, Path};

use regent_runtime::{StartSpec, requested_user};
use regent_types::template::Network;
use serde_json::{Map, Value, json};

use crate::merge::{self, containers_mut, fields, items};
use crate::names::{CONTAINER, HOME_VOLUME, label};
use crate::options::KubernetesOptions;
use crate::{allowed_fields, permissions, security};

/// Fields of the pod that come from other keys of a template, with those keys.
const POD_FIELDS: [(&str, &str); 2] = [
    ("/restartPolicy", "restart"),
    ("/terminationGracePeriodSeconds", "stopTimeout"),
];
/// The same for the session's container. Quotas and placement count its limits.
const CONTAINER_FIELDS: [(&str, &str); 8] = [
    ("/image", "baseImage"),
    ("/command", "command"),
    ("/args", "args"),
    ("/ports", "ports"),
    ("/readinessProbe", "healthCheck"),
    ("/restartPolicy", "restart"),
    ("/resources/limits/cpu", "defaultResources"),
    ("/resources/limits/memory", "defaultResources"),
];

/// Returns the patched pod template. The error text says what is not allowed.
pub(crate) fn apply(options: &KubernetesOptions, spec: &StartSpec, base: &Value) -> Result<Value, String> {
    let mut pod = base.clone();
    patch(&mut pod, &options.pod_template)?;
    let default_runtime = pod["spec"]["runtimeClassName"].clone();

    // The template's own keys take precedence over the agent's patch too.
    let requested = &spec.container.security;
    if let Some(user) = requested_user(requested) {
        merge::apply(
            &mut pod["spec"],
            &json!({ "securityContext": { "runAsUser": user } }),
        );
    }
    if let Some(runtime) = &requested.runtime {
        pod["spec"]["runtimeClassName"] = runtime.as_str().into();
    }
    patch(&mut pod, &spec.container.pod_template)?;
    check_gpus(options, base, &pod)?;

    // Added containers are as confined as that of the session, unless the patch says otherwise.
    for container in containers_mut(&mut pod).filter(|container| container["name"] != CONTAINER) {
        let mut confined = json!({ "securityContext": security::container_context() });
        merge::apply(&mut confined, container);
        *container = confined;
    }

    allowed_fields::check(&options.permissions, &spec.container.pod_template)?;
    permissions::check(&options.permissions, &pod)?;
    security::check(options, &pod)?;
    if permissions::bypasses_network_policies(&pod) && spec.network != Network::Outbound {
        return Err("network policies do not apply to a pod on another network: the template must set `network: outbound`".to_owned());
    }
    let runtime = &pod["spec"]["runtimeClassName"];
    if *runtime != default_runtime && !options.allowed_runtimes.iter().any(|allowed| runtime == allowed) {
        return Err(format!(
            "the template requests runtime {runtime}, which this agent does not allow (kubernetes-allow-runtime)"
        ));
    }
    if !runtime.is_null() {
        pod["metadata"]["labels"][label::DIRECT] = "true".into();
    }
    Ok(pod)
}

/// Rejects a patch in the agent's settings with which no session could start.
pub(crate) fn check_settings(options: &KubernetesOptions) -> Result<(), String> {
    let mut pod = json!({ "spec": {
        "automountServiceAccountToken": false,
        "containers": [{ "name": CONTAINER, "volumeMounts": [{ "name": HOME_VOLUME }] }],
    } });
    patch(&mut pod, &options.pod_template)?;
    check_gpus(options, &Value::Null, &pod)?;
    permissions::check(&options.permissions, &pod)
}

/// Rejects a change of the GPUs in any container, because quotas and placement count those of the session.
fn check_gpus(options: &KubernetesOptions, before: &Value, after: &Value) -> Result<(), String> {
    let is_gpu = |name: &str| {
        name == options.gpu_resource || name.starts_with("nvidia.com/") || name.starts_with("amd.com/")
    };
    let gpus = |pod: &Value| {
        let mut found = BTreeSet::new();
        for container in merge::containers(pod) {
            for (list, amounts) in fields(&container["resources"]) {
                for (name, count) in fields(amounts).filter(|(name, _)| is_gpu(name)) {
                    found.insert(format!("{name}: {count} in the {list} of {}", container["name"]));
                }
            }
        }
        found
    };
    match gpus(before).symmetric_difference(&gpus(after)).next() {
        Some(change) => Err(format!(
            "podTemplate cannot change GPUs ({change}); use `defaultResources.gpu` of the template"
        )),
        None => Ok(()),
    }
}

/// Applies one patch, unless it changes a part that Regent relies on.
fn patch(pod: &mut Value, patch: &Map<String, Value>) -> Result<(), String> {
    let before = pod.clone();
    merge::apply(pod, &patch.clone().into());
    if let Some(key) = patch
        .keys()
        .find(|key| !["metadata", "spec"].contains(&key.as_str()))
    {
        return Err(format!(
            "podTemplate takes only `metadata` and `spec`, not `{key}`"
        ));
    }
    check_metadata(&before["metadata"], &pod["metadata"])?;
    check_spec(&before["spec"], &pod["spec"])
}

fn check_metadata(before: &Value, after: &Value) -> Result<(), String> {
    const MAPS: [&str; 2] = ["labels", "annotations"];
    if let Some((key, _)) = fields(after).find(|(key, _)| !MAPS.contains(key)) {
        return Err(format!(
            "podTemplate cannot set metadata.{key}, only labels and annotations"
        ));
    }
    for map in MAPS {
        for (key, _) in fields(&before[map]).chain(fields(&after[map])) {
            let is_reserved = key.contains("regent.dev/") || key == label::MANAGED_BY;
            if is_reserved && before[map][key] != after[map][key] {
                return Err(format!(
                    "podTemplate cannot change {key}, which is one of Regent's own {map}"
                ));
            }
        }
    }
    Ok(())
}

fn check_spec(before: &Value, after: &Value) -> Result<(), String> {
    check_unchanged(before, after, &POD_FIELDS)?;
    // Kubernetes allows no scheduling gate on a pod that already has its machine.
    if !after["nodeName"].is_null() {
        return Err(
            "podTemplate cannot set `nodeName`; use a `nodeSelector` for kubernetes.io/hostname".to_owned(),
        );
    }
    if items(&after["volumes"]).any(|volume| volume["name"] == HOME_VOLUME) {
        return Err(format!(
            "podTemplate cannot define the volume `{HOME_VOLUME}`, which is the home; choose another name"
        ));
    }

    let before = &before["containers"][0];
    let after = &after["containers"][0];
    if after["name"] != CONTAINER {
        return Err(format!("podTemplate cannot remove the container `{CONTAINER}`"));
    }
    check_unchanged(before, after, &CONTAINER_FIELDS)?;
    if before["volumeMounts"][0] != after["volumeMounts"][0] {
        return Err(
            "podTemplate cannot change the mount of the home; use `volumeMounts` of the template".to_owned(),
        );
    }
    let mut paths =
        items(&after["volumeMounts"]).map(|mount| Path::new(mount["mountPath"].as_str().unwrap_or_default()));
    let home = paths.next();
    let is_plain =
        |path: &Path| path.is_absolute() && path.components().all(|part| part != Component::ParentDir);
    if let Some(path) = paths.find(|path| Some(*path) == home || !is_plain(path)) {
        return Err(format!(
            "podTemplate cannot mount a volume at {}, which could hide the home; use another absolute path",
            path.display()
        ));
    }
    let is_own = |variable: &&Value| {
        variable["name"]
            .as_str()
            .is_some_and(|name| name.starts_with("REGENT_"))
    };
    let is_changed = |variable: &&Value| !items(&after["env"]).any(|kept| kept == *variable);
    match items(&before["env"]).filter(is_own).find(is_changed) {
        Some(variable) => Err(format!(
            "podTemplate cannot change the variable {}",
            variable["name"]
        )),
        None => Ok(()),
    }
}

fn check_unchanged(before: &Value, after: &Value, reserved: &[(&str, &str)]) -> Result<(), String> {
    for (pointer, key) in reserved {
        if before.pointer(pointer) != after.pointer(pointer) {
            let field = pointer[1..].replace('/', ".");
            return Err(format!(
                "podTemplate cannot change {field}; use `{key}` of the template"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_spec::{options, patched, pod};

    fn agent_with(patch: &str) -> KubernetesOptions {
        KubernetesOptions {
            pod_template: serde_saphyr::from_str(patch).unwrap(),
            permissions: vec!["field=spec.nodeSelector".parse().unwrap()],
            ..options()
        }
    }

    #[test]
    fn template_takes_precedence_over_the_agent() {
        let agent = agent_with(
            "spec: {nodeSelector: {a: agent, b: agent, c: agent}, securityContext: {runAsUser: 1}}",
        );
        let mut spec = patched("spec: {nodeSelector: {b: template, c: null}}");
        spec.container.security.run_as_user = Some(2);
        let pod = pod(&agent, &spec).unwrap();
        assert_eq!(
            pod["spec"]["nodeSelector"],
            json!({ "a": "agent", "b": "template" })
        );
        assert_eq!(pod["spec"]["securityContext"]["runAsUser"], 2);
    }

    #[test]
    fn template_cannot_leave_the_runtime_of_the_agent() {
        let agent = agent_with("spec: {runtimeClassName: gvisor}");
        assert_eq!(
            pod(&agent, &patched("{}")).unwrap()["metadata"]["labels"][label::DIRECT],
            "true"
        );
        pod(&agent, &patched("spec: {runtimeClassName: null}")).unwrap_err();
    }

    #[test]
    fn patch_cannot_change_what_regent_relies_on() {
        for patch in [
            "metadata: null",
            "metadata: {labels: 1}",
            "metadata: {labels: {regent.dev/network: null}}",
            "metadata: {labels: {regent.dev/user: other}}",
            "metadata: {labels: {regent.dev/direct: 'true'}}",
            "metadata: {labels: {app.kubernetes.io/managed-by: me}}",
            "metadata: {annotations: {regent.dev/token: '9'}}",
            "metadata: {finalizers: [forever]}",
            "spec: []",
            "spec: {terminationGracePeriodSeconds: 0}",
            "spec: {containers: null}",
            "spec: {volumes: [{name: home, emptyDir: {}}]}",
            "spec: {containers: [{name: session, image: other}]}",
            "spec: {containers: [{name: session, resources: null}]}",
            "spec: {containers: [{name: session, volumeMounts: [{name: other, mountPath: /config}]}]}",
            "spec: {containers: [{name: session, volumeMounts: [{name: other, mountPath: /config/}]}]}",
            "spec: {containers: [{name: session, volumeMounts: [{name: other, mountPath: /a/../config}]}]}",
            "spec: {containers: [{name: session, env: [{name: REGENT_USER, value: root}]}]}",
        ] {
            let error = pod(&options(), &patched(patch)).unwrap_err();
            assert!(error.starts_with("podTemplate cannot"), "{patch}: {error}");
        }
    }

    #[test]
    fn patch_cannot_change_the_gpus() {
        let agent = KubernetesOptions {
            gpu_resource: "example.org/gpu".to_owned(),
            ..options()
        };
        for patch in [
            "spec: {containers: [{name: session, resources: {limits: {example.org/gpu: 2}}}]}",
            "spec: {containers: [{name: session, resources: {limits: {example.org/gpu: null}}}]}",
            "spec: {containers: [{name: session, resources: {limits: {nvidia.com/mig-1g.5gb: 1}}}]}",
            "spec: {initContainers: [{name: other, resources: {limits: {example.org/gpu: '1'}}}]}",
        ] {
            let mut spec = patched(patch);
            spec.gpus = 1;
            let error = pod(&agent, &spec).unwrap_err();
            assert!(error.contains("cannot change GPUs"), "{patch}: {error}");
        }
    }

    #[test]
    fn wrong_patch_of_the_agent_is_found_at_its_start() {
        check_settings(&agent_with(
            "spec: {containers: [{name: session, volumeMounts: [{name: a, mountPath: /a}]}]}",
        ))
        .unwrap();
        check_settings(&agent_with("nodeSelector: {a: b}")).unwrap_err();
        check_settings(&agent_with("spec: {imagePullSecrets: [{name: registry}]}")).unwrap_err();
    }
}
