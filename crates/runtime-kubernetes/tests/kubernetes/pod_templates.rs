//! Patches of pods, in a namespace with the pod security standard `restricted`.

use k8s_openapi::api::core::v1::{Pod, Secret};
use regent_harness::eventually;
use regent_runtime::Runtime as _;
use regent_runtime_kubernetes::KubernetesOptions;
use regent_types::template::ManifestMount;
use serde_json::{Value, json};

use crate::namespace::{GRACE, TestNamespace, output, patched, waits_for, yaml};

const COMPANY: &str = "
metadata: {labels: {team: research}}
spec:
  serviceAccountName: analyst
  automountServiceAccountToken: true
  volumes: [{name: data, persistentVolumeClaim: {claimName: dataset}}]
  initContainers:
    - name: prepare
      image: regent-test:1
      command: [sh, -c, echo prepared > /mnt/note]
      volumeMounts: [{name: home, mountPath: /mnt}]
  containers:
    - name: session
      env: [{name: KEY, valueFrom: {secretKeyRef: {name: team-key, key: key}}}]
      resources: {limits: {example.org/gpu: 1}, requests: {memory: 8Mi}}
";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn claim_secret_account_and_resource_reach_the_pod() {
    let namespace = TestNamespace::new("company").await;
    namespace.administer(
        "kubectl create serviceaccount analyst
         kubectl create secret generic team-key --from-literal key=shared-key
         kubectl patch node node1 --subresource status -p 'status: {capacity: {example.org/gpu: 100}}'
         kubectl create -f - <<END
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: dataset}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
END",
    );
    let permissions = [
        "claim=dataset",
        "secret=team-*",
        "service-account=analyst",
        "field=metadata.labels.team",
        "field=spec.containers.resources",
    ]
    .map(|text| text.parse().unwrap());
    let runtime = namespace
        .open_with(KubernetesOptions {
            permissions: permissions.into(),
            ..namespace.options()
        })
        .await;
    let [first, second] = ["first", "second"].map(|name| {
        let mut spec = patched(name, COMPANY);
        spec.env.insert("PASSWORD".to_owned(), "$$(sesame)".to_owned());
        spec.container.mounts = vec![ManifestMount {
            name: "data".to_owned(),
            mount_path: "/data".to_owned(),
            read_only: false,
        }];
        spec
    });

    runtime.start(&first).await.unwrap();
    let script = "echo rows > /data/table; test -s /var/run/secrets/kubernetes.io/serviceaccount/token; echo $KEY $PASSWORD $(cat ~/note)";
    assert_eq!(
        output(&runtime, &first, script).await,
        "shared-key $$(sesame) prepared"
    );
    let pod = json!(namespace.only::<Pod>().await);
    assert_eq!(pod["metadata"]["labels"]["team"], "research");
    assert_eq!(pod["spec"]["serviceAccountName"], "analyst");
    assert_eq!(
        pod["spec"]["containers"][0]["resources"]["requests"],
        json!({ "example.org/gpu": "1", "memory": "8Mi" })
    );
    assert!(
        !namespace
            .administer("kubectl get all,controllerrevisions,pvc -o yaml")
            .contains("sesame")
    );

    runtime.stop(&first.session_ref(), GRACE).await.unwrap();
    eventually("the deletion of the variables", async || {
        namespace.all::<Secret>().await.is_empty().then_some(())
    })
    .await;
    runtime.start(&second).await.unwrap();
    assert_eq!(output(&runtime, &second, "cat /data/table").await, "rows");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn wrong_patch_fails_with_the_reason_of_kubernetes() {
    let namespace = TestNamespace::new("wrong").await;
    let permissions = vec!["host-namespaces".parse().unwrap(), "field=*".parse().unwrap()];
    let runtime = namespace
        .open_with(KubernetesOptions {
            permissions,
            ..namespace.options()
        })
        .await;
    for (patch, reason) in [
        ("spec: {nodeSelectr: {a: b}}", "unknown field"),
        ("spec: {HostNetwork: true}", "unknown field"),
        ("spec: {nodeName: node1}", "use a `nodeSelector`"),
        ("spec: {hostPID: true}", "violates PodSecurity"),
        (
            "spec: {initContainers: [{name: i, image: 'regent-test:1', command: ['false']}]}",
            "init container i exited with code 1",
        ),
    ] {
        let spec = patched("wrong", patch);
        let error = runtime.start(&spec).await.unwrap_err().to_string();
        assert!(error.contains(reason), "{patch}: {error}");
        assert_eq!(namespace.leftovers(&spec.session).await, [""; 0]);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn patch_has_the_same_result_as_with_kubectl() {
    const AGENT: &str = "spec: {securityContext: {runAsUser: 1000}, nodeSelector: {kubernetes.io/os: linux},
        tolerations: [{key: a}], hostAliases: [{ip: 192.0.2.1, hostnames: [a]}, {ip: 192.0.2.2, hostnames: [b]}],
        containers: [{name: session, workingDir: /tmp, env: [{name: A, value: a}, {name: B, value: b}]}]}";
    const TEMPLATE: &str = "spec: {securityContext: {runAsGroup: 5}, nodeSelector: null,
        tolerations: [{key: b}], hostAliases: [{ip: 192.0.2.1, hostnames: [c]}],
        containers: [{name: session, workingDir: null, env: [{name: B, value: c}], volumeMounts: [{mountPath: /dev/shm, readOnly: true}]}]}";
    let namespace = TestNamespace::new("oracle").await;
    let runtime = namespace
        .open_with(KubernetesOptions {
            pod_template: yaml(AGENT),
            ..namespace.options()
        })
        .await;
    let manifest_of = async |patch| {
        let spec = patched("same", patch);
        runtime.start(&spec).await.unwrap();
        let text =
            namespace.administer("kubectl get configmaps -l regent.dev/session -o jsonpath={..data.pod}");
        runtime.stop(&spec.session_ref(), GRACE).await.unwrap();
        let mut pod: Value = serde_json::from_str(&text).unwrap();
        // The name of the Secret is random.
        pod["spec"]["containers"][0]["envFrom"] = json!([]);
        pod
    };
    let patched_by_kubectl = |pod: Value, patch: Value| {
        let script = format!("echo '{pod}' | kubectl patch --local -f - -o json -p '{patch}'");
        serde_json::from_str::<Value>(&namespace.administer(&script)).unwrap()["spec"].take()
    };

    assert_eq!(
        patched_by_kubectl(manifest_of(TEMPLATE).await, json!({})),
        patched_by_kubectl(manifest_of("{}").await, yaml(TEMPLATE).into())
    );
}

/// Regression: both failed the start, although the kubelet tries again.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn start_waits_for_a_secret_and_a_sidecar() {
    const PATCH: &str = "spec: {initContainers: [{name: side, image: 'regent-test:1', restartPolicy: Always,
        envFrom: [{secretRef: {name: late}}], volumeMounts: [{name: home, mountPath: /mnt}],
        command: [sh, -c, 'mkdir /mnt/tried && exit 1; touch /mnt/up; trap exit TERM; sleep 1000 & wait'],
        startupProbe: {exec: {command: [test, -e, /mnt/up]}, periodSeconds: 1, failureThreshold: 300}}]}";
    let namespace = TestNamespace::new("passing").await;
    let mut options = namespace.options();
    options.permissions = vec!["secret=late".parse().unwrap(), "field=*".parse().unwrap()];
    options.wait.first = std::time::Duration::from_secs(1);
    options.wait.later = options.wait.first;
    let runtime = namespace.open_with(options).await;
    let spec = patched("passing", PATCH);
    waits_for("secret \"late\" not found", async || runtime.start(&spec).await).await;
    namespace.administer("kubectl create secret generic late");
    let started = eventually("the start", async || match runtime.start(&spec).await {
        Err(regent_runtime::RuntimeError::Waiting { .. }) => None,
        other => Some(other.unwrap()),
    });
    assert_eq!(started.await.state, regent_runtime::ObservedState::Running);
}
