//! Security contexts of a session's pod, and their check after the patches.
//!
//! Every container uses the default seccomp profile, has only the capabilities that its template requests, and cannot
//! gain privileges. With the `restricted` pod security standard it must also not run as root, and can add no capability
//! except `NET_BIND_SERVICE`.

use regent_runtime::requested_capabilities;
use regent_types::template::ManifestSecurity;
use serde_json::{Value, json};

use crate::merge::{containers, fields, items};
use crate::options::KubernetesOptions;
use crate::permissions::{self, Kind};

/// The only capability that the `restricted` standard allows.
const RESTRICTED_CAPABILITY: &str = "NET_BIND_SERVICE";
/// Group that owns the volumes; most images call it `users`. Kubernetes adds it to the groups of whichever user runs the program.
/// It is the same for all sessions, because a volume that is mounted with another group loses the modes of its files.
const VOLUME_GROUP: u32 = 100;
/// Beginning of the annotations that preceded the field `appArmorProfile`.
const APPARMOR_ANNOTATION: &str = "container.apparmor.security.beta.kubernetes.io/";

/// Returns the context of any container without privileges.
pub(crate) fn container_context() -> Value {
    json!({ "allowPrivilegeEscalation": false, "capabilities": { "drop": ["ALL"] } })
}

/// Returns the context of the session's container, or an error for a capability that is not allowed.
pub(crate) fn session_context(
    options: &KubernetesOptions,
    requested: &ManifestSecurity,
) -> Result<Value, String> {
    let mut context = container_context();
    context["readOnlyRootFilesystem"] = requested.read_only_root_filesystem.into();
    context["capabilities"]["add"] = allowed_capabilities(options, requested)?.into();
    Ok(context)
}

/// Returns the context of the pod around the session's container.
pub(crate) fn pod_context(options: &KubernetesOptions, container: &Value) -> Value {
    let mut context = json!({
        "seccompProfile": { "type": "RuntimeDefault" },
        "fsGroup": VOLUME_GROUP,
        // Otherwise each mount opens all files to the group, and OpenSSH and PostgreSQL refuse them.
        "fsGroupChangePolicy": "OnRootMismatch",
    });
    if options.restricted {
        context["runAsNonRoot"] = true.into();
    }
    if items(&container["securityContext"]["capabilities"]["add"]).any(|name| name == RESTRICTED_CAPABILITY) {
        // Capabilities have no effect for other users than root. Docker and containerd 2 set this for every container.
        context["sysctls"] = json!([{ "name": "net.ipv4.ip_unprivileged_port_start", "value": "0" }]);
    }
    context
}

/// Returns an error if a container of a pod template has more privileges than the agent allows.
pub(crate) fn check(options: &KubernetesOptions, pod: &Value) -> Result<(), String> {
    let has_apparmor_annotation =
        fields(&pod["metadata"]["annotations"]).any(|(key, _)| key.starts_with(APPARMOR_ANNOTATION));
    for container in containers(pod) {
        // The container's own fields replace those of the pod.
        let inherited = fields(&pod["spec"]["securityContext"]).chain(fields(&container["securityContext"]));
        let context: Value = inherited.map(|(name, value)| (name, value.clone())).collect();

        if options.restricted && (context["runAsUser"] == 0 || context["runAsNonRoot"] != true) {
            return Err(
                "the template runs as root, which restricted pods do not allow (kubernetes-pod-security)"
                    .to_owned(),
            );
        }
        let added = items(&context["capabilities"]["add"]).filter_map(Value::as_str);
        let requested = ManifestSecurity {
            capabilities: added.map(str::to_owned).collect(),
            ..ManifestSecurity::default()
        };
        for name in allowed_capabilities(options, &requested)? {
            if options.restricted && name != RESTRICTED_CAPABILITY {
                return Err(format!(
                    "the template requests capability {name}, but restricted pods allow only {RESTRICTED_CAPABILITY}"
                ));
            }
        }
        if has_apparmor_annotation || !is_confined(&context) {
            permissions::require(&options.permissions, Kind::Privileged, "")?;
        }
    }
    Ok(())
}

fn allowed_capabilities(
    options: &KubernetesOptions,
    requested: &ManifestSecurity,
) -> Result<Vec<String>, String> {
    requested_capabilities(
        requested,
        &options.allowed_capabilities,
        "kubernetes-allow-capability",
    )
}

/// Returns whether a context keeps all default protections. A field that this version does not know counts as a privilege.
fn is_confined(context: &Value) -> bool {
    let required = ["allowPrivilegeEscalation", "capabilities", "seccompProfile"];
    let is_harmless = |(name, value): (&str, &Value)| match name {
        "privileged" | "allowPrivilegeEscalation" => value == false,
        "capabilities" => items(&value["drop"]).any(|name| name == "ALL"),
        "seccompProfile" | "appArmorProfile" => value["type"] == "RuntimeDefault",
        // A kubelet accepts only the sysctls that it considers safe.
        "sysctls"
        | "readOnlyRootFilesystem"
        | "runAsUser"
        | "runAsGroup"
        | "runAsNonRoot"
        | "fsGroup"
        | "fsGroupChangePolicy"
        | "supplementalGroups"
        | "supplementalGroupsPolicy" => true,
        _ => false,
    };
    required.iter().all(|name| !context[name].is_null()) && fields(context).all(is_harmless)
}

#[cfg(test)]
mod tests {
    use regent_types::AgentId;

    use super::*;

    fn options(restricted: bool, allowed: &[&str]) -> KubernetesOptions {
        KubernetesOptions {
            restricted,
            allowed_capabilities: allowed.iter().map(|&name| name.to_owned()).collect(),
            ..KubernetesOptions::new(AgentId::new("a").unwrap(), "/nowhere")
        }
    }

    #[derive(Debug)]
    struct Contexts {
        pod: Value,
        container: Value,
    }

    fn contexts(options: &KubernetesOptions, requested: &ManifestSecurity) -> Result<Contexts, String> {
        let mut spec = crate::test_spec::spec();
        spec.container.security = requested.clone();
        let pod = &crate::test_spec::pod(options, &spec)?["spec"];
        Ok(Contexts {
            pod: pod["securityContext"].clone(),
            container: pod["containers"][0]["securityContext"].clone(),
        })
    }

    fn requesting(capability: &str) -> ManifestSecurity {
        ManifestSecurity {
            capabilities: vec![capability.to_owned()],
            ..ManifestSecurity::default()
        }
    }

    #[test]
    fn capabilities_are_dropped_unless_requested() {
        let contexts = contexts(
            &options(true, &["NET_BIND_SERVICE"]),
            &ManifestSecurity::default(),
        )
        .unwrap();
        assert_eq!(contexts.container["capabilities"]["drop"], json!(["ALL"]));
        assert_eq!(contexts.container["capabilities"]["add"], json!([]));
        assert_eq!(contexts.container["allowPrivilegeEscalation"], json!(false));
        assert_eq!(contexts.pod["runAsNonRoot"], json!(true));
    }

    #[test]
    fn capability_needs_permission_of_agent_and_pod_standard() {
        let bind = contexts(
            &options(true, &["cap_net_bind_service"]),
            &requesting("NET_BIND_SERVICE"),
        );
        assert_eq!(
            bind.unwrap().container["capabilities"]["add"],
            json!(["NET_BIND_SERVICE"])
        );
        let refused = contexts(&options(true, &[]), &requesting("NET_BIND_SERVICE")).unwrap_err();
        assert!(
            refused.contains("NET_BIND_SERVICE") && refused.contains("allow-capability"),
            "{refused}"
        );
        let refused = contexts(&options(true, &["CHOWN"]), &requesting("CHOWN")).unwrap_err();
        assert!(
            refused.contains("CHOWN") && refused.contains("restricted"),
            "{refused}"
        );
        contexts(&options(false, &["CHOWN"]), &requesting("CAP_CHOWN")).unwrap();
    }

    #[test]
    fn only_baseline_pods_run_as_root() {
        let root = ManifestSecurity {
            run_as_user: Some(0),
            ..ManifestSecurity::default()
        };
        contexts(&options(true, &[]), &root).unwrap_err();
        let allowed = contexts(&options(false, &[]), &root).unwrap();
        assert_eq!(allowed.pod["runAsUser"], json!(0));
        assert_eq!(allowed.pod.get("runAsNonRoot"), None);

        let start = ManifestSecurity {
            start_as_root: Some(true),
            ..ManifestSecurity::default()
        };
        contexts(&options(true, &["start-as-root"]), &start).unwrap_err();
        contexts(&options(false, &["CHOWN"]), &start).unwrap_err();
        let allowed = contexts(&options(false, &["start-as-root"]), &start).unwrap();
        assert_eq!(allowed.pod["runAsUser"], json!(0));
        assert_eq!(allowed.container["capabilities"]["add"][0], "CHOWN");
    }
}
