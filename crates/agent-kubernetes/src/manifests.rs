//! Builds the Kubernetes objects of a session: Deployment, Service, network policy and `PersistentVolumeClaim`
//! ("claim"). Pure. `pod_template` builds the pod template of the Deployment.

use std::collections::BTreeMap;

use regent_runtime::{HomeReport, StartSpec};
use regent_types::template::Network;
use serde_json::{Value, json};

use crate::names::{Labels, Scope, annotation, label};
use crate::options::KubernetesOptions;
use crate::pod_template::{self, Port};
use crate::policies;
use crate::record::{SessionPhase, SessionRecord};

#[derive(Debug)]
pub(crate) struct SessionManifests {
    /// Name of the Deployment.
    pub(crate) name: String,
    pub(crate) deployment: Value,
    /// `None` if the session has no port, because a Service needs at least one.
    service: Option<Value>,
    /// `None` if the session has no network.
    policy: Option<Value>,
}

impl SessionManifests {
    /// Builds the objects. The error text says which part of the start request is invalid or not allowed.
    pub(crate) fn new(scope: &Scope, options: &KubernetesOptions, spec: &StartSpec) -> Result<Self, String> {
        let name = scope.object(&spec.session);
        let ports = pod_template::ports(spec)?;
        let mut session_labels = scope.labels();
        session_labels.insert(label::SESSION, spec.session.to_string());
        session_labels.insert(label::START, spec.start_id.to_string());
        let annotations = annotations(scope, spec);

        let metadata = json!({ "name": name, "labels": session_labels, "annotations": annotations });
        let user = scope.user_labels(&spec.user, spec.user_id);
        let policy = policies::allow(&metadata, spec, &session_labels, &user);
        let service = (!ports.is_empty()).then(|| {
            let ports: Vec<Value> = ports.iter().map(Port::to_service_port).collect();
            json!({
                "apiVersion": "v1", "kind": "Service", "metadata": metadata,
                "spec": { "type": "ClusterIP", "selector": session_labels, "ports": ports },
            })
        });
        let pod = pod_template::pod(options, spec, &ports, &scope.home(spec.home.id))?;
        let mut deployment_annotations = annotations.clone();
        let (phase, starting) = SessionPhase::Starting.annotation();
        let ready_timeout = spec
            .port
            .as_ref()
            .map_or(0, |port| port.ready_timeout.as_millis());
        deployment_annotations.extend([
            (phase, starting.to_owned()),
            (annotation::STARTED_TOKEN, spec.token.to_string()),
            (annotation::READY_TIMEOUT, ready_timeout.to_string()),
            (
                annotation::NOTES,
                serde_json::to_string(&spec.notes()).map_err(|error| error.to_string())?,
            ),
        ]);
        let deployment = json!({
            "apiVersion": "apps/v1", "kind": "Deployment",
            "metadata": { "name": name, "labels": session_labels, "annotations": deployment_annotations },
            "spec": {
                "replicas": SessionPhase::Starting.replicas(),
                "revisionHistoryLimit": 0,
                // A rolling update would run two pods that write to the same home.
                "strategy": { "type": "Recreate" },
                "selector": { "matchLabels": session_labels },
                // Values that change, such as token and phase, must not be in the pod template: Kubernetes replaces the
                // pod after each change of it.
                "template": {
                    "metadata": {
                        "labels": pod_labels(scope, spec, &session_labels),
                        "annotations": without(annotation::TOKEN, &annotations),
                    },
                    "spec": pod,
                },
            },
        });
        Ok(Self {
            name,
            deployment,
            service,
            policy,
        })
    }

    /// Returns the manifest of the network policy, or `None` if the session has no network.
    pub(crate) fn policy(&self, owner: &SessionRecord) -> Option<Value> {
        self.policy.as_ref().map(|policy| with_owner(policy, owner))
    }

    /// Returns the manifest of the Service, or `None` if the session has no port.
    pub(crate) fn service(&self, owner: &SessionRecord) -> Option<Value> {
        self.service.as_ref().map(|service| with_owner(service, owner))
    }
}

/// Returns the manifest of a home's claim.
pub(crate) fn claim(scope: &Scope, options: &KubernetesOptions, home: &HomeReport) -> Value {
    let annotations = json!({ annotation::USER: home.user, annotation::HOME: json!(home).to_string() });
    let mut claim = json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "metadata": { "name": scope.home(home.home_id), "labels": scope.labels(), "annotations": annotations },
        "spec": {
            "accessModes": ["ReadWriteOnce"],
            "resources": { "requests": { "storage": options.home_size } },
        },
    });
    if let Some(class) = &options.storage_class {
        claim["spec"]["storageClassName"] = class.as_str().into();
    }
    claim
}

/// Makes the Deployment the owner of an object, so that Kubernetes deletes both together. `blockOwnerDeletion` stays
/// false: it may require an additional permission, and a stop waits for the deletion itself.
fn with_owner(object: &Value, owner: &SessionRecord) -> Value {
    let mut object = object.clone();
    object["metadata"]["ownerReferences"] = json!([{
        "apiVersion": "apps/v1", "kind": "Deployment", "name": owner.name, "uid": owner.uid,
        "controller": false, "blockOwnerDeletion": false,
    }]);
    object
}

/// Adds the labels by which network policies select a pod.
fn pod_labels(scope: &Scope, spec: &StartSpec, session_labels: &Labels) -> Labels {
    let mut labels = session_labels.clone();
    labels.extend(scope.user_labels(&spec.user, spec.user_id));
    labels.extend(match spec.network {
        Network::Public => Some((label::NETWORK, label::PUBLIC_NETWORK.to_owned())),
        Network::Outbound => None,
        Network::None => Some((label::NETWORK, label::NO_NETWORK.to_owned())),
    });
    if spec.container.security.runtime.is_some() {
        labels.insert(label::DIRECT, "true".to_owned());
    }
    labels
}

/// Returns annotations with the fencing token and the original names. Labels hold only a converted form of some names.
fn annotations(scope: &Scope, spec: &StartSpec) -> BTreeMap<&'static str, String> {
    BTreeMap::from([
        (annotation::AGENT, scope.agent.to_string()),
        (annotation::CLUSTER, scope.cluster.to_string()),
        (annotation::SESSION, spec.session.to_string()),
        (annotation::USER, spec.user.to_string()),
        (annotation::TEMPLATE, spec.template.to_string()),
        (annotation::TOKEN, spec.token.to_string()),
    ])
}

fn without(removed: &str, annotations: &BTreeMap<&'static str, String>) -> BTreeMap<&'static str, String> {
    let mut annotations = annotations.clone();
    annotations.remove(removed);
    annotations
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use k8s_openapi::api::apps::v1::Deployment;
    use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Service};
    use k8s_openapi::api::networking::v1::NetworkPolicy;
    use regent_runtime::PortSpec;
    use regent_types::template::{ManifestPort, ManifestToleration};
    use regent_types::{AgentId, ClusterId, FencingToken};
    use serde::Serialize;
    use serde::de::DeserializeOwned;

    use super::*;
    use crate::test_spec::{options, spec};

    fn scope() -> Scope {
        Scope {
            agent: AgentId::new("k8s").unwrap(),
            cluster: ClusterId::new("c1").unwrap(),
        }
    }

    fn manifests(spec: &StartSpec) -> SessionManifests {
        SessionManifests::new(&scope(), &options(), spec).unwrap()
    }

    fn deployment(spec: &StartSpec) -> Value {
        manifests(spec).deployment
    }

    fn container(spec: &StartSpec) -> Value {
        deployment(spec)["spec"]["template"]["spec"]["containers"][0].clone()
    }

    fn record(spec: &StartSpec) -> SessionRecord {
        let mut deployment = deployment(spec);
        deployment["metadata"]["uid"] = "u1".into();
        SessionRecord::parse(&serde_json::from_value(deployment).unwrap()).unwrap()
    }

    #[test]
    fn deployment_stores_the_start_parameters() {
        let record = record(&spec());
        assert_eq!(record.session, spec().session);
        assert_eq!(
            (record.start_id, record.started_token, record.replicas),
            (spec().start_id, FencingToken(7), 1)
        );
        assert_eq!(record.phase, SessionPhase::Starting);
        assert_eq!(record.notes, spec().notes());
        assert_eq!(record.metadata["cpuLimit"], "250m");
        assert_eq!(record.metadata["memoryLimit"], "67108864");
        let deployment = deployment(&spec());
        assert_eq!(
            deployment["metadata"]["annotations"][annotation::USER],
            "Alice@example.com"
        );
        // A change of the pod template would restart the pod, so the template must not contain the token.
        let pod = &deployment["spec"]["template"];
        assert_eq!(pod["metadata"]["annotations"].get(annotation::TOKEN), None);
        assert_eq!(pod["spec"]["automountServiceAccountToken"], false);
        assert_eq!(pod["spec"]["enableServiceLinks"], false);
        let resources = &pod["spec"]["containers"][0]["resources"];
        assert_eq!(resources["limits"], resources["requests"]);
    }

    /// The API server silently ignores unknown fields.
    #[test]
    fn manifests_have_known_fields_only() {
        fn check<K: DeserializeOwned + Serialize>(object: &Value) {
            let typed: K = serde_json::from_value(object.clone()).unwrap();
            assert_eq!(serde_json::to_value(typed).unwrap(), *object);
        }
        let mut spec = spec();
        spec.port = Some(PortSpec {
            container_port: Some(3000),
            ready_timeout: Duration::ZERO,
        });
        spec.container.tolerations = vec![ManifestToleration::default()];
        spec.container.image_pull_secrets = vec!["registry".to_owned()];
        spec.container.security.read_only_root_filesystem = true;
        let manifests = manifests(&spec);
        let owner = record(&spec);
        check::<Deployment>(&manifests.deployment);
        check::<Service>(&manifests.service(&owner).unwrap());
        check::<NetworkPolicy>(&manifests.policy(&owner).unwrap());
        check::<PersistentVolumeClaim>(&claim(&scope(), &options(), &spec.new_home().unwrap()));
    }

    #[test]
    fn port_of_the_session_url_comes_first() {
        let port = |number, protocol: &str| ManifestPort {
            name: "a name that is much too long".to_owned(),
            container_port: number,
            protocol: protocol.to_owned(),
            app_protocol: regent_types::template::AppProtocol::Http,
            host: None,
        };
        let mut spec = spec();
        assert!(manifests(&spec).service(&record(&spec)).is_none());
        spec.container.ports = vec![
            port(53, "udp"),
            port(80, ""),
            port(3000, "TCP"),
            port(3000, "TCP"),
        ];
        spec.port = Some(PortSpec {
            container_port: Some(3000),
            ready_timeout: Duration::from_secs(5),
        });
        let ports = container(&spec)["ports"].clone();
        let numbers: Vec<&Value> = ports
            .as_array()
            .unwrap()
            .iter()
            .map(|port| &port["containerPort"])
            .collect();
        assert_eq!(numbers, [3000, 53, 80]);
        assert_eq!(container(&spec)["readinessProbe"]["tcpSocket"]["port"], 3000);
        assert_eq!(record(&spec).ready_timeout, Duration::from_secs(5));
        let service = manifests(&spec).service(&record(&spec));
        assert_eq!(service.unwrap()["spec"]["ports"][1]["name"], "udp-53");
        spec.container.ports = vec![port(80, "carrier pigeon")];
        assert!(
            SessionManifests::new(&scope(), &options(), &spec)
                .unwrap_err()
                .contains("CARRIER PIGEON")
        );
    }
}
