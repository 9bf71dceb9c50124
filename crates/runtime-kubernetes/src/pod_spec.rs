//! The pod of a session: container, ports, environment, volumes and resource limits.
//!
//! The number of processes is not limited here, because a pod cannot request such a limit. Set `podPidsLimit` in the
//! configuration of the kubelet.

use std::collections::{BTreeMap, BTreeSet};

use regent_runtime::StartSpec;
use regent_runtime::names::{MAX_LABEL, dns_label};
use regent_runtime::resources::{NO_GPUS, adds_devices};
use serde_json::{Value, json};

use crate::merge::{self, containers_mut, items_mut};
use crate::names::{CONTAINER, HOME_VOLUME};
use crate::options::KubernetesOptions;
use crate::security;

/// Folder in the claim that is mounted as the home. If a program could change the owner or mode of the claim's root, Kubernetes
/// would change the modes of all files at the next mount.
pub(crate) const HOME_FOLDER: &str = "home";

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

/// Returns the pod specification without its claim and its Secret. The error text says which part of the template is invalid or not allowed.
pub(crate) fn pod(options: &KubernetesOptions, spec: &StartSpec, ports: &[Port]) -> Result<Value, String> {
    if spec.exclusive.is_some() {
        return Err(
            "Kubernetes cannot run exclusive sessions: use an agent for processes or Docker".to_owned(),
        );
    }
    let image = spec.image.as_deref().filter(|image| !image.is_empty());
    let image = image.ok_or("the template has no image")?;
    let env = spec
        .regent_env()
        .map(|(name, value)| json!({ "name": name, "value": escape(&value) }));
    let (volumes, mounts) = volumes(options, spec)?;
    let mut container = json!({
        "name": CONTAINER,
        "image": image,
        "env": env,
        "ports": ports.iter().map(Port::to_container_port).collect::<Vec<_>>(),
        "volumeMounts": mounts,
        "securityContext": security::session_context(options, &spec.container.security)?,
        "resources": resources(options, spec),
    });
    if !spec.command.is_empty() {
        container["command"] = json!([escape(&spec.command)]);
    }
    if !spec.args.is_empty() {
        container["args"] = spec.args.iter().map(|arg| escape(arg)).collect();
    }
    if let Some(port) = ports
        .first()
        .filter(|port| port.protocol == "TCP" && spec.serves_main_port())
    {
        container["readinessProbe"] =
            json!({ "tcpSocket": { "port": port.number }, "periodSeconds": 1, "timeoutSeconds": 1 });
    }
    Ok(json!({
        "containers": [container],
        "restartPolicy": "Never",
        // A browser refuses a profile that was locked under another host name.
        "hostname": regent_runtime::HOST_NAME,
        "volumes": volumes,
        "securityContext": security::pod_context(options, &container),
        // Sessions get no access to the Kubernetes API and no environment variables of other Services.
        "automountServiceAccountToken": false,
        "enableServiceLinks": false,
        "terminationGracePeriodSeconds": spec.grace().as_secs(),
    }))
}

/// Adds the session's own claim and Secret to a checked pod template. No patch may name such objects.
pub(crate) fn attach(pod: &mut Value, claim: &str, variables: &str) {
    let home = json!({ "name": HOME_VOLUME, "persistentVolumeClaim": { "claimName": claim } });
    merge::prepend(&mut pod["spec"]["volumes"], home);
    // Later sources take precedence, so a user cannot replace a variable that a patch provides.
    merge::prepend(
        &mut pod["spec"]["containers"][0]["envFrom"],
        json!({ "secretRef": { "name": variables } }),
    );

    for container in containers_mut(pod) {
        for mount in items_mut(container, "volumeMounts").filter(|mount| mount["name"] == HOME_VOLUME) {
            mount["subPath"] = match mount["subPath"].as_str() {
                Some(path) => format!("{HOME_FOLDER}/{path}").into(),
                None => HOME_FOLDER.into(),
            };
        }
    }
}

/// Returns the limits and requests of the container. They differ only in the CPU.
fn resources(options: &KubernetesOptions, spec: &StartSpec) -> Value {
    let mut limits = BTreeMap::new();
    if let Some(milli) = spec.cpu_milli {
        limits.insert("cpu", format!("{milli}m"));
    }
    if let Some(bytes) = spec.memory_bytes {
        limits.insert("memory", bytes.to_string());
    }
    if spec.gpus > 0 {
        limits.insert(options.gpu_resource.as_str(), spec.gpus.to_string());
    }
    let mut requests = limits.clone();
    if let Some(milli) = spec.reserved_cpu_milli() {
        requests.insert("cpu", format!("{milli}m"));
    }
    json!({ "limits": limits, "requests": requests })
}

/// Returns the content of the session's Secret. Regent's own variables are in the pod, and take precedence.
pub(crate) fn variables(
    options: &KubernetesOptions,
    spec: &StartSpec,
) -> Result<BTreeMap<String, String>, String> {
    let is_valid = |name: &str| {
        name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
            && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_')
    };
    if let Some(name) = spec.env.keys().find(|name| !is_valid(name)) {
        return Err(format!(
            "{name:?} is not a valid environment variable name: use letters, digits and _"
        ));
    }
    let home = spec.container.home_path(&options.home_path);
    let mut variables = spec.env_in(home);
    variables.retain(|name, _| !adds_devices(name));
    // Override the value of the image. With GPUs, the device plugin does that, and this value would replace its choice.
    if spec.gpus == 0 {
        variables.insert(NO_GPUS.0.to_owned(), NO_GPUS.1.to_owned());
    }
    variables
        .entry("HOME".to_owned())
        .or_insert_with(|| home.to_owned());
    Ok(variables)
}

/// Escapes dollar signs. Otherwise Kubernetes expands `$(NAME)` in commands, arguments and variables, and changes `$$`
/// to `$`. Templates work the same in all runtimes.
pub(crate) fn escape(text: &str) -> String {
    text.replace('$', "$$")
}

/// Returns the pod's volumes and the container's mounts.
fn volumes(options: &KubernetesOptions, spec: &StartSpec) -> Result<(Vec<Value>, Vec<Value>), String> {
    let home = spec.container.home_path(&options.home_path);
    let mut volumes = Vec::new();
    let mut mounts = vec![json!({ "name": HOME_VOLUME, "mountPath": home })];
    let mut paths = BTreeSet::from([home]);
    let mut names = BTreeSet::new();
    if spec.container.mounts.len() - spec.container.other_mounts().count() > 1 {
        return Err("the template mounts the home folder more than once".to_owned());
    }
    for mount in spec.container.other_mounts() {
        if !paths.insert(&mount.mount_path) {
            return Err(format!(
                "the template mounts two volumes at {:?}",
                mount.mount_path
            ));
        }
        let name = dns_label(&mount.name, MAX_LABEL);
        mounts.push(json!({ "name": name, "mountPath": mount.mount_path, "readOnly": mount.read_only }));
        if names.insert(name.clone()) {
            volumes.push(json!({ "name": name, "emptyDir": {} }));
        }
    }
    if spec.container.security.read_only_root_filesystem && paths.insert("/tmp") {
        mounts.push(json!({ "name": "regent-tmp", "mountPath": "/tmp" }));
        volumes.push(json!({ "name": "regent-tmp", "emptyDir": {} }));
    }
    if let Some(bytes) = spec.shm_bytes()
        && paths.insert("/dev/shm")
    {
        mounts.push(json!({ "name": "regent-shm", "mountPath": "/dev/shm" }));
        volumes.push(
            json!({ "name": "regent-shm", "emptyDir": { "medium": "Memory", "sizeLimit": bytes.to_string() } }),
        );
    }
    if let Some(path) = paths.iter().find(|path| !path.starts_with('/')) {
        return Err(format!("mount path {path:?} must be absolute"));
    }
    Ok((volumes, mounts))
}

#[cfg(test)]
mod tests {
    use regent_types::template::ManifestMount;

    use super::*;
    use crate::test_spec::{options, spec};

    fn pod_of(spec: &StartSpec) -> Result<Value, String> {
        Ok(crate::test_spec::pod(&options(), spec)?["spec"].take())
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
    fn duplicate_mounts_are_rejected() {
        let mount = |name: &str, path: &str| ManifestMount {
            name: name.to_owned(),
            mount_path: path.to_owned(),
            read_only: false,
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
        spec.container.mounts[1] = mount("twice", "/home/user");
        pod_of(&spec).unwrap_err();
        spec.container.mounts[1] = mount("home", "/second");
        pod_of(&spec).unwrap_err();
        spec.container.mounts[1] = mount("relative", "cache");
        pod_of(&spec).unwrap_err();
    }

    #[test]
    fn variables_cannot_choose_gpus() {
        let mut spec = spec();
        spec.env.insert(NO_GPUS.0.to_owned(), "all".to_owned());
        assert_eq!(variables(&options(), &spec).unwrap()[NO_GPUS.0], "void");
        spec.gpus = 1;
        assert_eq!(variables(&options(), &spec).unwrap().get(NO_GPUS.0), None);
    }

    #[test]
    fn runtime_class_needs_permission_of_the_agent() {
        let mut spec = spec();
        let allowing = KubernetesOptions {
            allowed_runtimes: vec!["gvisor".to_owned()],
            ..options()
        };
        let class = |spec: &StartSpec| {
            crate::test_spec::pod(&allowing, spec).map(|pod| pod["spec"]["runtimeClassName"].clone())
        };
        assert_eq!(class(&spec), Ok(Value::Null));
        spec.container.security.runtime = Some("gvisor".to_owned());
        assert_eq!(class(&spec), Ok(json!("gvisor")));
        assert!(pod_of(&spec).unwrap_err().contains("kubernetes-allow-runtime"));
        spec.container.security.runtime = Some("kata".to_owned());
        class(&spec).unwrap_err();
    }
}
