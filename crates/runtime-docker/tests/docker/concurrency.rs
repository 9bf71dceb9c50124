//! Several leaders, agents and clusters on one engine, and takeovers during an action.

use std::collections::BTreeMap;
use std::time::Duration;

use regent_harness::docker::Engine;
use regent_runtime::{Exit, ObservedState, Runtime as _, RuntimeError, StartSpec};
use regent_runtime_docker::DockerRuntime;
use regent_types::{ClusterId, FencingToken, StartId};

use crate::agent::{SLEEP, TestAgent, next_exit, spec, stop};

/// Several replicas believe that they are the leader. The engine rejects duplicate names of containers and bridges.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn concurrent_starts_create_one_container() {
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "races");
    let runtimes: Vec<DockerRuntime> = futures::future::join_all((0..4).map(|_| agent.open())).await;
    for round in 0..5 {
        let spec = spec(&agent.id, &format!("races-{round}"), SLEEP);
        let answers = futures::future::join_all(runtimes.iter().map(|runtime| runtime.start(&spec))).await;
        for answer in answers {
            assert_eq!(answer.unwrap().state, ObservedState::Running);
        }
        agent.container(&format!("races-{round}"));
        assert_eq!(agent.networks().len(), 1);
        stop(&runtimes[0], &spec).await;
        assert_eq!(agent.leftovers(spec.session.as_str()), Vec::<String>::new());
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn agents_and_clusters_sharing_an_engine_are_isolated() {
    let engine = &Engine::start();
    let (own, mut other) = (TestAgent::new(engine, "apart"), TestAgent::new(engine, "apart"));
    other.cluster = ClusterId::new("other-cluster").unwrap();
    let another = TestAgent::new(engine, "apart-too");
    let mut runtimes = Vec::new();
    for agent in [&own, &other, &another] {
        let runtime = agent.open().await;
        // All three use the same session name and start.
        let started = runtime.start(&spec(&agent.id, "apart-1", SLEEP)).await.unwrap();
        assert_eq!(runtime.list().await.unwrap(), vec![started]);
        runtimes.push(runtime);
    }
    let unjoined = DockerRuntime::connect(own.options()).await.unwrap();
    assert_eq!(
        unjoined.list().await.unwrap(),
        vec![],
        "an agent without a cluster has no sessions"
    );
    stop(&runtimes[0], &spec(&own.id, "apart-1", SLEEP)).await;
    assert_eq!(runtimes[0].list().await.unwrap(), vec![]);
    for (runtime, agent) in runtimes.iter().zip([&own, &other, &another]).skip(1) {
        assert_eq!(runtime.list().await.unwrap().len(), 1);
        stop(runtime, &spec(&agent.id, "apart-1", SLEEP)).await;
    }
}

/// A leader is deposed during a start. One container must run in any case, and its stop must leave nothing behind, not
/// even an unlabelled volume.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn takeover_during_a_start_leaves_one_container() {
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "deposed");
    let (old, new) = (agent.open().await, agent.open().await);
    let volumes = || engine.docker(&["volume", "ls", "-q", "--filter", "name=deposed"]);
    for round in 1..=12 {
        let before = StartSpec {
            token: FencingToken(2 * round),
            ..spec(&agent.id, &format!("deposed-{round}"), SLEEP)
        };
        let after = StartSpec {
            token: FencingToken(2 * round + 1),
            ..before.clone()
        };
        old.take_over(before.token).await.unwrap();
        let takeover = async {
            // Take over at a different moment of the start in each round.
            tokio::time::sleep(Duration::from_millis(round * 8)).await;
            new.take_over(after.token).await.unwrap();
            new.start(&after).await.unwrap()
        };
        let (first, second) = tokio::join!(old.start(&before), takeover);
        assert_eq!(second.state, ObservedState::Running, "{first:?}");
        agent.container(after.session.as_str());
        stop(&new, &after).await;
        assert_eq!(agent.leftovers(after.session.as_str()), Vec::<String>::new());
        assert_eq!(volumes(), "", "round {round}: {first:?}");
    }
}

/// If the session exits during a hibernation, the hibernation fails and an event reports the exit.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn exit_during_hibernation_is_reported() {
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "midway");
    let runtime = agent.open().await;
    for round in 0..6 {
        let name = format!("midway-{round}");
        let spec = spec(&agent.id, &name, SLEEP);
        let mut events = runtime.watch();
        runtime.start(&spec).await.unwrap();
        let id = agent.container(&name);
        let session = spec.session_ref();
        let kill = async {
            tokio::time::sleep(Duration::from_millis(round * 3)).await;
            engine.docker_output(&["kill", &id])
        };
        let (asleep, _) = tokio::join!(runtime.hibernate(&session), kill);
        match asleep {
            // The container was stopped before the kill, or the kill counts as the stop. Either way it can be woken.
            Ok(_) => assert_eq!(
                runtime.wake(&session).await.unwrap().state,
                ObservedState::Running
            ),
            Err(RuntimeError::WrongState { .. }) => {
                assert_eq!(next_exit(&mut events).await, (name.clone(), Exit::Signal(9)));
            }
            Err(other) => panic!("{other:?}"),
        }
        stop(&runtime, &spec).await;
    }
}

/// A deposed leader passed the fence just before the takeover and created a container. The new leader must find it, and
/// a start of the same start must adopt it.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn container_of_a_deposed_leader_is_adopted() {
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "late");
    let (old, new) = (agent.open().await, agent.open().await);
    let spec = spec(&agent.id, "late-1", SLEEP);
    // The control plane never learned of this start.
    old.start(&spec).await.unwrap();
    new.take_over(FencingToken(2)).await.unwrap();
    let id = agent.container("late-1");
    let newer = StartSpec {
        token: FencingToken(2),
        ..spec.clone()
    };
    assert_eq!(
        new.start(&newer).await.unwrap().token,
        FencingToken(1),
        "the container was created again instead of adopted"
    );
    assert_eq!(agent.container("late-1"), id);
    // An interrupted start leaves a container that was created and never started. It is not listed, another start
    // completes it, and a stop removes it.
    stop(&new, &newer).await;
    let name = {
        new.start(&newer).await.unwrap();
        let id = agent.container("late-1");
        let name = engine.docker(&["inspect", "--format", "{{.Name}}", &id]);
        let labels = engine.docker(&["inspect", "--format", "{{json .Config.Labels}}", &id]);
        let labels: BTreeMap<String, String> = serde_json::from_str(&labels).unwrap();
        stop(&new, &newer).await;
        let labels: Vec<String> = labels
            .iter()
            .map(|(name, value)| format!("--label={name}={value}"))
            .collect();
        let mut create = vec!["create", "--name", name.trim_start_matches('/')];
        create.extend(labels.iter().map(String::as_str));
        engine.docker(&["network", "create", "own"]);
        create.extend(["--network=own", "regent-test:1", "sleep", "1000"]);
        engine.docker(&create);
        name
    };
    assert_eq!(new.list().await.unwrap(), vec![]);
    assert_eq!(new.start(&newer).await.unwrap().state, ObservedState::Running);
    assert_eq!(
        engine.docker(&["inspect", "--format", "{{.Name}}", &agent.container("late-1")]),
        name
    );
    let how = Duration::ZERO;
    new.stop(&newer.session_ref(), how).await.unwrap();
    assert_eq!(agent.leftovers("late-1"), Vec::<String>::new());
}

/// Regression: the late container of a former leader ran beside the newer start, on the same home.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn late_container_of_an_older_start_is_removed() {
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "late");
    let (runtime, older) = (agent.open().await, spec(&agent.id, "late", SLEEP));
    runtime.start(&older).await.unwrap();
    // The image keeps the labels.
    engine.docker(&["commit", &agent.container("late"), "late:1"]);
    let newer = StartSpec {
        start_id: StartId::new(1, 2),
        ..older
    };
    let (started, container) = (runtime.start(&newer).await.unwrap(), agent.container("late"));
    engine.docker(&[
        "run",
        "--detach",
        "--network=none",
        "--entrypoint=sleep",
        "late:1",
        "1000",
    ]);
    assert_eq!(runtime.list().await.unwrap(), [started]);
    assert_eq!(agent.container("late"), container);
}
