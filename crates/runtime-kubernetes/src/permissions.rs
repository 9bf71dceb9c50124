//! Permissions that an agent gives to pods, and the check of everything outside of itself that a pod refers to.
//!
//! Operators of Regent write templates, but only the owner of the agent's settings has rights in Kubernetes. Invariant: no permission
//! covers the Secret or a claim of a session.

use std::fmt;
use std::str::FromStr;

use serde_json::Value;

use crate::merge::{containers, fields, items};
use crate::names::{is_claim_of_session, is_secret_of_session};

/// Types of volumes that contain only what the pod's other permissions cover.
const PLAIN_VOLUMES: [&str; 7] = [
    "configMap",
    "downwardAPI",
    "emptyDir",
    "image",
    "persistentVolumeClaim",
    "projected",
    "secret",
];
/// Annotations with which Multus connects a pod to other networks.
const NETWORK_ANNOTATIONS: [&str; 2] = ["k8s.v1.cni.cncf.io/networks", "v1.multus-cni.io/default-network"];

/// Object or privilege that a pod may use. It is parsed from texts such as `claim=datasets`, `secret=team-*` and `privileged`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Permission {
    kind: Kind,
    /// Empty for a kind without names. A final `*` matches any rest.
    name: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Field,
    Secret,
    ConfigMap,
    Claim,
    ServiceAccount,
    HostPath,
    Volume,
    HostNamespaces,
    Privileged,
}

impl FromStr for Permission {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (kind, name) = text.split_once('=').unwrap_or((text, ""));
        let has_name = !name.is_empty();
        let kind = match kind {
            "field" if has_name => Kind::Field,
            "secret" if has_name => Kind::Secret,
            "config-map" if has_name => Kind::ConfigMap,
            "claim" if has_name => Kind::Claim,
            "service-account" if has_name => Kind::ServiceAccount,
            "host-path" if has_name => Kind::HostPath,
            "volume" if has_name => Kind::Volume,
            "host-namespaces" if !has_name => Kind::HostNamespaces,
            "privileged" if !has_name => Kind::Privileged,
            _ => {
                return Err(format!(
                    "unknown permission {text:?}; use field=PATH, secret=NAME, config-map=NAME, claim=NAME, service-account=NAME, \
                     host-path=PATH, volume=TYPE, host-namespaces or privileged"
                ));
            }
        };
        Ok(Self {
            kind,
            name: name.to_owned(),
        })
    }
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = &self.name;
        match self.kind {
            Kind::Field => write!(f, "field={name}"),
            Kind::Secret => write!(f, "secret={name}"),
            Kind::ConfigMap => write!(f, "config-map={name}"),
            Kind::Claim => write!(f, "claim={name}"),
            Kind::ServiceAccount => write!(f, "service-account={name}"),
            Kind::HostPath => write!(f, "host-path={name}"),
            Kind::Volume => write!(f, "volume={name}"),
            Kind::HostNamespaces => f.write_str("host-namespaces"),
            Kind::Privileged => f.write_str("privileged"),
        }
    }
}

/// Returns an error unless the agent permits all objects, volumes and namespaces that a pod template uses.
pub(crate) fn check(permissions: &[Permission], pod: &Value) -> Result<(), String> {
    let spec = &pod["spec"];
    check_references(permissions, spec)?;
    for volume in items(&spec["volumes"]) {
        check_volume(permissions, volume)?;
    }
    check_service_account(permissions, spec)?;
    if spec["hostPID"] == true || spec["hostIPC"] == true || bypasses_network_policies(pod) {
        require(permissions, Kind::HostNamespaces, "")?;
    }
    Ok(())
}

/// Returns an error that names the missing setting, unless the agent has a permission.
pub(crate) fn require(permissions: &[Permission], kind: Kind, name: &str) -> Result<(), String> {
    let is_of_session = match kind {
        Kind::Secret => is_secret_of_session(name),
        Kind::Claim => is_claim_of_session(name),
        Kind::Field
        | Kind::ConfigMap
        | Kind::ServiceAccount
        | Kind::HostPath
        | Kind::Volume
        | Kind::HostNamespaces
        | Kind::Privileged => false,
    };
    if is_of_session {
        return Err(format!(
            "podTemplate refers to {name}; such names are reserved for sessions and their homes"
        ));
    }
    let mut granted = permissions.iter().filter(|granted| granted.kind == kind);
    if granted.any(|granted| {
        granted
            .name
            .strip_suffix('*')
            .map_or(granted.name == name, |start| name.starts_with(start))
    }) {
        return Ok(());
    }
    let needed = Permission {
        kind,
        name: name.to_owned(),
    };
    Err(format!(
        "podTemplate needs the permission `{needed}`, which this agent does not give (kubernetes-allow)"
    ))
}

/// Returns whether a pod, or the kubelet on its behalf, has connections to which no network policy applies.
pub(crate) fn bypasses_network_policies(pod: &Value) -> bool {
    let uses_host = |container: &Value| {
        let has_port = items(&container["ports"]).any(|port| !port["hostPort"].is_null());
        // Probes are fields of the container, and hooks are fields of its lifecycle.
        let mut handlers = fields(container).chain(fields(&container["lifecycle"]));
        has_port
            || handlers.any(|(_, handler)| {
                handler["httpGet"]["host"].is_string() || handler["tcpSocket"]["host"].is_string()
            })
    };
    pod["spec"]["hostNetwork"] == true
        || containers(pod).any(uses_host)
        || fields(&pod["metadata"]["annotations"]).any(|(key, _)| NETWORK_ANNOTATIONS.contains(&key))
}

/// Finds Secrets, ConfigMaps and claims by the names of their fields, at any depth. That includes the credentials of all types of
/// volumes.
fn check_references(permissions: &[Permission], value: &Value) -> Result<(), String> {
    let require_named = |kind, name: &Value| {
        name.as_str()
            .map_or(Ok(()), |name| require(permissions, kind, name))
    };
    for (key, field) in fields(value) {
        match key {
            "claimName" => require_named(Kind::Claim, field)?,
            "dataSource" | "dataSourceRef" => require_named(Kind::Claim, &field["name"])?,
            "configMap" | "configMapRef" | "configMapKeyRef" => {
                require_named(Kind::ConfigMap, &field["name"])?;
            }
            "secretName" => require_named(Kind::Secret, field)?,
            _ if key.to_ascii_lowercase().contains("secret") => {
                for reference in items(field).chain([field]) {
                    require_named(Kind::Secret, &reference["name"])?;
                }
            }
            _ => {}
        }
        check_references(permissions, field)?;
    }
    items(value).try_for_each(|item| check_references(permissions, item))
}

fn check_volume(permissions: &[Permission], volume: &Value) -> Result<(), String> {
    for (kind, source) in fields(volume) {
        if kind == "hostPath" {
            // The API server rejects `..` in the path.
            require(
                permissions,
                Kind::HostPath,
                source["path"].as_str().unwrap_or_default(),
            )?;
        } else if kind != "name" && !PLAIN_VOLUMES.contains(&kind) {
            require(permissions, Kind::Volume, kind)?;
        }
    }
    Ok(())
}

fn check_service_account(permissions: &[Permission], spec: &Value) -> Result<(), String> {
    // Kubernetes still accepts the older field.
    let names =
        ["serviceAccountName", "serviceAccount"].map(|field| spec[field].as_str().unwrap_or_default());
    let mut accounts: Vec<&str> = names.into_iter().filter(|name| !name.is_empty()).collect();

    let mut sources = items(&spec["volumes"]).flat_map(|volume| items(&volume["projected"]["sources"]));
    let has_credentials = spec["automountServiceAccountToken"] != false
        || sources
            .any(|source| source["serviceAccountToken"].is_object() || source["podCertificate"].is_object());
    if accounts.is_empty() && has_credentials {
        accounts.push("default");
    }
    accounts
        .into_iter()
        .try_for_each(|name| require(permissions, Kind::ServiceAccount, name))
}

#[cfg(test)]
mod tests {
    use regent_types::template::Network;

    use super::*;
    use crate::options::KubernetesOptions;
    use crate::test_spec::{options, patched, pod};

    /// Permissions, each with the `spec` of a patch that needs it.
    const CASES: &str = "\
        secret=NAME volumes: [{name: v, secret: {secretName: NAME}}]
        secret=NAME volumes: [{name: v, projected: {sources: [{secret: {name: NAME}}]}}]
        secret=NAME volumes: [{name: v, csi: {nodePublishSecretRef: {name: NAME}}}]
        secret=NAME imagePullSecrets: [{name: NAME}]
        secret=NAME containers: [{name: session, envFrom: [{secretRef: {name: NAME}}]}]
        secret=NAME initContainers: [{name: i, env: [{name: A, valueFrom: {secretKeyRef: {name: NAME}}}]}]
        config-map=NAME volumes: [{name: v, configMap: {name: NAME}}]
        config-map=NAME volumes: [{name: v, projected: {sources: [{configMap: {name: NAME}}]}}]
        config-map=NAME containers: [{name: session, envFrom: [{configMapRef: {name: NAME}}]}]
        config-map=NAME containers: [{name: session, env: [{name: A, valueFrom: {configMapKeyRef: {name: NAME}}}]}]
        claim=NAME volumes: [{name: v, persistentVolumeClaim: {claimName: NAME}}]
        claim=NAME volumes: [{name: v, ephemeral: {volumeClaimTemplate: {spec: {dataSource: {name: NAME}}}}}]
        service-account=a serviceAccountName: a
        service-account=a serviceAccount: a
        service-account=default automountServiceAccountToken: null
        service-account=default volumes: [{name: v, projected: {sources: [{serviceAccountToken: {}}]}}]
        host-path=/etc volumes: [{name: v, hostPath: {path: /etc}}]
        volume=nfs volumes: [{name: v, nfs: {}}]
        host-namespaces hostPID: true
        host-namespaces hostIPC: true
        host-namespaces hostNetwork: true
        host-namespaces containers: [{name: c, ports: [{containerPort: 1, hostPort: 1}]}]
        host-namespaces containers: [{name: session, lifecycle: {postStart: {httpGet: {host: other}}}}]
        privileged containers: [{name: session, securityContext: null}]
        privileged initContainers: [{name: i, securityContext: {privileged: true}}]
        privileged containers: [{name: c, securityContext: {capabilities: {drop: []}}}]
        privileged containers: [{name: c, securityContext: {procMount: Unmasked}}]
        privileged containers: [{name: c, securityContext: {seccompProfile: {type: Unconfined}}}]
        privileged securityContext: {seccompProfile: null}
        privileged securityContext: {seLinuxOptions: {type: spc_t}}";

    fn cases() -> impl Iterator<Item = (&'static str, &'static str)> {
        CASES.lines().map(|line| line.trim().split_once(' ').unwrap())
    }

    fn start(permission: &str, patch: &str, network: Network) -> Result<Value, String> {
        let permissions = [permission, "volume=csi", "volume=ephemeral"].map(|text| text.parse().unwrap());
        let mut spec = patched(&format!("spec: {{{patch}}}"));
        spec.network = network;
        pod(
            &KubernetesOptions {
                permissions: permissions.into(),
                ..options()
            },
            &spec,
        )
    }

    #[test]
    fn each_reference_and_privilege_needs_its_permission() {
        for (permission, patch) in cases() {
            let error = start("secret=NAM", patch, Network::Outbound).unwrap_err();
            assert!(error.contains(&format!("`{permission}`")), "{patch}: {error}");
            start(permission, patch, Network::Outbound).unwrap();
        }
    }

    #[test]
    fn no_permission_covers_the_objects_of_sessions() {
        let home = crate::test_spec::scope().home(regent_types::HomeId(7));
        for (kind, name) in [("secret", crate::names::new_variables()), ("claim", home)] {
            for (_, patch) in cases().filter(|(permission, _)| permission.starts_with(kind)) {
                start(&format!("{kind}=*"), patch, Network::Public).unwrap();
                let error = start(
                    &format!("{kind}=*"),
                    &patch.replace("NAME", &name),
                    Network::Public,
                )
                .unwrap_err();
                assert!(error.contains("reserved"), "{patch}: {error}");
            }
        }
    }

    #[test]
    fn host_network_cannot_undo_a_restricted_network() {
        for network in [Network::Public, Network::Restricted, Network::None] {
            start("host-namespaces", "hostNetwork: true", network).unwrap_err();
        }
    }
}
