//! The pod of a session: container, ports, environment, volumes and resource limits.
//!
//! The number of processes is not limited here, because a pod cannot request such a limit. Set `podPidsLimit` in the
//! configuration of the kubelet.

use std::collections::{BTreeMap, BTreeSet};

use regent_runtime::StartSpec;
use regent_runtime::names::{MAX_LABEL, dns_label};
use serde_json::{Value, json};

use crate::names::{CONTAINER, HOME_VOLUME};
use crate::options::KubernetesOptions;
use crate::security;

/// Prefix of the template's volumes, which prevents a collision with `HOME_VOLUME`.
const VOLUME_PREFIX: &str = "volume-";

/// A port of the container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Port {
    number: u16,
    protocol: String,
}

impl Port {
    /// Returns a unique, short name. Port names in templates can be too long or repeat.
    fn name(&self) -> String {
        format!("{}-{}", self.protocol.to_ascii_lowercase(), self.number)
    }

    pub(crate) fn to_service_port(&self) -> Value {
        json!({ "name": self.name(), "port": self.number, "targetPort": self.number, "protocol": self.protocol })
    }

    fn to_container_port(&self) -> Value {
        json!({ "name": self.name(), "containerPort": self.number, "protocol": self.protocol })
    }
}

/// Returns the session's ports without duplicates. The port of the session's URL comes first.
pub(crate) fn ports(spec: &StartSpec) -> Result<Vec<Port>, String> {
    let first = spec.port.as_ref().and_then(|port| port.container_port);
    let mut ports: Vec<Port> = Vec::new();
    for port in &spec.container.ports {
        let protocol = match port.protocol.to_ascii_uppercase() {
            protocol if protocol.is_empty() => "TCP".to_owned(),
            protocol => protocol,
        };
        if !matches!(protocol.as_str(), "TCP" | "UDP" | "SCTP") {
            return Err(format!(
                "port {} has the unknown protocol {protocol:?}: use TCP, UDP or SCTP",
                port.container_port
            ));
        }
        let port = Port {
            number: port.container_port,
            protocol,
        };
        if port.number > 0 && !ports.contains(&port) {
            ports.push(port);
        }
    }
    if let Some(number) = first {
        match ports.iter().position(|port| port.number == number) {
            Some(index) => ports[..=index].rotate_right(1),
            None => ports.insert(
                0,
                Port {
                    number,
                    protocol: "TCP".to_owned(),
                },
            ),
        }
    }
    Ok(ports)
}

/// Returns the pod specification. The error text says which part of the template is invalid or not allowed.
pub(crate) fn pod(
    options: &KubernetesOptions,
    spec: &StartSpec,
    ports: &[Port],
    claim: &str,
) -> Result<Value, String> {
    if spec.exclusive.is_some() {
        return Err(
            "Kubernetes cannot run exclusive sessions: use an agent for processes or Docker".to_owned(),
        );
    }
    let image = spec.image.as_deref().filter(|image| !image.is_empty());
    let image = image.ok_or("the template has no image")?;
    let contexts = security::contexts(options, &spec.container.security)?;
    let (volumes, mounts) = volumes(options, spec, claim)?;
    let mut container = json!({
        "name": CONTAINER,
        "image": image,
        "env": environment(options, spec)?,
        "ports": ports.iter().map(Port::to_container_port).collect::<Vec<_>>(),
        "volumeMounts": mounts,
        "securityContext": contexts.container,
        "resources": resources(spec),
    });
    if !spec.command.is_empty() {
        container["command"] = json!([escape(&spec.command)]);
    }
    if !spec.args.is_empty() {
        container["args"] = spec.args.iter().map(|arg| escape(arg)).collect();
    }
    if let Some(policy) = &options.image_pull_policy {
        container["imagePullPolicy"] = policy.as_str().into();
    }
    if let Some(port) = ports.first().filter(|port| port.protocol == "TCP") {
        container["readinessProbe"] =
            json!({ "tcpSocket": { "port": port.number }, "periodSeconds": 1, "timeoutSeconds": 1 });
    }
    let secrets: Vec<Value> = spec
        .container
        .image_pull_secrets
        .iter()
        .map(|name| json!({ "name": name }))
        .collect();
    let mut pod = json!({
        "containers": [container],
        "volumes": volumes,
        "securityContext": contexts.pod,
        // Sessions get no access to the Kubernetes API and no environment variables of other Services.
        "automountServiceAccountToken": false,
        "enableServiceLinks": false,
        "terminationGracePeriodSeconds": spec.grace().as_secs(),
        "nodeSelector": spec.container.node_selector,
        "tolerations": tolerations(spec),
        "imagePullSecrets": secrets,
    });
    if let Some(class) = security::runtime_class(options, &spec.container.security)? {
        pod["runtimeClassName"] = class.into();
    }
    Ok(pod)
}

/// Returns equal requests and limits, so that a session's resources do not depend on the load of its node.
fn resources(spec: &StartSpec) -> Value {
    let mut amounts = BTreeMap::new();
    if let Some(milli) = spec.cpu_milli {
        amounts.insert("cpu", format!("{milli}m"));
    }
    if let Some(bytes) = spec.memory_bytes {
        amounts.insert("memory", bytes.to_string());
    }
    json!({ "limits": amounts, "requests": amounts })
}

fn tolerations(spec: &StartSpec) -> Vec<Value> {
    let tolerations = spec.container.tolerations.iter().map(|toleration| {
        let mut value = json!({});
        for (name, text) in [
            ("key", &toleration.key),
            ("operator", &toleration.operator),
            ("value", &toleration.value),
            ("effect", &toleration.effect),
        ] {
            if !text.is_empty() {
                value[name] = text.as_str().into();
            }
        }
        // A toleration without a key matches all taints. Kubernetes accepts it only with the operator `Exists`.
        if toleration.key.is_empty() && toleration.operator.is_empty() {
            value["operator"] = "Exists".into();
        }
        value
    });
    tolerations.collect()
}

fn environment(options: &KubernetesOptions, spec: &StartSpec) -> Result<Vec<Value>, String> {
    let is_valid = |name: &str| {
        name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
            && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_')
    };
    if let Some(name) = spec.env.keys().find(|name| !is_valid(name)) {
        return Err(format!(
            "{name:?} is not a valid environment variable name: use letters, digits and _"
        ));
    }
    let mut env: BTreeMap<&str, String> = spec
        .env
        .iter()
        .map(|(name, value)| (name.as_str(), escape(value)))
        .collect();
    let home = spec.container.home_path(&options.home_path);
    env.entry("HOME").or_insert_with(|| escape(home));
    // Added last, so that a template cannot override them.
    env.extend(spec.regent_env());
    Ok(env
        .into_iter()
        .map(|(name, value)| json!({ "name": name, "value": value }))
        .collect())
}

/// Escapes dollar signs. Otherwise Kubernetes expands `$(NAME)` in commands, arguments and variables, and changes `$$`
/// to `$`. Templates work the same in all runtimes.
fn escape(text: &str) -> String {
    text.replace('$', "$$")
}

/// Returns the pod's volumes and the container's mounts.
fn volumes(
    options: &KubernetesOptions,
    spec: &StartSpec,
    claim: &str,
) -> Result<(Vec<Value>, Vec<Value>), String> {
    let home = spec.container.home_path(&options.home_path);
    let mut volumes = vec![json!({ "name": HOME_VOLUME, "persistentVolumeClaim": { "claimName": claim } })];
    let mut mounts = vec![json!({ "name": HOME_VOLUME, "mountPath": home })];
    let (mut paths, mut names) = (BTreeSet::from([home]), BTreeSet::new());
    for mount in spec.container.other_mounts() {
        if let Some(path) = &mount.host_path {
            return Err(format!(
                "the template mounts host folder {path:?}, which the Kubernetes runtime does not support"
            ));
        }
        if !paths.insert(&mount.mount_path) {
            return Err(format!(
                "the template mounts two volumes at {:?}",
                mount.mount_path
            ));
        }
        let name = dns_label(&format!("{VOLUME_PREFIX}{}", mount.name), MAX_LABEL);
        mounts.push(json!({ "name": name, "mountPath": mount.mount_path, "readOnly": mount.read_only }));
        if names.insert(name.clone()) {
            volumes.push(json!({ "name": name, "emptyDir": {} }));
        }
    }
    if spec.container.security.read_only_root_filesystem && paths.insert("/tmp") {
        mounts.push(json!({ "name": "tmp", "mountPath": "/tmp" }));
        volumes.push(json!({ "name": "tmp", "emptyDir": {} }));
    }
    if let Some(bytes) = spec.shm_bytes()
        && paths.insert("/dev/shm")
    {
        mounts.push(json!({ "name": "shm", "mountPath": "/dev/shm" }));
        volumes.push(
            json!({ "name": "shm", "emptyDir": { "medium": "Memory", "sizeLimit": bytes.to_string() } }),
        );
    }
    if let Some(path) = paths.iter().find(|path| !path.starts_with('/')) {
        return Err(format!("mount path {path:?} must be absolute"));
    }
    Ok((volumes, mounts))
}

#[cfg(test)]
mod tests {
    use regent_types::template::{ManifestMount, ManifestToleration};

    use super::*;
    use crate::test_spec::{options, spec};

    fn pod_of(spec: &StartSpec) -> Result<Value, String> {
        pod(&options(), spec, &ports(spec)?, "claim")
    }

    fn container(spec: &StartSpec) -> Value {
        pod_of(spec).unwrap()["containers"][0].clone()
    }

    #[test]
    fn variables_are_not_expanded_and_regent_env_is_protected() {
        let mut spec = spec();
        spec.args = vec!["-c".to_owned(), "echo $$ $(REGENT_USER)".to_owned()];
        assert_eq!(container(&spec).get("command"), None);
        assert_eq!(
            container(&spec)["args"],
            json!(["-c", "echo $$$$ $$(REGENT_USER)"])
        );
        spec.command = "sh".to_owned();
        assert_eq!(container(&spec)["command"], json!(["sh"]));
        spec.env = BTreeMap::from([("REGENT_USER".to_owned(), "root".to_owned())]);
        let env = container(&spec)["env"].clone();
        let users: Vec<&Value> = env
            .as_array()
            .unwrap()
            .iter()
            .filter(|one| one["name"] == "REGENT_USER")
            .collect();
        assert_eq!(
            users,
            [&json!({ "name": "REGENT_USER", "value": "Alice@example.com" })]
        );
        spec.env = BTreeMap::from([("A=B".to_owned(), String::new())]);
        pod_of(&spec).unwrap_err();
    }

    #[test]
    fn host_paths_and_duplicate_mounts_are_rejected() {
        let mount = |name: &str, path: &str| ManifestMount {
            name: name.to_owned(),
            mount_path: path.to_owned(),
            read_only: false,
            host_path: None,
        };
        let mut spec = spec();
        spec.container.mounts = vec![mount("user-home", "/home/user"), mount("Shared Cache", "/cache")];
        spec.container.security.read_only_root_filesystem = true;
        let mounts = container(&spec)["volumeMounts"].clone();
        let paths: Vec<&Value> = mounts
            .as_array()
            .unwrap()
            .iter()
            .map(|mount| &mount["mountPath"])
            .collect();
        assert_eq!(paths, ["/home/user", "/cache", "/tmp", "/dev/shm"]);
        let shm = json!({ "medium": "Memory", "sizeLimit": "67108864" });
        assert_eq!(pod_of(&spec).unwrap()["volumes"][3]["emptyDir"], shm);
        spec.container.mounts[1].host_path = Some("/etc".to_owned());
        assert!(pod_of(&spec).unwrap_err().contains("/etc"));
        spec.container.mounts[1] = mount("twice", "/home/user");
        pod_of(&spec).unwrap_err();
        spec.container.mounts[1] = mount("relative", "cache");
        pod_of(&spec).unwrap_err();
    }

    #[test]
    fn runtime_class_needs_permission_of_the_agent() {
        let mut spec = spec();
        let allowing = KubernetesOptions {
            allowed_runtimes: vec!["gvisor".to_owned()],
            ..options()
        };
        let class =
            |spec: &StartSpec| pod(&allowing, spec, &[], "claim").map(|pod| pod["runtimeClassName"].clone());
        assert_eq!(class(&spec), Ok(Value::Null));
        spec.container.security.runtime = Some("gvisor".to_owned());
        assert_eq!(class(&spec), Ok(json!("gvisor")));
        assert!(pod_of(&spec).unwrap_err().contains("kubernetes-allow-runtime"));
        spec.container.security.runtime = Some("kata".to_owned());
        class(&spec).unwrap_err();
    }

    #[test]
    fn scheduling_settings_are_copied_to_the_pod() {
        let mut spec = spec();
        spec.container.node_selector = BTreeMap::from([("gpu".to_owned(), "yes".to_owned())]);
        spec.container.image_pull_secrets = vec!["registry".to_owned()];
        spec.container.tolerations = vec![
            ManifestToleration {
                key: "gpu".to_owned(),
                ..ManifestToleration::default()
            },
            ManifestToleration::default(),
        ];
        let pod = pod_of(&spec).unwrap();
        assert_eq!(pod["nodeSelector"], json!({ "gpu": "yes" }));
        assert_eq!(pod["imagePullSecrets"], json!([{ "name": "registry" }]));
        assert_eq!(
            pod["tolerations"],
            json!([{ "key": "gpu" }, { "operator": "Exists" }])
        );
        spec.image = None;
        pod_of(&spec).unwrap_err();
    }
}
