//! Life of a single session: exits, failed starts, deletions by other clients, homes, hibernation and ports.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, Service};
use kube::ResourceExt as _;
use kube::api::ListParams;
use regent_harness::docker::OUT_OF_MEMORY_ATTEMPTS;
use regent_harness::eventually;
use regent_runtime::{Exit, ObservedState, Runtime as _, RuntimeEvent, StartSpec};
use regent_types::stream::PortTarget;
use regent_types::{SessionName, StartId};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::namespace::{
    EVENT_TIMEOUT, GRACE, SLEEP, TestNamespace, event, session, shell, waits_for, with_port,
};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn exit_cause_is_reported_and_stored() {
    let namespace = TestNamespace::new("ends").await;
    let runtime = namespace.open().await;
    let mut events = runtime.watch();

    let mut greedy = shell(
        session("out-of-memory"),
        r#"x=0123456789abcdef; while :; do x="$x$x"; done"#,
    );
    for start_id in 1..=OUT_OF_MEMORY_ATTEMPTS {
        greedy.start_id = StartId::new(1, start_id);
        runtime.start(&greedy).await.unwrap();
        let exit = exit_of(&mut events, &greedy).await;
        if exit != Exit::Signal(9) || start_id == OUT_OF_MEMORY_ATTEMPTS {
            assert_eq!(exit, Exit::OutOfMemory);
            break;
        }
    }

    let killed = shell(session("killed"), SLEEP);
    runtime.start(&killed).await.unwrap();
    kill_container(&namespace, &killed.session).await;
    assert_eq!(exit_of(&mut events, &killed).await, Exit::Signal(9));

    // The exits are stored in the ConfigMaps, so they are still known after the pods are deleted. `list` sorts by name.
    eventually("the pod to be deleted", async || {
        let of_session = ListParams::default().labels("regent.dev/session=out-of-memory");
        let pods = namespace.api::<Pod>().list(&of_session).await.unwrap();
        pods.items.is_empty().then_some(())
    })
    .await;
    let listed = namespace.open().await.list().await.unwrap();
    let states: Vec<ObservedState> = listed.iter().map(|one| one.state).collect();
    assert_eq!(
        states,
        [
            ObservedState::Exited(Exit::Signal(9)),
            ObservedState::Exited(Exit::OutOfMemory)
        ]
    );
}

/// Kills a session's container directly at the node's containerd.
async fn kill_container(namespace: &TestNamespace, session: &SessionName) {
    let engine = std::env::var_os("REGENT_TEST_CONTAINERD").unwrap();
    let of_session = ListParams::default().labels(&format!("regent.dev/session={session}"));
    let pods = namespace.api::<Pod>().list(&of_session).await.unwrap();
    let containers = pods.items[0]
        .status
        .as_ref()
        .unwrap()
        .container_statuses
        .as_ref()
        .unwrap();
    let id = containers[0].container_id.as_ref().unwrap();
    let id = id.strip_prefix("containerd://").unwrap();
    let kill = tokio::process::Command::new("ctr")
        .arg("--address")
        .arg(engine)
        .args([
            "--namespace",
            "k8s.io",
            "tasks",
            "kill",
            "--signal",
            "SIGKILL",
            id,
        ])
        .output();
    let kill = kill.await.unwrap();
    assert!(kill.status.success(), "{kill:?}");
}

/// Waits for the exit event of a session.
async fn exit_of(events: &mut futures::stream::BoxStream<'static, RuntimeEvent>, wanted: &StartSpec) -> Exit {
    event(events, |event| match event {
        RuntimeEvent::Exited {
            session,
            start_id,
            exit,
            ..
        } if (session, *start_id) == (&wanted.session, wanted.start_id) => Some(*exit),
        _ => None,
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn unreachable_registry_is_a_wait() {
    let namespace = TestNamespace::new("image").await;
    let runtime = namespace.open_impatient().await;
    let spec = StartSpec {
        image: Some("no-such-image:1".to_owned()),
        ..shell(session("no-image"), SLEEP)
    };
    // The kubelet has given up once, and will try again.
    waits_for(
        "Back-off pulling image \"no-such-image:1\": ErrImagePull",
        async || runtime.start(&spec).await,
    )
    .await;
    runtime.stop(&spec.session_ref(), GRACE).await.unwrap();
    assert_eq!(namespace.leftovers(&spec.session).await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn only_a_deletion_that_an_agent_has_seen_is_an_eviction() {
    let namespace = TestNamespace::new("others").await;
    let runtime = namespace.open().await;
    let mut events = runtime.watch();

    // The program answers SIGTERM with the exit code 0.
    let mut spec = shell(session("drained"), SLEEP);
    runtime.start(&spec).await.unwrap();
    namespace.administer("kubectl delete pods --all");
    assert_eq!(exit_of(&mut events, &spec).await, Exit::Evicted);

    spec.start_id = StartId::new(1, 2);
    runtime.start(&spec).await.unwrap();
    drop(runtime);
    namespace.administer("kubectl delete pods --all");
    let runtime = namespace.open().await;
    let mut events = runtime.watch();
    assert_eq!(
        runtime.list().await.unwrap()[0].state,
        ObservedState::Exited(Exit::Removed)
    );

    // Deleting the ConfigMap ends the session.
    spec.start_id = StartId::new(1, 3);
    runtime.start(&spec).await.unwrap();
    namespace.administer("kubectl delete configmaps -l regent.dev/session");
    assert_eq!(exit_of(&mut events, &spec).await, Exit::Removed);
    assert!(runtime.list().await.unwrap().is_empty());
    // The next start removes what is left of the old start.
    let again = StartSpec {
        start_id: StartId::new(1, 4),
        ..spec
    };
    runtime.start(&again).await.unwrap();
    assert_eq!(namespace.all::<Pod>().await.len(), 1);
    runtime.stop(&again.session_ref(), GRACE).await.unwrap();
    assert_eq!(namespace.leftovers(&again.session).await, Vec::<String>::new());
}

/// Regression: a job that finished in its grace period was reported as evicted, and ran again.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn evicted_job_keeps_its_exit_code() {
    let namespace = TestNamespace::new("once").await;
    let runtime = namespace.open().await;
    let mut events = runtime.watch();
    let mut spec = shell(session("job"), SLEEP);
    spec.runs_once = true;
    runtime.start(&spec).await.unwrap();
    namespace.administer("kubectl delete pods --all");
    assert_eq!(exit_of(&mut events, &spec).await, Exit::Code(0));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn hibernated_session_keeps_its_home() {
    let namespace = TestNamespace::new("sleep").await;
    let runtime = namespace.open().await;
    let mut events = runtime.watch();
    let spec = shell(
        session("sleeper"),
        &format!("test -f /config/mark && exit 3; touch /config/mark; {SLEEP}"),
    );
    runtime.start(&spec).await.unwrap();
    eventually("the pod to run", async || {
        let pod = namespace.only::<Pod>().await;
        (pod.status?.phase? == "Running").then_some(())
    })
    .await;
    runtime.hibernate(&spec.session_ref()).await.unwrap();
    let pods = namespace.all::<Pod>().await;
    assert!(pods.iter().all(|pod| pod.metadata.deletion_timestamp.is_some()));
    runtime.wake(&spec.session_ref()).await.unwrap();
    assert_eq!(exit_of(&mut events, &spec).await, Exit::Code(3));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn service_exposes_the_port_and_a_closed_port_is_no_failure() {
    let namespace = TestNamespace::new("port").await;
    let runtime = namespace.open().await;
    let serves = shell(session("9-serves"), "exec httpd -f -p 8080 -h /tmp");
    let serves = with_port(serves, 8080, Duration::from_mins(1));
    let observed = runtime.start(&serves).await.unwrap();
    let service = namespace.only::<Service>().await;
    assert_eq!(
        observed.url,
        Some(format!(
            "http://{}.{}.svc:8080/",
            service.name_any(),
            namespace.name
        ))
    );
    assert_eq!(observed.port, Some(8080));
    let address = service.spec.unwrap().cluster_ip.unwrap();
    eventually("a connection through the Service", async || {
        // A connection attempt made before the node has routes for the Service hangs for minutes, so use a short
        // timeout.
        let connect = tokio::net::TcpStream::connect((address.as_str(), 8080));
        let connected = tokio::time::timeout(Duration::from_secs(1), connect).await;
        connected.ok()?.ok()
    })
    .await;

    let closed = with_port(shell(session("closed"), SLEEP), 8080, Duration::from_secs(1));
    let observed = runtime.start(&closed).await.unwrap();
    assert_eq!(observed.state, ObservedState::Running);
}

#[tokio::test]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn program_on_loopback_is_reached_through_the_api_server() {
    let namespace = TestNamespace::new("loopback").await;
    let runtime = namespace.open().await;
    let serve = "echo hello > /tmp/index.html; exec httpd -f -p 127.0.0.1:8080 -h /tmp";
    let spec = shell(session("loopback"), serve);
    runtime.start(&spec).await.unwrap();
    let mut stream = eventually("a forwarded connection", async || {
        let target = PortTarget(Some(8080));
        runtime.open(&spec.session, spec.start_id, target).await.ok()
    })
    .await;
    // Forwarded connections may be silent for longer than the timeout of other requests.
    tokio::time::pause();
    tokio::time::advance(Duration::from_mins(10)).await;
    tokio::time::resume();
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await.unwrap();
    stream.shutdown().await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert!(response.ends_with("hello\n"), "{response}");
}

/// Regression: the agent read nothing while it waited to send, and a program that did the same blocked both.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn forwarded_port_carries_both_directions_at_once() {
    /// More than all buffers on the way.
    const SIZE: u64 = 64 << 20;
    let namespace = TestNamespace::new("echo").await;
    let runtime = namespace.open().await;
    let echo = shell(session("echo"), "exec nc -ll -p 8080 -e cat");
    let spec = with_port(echo, 8080, EVENT_TIMEOUT);
    runtime.start(&spec).await.unwrap();
    let stream = runtime.open(&spec.session, spec.start_id, PortTarget(None)).await;
    let (reader, mut writer) = tokio::io::split(stream.unwrap());
    let send = async { tokio::io::copy(&mut tokio::io::repeat(7).take(SIZE), &mut writer).await };
    let receive = async { tokio::io::copy(&mut reader.take(SIZE), &mut tokio::io::sink()).await };
    let copied = tokio::time::timeout(EVENT_TIMEOUT, async { tokio::try_join!(send, receive) });
    assert_eq!(copied.await.unwrap().unwrap(), (SIZE, SIZE));
}
