//! Isolation of sessions from each other and from the agent.
//!
//! The test cluster does not enforce network policies. [`allows`] therefore applies the policies that the API server stores
//! to the labels of the real pods, by the rules of Kubernetes.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::networking::v1::{NetworkPolicy, NetworkPolicyPeer};
use k8s_openapi::api::node::v1::RuntimeClass;
use k8s_openapi::api::rbac::v1::Role;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::ResourceExt as _;
use kube::api::{Api, DeleteParams, Patch, PatchParams, PostParams};
use regent_harness::eventually;
use regent_runtime::{Runtime as _, StartSpec};
use regent_runtime_kubernetes::{KubernetesOptions, KubernetesRuntime};
use regent_types::cidr::Cidr;
use regent_types::stream::PortTarget;
use regent_types::template::Network;
use regent_types::{UserId, UserName};
use serde_json::{Value, json};
use tokio::io::AsyncReadExt as _;

use crate::namespace::{
    AGENT, EVENT_TIMEOUT, GRACE, SERVE_PORTS, SLEEP, TestNamespace, exec, session, shell, with_port,
};

/// Namespace of the sessions in `deploy/kubernetes/agent.yaml`.
const SESSIONS: &str = "regent-sessions";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn policies_connect_only_sessions_of_one_user() {
    let namespace = TestNamespace::new("policies").await;
    let runtime = namespace.open().await;
    let of_user = |name: &str, user: &str, id| StartSpec {
        user: UserName::new(user).unwrap(),
        user_id: UserId(id),
        ..shell(session(name), SLEEP)
    };
    let offline = StartSpec {
        network: Network::None,
        ..server("offline")
    };
    // The allowed network contains the addresses of all pods.
    let restricted = StartSpec {
        network: Network::Restricted,
        allowed_networks: vec!["10.244.0.0/16".parse().unwrap()],
        user: UserName::new("alice").unwrap(),
        user_id: UserId(1),
        ..server("restricted")
    };
    let specs = [
        of_user("first", "alice", 1),
        StartSpec {
            allowed_networks: vec!["169.254.169.254".parse().unwrap()],
            ..of_user("second", "alice", 1)
        },
        StartSpec {
            network: Network::Outbound,
            ..of_user("mallory", "mallory", 2)
        },
        of_user("same-name", "alice", 3),
        StartSpec {
            is_locked: true,
            ..of_user("locked", "mallory", 2)
        },
        offline.clone(),
        restricted.clone(),
    ];
    let starts = specs.iter().map(|spec| runtime.start(spec));
    futures::future::try_join_all(starts).await.unwrap();
    let expected = [
        "first > second internet dns",
        "locked > internet dns",
        "mallory > outside metadata internet dns",
        "restricted > outside",
        "same-name > internet dns",
        "second > first metadata internet dns",
        "agent > outside metadata internet dns",
    ];
    assert_eq!(connections(&namespace).await, expected);
    assert_port_opens(&runtime, &offline).await;
    assert_port_opens(&runtime, &restricted).await;

    let stops = specs
        .iter()
        .map(async |spec| runtime.stop(&spec.session_ref(), GRACE).await);
    futures::future::try_join_all(stops).await.unwrap();
    assert_eq!(
        namespace.all::<NetworkPolicy>().await.len(),
        3,
        "the shared policies"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn no_pod_is_created_without_the_shared_policies() {
    let namespace = TestNamespace::new("closed").await;
    let runtime = namespace.open().await;
    let asleep = shell(session("asleep"), SLEEP);
    runtime.start(&asleep).await.unwrap();
    runtime.hibernate(&asleep.session_ref()).await.unwrap();
    let assert_refused = async |reason: &str| {
        let start = runtime.start(&shell(session("new"), SLEEP)).await;
        for error in [start, runtime.wake(&asleep.session_ref()).await].map(Result::unwrap_err) {
            assert!(format!("{error:?}").contains(reason), "{error:?}");
        }
        assert_eq!(namespace.phases(), "hibernated");
    };

    let policies = namespace.api::<NetworkPolicy>();
    let name = namespace.all::<NetworkPolicy>().await[0].name_any();
    assert!(name.starts_with("deny-ingress-"), "{name}");
    let allow_all = Patch::Merge(json!({ "spec": { "ingress": [{}] } }));
    policies
        .patch(&name, &PatchParams::default(), &allow_all)
        .await
        .unwrap();
    assert_refused("was changed").await;

    let roles = namespace.api::<Role>();
    let mut role = roles.get("regent-agent").await.unwrap();
    for rule in role.rules.iter_mut().flatten() {
        if rule.resources == Some(vec!["networkpolicies".to_owned()]) {
            rule.verbs.retain(|verb| verb != "create");
        }
    }
    roles
        .replace("regent-agent", &PostParams::default(), &role)
        .await
        .unwrap();
    let agent = namespace.agent().await;
    eventually("the permission to be revoked", async || {
        let may = crate::permissions::may(
            &agent,
            &namespace.name,
            "create",
            "networking.k8s.io",
            "networkpolicies",
        );
        (!may.await).then_some(())
    })
    .await;
    policies.delete(&name, &DeleteParams::default()).await.unwrap();
    assert_refused("cannot create NetworkPolicy").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn session_sees_no_token_and_nothing_of_its_neighbour() {
    let namespace = TestNamespace::new("neighbours").await;
    let runtime = namespace.open().await;
    let victim = shell(session("victim"), "exec sleep 4242");
    let attacker = StartSpec {
        user: UserName::new("mallory").unwrap(),
        user_id: UserId(2),
        ..shell(session("attacker"), SLEEP)
    };
    tokio::try_join!(runtime.start(&victim), runtime.start(&attacker)).unwrap();
    let succeeds = async |spec, script: &str| {
        let program = exec(&runtime, spec, script).await;
        drop(program.output);
        program.exit.await.unwrap() == 0
    };
    assert!(
        succeeds(
            &victim,
            "touch /config/note /tmp/note /dev/shm/note && echo >/dev/stdout"
        )
        .await
    );
    assert!(
        succeeds(
            &victim,
            "nc -ll -p 4242 -e true </dev/null >/dev/null 2>&1 & until nc 127.0.0.1 4242; do :; done"
        )
        .await
    );
    for script in [
        "test -e /config/note",
        "test -e /tmp/note",
        "test -e /dev/shm/note",
        "ps | grep -q 'sleep 424[2]'",
        "nc 127.0.0.1 4242",
    ] {
        let found = (succeeds(&victim, script).await, succeeds(&attacker, script).await);
        assert_eq!(found, (true, false), "{script}");
    }
    assert!(succeeds(&attacker, "! grep -q serviceaccount /proc/mounts").await);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn pod_with_a_runtime_class_accepts_only_the_agent() {
    let namespace = TestNamespace::new("class").await;
    let classes = Api::<RuntimeClass>::all(namespace.admin.clone());
    let class = json!({ "metadata": { "name": namespace.name }, "handler": "runc" });
    let class = serde_json::from_value(class).unwrap();
    classes.create(&PostParams::default(), &class).await.unwrap();
    let options = KubernetesOptions {
        allowed_runtimes: vec![namespace.name.clone()],
        ..namespace.options()
    };
    let runtime = namespace.open_with(options).await;
    let mut spec = server("class");
    spec.container.security.runtime = Some(namespace.name.clone());
    runtime.start(&spec).await.unwrap();
    let pod = namespace.only::<Pod>().await;
    assert_eq!(
        pod.spec.unwrap().runtime_class_name,
        spec.container.security.runtime
    );
    assert_eq!(
        connections(&namespace).await,
        [
            "class > internet dns",
            "agent > class outside metadata internet dns"
        ]
    );
    assert_port_opens(&runtime, &spec).await;
    classes
        .delete(&namespace.name, &DeleteParams::default())
        .await
        .unwrap();
}

fn server(name: &str) -> StartSpec {
    with_port(shell(session(name), SERVE_PORTS), 8080, EVENT_TIMEOUT)
}

async fn assert_port_opens(runtime: &KubernetesRuntime, server: &StartSpec) {
    let stream = runtime
        .open(&server.session, server.start_id, PortTarget(None))
        .await;
    let mut greeting = [0; 4];
    stream.unwrap().read_exact(&mut greeting).await.unwrap();
    assert_eq!(&greeting, b"8081");
}

/// A pod as network policies see it.
struct Endpoint {
    name: String,
    namespace: &'static str,
    labels: BTreeMap<String, String>,
}

/// Lists the allowed connections between the sessions, the deployed agent, a pod outside of Regent, and two servers.
async fn connections(namespace: &TestNamespace) -> Vec<String> {
    let mut policies = namespace.all::<NetworkPolicy>().await;
    for policy in &mut policies {
        policy.metadata.namespace = Some(SESSIONS.to_owned());
    }
    let mut endpoints = Vec::new();
    let mut add = |name: &str, namespace, labels| {
        let name = name.to_owned();
        endpoints.push(Endpoint {
            name,
            namespace,
            labels,
        });
    };
    let mut pods = namespace.all::<Pod>().await;
    pods.sort_by_key(|pod| pod.labels()["regent.dev/session"].clone());
    for pod in pods {
        add(
            &pod.labels()["regent.dev/session"],
            SESSIONS,
            pod.labels().clone(),
        );
    }
    for document in AGENT.split("\n---\n") {
        let object: Value = serde_saphyr::from_str(document).unwrap();
        if object["kind"] == "NetworkPolicy" {
            policies.push(serde_json::from_value(object).unwrap());
        } else if object["kind"] == "Deployment" {
            let labels = object["spec"]["template"]["metadata"]["labels"].clone();
            add("agent", "regent", serde_json::from_value(labels).unwrap());
        }
    }
    for name in ["outside", "metadata", "internet", "dns"] {
        add(name, "default", BTreeMap::new());
    }
    let line = |from: &Endpoint| {
        let is_open = |to: &&Endpoint| {
            from.name != to.name
                && [from, to].iter().any(|end| end.namespace != "default")
                && allows(&policies, "Egress", from, to)
                && allows(&policies, "Ingress", to, from)
        };
        let names: Vec<_> = endpoints
            .iter()
            .filter(is_open)
            .map(|to| to.name.as_str())
            .collect();
        (!names.is_empty()).then(|| format!("{} > {}", from.name, names.join(" ")))
    };
    endpoints.iter().filter_map(line).collect()
}

/// Returns whether no policy of this direction selects `pod`, or one of them has a rule for `peer`.
fn allows(policies: &[NetworkPolicy], direction: &str, pod: &Endpoint, peer: &Endpoint) -> bool {
    let selecting: Vec<_> = policies
        .iter()
        .filter(|policy| policy.namespace().unwrap() == pod.namespace)
        .map(|policy| policy.spec.as_ref().unwrap())
        .filter(|spec| spec.policy_types.iter().flatten().any(|kind| kind == direction))
        .filter(|spec| selects(spec.pod_selector.as_ref(), &pod.labels))
        .collect();
    let address = match peer.name.as_str() {
        "metadata" => "169.254.169.254",
        "internet" => "198.51.100.1",
        "dns" => "10.96.0.10",
        _ => "10.244.0.9",
    };
    let has_peer = |network: &String| {
        network
            .parse::<Cidr>()
            .unwrap()
            .0
            .contains(&address.parse::<Cidr>().unwrap().0)
    };
    let is_peer = |rule: &NetworkPolicyPeer| {
        if let Some(block) = &rule.ip_block {
            return has_peer(&block.cidr) && !block.except.iter().flatten().any(has_peer);
        }
        let labels = [(
            "kubernetes.io/metadata.name".to_owned(),
            peer.namespace.to_owned(),
        )]
        .into();
        let namespaces = rule.namespace_selector.as_ref();
        (namespaces.is_some() || peer.namespace == pod.namespace)
            && selects(namespaces, &labels)
            && selects(rule.pod_selector.as_ref(), &peer.labels)
    };
    let matches = |peers: Option<&Vec<_>>| peers.is_none_or(|peers| peers.iter().any(is_peer));
    selecting.is_empty()
        || selecting.iter().any(|spec| match direction {
            "Ingress" => spec
                .ingress
                .iter()
                .flatten()
                .any(|rule| matches(rule.from.as_ref())),
            // The only rule with ports is that of DNS.
            _ => spec
                .egress
                .iter()
                .flatten()
                .any(|rule| (rule.ports.is_none() || peer.name == "dns") && matches(rule.to.as_ref())),
        })
}

fn selects(selector: Option<&LabelSelector>, labels: &BTreeMap<String, String>) -> bool {
    let wanted = selector.and_then(|selector| selector.match_labels.as_ref());
    wanted
        .into_iter()
        .flatten()
        .all(|(name, value)| labels.get(name) == Some(value))
}
