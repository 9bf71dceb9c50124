//! Requests of a former leader that reach the API server after the next leader has started a session on the same home.

use std::process::Stdio;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use parking_lot::Mutex;
use regent_harness::eventually;
use regent_runtime::{Exit, Runtime as _, RuntimeEvent, StartSpec};
use regent_runtime_kubernetes::KubernetesOptions;
use regent_types::{FencingToken, StartId};
use serde_json::json;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::{Child, Command};
use tokio::sync::Notify;

use crate::namespace::{GRACE, TestNamespace, event, output, patched, session, shell};

const NEW_TOKEN: FencingToken = FencingToken(9);

#[derive(Debug, Clone, Copy, PartialEq)]
enum Action {
    Start,
    Wake,
    Hibernate,
    Stop,
    RemoveHome,
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn late_call_gives_the_home_no_second_pod() {
    check(Action::Start, ["POST", "configmaps"], "other", 2).await;
    check(Action::Start, ["POST", "secrets"], "other", 2).await;
    check(Action::Start, ["POST", "pods"], "other", 2).await;
    check(Action::Start, ["PATCH", "configmaps/regent-first"], "other", 2).await;
    check(Action::Start, ["PATCH", "pods"], "other", 2).await;
    check(Action::Wake, ["POST", "pods"], "other", 2).await;
    check(Action::Wake, ["PATCH", "configmaps/regent-first"], "other", 2).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn late_call_does_not_affect_the_current_start() {
    check(Action::Start, ["POST", "configmaps"], "first", 2).await;
    check(Action::Start, ["POST", "networkpolicies"], "first", 2).await;
    check(Action::Stop, ["PATCH", "configmaps/regent-first"], "first", 2).await;
    check(Action::Stop, ["DELETE", "configmaps"], "first", 2).await;
    check(Action::Stop, ["DELETE", "pods"], "first", 2).await;
    check(
        Action::Hibernate,
        ["PATCH", "configmaps/regent-first"],
        "first",
        1,
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn late_call_deletes_no_claim_in_use() {
    check(Action::RemoveHome, ["GET", "persistentvolumeclaims"], "other", 2).await;
    check(
        Action::RemoveHome,
        ["DELETE", "persistentvolumeclaims"],
        "other",
        2,
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn late_halt_is_reported_by_the_new_leader() {
    let namespace = TestNamespace::new("halt").await;
    let proxy = Proxy::start(&namespace).await;
    let old = namespace.open_with(proxy.options(&namespace)).await;
    let new = namespace.open().await;
    let mut events = new.watch();
    let spec = patched("first", "{}");
    old.start(&spec).await.unwrap();

    let halt = async { drop(old.halt(&spec.session_ref(), GRACE).await) };
    proxy
        .delay(
            ["PATCH", "configmaps/regent-first"],
            halt,
            new.take_over(NEW_TOKEN),
        )
        .await
        .unwrap();
    event(&mut events, |event| {
        matches!(
            event,
            RuntimeEvent::Exited {
                exit: Exit::Signal(15),
                ..
            }
        )
        .then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn late_creation_does_not_run_a_job_again() {
    let namespace = TestNamespace::new("again").await;
    let proxy = Proxy::start(&namespace).await;
    let old = namespace.open_with(proxy.options(&namespace)).await;
    let new = namespace.open().await;
    let job = shell(session("job"), "echo run >> ~/runs; exit 3");
    let adopted = StartSpec {
        token: NEW_TOKEN,
        ..job.clone()
    };

    let takeover = async {
        new.start(&adopted).await.unwrap();
        eventually("the deletion of its pod", async || {
            namespace.all::<Pod>().await.is_empty().then_some(())
        })
        .await;
    };
    let late = async { drop(old.start(&job).await) };
    Box::pin(proxy.delay(["POST", "pods"], late, takeover)).await;
    assert!(
        namespace
            .only::<Pod>()
            .await
            .spec
            .unwrap()
            .scheduling_gates
            .is_some()
    );

    let next = StartSpec {
        start_id: StartId::new(1, 2),
        token: NEW_TOKEN,
        ..patched("job", "{}")
    };
    new.start(&next).await.unwrap();
    assert_eq!(output(&new, &next, "cat ~/runs").await, "run");
}

/// Delays one request of an action on the session `first`, until a new leader runs the session `name` at the start `revision`.
async fn check(action: Action, request: Request, name: &str, revision: u64) {
    let namespace = TestNamespace::new("late").await;
    let proxy = Proxy::start(&namespace).await;
    let old = namespace.open_with(proxy.options(&namespace)).await;
    let new = namespace.open().await;
    let first = StartSpec {
        // The garbage collector may delete the pod first. A stop then sends a deletion only to shorten the grace period.
        stop_timeout: Some(2 * GRACE),
        ..patched("first", "{}")
    };
    let target = first.session_ref();
    if action != Action::Start {
        old.start(&first).await.unwrap();
    }
    if matches!(action, Action::Wake | Action::RemoveHome) {
        old.hibernate(&target).await.unwrap();
    }

    let next = StartSpec {
        home: first.home,
        token: NEW_TOKEN,
        start_id: StartId::new(1, revision),
        ..patched(name, "{}")
    };
    let late = async {
        match action {
            Action::Start => drop(old.start(&first).await),
            Action::Wake => drop(old.wake(&target).await),
            Action::Hibernate => drop(old.hibernate(&target).await),
            Action::Stop => drop(old.stop(&target, GRACE).await),
            Action::RemoveHome => drop(old.remove_home(first.home.id, first.token).await),
        }
    };
    let objects = || {
        let selector = format!("regent.dev/start={}", next.start_id);
        namespace.administer(&format!("kubectl get cm,pod,secret,netpol -l {selector} -o jsonpath='{{..metadata.uid}}{{..deletionTimestamp}}'"))
    };
    let takeover = async {
        new.take_over(NEW_TOKEN).await.unwrap();
        new.start(&next).await.unwrap();
        objects()
    };
    let before = Box::pin(proxy.delay(request, late, takeover)).await;

    let case = format!("{action:?} with a late {request:?}");
    assert_eq!(objects(), before, "{case}");
    assert_eq!(namespace.all::<Pod>().await.len(), 1, "{case}");
    assert_eq!(
        namespace
            .only::<PersistentVolumeClaim>()
            .await
            .metadata
            .deletion_timestamp,
        None,
        "{case}"
    );
    output(&new, &next, "touch ~/alive").await;
}

/// Method and resource.
type Request = [&'static str; 2];

/// Proxy of the API server that can hold one request back. `kubectl proxy` adds TLS behind it.
struct Proxy {
    gate: Arc<Gate>,
    kubeconfig: tempfile::NamedTempFile,
    _kubectl: Child,
}

#[derive(Default)]
struct Gate {
    wanted: Mutex<Option<Request>>,
    held: Notify,
    released: Notify,
    answered: Notify,
}

impl Proxy {
    async fn start(namespace: &TestNamespace) -> Self {
        let mut kubectl = Command::new("kubectl")
            .args(["proxy", "--port", "0"])
            .env("KUBECONFIG", namespace.options().kubeconfig.unwrap())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let mut greeting = String::new();
        BufReader::new(kubectl.stdout.as_mut().unwrap())
            .read_line(&mut greeting)
            .await
            .unwrap();
        let upstream = greeting.split_whitespace().last().unwrap().to_owned();

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let config = json!({
            "clusters": [{ "name": "proxy", "cluster": { "server": format!("http://{}", listener.local_addr().unwrap()) } }],
            "contexts": [{ "name": "proxy", "context": { "cluster": "proxy" } }],
            "current-context": "proxy",
        });
        let kubeconfig = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&kubeconfig, config.to_string()).unwrap();

        let gate = Arc::<Gate>::default();
        let shared = gate.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(forward(client, upstream.clone(), shared.clone()));
            }
        });
        Self {
            gate,
            kubeconfig,
            _kubectl: kubectl,
        }
    }

    fn options(&self, namespace: &TestNamespace) -> KubernetesOptions {
        KubernetesOptions {
            kubeconfig: Some(self.kubeconfig.path().to_owned()),
            ..namespace.options()
        }
    }

    /// Runs `action` up to its first matching request, then `meanwhile`, and then the rest of `action`.
    async fn delay<T>(
        &self,
        request: Request,
        action: impl Future<Output = ()>,
        meanwhile: impl Future<Output = T>,
    ) -> T {
        *self.gate.wanted.lock() = Some(request);
        let mut action = Box::pin(action);
        tokio::select! {
            () = &mut action => panic!("the action sent no {request:?}"),
            () = self.gate.held.notified() => {}
        }
        // The action is not polled, like a process that was suspended. So it does not time out.
        let result = meanwhile.await;
        self.gate.released.notify_one();
        self.gate.answered.notified().await;
        action.await;
        result
    }
}

async fn forward(mut client: TcpStream, upstream: String, gate: Arc<Gate>) -> std::io::Result<()> {
    let mut server = TcpStream::connect(upstream).await?;
    let mut awaits_answer = false;
    loop {
        let mut request = Vec::with_capacity(1 << 16);
        let mut response = Vec::with_capacity(1 << 16);
        let size = tokio::select! {
            // The client may have given up, but its request must still take effect.
            Ok(size @ 1..) = client.read_buf(&mut request) => size,
            size = server.read_buf(&mut response) => size?,
        };
        if size == 0 {
            return Ok(());
        }
        let line = String::from_utf8_lossy(&request)
            .lines()
            .next()
            .unwrap_or_default()
            .to_owned();
        let matched = gate
            .wanted
            .lock()
            .take_if(|[method, resource]| line.starts_with(*method) && line.contains(*resource));
        if matched.is_some() {
            gate.held.notify_one();
            gate.released.notified().await;
            awaits_answer = true;
        }
        if !response.is_empty() && std::mem::take(&mut awaits_answer) {
            gate.answered.notify_one();
        }
        server.write_all(&request).await?;
        client.write_all(&response).await?;
    }
}
