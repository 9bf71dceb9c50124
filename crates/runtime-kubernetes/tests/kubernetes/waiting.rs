//! Pods that wait for a machine, a volume or a quota, and pods on dead machines.

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt as _;
use regent_harness::{eventually, until};
use regent_runtime::{ObservedState, Runtime as _, RuntimeEvent, StartSpec};
use serde_json::json;

use crate::namespace::{GRACE, TestNamespace, event, patched, waits_for};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn same_pod_waits_until_a_machine_appears() {
    let namespace = TestNamespace::new("machine").await;
    let impatient = namespace.open_impatient().await;
    let runtime = namespace.open().await;
    let label = &namespace.name;
    let spec = patched("waits", &format!("spec: {{nodeSelector: {{{label}: here}}}}"));

    waits_for("didn't match", async || impatient.start(&spec).await).await;
    assert_eq!(runtime.list().await.unwrap()[0].state, ObservedState::Starting);
    let pending = namespace.only::<Pod>().await.uid();
    namespace.administer(&format!("kubectl label node node1 {label}=here"));
    runtime.start(&spec).await.unwrap();
    assert_eq!(namespace.only::<Pod>().await.uid(), pending);

    // A wake waits in the same way, and a stop ends the wait.
    runtime.hibernate(&spec.session_ref()).await.unwrap();
    namespace.administer(&format!("kubectl label node node1 {label}-"));
    waits_for("unschedulable", async || {
        impatient.wake(&spec.session_ref()).await
    })
    .await;
    runtime.stop(&spec.session_ref(), GRACE).await.unwrap();
    assert_eq!(namespace.leftovers(&spec.session).await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn pod_requests_cpu_and_waits_for_a_free_gpu() {
    let namespace = TestNamespace::new("gpus").await;
    namespace.administer(
        "kubectl patch node node1 --subresource status -p 'status: {capacity: {nvidia.com/gpu: 1}}'",
    );
    let impatient = namespace.open_impatient().await;
    let runtime = namespace.open().await;
    let with_gpu = |name| StartSpec {
        gpus: 1,
        cpu_milli: Some(500),
        cpu_request_milli: Some(50),
        memory_bytes: None,
        ..patched(name, "{}")
    };
    let first = with_gpu("first");
    runtime.start(&first).await.unwrap();
    assert_eq!(
        json!(namespace.only::<Pod>().await)["spec"]["containers"][0]["resources"],
        json!({
            "limits": { "cpu": "500m", "nvidia.com/gpu": "1" },
            "requests": { "cpu": "50m", "nvidia.com/gpu": "1" },
        })
    );

    let second = with_gpu("second");
    waits_for("nvidia.com/gpu", async || impatient.start(&second).await).await;
    runtime.hibernate(&first.session_ref()).await.unwrap();
    runtime.start(&second).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn reasons_that_only_events_have_are_shown() {
    let namespace = TestNamespace::new("events").await;
    let runtime = namespace.open_impatient().await;

    let mut spec = patched("class", "{}");
    spec.container.storage_class = Some("fast".to_owned());
    waits_for(r#""fast" not found"#, async || runtime.start(&spec).await).await;

    // The claim has no volume yet, so a corrected template replaces it.
    spec.container.storage_class = None;
    spec.start_id = regent_types::StartId::new(1, 2);
    eventually("the start", async || runtime.start(&spec).await.ok()).await;

    let spec = patched(
        "mount",
        "spec: {volumes: [{name: v, configMap: {name: absent}}], \
        containers: [{name: session, volumeMounts: [{name: v, mountPath: /v}]}]}",
    );
    waits_for(r#""absent" not found"#, async || runtime.start(&spec).await).await;

    namespace.administer(
        "kubectl create quota few --hard pods=2; kubectl wait quota/few --for jsonpath={.status.used.pods}=2",
    );
    let spec = patched("quota", "{}");
    waits_for("exceeded quota", async || runtime.start(&spec).await).await;
}

/// Regression: such a start failed after three retries.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn start_waits_for_an_unreachable_webhook() {
    let namespace = TestNamespace::new("webhook").await;
    let runtime = namespace.open().await;
    let name = &namespace.name;
    let spec = patched("waits", "{}");
    for resource in [
        "persistentvolumeclaims",
        "configmaps",
        "secrets",
        "networkpolicies",
        "pods",
    ] {
        namespace.administer(&format!(
            "kubectl apply -f - <<END
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {{name: {name}}}
webhooks:
- name: {resource}.example.org
  clientConfig: {{url: 'https://127.0.0.1:1/'}}
  namespaceSelector: {{matchLabels: {{kubernetes.io/metadata.name: {name}}}}}
  rules: [{{apiGroups: ['*'], apiVersions: ['*'], operations: [CREATE, UPDATE], resources: [{resource}]}}]
  admissionReviewVersions: [v1]
  sideEffects: None
END"
        ));
        // The API server learns of the first webhook with a delay. Later, the previous one still holds the start back.
        let probe = "echo '{\"apiVersion\": \"v1\", \"kind\": \"PersistentVolumeClaim\", \"metadata\": {\"name\": \"probe\"}, \"spec\": \
            {\"accessModes\": [\"ReadWriteOnce\"], \"resources\": {\"requests\": {\"storage\": \"1Mi\"}}}}' | kubectl create --dry-run=server -f - 2>&1 || true";
        if resource == "persistentvolumeclaims" {
            until("the webhook", || namespace.administer(probe).find("webhook")).await;
        }
        waits_for(&format!("{resource}.example.org"), async || {
            runtime.start(&spec).await
        })
        .await;
    }
    namespace.administer(&format!("kubectl delete validatingwebhookconfiguration {name}"));
    let started = eventually("the start", async || runtime.start(&spec).await.ok()).await;
    assert_eq!(started.state, ObservedState::Running);
}

/// The machine has no kubelet. The test reports the pod as running, and Kubernetes then notices the silence.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn pod_on_a_dead_machine_keeps_the_home_until_an_operator_acts() {
    let namespace = TestNamespace::new("dead").await;
    let runtime = namespace.open().await;
    let impatient = namespace.open_impatient().await;
    let mut events = runtime.watch();
    let machine = &namespace.name;
    namespace.administer(&format!(
        "kubectl create -f - <<END
apiVersion: v1
kind: Node
metadata: {{name: {machine}}}
spec: {{unschedulable: true}}
status: {{conditions: [{{type: Ready, status: 'True'}}]}}
END"
    ));
    let first = patched("first", &format!("spec: {{nodeSelector: {{{machine}: here}}}}"));
    waits_for("unschedulable", async || impatient.start(&first).await).await;
    let pod = namespace.only::<Pod>().await.name_any();
    let binding = json!({ "apiVersion": "v1", "kind": "Binding", "metadata": { "name": pod }, "target": { "name": machine } });
    namespace.administer(&format!("echo '{binding}' | kubectl create -f -"));
    waits_for("its pod to start", async || impatient.start(&first).await).await;
    // Kubernetes marks pods only at the moment at which it gives up their node. On a busy machine, that has passed without this heartbeat.
    namespace.administer(&format!(
        r#"kubectl patch node {machine} --subresource status -p "status: {{conditions: [
           {{type: Ready, status: 'True', lastHeartbeatTime: '$(date -u +%FT%TZ)'}}]}}""#
    ));
    namespace.administer(
        r#"kubectl patch $(kubectl get pod -o name) --subresource status -p 'status: {phase: Running,
           conditions: [{type: Ready, status: "True"}, {type: ContainersReady, status: "True"}],
           containerStatuses: [{name: session, ready: true, state: {running: {}}}]}'"#,
    );
    runtime.start(&first).await.unwrap();

    let advice = format!("kubectl delete node {machine}");
    event(&mut events, |event| match event {
        RuntimeEvent::Rescheduled(observed) => observed.scheduling.waits_for.as_ref()?.find(&advice),
        _ => None,
    })
    .await;

    let next = StartSpec {
        home: first.home,
        ..patched("next", "{}")
    };
    let stopped = first.session_ref();
    tokio::select! {
        ended = runtime.stop(&stopped, std::time::Duration::ZERO) => panic!("{ended:?}"),
        () = waits_for(&advice, async || impatient.start(&next).await) => {}
    }
    assert_eq!(namespace.all::<Pod>().await.len(), 1);

    namespace.administer(&advice);
    runtime.start(&next).await.unwrap();
    eventually("the end of the first session", async || {
        namespace.leftovers(&first.session).await.is_empty().then_some(())
    })
    .await;
}
