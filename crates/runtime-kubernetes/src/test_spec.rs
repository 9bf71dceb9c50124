//! Options and a start request for unit tests.

use std::collections::BTreeMap;

use regent_runtime::{ContainerSpec, StartSpec};
use regent_types::{AgentId, ClusterId, FencingToken, SessionName, StartId, TemplateName, UserName};
use serde_json::Value;

use crate::manifests::SessionManifests;
use crate::names::Scope;
use crate::options::KubernetesOptions;

pub(crate) fn options() -> KubernetesOptions {
    KubernetesOptions::new(AgentId::new("k8s").unwrap(), "/nowhere")
}

pub(crate) fn scope() -> Scope {
    Scope {
        agent: AgentId::new("k8s").unwrap(),
        cluster: ClusterId::new("c1").unwrap(),
    }
}

/// Returns the pod template of a start.
pub(crate) fn pod(options: &KubernetesOptions, spec: &StartSpec) -> Result<Value, String> {
    Ok(SessionManifests::new(&scope(), options, spec)?.pod)
}

/// Returns a start whose template has this patch in YAML.
pub(crate) fn patched(patch: &str) -> StartSpec {
    let mut spec = spec();
    spec.container.pod_template = serde_saphyr::from_str(patch).unwrap();
    spec
}

pub(crate) fn spec() -> StartSpec {
    StartSpec {
        session: SessionName::new("alice-demo-1").unwrap(),
        start_id: StartId::new(1, 3),
        token: FencingToken(7),
        agent: AgentId::new("k8s").unwrap(),
        user: UserName::new("Alice@example.com").unwrap(),
        user_id: regent_types::UserId(1),
        template: TemplateName::new("demo").unwrap(),
        image: Some("demo:1".to_owned()),
        command: String::new(),
        args: Vec::new(),
        env: BTreeMap::new(),
        cpu_milli: Some(250),
        cpu_request_milli: None,
        gpus: 0,
        folders: Vec::new(),
        memory_bytes: Some(64 << 20),
        generation: 1,
        home: regent_runtime::HomeSpec {
            id: regent_types::HomeId(2),
            may_create: true,
            is_persistent: false,
        },
        exclusive: None,
        is_automatic_restart: false,
        runs_once: false,
        disk: None,
        port: None,
        network: regent_types::template::Network::Public,
        has_default_network: true,
        allowed_networks: Vec::new(),
        hibernate: None,
        container: ContainerSpec::default(),
        is_locked: false,
        literal_variables: [].into(),
        stop_timeout: None,
        health_check: None,
    }
}
