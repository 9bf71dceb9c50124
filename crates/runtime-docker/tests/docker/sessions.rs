//! Life of a single session: isolation, ports, exits, homes, hibernation, health checks and mounts.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use regent_harness::docker::Engine;
use regent_harness::docker::OUT_OF_MEMORY_ATTEMPTS;
use regent_harness::eventually;
use regent_runtime::{
    ContainerSpec, Exit, HibernateMode, ObservedState, Runtime as _, RuntimeError, RuntimeEvent, StartSpec,
};
use regent_types::template::{ManifestMount, ManifestSecurity};

use crate::agent::{SLEEP, TestAgent, next, next_exit, next_out_of_memory, page, spec, stop, with_port};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn container_is_isolated_and_limits_apply() {
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "confined");
    let runtime = agent.open().await;
    let spec = StartSpec {
        cpu_milli: Some(250),
        cpu_request_milli: Some(125),
        memory_bytes: Some(64 << 20),
        container: ContainerSpec {
            security: ManifestSecurity {
                read_only_root_filesystem: true,
                run_as_user: Some(4321),
                ..ManifestSecurity::default()
            },
            ..ContainerSpec::default()
        },
        ..spec(&agent.id, "confined-1", SLEEP)
    };
    let observed = runtime.start(&spec).await.unwrap();
    assert_eq!(observed.metadata["cpuLimit"], "250m");
    assert_eq!(observed.metadata["memoryLimit"], (64 << 20).to_string());
    let id = agent.container("confined-1");
    let inside = |script: &str| engine.docker(&["exec", &id, "sh", "-c", script]);
    let status = inside("cat /proc/self/status");
    for line in [
        "CapEff:\t0000000000000000",
        "CapBnd:\t0000000000000000",
        "NoNewPrivs:\t1",
        "Uid:\t4321",
    ] {
        assert!(status.contains(line), "{line} is not in {status}");
    }
    // The init reaps orphans and forwards SIGTERM.
    assert_eq!(inside("cat /proc/1/comm").trim(), "docker-init");
    let refused = engine.docker_output(&["exec", &id, "sh", "-c", "touch /etc/x"]);
    assert!(!refused.status.success(), "the root file system is writable");
    inside("touch /tmp/x && touch /config/x");
    let limits = engine.docker(&[
        "inspect",
        "--format",
        "{{.HostConfig.PidsLimit}} {{.HostConfig.Memory}} {{.HostConfig.MemorySwap}} {{.HostConfig.NanoCpus}} {{.HostConfig.CpuShares}} {{.HostConfig.RestartPolicy.Name}} {{.HostConfig.Privileged}} {{.HostConfig.PidMode}}{{.HostConfig.NetworkMode}}",
        &id,
    ]);
    assert!(
        limits.starts_with("512 67108864 67108864 250000000 128 no false "),
        "{limits}"
    );
    let namespaces = inside("for kind in pid net ipc; do readlink /proc/self/ns/$kind; done");
    for (kind, inside) in ["pid", "net", "ipc"].iter().zip(namespaces.lines()) {
        let outside = std::fs::read_link(format!("/proc/self/ns/{kind}")).unwrap();
        assert_ne!(
            outside.to_str().unwrap(),
            inside,
            "the container shares the host's {kind} namespace"
        );
    }
    stop(&runtime, &spec).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn sessions_of_one_user_reach_each_other_by_name() {
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "ports");
    let runtime = agent.open().await;
    let script =
        "echo hello from $REGENT_SESSION of $REGENT_USER > /tmp/index.html; exec httpd -f -p $PORT -h /tmp";
    let server = with_port(spec(&agent.id, "ports-server", script), 8080);
    runtime.start(&server).await.unwrap();
    // The start waited for the port, so the first request succeeds.
    assert_eq!(page(&runtime, &server).await, "hello from ports-server of alice");
    let client = spec(
        &agent.id,
        "ports-client",
        "wget -q -O - http://ports-server:8080/ > /config/answer; sleep 1000",
    );
    runtime.start(&client).await.unwrap();
    let id = agent.container("ports-client");
    let answer = eventually("a response from the other session", async || {
        let output = engine.docker_output(&["exec", &id, "cat", "/config/answer"]);
        let text = String::from_utf8(output.stdout).unwrap();
        (!text.is_empty()).then_some(text)
    })
    .await;
    assert_eq!(answer.trim(), "hello from ports-server of alice");
    for spec in [server, client] {
        runtime.stop(&spec.session_ref(), Duration::ZERO).await.unwrap();
    }
}

/// Covers an exit of the program, an exceeded memory limit, a kill and a removal by another client.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn every_exit_is_reported_with_its_cause() {
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "ends");
    let runtime = agent.open().await;
    let mut events = runtime.watch();
    let mut started = BTreeMap::new();
    let mut begin = async |spec: StartSpec| {
        runtime.start(&spec).await.unwrap();
        started.insert(spec.session.clone(), spec);
    };
    begin(spec(&agent.id, "ends-code", "exit 3")).await;
    assert_eq!(
        next_exit(&mut events).await,
        ("ends-code".to_owned(), Exit::Code(3))
    );

    let mut notices = runtime.watch();
    for start_id in 1..=OUT_OF_MEMORY_ATTEMPTS {
        let greedy = StartSpec {
            start_id: regent_types::StartId::new(1, start_id),
            memory_bytes: Some(16 << 20),
            ..spec(&agent.id, "ends-memory", "exec tail /dev/zero")
        };
        begin(greedy.clone()).await;
        let (name, exit) = next_exit(&mut events).await;
        if exit != Exit::Signal(9) || start_id == OUT_OF_MEMORY_ATTEMPTS {
            assert_eq!((name.as_str(), exit), ("ends-memory", Exit::OutOfMemory));
            break;
        }
        stop(&runtime, &greedy).await;
    }
    assert_eq!(next_out_of_memory(&mut notices).await, "ends-memory");

    begin(spec(&agent.id, "ends-killed", SLEEP)).await;
    let at = Instant::now();
    engine.docker(&["kill", &agent.container("ends-killed")]);
    assert_eq!(
        next_exit(&mut events).await,
        ("ends-killed".to_owned(), Exit::Signal(9))
    );
    println!(
        "the exit of a killed container was reported after {} ms",
        at.elapsed().as_millis()
    );

    begin(spec(&agent.id, "ends-removed", SLEEP)).await;
    let at = Instant::now();
    engine.docker(&["rm", "-f", &agent.container("ends-removed")]);
    assert_eq!(
        next_exit(&mut events).await,
        ("ends-removed".to_owned(), Exit::Removed)
    );
    println!(
        "the removal of a container was reported after {} ms",
        at.elapsed().as_millis()
    );

    let states: BTreeMap<String, ObservedState> = runtime
        .list()
        .await
        .unwrap()
        .into_iter()
        .map(|one| (one.session.to_string(), one.state))
        .collect();
    let expected = BTreeMap::from([
        ("ends-code".to_owned(), ObservedState::Exited(Exit::Code(3))),
        ("ends-memory".to_owned(), ObservedState::Exited(Exit::OutOfMemory)),
        ("ends-killed".to_owned(), ObservedState::Exited(Exit::Signal(9))),
    ]);
    assert_eq!(states, expected);
    for spec in started.values() {
        stop(&runtime, spec).await;
        assert_eq!(agent.leftovers(spec.session.as_str()), Vec::<String>::new());
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn hibernation_keeps_files_and_pause_keeps_memory() {
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "sleeps");
    let runtime = agent.open().await;
    let counts = "echo run >> /config/runs; cp /config/runs /tmp/index.html; exec httpd -f -p 8080 -h /tmp";
    for (mode, runs) in [
        (None, 2),
        (Some(HibernateMode::Restart), 2),
        (Some(HibernateMode::Pause), 1),
    ] {
        let spec = StartSpec {
            hibernate: mode,
            ..with_port(spec(&agent.id, "sleeps-1", counts), 8080)
        };
        let started = runtime.start(&spec).await.unwrap();
        let id = agent.container("sleeps-1");
        let asleep = runtime.hibernate(&spec.session_ref()).await.unwrap();
        assert_eq!((asleep.state, asleep.url), (ObservedState::Hibernated, None));
        let listed = agent.open().await.list().await.unwrap();
        assert_eq!(listed[0].state, ObservedState::Hibernated, "{mode:?}");
        let awake = runtime.wake(&spec.session_ref()).await.unwrap();
        assert_eq!(
            agent.container("sleeps-1"),
            id,
            "the session got another container"
        );
        assert_eq!(awake.pid == started.pid, mode == Some(HibernateMode::Pause));
        assert_eq!(page(&runtime, &spec).await.lines().count(), runs, "{mode:?}");
        // After a wake, the container's exit counts as an exit and not as a hibernation.
        let mut events = runtime.watch();
        engine.docker(&["kill", &id]);
        assert_eq!(
            next_exit(&mut events).await,
            ("sleeps-1".to_owned(), Exit::Signal(9))
        );
        stop(&runtime, &spec).await;
        assert_eq!(agent.leftovers("sleeps-1"), Vec::<String>::new());
        runtime.remove_home(spec.home.id, spec.token).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn home_without_a_container_survives_a_prune() {
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "spared");
    let runtime = agent.open().await;
    let counts = "echo run >> /config/runs; cp /config/runs /tmp/index.html; exec httpd -f -p 8080 -h /tmp";
    let spec = with_port(spec(&agent.id, "spared-1", counts), 8080);
    runtime.start(&spec).await.unwrap();
    assert_eq!(page(&runtime, &spec).await.lines().count(), 1);
    stop(&runtime, &spec).await;

    engine.docker(&["volume", "create", "unused"]);
    engine.docker(&["container", "prune", "--force"]);
    // Before Docker 23, named volumes need no flag.
    let has_flag = engine.docker(&["volume", "prune", "--help"]).contains("--all");
    let prune = ["volume", "prune", "--force", "--all"];
    let deleted = engine.docker(&prune[..if has_flag { 4 } else { 3 }]);
    assert!(
        deleted.contains("unused") && !deleted.contains("regent-"),
        "{deleted}"
    );
    runtime.start(&spec).await.unwrap();
    assert_eq!(page(&runtime, &spec).await.lines().count(), 2);
    stop(&runtime, &spec).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn pruned_session_wakes_with_its_home() {
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "pruned");
    let runtime = agent.open().await;
    let mut events = runtime.watch();
    let counts = "echo run >> /config/runs; cp /config/runs /tmp/index.html; exec httpd -f -p 8080 -h /tmp";
    let spec = with_port(spec(&agent.id, "pruned-1", counts), 8080);
    let hibernate_and_prune = async || {
        runtime.hibernate(&spec.session_ref()).await.unwrap();
        engine.docker(&["rm", &agent.container("pruned-1")]);
        engine.docker(&["network", "rm", &agent.networks()[0]]);
        assert_eq!(runtime.list().await.unwrap()[0].state, ObservedState::Hibernated);
    };
    runtime.start(&spec).await.unwrap();
    hibernate_and_prune().await;
    let awake = runtime.wake(&spec.session_ref()).await.unwrap();
    assert_eq!(awake.state, ObservedState::Running);
    assert_eq!(page(&runtime, &spec).await.lines().count(), 2);
    hibernate_and_prune().await;
    runtime.wake(&spec.session_ref()).await.unwrap();

    // The removals were not reported, and the new container is watched.
    engine.docker(&["kill", &agent.container("pruned-1")]);
    assert_eq!(next_exit(&mut events).await.1, Exit::Signal(9));
    stop(&runtime, &spec).await;
    assert_eq!(agent.leftovers("pruned-1"), Vec::<String>::new());

    runtime.start(&spec).await.unwrap();
    hibernate_and_prune().await;
    stop(&runtime, &spec).await;
    assert_eq!(agent.leftovers("pruned-1"), Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn start_waits_for_health_check_and_failures_are_reported() {
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "health");
    let runtime = agent.open().await;
    let mut events = runtime.watch();
    let script = "sleep 2; touch /config/healthy; exec sleep 1000";
    let spec = StartSpec {
        image: Some("regent-test-health:1".to_owned()),
        ..with_port(spec(&agent.id, "health-1", script), 8080)
    };
    runtime.start(&spec).await.unwrap();
    let id = agent.container("health-1");
    let health = engine.docker(&["inspect", "--format", "{{.State.Health.Status}}", &id]);
    assert_eq!(health, "healthy");
    engine.docker(&["exec", &id, "rm", "/config/healthy"]);
    let reason = loop {
        match next(&mut events).await {
            RuntimeEvent::Changed { observed, reason } if reason.contains("unhealthy") => {
                assert_eq!(observed.state, ObservedState::Running);
                break reason;
            }
            RuntimeEvent::Changed { .. } => {}
            other => panic!("expected a failed health check, got {other:?}"),
        }
    };
    println!("{reason}");
    runtime.stop(&spec.session_ref(), Duration::ZERO).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn volumes_are_mounted_and_removed() {
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "mounts");
    let runtime = agent.open_with(agent.options()).await;
    let mount = |name: &str, at: &str| ManifestMount {
        name: name.to_owned(),
        mount_path: at.to_owned(),
        read_only: false,
    };
    let with = |mounts: Vec<ManifestMount>| StartSpec {
        container: ContainerSpec {
            mounts,
            ..ContainerSpec::default()
        },
        ..spec(
            &agent.id,
            "mounts-1",
            "echo word > /data/word && cp /data/word /home/me/word && exit 5; exit 1",
        )
    };
    let allowed = with(vec![mount("user-home", "/home/me"), mount("data", "/data")]);
    let mut events = runtime.watch();
    runtime.start(&allowed).await.unwrap();
    assert_eq!(
        next_exit(&mut events).await,
        ("mounts-1".to_owned(), Exit::Code(5))
    );
    stop(&runtime, &allowed).await;
    let refused = runtime
        .start(&with(vec![mount("kernel", "/proc/sys")]))
        .await
        .unwrap_err();
    assert!(matches!(refused, RuntimeError::InvalidSpec { .. }), "{refused}");
    assert!(refused.to_string().contains("protected"), "{refused}");
    assert_eq!(agent.leftovers("mounts-1"), Vec::<String>::new());
}

/// Regression: the engine marks a container once any of its processes was killed for memory, and that was taken for the cause.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn exit_after_a_child_ran_out_of_memory_keeps_its_code() {
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "survivor");
    let runtime = agent.open().await;
    let mut events = runtime.watch();
    let script = "tail /dev/zero; until [ -e /tmp/end ]; do sleep 0.1; done; exit 1";
    let survivor = StartSpec {
        memory_bytes: Some(64 << 20),
        ..spec(&agent.id, "survivor-1", script)
    };
    runtime.start(&survivor).await.unwrap();
    next_out_of_memory(&mut events).await;
    engine.docker(&[
        "exec",
        "--detach",
        &agent.container("survivor-1"),
        "touch",
        "/tmp/end",
    ]);
    assert_eq!(next_exit(&mut events).await.1, Exit::Code(1));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn kill_long_after_a_child_ran_out_of_memory_is_a_signal() {
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "survivor");
    let runtime = agent.open().await;
    let mut events = runtime.watch();
    // The engine's events have whole seconds, and one counts for ten of them.
    let survivor = StartSpec {
        memory_bytes: Some(64 << 20),
        ..spec(&agent.id, "survivor-1", "tail /dev/zero; sleep 13; kill -9 $$")
    };
    runtime.start(&survivor).await.unwrap();
    next_out_of_memory(&mut events).await;
    assert_eq!(next_exit(&mut events).await.1, Exit::Signal(9));
}
