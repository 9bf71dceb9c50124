//! Several leaders and clusters in one namespace: takeovers and isolation.

use std::time::Duration;

use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use kube::ResourceExt as _;
use kube::api::DeleteParams;
use regent_runtime::fence::FenceError;
use regent_runtime::{PortSpec, Runtime as _, RuntimeError, RuntimeEvent, SessionRef, StartSpec};
use regent_runtime_kubernetes::KubernetesRuntime;
use regent_types::{ClusterId, FencingToken};

use crate::namespace::{GRACE, SLEEP, TestNamespace, event, session, shell};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn takeover_changes_no_session_and_fences_the_old_leader() {
    let namespace = TestNamespace::new("takeover").await;
    let before = namespace.open().await;
    let mut spec = shell(session("with-port"), SLEEP);
    spec.port = Some(PortSpec {
        container_port: Some(8080),
        ready_timeout: Duration::ZERO,
    });
    let started = before.start(&spec).await.unwrap();
    before.start(&shell(session("without"), SLEEP)).await.unwrap();

    let after = namespace.open().await;
    assert_eq!(before.runtime_id(), after.runtime_id());
    after.take_over(FencingToken(9)).await.unwrap();
    let (records, fence): (Vec<_>, Vec<_>) = namespace
        .all::<ConfigMap>()
        .await
        .into_iter()
        .partition(|one| one.labels().contains_key("regent.dev/session"));
    assert_eq!(tokens_of(&records), ["7"; 2]);
    let error = before.stop(&spec.session_ref(), GRACE).await.unwrap_err();
    assert!(
        matches!(
            error,
            RuntimeError::Fence(FenceError::Fenced {
                requested: FencingToken(7),
                highest: FencingToken(9)
            })
        ),
        "{error:?}"
    );

    // The new leader adopts the session. The token of its start is kept.
    let listed = after.list().await.unwrap();
    assert_eq!(listed[0], started);
    assert_eq!(listed[0].token, FencingToken(7));
    let adopted = SessionRef {
        token: FencingToken(9),
        ..spec.session_ref()
    };
    after.hibernate(&adopted).await.unwrap();

    // A deleted fence is restored from the tokens of existing sessions.
    namespace
        .api::<ConfigMap>()
        .delete(&fence[0].name_any(), &DeleteParams::default())
        .await
        .unwrap();
    let late = before.start(&shell(session("late"), SLEEP)).await.unwrap_err();
    assert!(
        matches!(late, RuntimeError::Fence(FenceError::Fenced { .. })),
        "{late:?}"
    );
}

/// Returns the fencing token of each object.
fn tokens_of<K: kube::Resource>(objects: &[K]) -> Vec<String> {
    let tokens = objects
        .iter()
        .map(|object| object.annotations()["regent.dev/token"].clone());
    tokens.collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn clusters_sharing_a_namespace_are_isolated() {
    let namespace = TestNamespace::new("shared").await;
    let ours = namespace.open().await;
    let theirs = KubernetesRuntime::connect(namespace.options()).await.unwrap();
    assert!(
        theirs.list().await.unwrap().is_empty(),
        "an agent without a cluster has no sessions"
    );
    let spec = shell(session("same-name"), SLEEP);
    let error = theirs.start(&spec).await.unwrap_err();
    assert!(error.is_retryable(), "{error:?}");
    theirs.set_cluster(&ClusterId::new("Cluster.2").unwrap());
    let mut events = theirs.watch();
    let newer = StartSpec {
        token: FencingToken(99),
        ..spec.clone()
    };
    ours.start(&newer).await.unwrap();
    // Tokens are compared per cluster, so the lower one is valid here.
    theirs.start(&spec).await.unwrap();
    assert_eq!(namespace.all::<Pod>().await.len(), 2);
    ours.stop(&newer.session_ref(), GRACE).await.unwrap();
    assert_eq!(theirs.list().await.unwrap().len(), 1);
    theirs.stop(&spec.session_ref(), GRACE).await.unwrap();
    // Neither cluster's stop was reported as an exit, so the first exit event is this one.
    let last = shell(session("last"), "exit 0");
    theirs.start(&last).await.unwrap();
    let first = event(&mut events, |event| match event {
        RuntimeEvent::Exited { session, .. } => Some(session.clone()),
        _ => None,
    });
    assert_eq!(first.await, last.session);
}
