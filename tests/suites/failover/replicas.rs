//! A replica that has lost its lease completes a start on Docker after the session was deleted (M2).

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use regent_harness::docker::Engine;
use regent_harness::{Dev, eventually, send, session_state, until};
use regent_types::session::{CreateSession, SessionState};
use rustix::process::Signal;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;

use crate::engines::cluster::Runtime as _;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "minutes: tests/suites/run.sh failover"]
async fn late_start_of_a_former_leader_does_not_run() {
    let (engine, mut dev) = (Engine::start(), Dev::single());
    let (client, socket) = (dev.client(), dev.path().join("relay.sock"));
    let (held, (release, released)) = (Arc::<AtomicUsize>::default(), watch::channel(false));
    let target = engine.host.trim_start_matches("unix://").to_owned();
    tokio::spawn(relay(
        UnixListener::bind(&socket).unwrap(),
        target,
        held.clone(),
        released,
    ));
    let host = format!("unix://{}", socket.display());
    let flags = ["--runtime", "docker", "--docker-host", &host, "--label", "of=box"];
    let replicas = dev.add_replicas("box", &["one", "two"], &flags).await;
    let template = json!({ "metadata": { "name": "sleeper" }, "spec": engine.sleeper() });
    dev.api(0).post("templates", template).await.ok(201);
    let create = async |name: &str, exclusive: bool| {
        let request = json!({
            "template": "sleeper", "name": name, "exclusive": exclusive, "whenFull": "queue",
            "placement": { "labels": { "of": "box" } },
        });
        let request: CreateSession = serde_json::from_value(request).unwrap();
        client.create_session(&request).await.unwrap().name
    };
    // It keeps the host lease valid, and the network of the user.
    session_state(&client, &create("keeper", true).await, SessionState::Running).await;
    let agent = client.agent(&"box".parse().unwrap()).await.unwrap();
    let is_second = agent
        .replicas
        .iter()
        .any(|replica| replica.leader && replica.name.as_str() == "two");
    let former = replicas[usize::from(is_second)];

    let late = [
        create("late-exclusive", true).await,
        create("late-plain", false).await,
    ];
    until("both requests to be held", || {
        (held.load(Ordering::SeqCst) == HELD).then_some(())
    })
    .await;
    send(dev.file.agents[former].pid, Signal::STOP);
    for name in &late {
        session_state(&client, name, SessionState::Running).await;
        client.delete_session(name).await.unwrap();
        session_state(&client, name, SessionState::Terminated).await;
    }
    release.send_replace(true);
    send(dev.file.agents[former].pid, Signal::CONT);

    let has_ended = |name: &str| {
        let log = dev.agent_log(former);
        log.lines()
            .any(|line| line.contains(name) && (line.contains("completed") || line.contains("failed")))
    };
    until("both late starts to end", || {
        late.iter().all(|name| has_ended(name.as_str())).then_some(())
    })
    .await;
    assert_eq!(engine.running(&late[0]), []);
    eventually("the new leader to stop the other container", async || {
        engine.running(&late[1]).is_empty().then_some(())
    })
    .await;
}

/// Number of requests that the relay holds.
const HELD: usize = 2;

/// Forwards connections to the engine. Holds the first requests that create a late container until `released`.
async fn relay(
    listener: UnixListener,
    engine: String,
    held: Arc<AtomicUsize>,
    released: watch::Receiver<bool>,
) {
    while let Ok((near, _)) = listener.accept().await {
        let (mut near_in, mut near_out) = near.into_split();
        let (mut far_in, mut far_out) = UnixStream::connect(&engine).await.unwrap().into_split();
        tokio::spawn(async move { tokio::io::copy(&mut far_in, &mut near_out).await });
        let (held, mut released) = (held.clone(), released.clone());
        tokio::spawn(async move {
            let mut chunk = vec![0; 1 << 16];
            while let Ok(read @ 1..) = near_in.read(&mut chunk).await {
                let text = String::from_utf8_lossy(&chunk[..read]);
                let is_late = text
                    .lines()
                    .next()
                    .is_some_and(|line| line.contains("/containers/create") && line.contains("late-"));
                let take = |count| (count < HELD).then_some(count + 1);
                if is_late && held.try_update(Ordering::SeqCst, Ordering::SeqCst, take).is_ok() {
                    let _ = released.wait_for(|released| *released).await;
                }
                if far_out.write_all(&chunk[..read]).await.is_err() {
                    return;
                }
            }
        });
    }
}
