//! Homes on volumes that root owns, for each way to choose the user of a session.

use futures::future::join_all;
use regent_conformance as conformance;
use regent_runtime::disk::DiskLimit;
use regent_runtime::{Runtime as _, StartSpec};
use regent_runtime_kubernetes::{KubernetesOptions, KubernetesRuntime};
use regent_types::StartId;

use crate::namespace::{GRACE, TestNamespace, output, patched, yaml};

async fn open_with_root(namespace: &TestNamespace) -> KubernetesRuntime {
    namespace.administer(&format!(
        "kubectl label --overwrite namespace {} pod-security.kubernetes.io/enforce=baseline",
        namespace.name
    ));
    let options = KubernetesOptions {
        pod_template: yaml("{}"),
        restricted: false,
        allowed_capabilities: vec!["start-as-root".to_owned()],
        ..namespace.options()
    };
    namespace.open_with(options).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn home_passes_between_users() {
    let namespace = TestNamespace::new("home-users").await;
    let runtime = open_with_root(&namespace).await;
    let checked = conformance::check_home_users(&runtime, patched("s", "{}"), "regent-test-user:name", 1000);
    checked.await.unwrap();
}

/// Regression: each mount opened all files to the group, and a user that only the image named could not write at all.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn every_user_can_write_and_keeps_the_modes_of_files() {
    let namespace = TestNamespace::new("modes").await;
    let runtime = &open_with_root(&namespace).await;

    let of_image = |name: &str| StartSpec {
        image: Some(format!("regent-test-user:{name}")),
        ..patched(name, "{}")
    };
    let mut by_key = patched("key", "{}");
    by_key.container.security.run_as_user = Some(1234);
    let by_patch = patched(
        "patch",
        "spec: {containers: [{name: session, securityContext: {runAsUser: 7, runAsGroup: 8}}]}",
    );
    let mut drops_root = patched("drops-root", "{}");
    drops_root.container.security.start_as_root = Some(true);
    let cases = [
        (of_image("number"), "sh", 4321),
        (of_image("name"), "sh", 1000),
        (patched("root", "{}"), "sh", 0),
        (by_key, "sh", 1234),
        (by_patch, "sh", 7),
        // As the images of LinuxServer.io do.
        (
            drops_root,
            "chown user:user /config; chmod 750 /config; su user",
            1000,
        ),
    ];
    join_all(cases.map(async |(spec, shell, user)| {
        runtime.start(&spec).await.unwrap();
        let create = format!(
            "{shell} -c 'umask 077; mkdir /config/.ssh; chmod 700 /config/.ssh; touch /config/.ssh/key'"
        );
        output(runtime, &spec, &create).await;
        runtime.hibernate(&spec.session_ref()).await.unwrap();
        runtime.wake(&spec.session_ref()).await.unwrap();
        let modes = output(runtime, &spec, "stat -c '%u %a' /config/.ssh /config/.ssh/key").await;
        assert_eq!(modes, format!("{user} 700\n{user} 600"), "{}", spec.session);
    }))
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn restricted_pods_share_a_home_only_with_the_same_user() {
    let namespace = TestNamespace::new("same-user").await;
    let options = KubernetesOptions {
        pod_template: yaml("{}"),
        ..namespace.options()
    };
    let runtime = &namespace.open_with(options).await;
    let mut spec = patched("s", "{}");
    spec.container.security.run_as_user = Some(4321);
    runtime.start(&spec).await.unwrap();
    output(runtime, &spec, "umask 077; echo secret > /config/key").await;

    spec.home.may_create = false;
    spec.start_id.revision.0 += 1;
    spec.container.security.run_as_user = Some(7);
    let error = runtime.start(&spec).await.unwrap_err().to_string();
    assert!(error.contains("security.runAsUser: 4321"), "{error}");

    spec.start_id.revision.0 += 1;
    spec.container.security.run_as_user = None;
    spec.image = Some("regent-test-user:number".to_owned());
    runtime.start(&spec).await.unwrap();
    assert_eq!(output(runtime, &spec, "cat /config/key").await, "secret");
}

/// Regression: a session showed a limit of 50Gi, on a claim of 1Gi.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn claim_grows_with_the_limit_or_the_session_names_its_size() {
    let namespace = TestNamespace::new("grows").await;
    let name = &namespace.name;
    let volume = serde_json::json!({
        "apiVersion": "v1", "kind": "PersistentVolume", "metadata": { "name": name },
        "spec": {
            "capacity": { "storage": "1Gi" }, "accessModes": ["ReadWriteOnce"], "storageClassName": name,
            "hostPath": { "path": format!("/run/{name}"), "type": "DirectoryOrCreate" },
        },
    });
    namespace.administer(&format!("echo '{volume}' | kubectl create -f -"));
    let runtime = open_with_root(&namespace).await;
    let mut spec = patched("grows", "{}");
    spec.container.storage_class = Some(name.clone());
    spec.container.security.run_as_user = Some(0);
    let mut claim_size = async |number: u64, gib: u64| {
        spec.start_id = StartId::new(1, number);
        spec.disk = Some(DiskLimit {
            bytes: gib << 30,
            tolerated: None,
        });
        let started = runtime.start(&spec).await.unwrap();
        runtime.stop(&spec.session_ref(), GRACE).await.unwrap();
        started.metadata.get("claimSize").cloned()
    };
    assert_eq!(claim_size(1, 1).await, None);
    assert_eq!(claim_size(2, 50).await.as_deref(), Some("1Gi"));

    let class = serde_json::json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": { "name": name },
        "provisioner": "example.org/none", "allowVolumeExpansion": true,
    });
    namespace.administer(&format!("echo '{class}' | kubectl create -f -"));
    assert_eq!(claim_size(3, 50).await, None);
    assert_eq!(
        namespace.administer("kubectl get pvc -o jsonpath='{..requests.storage}'"),
        "50Gi"
    );
}
