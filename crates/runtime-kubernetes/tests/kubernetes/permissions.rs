//! The Role in `deploy/kubernetes/agent.yaml` grants what the agent needs and nothing else.

use k8s_openapi::api::authorization::v1::{
    ResourceAttributes, SelfSubjectAccessReview, SelfSubjectAccessReviewSpec,
};
use k8s_openapi::api::core::v1::Secret;
use kube::Client;
use kube::api::{Api, ListParams, PostParams};
use regent_runtime_kubernetes::{KubernetesOptions, KubernetesRuntime};

use crate::namespace::TestNamespace;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn role_grants_only_what_the_agent_needs() {
    let namespace = TestNamespace::new("role").await;
    let agent = namespace.agent().await;
    let here = namespace.name.as_str();
    for (verb, group, resource) in [
        ("create", "", "pods"),
        ("patch", "", "pods"),
        ("patch", "", "persistentvolumeclaims"),
        ("delete", "", "persistentvolumeclaims"),
        ("create", "networking.k8s.io", "networkpolicies"),
        ("watch", "", "pods"),
        ("patch", "", "configmaps"),
        ("get", "", "pods/portforward"),
        ("create", "", "pods/portforward"),
        ("get", "", "pods/log"),
        ("get", "", "pods/exec"),
        ("create", "", "pods/exec"),
    ] {
        assert!(
            may(&agent, here, verb, group, resource).await,
            "{verb} {resource}"
        );
    }
    for (namespace, verb, group, resource) in [
        (here, "get", "", "secrets"),
        (here, "list", "", "secrets"),
        (here, "update", "", "persistentvolumeclaims"),
        (here, "create", "apps", "statefulsets"),
        (here, "create", "", "pods/attach"),
        (here, "deletecollection", "", "pods"),
        (here, "create", "", "serviceaccounts/token"),
        (here, "create", "rbac.authorization.k8s.io", "rolebindings"),
        (here, "delete", "", "namespaces"),
        ("", "list", "", "nodes"),
        ("", "list", "", "persistentvolumes"),
        ("default", "list", "", "configmaps"),
        ("kube-system", "get", "", "configmaps"),
        ("kube-system", "list", "", "pods"),
    ] {
        assert!(
            !may(&agent, namespace, verb, group, resource).await,
            "{verb} {resource} in {namespace}"
        );
    }
    // The review above could be wrong, so also send requests that must fail.
    let secrets = Api::<Secret>::namespaced(agent.clone(), here);
    let listed = secrets.list(&ListParams::default()).await;
    assert!(matches!(listed, Err(kube::Error::Api(status)) if status.is_forbidden()));
    let elsewhere = KubernetesOptions {
        namespace: Some("default".to_owned()),
        ..namespace.options()
    };
    let error = KubernetesRuntime::connect(elsewhere).await.unwrap_err();
    let text = error.to_string();
    assert!(
        !error.is_retryable() && text.contains("Role") && text.contains("ConfigMap"),
        "{text}"
    );
}

/// Asks the API server whether the agent has a permission.
pub(crate) async fn may(agent: &Client, namespace: &str, verb: &str, group: &str, resource: &str) -> bool {
    let (resource, subresource) = match resource.split_once('/') {
        Some((resource, subresource)) => (resource, Some(subresource.to_owned())),
        None => (resource, None),
    };
    let review = SelfSubjectAccessReview {
        spec: SelfSubjectAccessReviewSpec {
            resource_attributes: Some(ResourceAttributes {
                namespace: Some(namespace.to_owned()),
                verb: Some(verb.to_owned()),
                group: Some(group.to_owned()),
                resource: Some(resource.to_owned()),
                subresource,
                ..ResourceAttributes::default()
            }),
            ..SelfSubjectAccessReviewSpec::default()
        },
        ..SelfSubjectAccessReview::default()
    };
    let answer = Api::all(agent.clone())
        .create(&PostParams::default(), &review)
        .await;
    answer.unwrap().status.unwrap().allowed
}
