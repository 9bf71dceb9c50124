//! An engine that blocks, restarts or cannot be reached.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use regent_harness::docker::Engine;
use regent_harness::eventually;
use regent_runtime::saves::{Access, HelperSpec, HomeAccess as _};
use regent_runtime::{Exit, ObservedState, Runtime as _, RuntimeEvent, StartSpec};
use regent_runtime_docker::{DockerOptions, DockerRuntime};
use rustix::process::Signal;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Notify;

use crate::agent::{GRACE, SLEEP, TestAgent, next, next_exit, spec, stop};

/// The engine blocks on one container because its shim hangs. `list` must still return all sessions.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn blocked_container_does_not_hide_others() {
    let engine = Engine::start();
    let agent = TestAgent::new(&engine, "stuck");
    let runtime = agent.open().await;
    let [stuck, other] = ["stuck-1", "stuck-2"].map(|name| spec(&agent.id, name, SLEEP));
    for spec in [&stuck, &other] {
        runtime.start(spec).await.unwrap();
    }
    // Freeze the shim, then stop the container: the engine's call blocks and locks the container.
    let pid = engine.docker(&[
        "inspect",
        "--format",
        "{{.State.Pid}}",
        &agent.container("stuck-1"),
    ]);
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    let shim = stat
        .rsplit_once(") ")
        .unwrap()
        .1
        .split(' ')
        .nth(1)
        .unwrap()
        .to_owned();
    let signal = |signal| regent_harness::send(shim.parse().unwrap(), signal);
    signal(Signal::STOP);
    let ending = stuck.session_ref();
    let stopping = runtime.stop(&ending, GRACE);
    let looking = async {
        eventually("the engine to block on the container", async || {
            let inspect = ["inspect", "--format", "{{.Id}}", &agent.container("stuck-1")].map(str::to_owned);
            let host = engine.host.clone();
            let inspected = tokio::process::Command::new("/usr/bin/docker")
                .env("DOCKER_HOST", host)
                .args(inspect)
                .output();
            tokio::time::timeout(Duration::from_secs(1), inspected)
                .await
                .is_err()
                .then_some(())
        })
        .await;
        let listed = runtime.list().await.unwrap();
        signal(Signal::CONT);
        listed
    };
    let (stopped, listed) = tokio::join!(stopping, looking);
    let listed: Vec<(String, ObservedState)> = listed
        .into_iter()
        .map(|one| (one.session.to_string(), one.state))
        .collect();
    let expected = ["stuck-1", "stuck-2"].map(|name| (name.to_owned(), ObservedState::Running));
    assert_eq!(listed, expected);
    stopped.unwrap();
    stop(&runtime, &other).await;
}

/// A busy engine needs seconds to inspect a container. If the container does not run, its summary is no substitute, and
/// the short timeout for running containers failed the whole action.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn slow_inspection_of_a_stopped_container_is_awaited() {
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "slow-inspection");
    let runtime = agent.open().await;
    let spec = spec(&agent.id, "slow-inspection-1", SLEEP);
    runtime.start(&spec).await.unwrap();
    runtime.hibernate(&spec.session_ref()).await.unwrap();

    let socket = agent.data.path().join("slow.sock");
    let proxy = UnixListener::bind(&socket).unwrap();
    let inspection = format!("/containers/{}/json", agent.container("slow-inspection-1"));
    tokio::spawn(delay_requests(
        proxy,
        engine.host.clone(),
        inspection,
        Arc::default(),
    ));
    let options = DockerOptions {
        host: format!("unix://{}", socket.display()),
        ..agent.options()
    };
    let listed = agent.open_with(options).await.list().await.unwrap();
    let states: Vec<ObservedState> = listed.iter().map(|one| one.state).collect();
    assert_eq!(states, [ObservedState::Hibernated]);
    stop(&runtime, &spec).await;
}

/// Regression: the engine created a container after its agent had exited, and `regent dev` had cleaned up.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn close_waits_for_a_cancelled_creation() {
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "closing");
    let (socket, delayed) = (agent.data.path().join("slow.sock"), Arc::new(Notify::new()));
    let (proxy, creation) = (
        UnixListener::bind(&socket).unwrap(),
        "/create?name=regent-closing-1".to_owned(),
    );
    tokio::spawn(delay_requests(
        proxy,
        engine.host.clone(),
        creation,
        delayed.clone(),
    ));
    let runtime = agent
        .open_with(DockerOptions {
            host: format!("unix://{}", socket.display()),
            ..agent.options()
        })
        .await;
    let spec = spec(&agent.id, "closing-1", SLEEP);
    tokio::select! {
        started = runtime.start(&spec) => panic!("{started:?}"),
        () = delayed.notified() => runtime.close().await,
    }
    assert!(!agent.container("closing-1").is_empty());
    agent.open().await.clean_up(spec.token).await.unwrap();
    assert_eq!(engine.docker(&["ps", "--all", "--quiet"]), "");
}

/// Regression: the engine created the helper of a cancelled save after the home's removal, and the volume with it.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn cancelled_save_leaves_no_volume() {
    let engine = Engine::start();
    let agent = TestAgent::new(&engine, "cancelled");
    let socket = agent.data.path().join("slow.sock");
    let delayed = Arc::new(Notify::new());
    tokio::spawn(delay_requests(
        UnixListener::bind(&socket).unwrap(),
        engine.host.clone(),
        "/create?name=regent-home-".to_owned(),
        delayed.clone(),
    ));
    let options = DockerOptions {
        host: format!("unix://{}", socket.display()),
        ..agent.options()
    };
    let runtime = agent.open_with(options).await;
    let spec = spec(&agent.id, "s", SLEEP);
    runtime.start(&spec).await.unwrap();
    stop(&runtime, &spec).await;
    let save = HelperSpec {
        home: spec.new_home().unwrap(),
        user_id: spec.user_id,
        access: Access::Read,
        is_background: false,
    };
    let home = save.home.home_id;

    tokio::select! {
        started = runtime.start_helper(save) => panic!("not delayed: {:?}", started.err()),
        () = delayed.notified() => {}
    }
    runtime.remove_home(home, spec.token).await.unwrap();
    runtime.close().await;

    let volumes = engine.docker(&["volume", "ls", "--quiet", "--filter", "name=regent-home-"]);
    assert_eq!(volumes, "");
}

/// Forwards connections to the engine, and delays the requests for one path.
async fn delay_requests(proxy: UnixListener, engine: String, path: String, delayed: Arc<Notify>) {
    /// Longer than the runtime waits for a running container.
    const DELAY: Duration = Duration::from_secs(3);
    while let Ok((client, _)) = proxy.accept().await {
        let engine = UnixStream::connect(engine.trim_start_matches("unix://")).await;
        let (mut from_engine, mut to_engine) = engine.unwrap().into_split();
        let (mut from_client, mut to_client) = client.into_split();
        tokio::spawn(async move { tokio::io::copy(&mut from_engine, &mut to_client).await });
        let (path, delayed) = (path.clone(), delayed.clone());
        tokio::spawn(async move {
            let mut buffer = vec![0; 64 << 10];
            while let Ok(size @ 1..) = from_client.read(&mut buffer).await {
                if String::from_utf8_lossy(&buffer[..size]).contains(&path) {
                    delayed.notify_one();
                    tokio::time::sleep(DELAY).await;
                }
                to_engine.write_all(&buffer[..size]).await?;
            }
            std::io::Result::Ok(())
        });
    }
}

/// Regression: an overloaded engine answered too late, and the session failed with the signal of the agent's own stop.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn unanswered_rollback_is_not_an_exit() {
    let engine = Engine::start();
    let agent = TestAgent::new(&engine, "unanswered");
    let socket = agent.data.path().join("lossy.sock");
    let proxy = UnixListener::bind(&socket).unwrap();
    let is_lossy = Cell::new(true);
    let loses_answer = |request: &str| {
        let is_action = request.contains("/start") || request.contains("/stop");
        if !is_lossy.get() || !is_action {
            return false;
        }
        let container = engine.docker(&["ps", "-aq", "--filter", "label=regent.session=unanswered-1"]);
        !container.is_empty() && request.contains(&container)
    };

    let scenario = async {
        let host = format!("unix://{}", socket.display());
        let runtime = agent
            .open_with(DockerOptions {
                host,
                ..agent.options()
            })
            .await;
        let spec = spec(&agent.id, "unanswered-1", SLEEP);
        assert!(runtime.start(&spec).await.unwrap_err().is_retryable());
        assert!(runtime.list().await.unwrap().is_empty());
        is_lossy.set(false);
        assert_eq!(runtime.start(&spec).await.unwrap().state, ObservedState::Running);
        stop(&runtime, &spec).await;
    };
    let clients = futures::stream::poll_fn(|context| proxy.poll_accept(context).map(Result::ok));
    let serve = clients.for_each_concurrent(None, async |(client, _)| {
        let _ = forward(client, &engine.host, &loses_answer).await;
    });
    tokio::select! {
        () = scenario => {}
        () = serve => panic!("the proxy has ended"),
    }
}

/// Forwards a connection to the engine. Closes it in place of the answer to a request that `loses_answer` selects.
async fn forward(
    mut client: UnixStream,
    engine: &str,
    loses_answer: impl Fn(&str) -> bool,
) -> std::io::Result<()> {
    let mut engine = UnixStream::connect(engine.trim_start_matches("unix://")).await?;
    let mut request = vec![0; 64 << 10];
    let mut answer = vec![0; 64 << 10];
    let mut is_lost = false;
    let mut is_sending = true;
    loop {
        tokio::select! {
            size = client.read(&mut request), if is_sending => {
                let request = &request[..size?];
                is_lost = request.starts_with(b"POST ") && loses_answer(&String::from_utf8_lossy(request));
                engine.write_all(request).await?;
                if request.is_empty() {
                    is_sending = false;
                    engine.shutdown().await?;
                }
            }
            size = engine.read(&mut answer) => {
                let answer = &answer[..size?];
                if is_lost || answer.is_empty() {
                    return Ok(());
                }
                client.write_all(answer).await?;
            }
        }
    }
}

/// Regression: systemd's socket kept a call waiting until the next engine answered, and the sessions failed with signal 15.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn restart_behind_an_activation_socket_is_not_an_exit() {
    let engine = Engine::start();
    let agent = TestAgent::new(&engine, "activated");
    let socket = agent.data.path().join("activation.sock");
    let listener = UnixListener::bind(&socket).unwrap();
    let target = engine.host.trim_start_matches("unix://").to_owned();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut server = loop {
                match UnixStream::connect(&target).await {
                    Ok(server) => break server,
                    Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
                }
            };
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut server).await });
        }
    });
    let host = format!("unix://{}", socket.display());
    let runtime = agent
        .open_with(DockerOptions {
            host,
            ..agent.options()
        })
        .await;
    runtime
        .start(&spec(&agent.id, "activated-1", SLEEP))
        .await
        .unwrap();

    let mut events = runtime.watch();
    engine.control("stop TERM");
    engine.control("start");
    let event = next(&mut events).await;
    assert!(matches!(event, RuntimeEvent::Restarted { .. }), "{event:?}");
}

/// Containers end when their engine stops. The runtime must reconnect and report that the control plane has to start
/// the sessions again.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn sessions_recover_after_an_engine_restart() {
    let engine = Engine::start();
    let agent = TestAgent::new(&engine, "restarts");
    let runtime = agent.open().await;
    for (n, signal) in ["TERM", "KILL"].into_iter().enumerate() {
        let start_id = u64::try_from(n).unwrap() * 2 + 1;
        let running = StartSpec {
            start_id: regent_types::StartId::new(1, start_id),
            ..spec(&agent.id, "restarts-1", SLEEP)
        };
        let asleep = StartSpec {
            start_id: regent_types::StartId::new(1, start_id),
            ..spec(&agent.id, "restarts-2", SLEEP)
        };
        runtime.start(&running).await.unwrap();
        runtime.start(&asleep).await.unwrap();
        runtime.hibernate(&asleep.session_ref()).await.unwrap();
        let mut events = runtime.watch();
        engine.control(&format!("stop {signal}"));
        let error = runtime.list().await.unwrap_err();
        assert!(error.is_retryable(), "{error}");
        engine.control("start");
        match next(&mut events).await {
            RuntimeEvent::Restarted { reason } => println!("{signal}: {reason}"),
            other => panic!("{signal}: expected a restart, got {other:?}"),
        }
        let states: Vec<ObservedState> = runtime
            .list()
            .await
            .unwrap()
            .iter()
            .map(|one| one.state)
            .collect();
        assert_eq!(
            states,
            [ObservedState::Exited(Exit::Unknown), ObservedState::Hibernated],
            "{signal}: the running session ended with the engine, the hibernated one is unchanged"
        );
        // The control plane responds by starting the next start.
        let next_one = StartSpec {
            start_id: regent_types::StartId::new(1, start_id + 1),
            ..running
        };
        assert_eq!(
            runtime.start(&next_one).await.unwrap().state,
            ObservedState::Running
        );
        assert_eq!(
            runtime.wake(&asleep.session_ref()).await.unwrap().state,
            ObservedState::Running
        );
        engine.docker(&["kill", &agent.container("restarts-1")]);
        assert_eq!(
            next_exit(&mut events).await,
            ("restarts-1".to_owned(), Exit::Signal(9)),
            "the runtime reports no events after the restart"
        );
        stop(&runtime, &next_one).await;
        stop(&runtime, &asleep).await;
    }
}

/// The agent restarts together with the engine, so it has seen none of the exits.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn sessions_are_missing_after_a_restart_of_the_machine() {
    let engine = Engine::start();
    let agent = TestAgent::new(&engine, "reboots");
    let runtime = agent.open().await;
    let [mut running, halted] = ["reboots-1", "reboots-2"].map(|name| spec(&agent.id, name, SLEEP));
    for spec in [&running, &halted] {
        runtime.start(spec).await.unwrap();
    }
    engine.docker(&["exec", &agent.container("reboots-1"), "touch", "/config/kept"]);
    runtime.halt(&halted.session_ref(), GRACE).await.unwrap();
    drop(runtime);
    engine.control("stop TERM");
    engine.control("start");

    let runtime = agent.open().await;
    let listed = runtime.list().await.unwrap();
    assert_eq!(listed[0].state, ObservedState::Exited(Exit::Unknown));
    assert!(matches!(listed[1].state, ObservedState::Exited(exit) if exit != Exit::Unknown));
    running.start_id.revision.0 += 1;
    runtime.start(&running).await.unwrap();
    engine.docker(&["exec", &agent.container("reboots-1"), "ls", "/config/kept"]);
    for spec in [&running, &halted] {
        stop(&runtime, spec).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn unreachable_engine_is_reported_with_a_hint() {
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "nowhere");
    let options = DockerOptions {
        host: "unix:///nowhere/docker.sock".to_owned(),
        ..agent.options()
    };
    let error = DockerRuntime::connect(options).await.unwrap_err().to_string();
    assert!(
        error.contains("/nowhere/docker.sock") && error.contains("check that it is running"),
        "{error}"
    );
}

/// Regression: the containerd image store is not in the engine's data folder, and its disk was not watched.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn disk_of_the_layers_is_watched() {
    let engine = &Engine::start();
    let info = engine.docker(&["info", "--format", "{{.DockerRootDir}} {{.DriverStatus}}"]);
    let (root, driver) = info.split_once(' ').unwrap();
    let has_own_disk = driver.contains("io.containerd.snapshotter");
    if has_own_disk {
        engine.control("stop TERM");
        // Unless its folder is a shared mount, the engine makes it one, which hides the mounts below.
        let script = "mount --bind --make-shared $0 $0; cd $0; mv containerd old; mkdir containerd
            mount -t tmpfs -o size=3000m disk containerd; cp -aT old containerd";
        let moved = std::process::Command::new("sh")
            .args(["-ec", script, root])
            .status();
        assert!(moved.unwrap().success());
        engine.control("start");
    }
    let agent = TestAgent::new(engine, "layers");
    let runtime = agent.open().await;
    runtime.separate_users().await;
    let spaces = runtime.disk_space().await;
    let is_watched = spaces.iter().any(|space| space.size.bytes == 3000 << 20);
    assert!(!spaces.is_empty() && is_watched == has_own_disk, "{spaces:?}");
}
