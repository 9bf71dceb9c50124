//! Options and a start request for unit tests.

use std::collections::BTreeMap;

use regent_runtime::{ContainerSpec, StartSpec};
use regent_types::{AgentId, FencingToken, SessionName, StartId, TemplateName, UserName};

use crate::options::KubernetesOptions;

pub(crate) fn options() -> KubernetesOptions {
    KubernetesOptions {
        run_as_user: Some(1000),
        ..KubernetesOptions::new(AgentId::new("k8s").unwrap(), "/nowhere")
    }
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
        memory_bytes: Some(64 << 20),
        generation: 1,
        home: regent_runtime::HomeSpec {
            id: regent_types::HomeId(2),
            may_create: true,
            is_persistent: false,
        },
        exclusive: None,
        disk: None,
        port: None,
        network: regent_types::template::Network::Public,
        has_default_network: true,
        allowed_networks: Vec::new(),
        hibernate: None,
        container: ContainerSpec::default(),
        is_locked: false,
        stop_timeout: None,
        health_check: None,
    }
}
