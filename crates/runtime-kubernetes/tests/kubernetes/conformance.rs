//! Runs the conformance suite that every runtime has to pass.

use futures::future::BoxFuture;
use regent_conformance::{Target, check, check_containment, check_folders};
use regent_runtime::{HibernateMode, Runtime, StartSpec};
use regent_types::SessionName;

use crate::namespace::{EVENT_TIMEOUT, SERVE_PORTS, SLEEP, TestNamespace, shell, with_port};

struct Conformance<'a>(&'a TestNamespace);

impl Target for Conformance<'_> {
    fn open(&self) -> Box<dyn Runtime> {
        let handle = tokio::runtime::Handle::current();
        Box::new(tokio::task::block_in_place(|| handle.block_on(self.0.open())))
    }

    fn sleeper(&self, session: SessionName) -> StartSpec {
        shell(session, SLEEP)
    }

    fn prints_two_lines(&self, session: SessionName) -> StartSpec {
        shell(session, &format!("echo one; sleep 0.1; echo two >&2; {SLEEP}"))
    }

    fn exits_with_7(&self, session: SessionName) -> StartSpec {
        shell(session, "exit 7")
    }

    fn server(&self, session: SessionName) -> StartSpec {
        with_port(shell(session, SERVE_PORTS), 8080, EVENT_TIMEOUT)
    }

    /// Uses a missing program, because a start waits for a registry that cannot be reached.
    fn broken(&self, session: SessionName) -> StartSpec {
        StartSpec {
            command: "no-such-program".to_owned(),
            ..shell(session, "")
        }
    }

    /// Kubernetes cannot freeze a pod.
    fn hibernate_modes(&self) -> &[HibernateMode] {
        &[HibernateMode::Restart]
    }

    fn leftovers<'a>(&'a self, session: &'a SessionName) -> BoxFuture<'a, Vec<String>> {
        Box::pin(self.0.leftovers(session))
    }
}

/// The longest test. The test runner sorts by name, so this module's name makes it start first.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn runtime_passes_the_suite_with_the_deployed_role() {
    let namespace = TestNamespace::new("conformance").await;
    if let Err(violation) = check(&Conformance(&namespace)).await {
        panic!("{violation}");
    }
}

/// The test cluster enforces no network policies, so only the other rules of isolation apply.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn pods_contain_their_programs() {
    let namespace = TestNamespace::new("containment").await;
    if let Err(violation) = check_containment(&Conformance(&namespace), &[], false).await {
        panic!("{violation}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn colleagues_share_a_folder() {
    let namespace = TestNamespace::new("folders").await;
    let claim = serde_json::json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": { "name": "team" },
        "spec": { "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "100Mi" } } },
    });
    namespace.administer(&format!("echo '{claim}' | kubectl create -f -"));
    let target = Conformance(&namespace);
    check_folders(&target, &target, "team").await.unwrap();
}
