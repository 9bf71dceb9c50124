//! Security contexts of a session's pod, from the template's requests and the agent's options.
//!
//! Every container uses the default seccomp profile, has only the capabilities that its template requests, and cannot
//! gain privileges. With the `restricted` pod security standard it must also not run as root, and can add no capability
//! except `NET_BIND_SERVICE`.

use regent_runtime::{requested_capabilities, requested_user};
use regent_types::template::ManifestSecurity;
use serde_json::{Value, json};

use crate::options::KubernetesOptions;

/// The only capability that the `restricted` standard allows.
const RESTRICTED_CAPABILITY: &str = "NET_BIND_SERVICE";

/// Security contexts of a pod and of its container.
#[derive(Debug)]
pub(crate) struct Contexts {
    pub(crate) pod: Value,
    pub(crate) container: Value,
}

/// Builds the contexts. The error text says which request is not allowed.
pub(crate) fn contexts(
    options: &KubernetesOptions,
    requested: &ManifestSecurity,
) -> Result<Contexts, String> {
    let user = requested_user(requested).or(options.run_as_user);
    if options.restricted && user == Some(0) {
        return Err(
            "the template runs as root, which restricted pods do not allow (kubernetes-pod-security)"
                .to_owned(),
        );
    }
    let add = requested_capabilities(
        requested,
        &options.allowed_capabilities,
        "kubernetes-allow-capability",
    )?;
    if let Some(name) = add
        .iter()
        .find(|name| options.restricted && *name != RESTRICTED_CAPABILITY)
    {
        return Err(format!(
            "the template requests capability {name}, but restricted pods allow only {RESTRICTED_CAPABILITY}"
        ));
    }
    let mut pod = json!({ "seccompProfile": { "type": "RuntimeDefault" } });
    let mut container = json!({
        "allowPrivilegeEscalation": false,
        "privileged": false,
        "readOnlyRootFilesystem": requested.read_only_root_filesystem,
        "capabilities": { "drop": ["ALL"], "add": add },
    });
    if options.restricted {
        pod["runAsNonRoot"] = true.into();
        container["runAsNonRoot"] = true.into();
    }
    if add.iter().any(|name| name == RESTRICTED_CAPABILITY) {
        // Capabilities have no effect for other users than root. Docker and containerd 2 set this for every container.
        pod["sysctls"] = json!([{ "name": "net.ipv4.ip_unprivileged_port_start", "value": "0" }]);
    }
    if let Some(user) = user {
        pod["runAsUser"] = user.into();
        // Makes the volumes writable for the user.
        pod["fsGroup"] = user.into();
    }
    Ok(Contexts { pod, container })
}

/// Returns the runtime class that the template requests, or an error if it is not allowed.
pub(crate) fn runtime_class<'a>(
    options: &KubernetesOptions,
    requested: &'a ManifestSecurity,
) -> Result<Option<&'a str>, String> {
    match &requested.runtime {
        Some(name) if !options.allowed_runtimes.contains(name) => Err(format!(
            "the template requests runtime {name:?}, which this agent does not allow (kubernetes-allow-runtime)"
        )),
        allowed => Ok(allowed.as_deref()),
    }
}

#[cfg(test)]
mod tests {
    use regent_types::AgentId;

    use super::*;

    fn options(restricted: bool, allowed: &[&str]) -> KubernetesOptions {
        KubernetesOptions {
            restricted,
            allowed_capabilities: allowed.iter().map(|&name| name.to_owned()).collect(),
            run_as_user: Some(1000),
            ..KubernetesOptions::new(AgentId::new("a").unwrap(), "/nowhere")
        }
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
        assert_eq!(
            (&contexts.pod["runAsUser"], &contexts.pod["fsGroup"]),
            (&json!(1000), &json!(1000))
        );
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
