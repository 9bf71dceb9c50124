//! Homes on volumes that root owns, for each way to choose the user of a session.

use futures::future::join_all;
use regent_agent_kubernetes::KubernetesOptions;
use regent_runtime::{Runtime as _, StartSpec};

use crate::namespace::{TestNamespace, output, patched, yaml};

/// Regression: each mount opened all files to the group, and a user that only the image named could not write at all.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn every_user_can_write_and_keeps_the_modes_of_files() {
    let namespace = TestNamespace::new("modes").await;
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
    let runtime = &namespace.open_with(options).await;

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
