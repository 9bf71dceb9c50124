//! Builds the Kubernetes objects of a session: ConfigMap, Secret, Service, network policy and claim. `pod_spec` builds the pod,
//! and `pod_template` patches it.

use std::collections::BTreeMap;

use regent_runtime::{RuntimeError, StartSpec};
use regent_types::Memory;
use regent_types::template::Network;
use serde_json::{Value, json};

use crate::folders;
use crate::merge;
use crate::names::{self, Labels, Scope, annotation, key, label};
use crate::options::KubernetesOptions;
use crate::pod_spec::{self, Port};
use crate::pod_template;
use crate::policies;
use crate::record::{SessionPhase, SessionRecord};

pub(crate) struct SessionManifests {
    /// Name of the ConfigMap.
    pub(crate) name: String,
    config_map: Value,
    /// Manifest of the pod, without its owner.
    pub(crate) pod: Value,
    /// Size of the home's claim, if that is below the disk limit.
    pub(crate) claim_size: Option<Memory>,
    secret: Value,
    /// `None` if the session has no port, because a Service needs at least one.
    service: Option<Value>,
    /// `None` if the session has no network.
    policy: Option<Value>,
}

impl SessionManifests {
    /// Builds the objects. The error text says which part of the start request is invalid or not allowed.
    pub(crate) fn new(scope: &Scope, options: &KubernetesOptions, spec: &StartSpec) -> Result<Self, String> {
        let name = scope.object(&spec.session);
        let ports = pod_spec::ports(spec)?;
        let mut session_labels = scope.labels();
        session_labels.insert(label::SESSION, spec.session.to_string());
        session_labels.insert(label::START, spec.start_id.to_string());
        session_labels.insert(label::HOME, spec.home.id.to_string());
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
        let secret = json!({
            "apiVersion": "v1", "kind": "Secret", "metadata": metadata,
            "immutable": true, "stringData": pod_spec::variables(options, spec)?,
        });

        let variables = names::new_variables();
        let pod = json!({
            "metadata": {
                "labels": pod_labels(scope, spec, &session_labels),
                "annotations": without(annotation::TOKEN, &annotations),
            },
            "spec": pod_spec::pod(options, spec, &ports)?,
        });
        let mut pod = pod_template::apply(options, spec, &pod)?;
        folders::attach(&mut pod, &spec.folders)?;
        pod_spec::attach(&mut pod, &scope.home(spec.home.id), &variables);
        merge::prepend(
            &mut pod["spec"]["schedulingGates"],
            json!({ "name": names::GATE }),
        );
        pod["apiVersion"] = "v1".into();
        pod["kind"] = "Pod".into();
        pod["metadata"]["name"] = scope.home(spec.home.id).into();

        let mut config_map_annotations = annotations.clone();
        let (phase, created) = SessionPhase::Created.annotation();
        let ready_timeout = spec
            .port
            .as_ref()
            .map_or(0, |port| port.ready_timeout.as_millis());
        config_map_annotations.extend([
            (phase, created.to_owned()),
            (annotation::VARIABLES, variables),
            (annotation::STARTED_TOKEN, spec.token.to_string()),
            (annotation::READY_TIMEOUT, ready_timeout.to_string()),
            (
                annotation::NOTES,
                serde_json::to_string(&spec.notes()).map_err(|error| error.to_string())?,
            ),
        ]);
        let config_map = json!({
            "apiVersion": "v1", "kind": "ConfigMap", "immutable": true,
            "metadata": { "name": name, "labels": session_labels, "annotations": config_map_annotations },
        });
        Ok(Self {
            name,
            config_map,
            pod,
            claim_size: None,
            secret,
            service,
            policy,
        })
    }

    /// Returns the manifest of the ConfigMap. It contains that of the pod, from which a wake creates another one.
    pub(crate) fn config_map(&self) -> Value {
        let container = &self.pod["spec"]["containers"][0];
        let limit = |name: &str| {
            container["resources"]["limits"][name]
                .as_str()
                .unwrap_or("unlimited")
        };
        let mut config_map = self.config_map.clone();
        config_map["data"] = json!({
            key::POD: self.pod.to_string(), key::CPU_LIMIT: limit("cpu"), key::MEMORY_LIMIT: limit("memory"),
        });
        if let Some(port) = container["ports"][0]["containerPort"].as_u64() {
            config_map["data"][key::PORT] = port.to_string().into();
        }
        if let Some(size) = self.claim_size {
            config_map["data"][key::CLAIM_SIZE] = size.to_string().into();
        }
        config_map
    }

    /// Returns the manifest of the Secret with the variables. An earlier call may have created its owner, and chosen its name.
    pub(crate) fn secret(&self, owner: &SessionRecord) -> Value {
        let mut secret = with_owner(&self.secret, owner);
        secret["metadata"]["name"] = owner.variables.as_str().into();
        secret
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

/// Returns the manifest of a new home's claim, or an error if this start must not create one.
pub(crate) fn claim(
    scope: &Scope,
    options: &KubernetesOptions,
    spec: &StartSpec,
) -> Result<Value, RuntimeError> {
    let home = spec.new_home()?;
    let size = spec
        .disk
        .map_or(options.home_size.clone(), |limit| Memory(limit.bytes).to_string());
    let annotations = json!({ annotation::USER: home.user, annotation::HOME: json!(home).to_string() });
    let mut claim = json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "metadata": { "name": scope.home(home.home_id), "labels": scope.labels(), "annotations": annotations },
        "spec": {
            "accessModes": ["ReadWriteOnce"],
            "resources": { "requests": { "storage": size } },
        },
    });
    if let Some(class) = spec
        .container
        .storage_class
        .as_ref()
        .or(options.storage_class.as_ref())
    {
        claim["spec"]["storageClassName"] = class.as_str().into();
    }
    claim["metadata"]["annotations"][annotation::REQUEST] = claim["spec"].to_string().into();
    Ok(claim)
}

/// Makes the ConfigMap the owner of an object, so that Kubernetes deletes both together. `blockOwnerDeletion` stays
/// false: it may require an additional permission, and a stop waits for the deletion itself. Without `controller`, `kubectl drain`
/// would refuse to evict the pod.
pub(crate) fn with_owner(object: &Value, owner: &SessionRecord) -> Value {
    let mut object = object.clone();
    object["metadata"]["ownerReferences"] = json!([{
        "apiVersion": "v1", "kind": "ConfigMap", "name": owner.name, "uid": owner.uid,
        "controller": true, "blockOwnerDeletion": false,
    }]);
    object
}

/// Adds the labels by which network policies select a pod.
fn pod_labels(scope: &Scope, spec: &StartSpec, session_labels: &Labels) -> Labels {
    let mut labels = session_labels.clone();
    // The owner's other sessions accept pods with these labels, and their addresses may be in an allowed network.
    if spec.network != Network::Restricted {
        labels.extend(scope.user_labels(&spec.user, spec.user_id));
    }
    labels.extend(match spec.network {
        Network::Public => Some((label::NETWORK, label::PUBLIC_NETWORK.to_owned())),
        Network::Outbound => None,
        // The policy of a restricted session adds its allowed networks.
        Network::None | Network::Restricted => Some((label::NETWORK, label::NO_NETWORK.to_owned())),
    });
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

    use regent_runtime::PortSpec;
    use regent_types::FencingToken;
    use regent_types::template::ManifestPort;

    use super::*;
    use crate::test_spec::{options, scope, spec};

    fn manifests(spec: &StartSpec) -> SessionManifests {
        SessionManifests::new(&scope(), &options(), spec).unwrap()
    }

    fn config_map(spec: &StartSpec) -> Value {
        manifests(spec).config_map()
    }

    fn container(spec: &StartSpec) -> Value {
        manifests(spec).pod["spec"]["containers"][0].clone()
    }

    fn record(spec: &StartSpec) -> SessionRecord {
        let mut config_map = config_map(spec);
        config_map["metadata"]["uid"] = "u1".into();
        SessionRecord::parse(&serde_json::from_value(config_map).unwrap()).unwrap()
    }

    #[test]
    fn config_map_stores_the_start_parameters() {
        let record = record(&spec());
        assert_eq!(record.session, spec().session);
        assert_eq!(
            (record.start_id, record.started_token),
            (spec().start_id, FencingToken(7))
        );
        assert_eq!(record.phase, SessionPhase::Created);
        assert_eq!(record.notes, spec().notes());
        assert_eq!(record.metadata["cpuLimit"], "250m");
        assert_eq!(record.metadata["memoryLimit"], "67108864");
        let config_map = config_map(&spec());
        assert_eq!(
            config_map["metadata"]["annotations"][annotation::USER],
            "Alice@example.com"
        );
        let pod = manifests(&spec()).pod;
        assert_eq!(pod["spec"]["restartPolicy"], "Never");
        assert_eq!(pod["metadata"]["annotations"].get(annotation::TOKEN), None);
        assert_eq!(pod["spec"]["automountServiceAccountToken"], false);
        assert_eq!(pod["spec"]["enableServiceLinks"], false);
        let resources = &pod["spec"]["containers"][0]["resources"];
        assert_eq!(resources["limits"], resources["requests"]);
    }

    #[test]
    fn variables_are_only_in_the_secret() {
        let mut spec = spec();
        spec.env
            .insert("PASSWORD".to_owned(), "open $(sesame)".to_owned());
        assert!(!config_map(&spec).to_string().contains("sesame"));
        assert_eq!(
            manifests(&spec).secret["stringData"]["PASSWORD"],
            "open $(sesame)"
        );
    }

    #[test]
    fn port_of_the_session_url_comes_first() {
        let port = |number, protocol: &str| ManifestPort {
            name: "a name that is much too long".to_owned(),
            container_port: number,
            protocol: protocol.to_owned(),
            app_protocol: regent_types::template::AppProtocol::Http,
            ..Default::default()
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
                .err()
                .unwrap()
                .contains("CARRIER PIGEON")
        );
    }
}
