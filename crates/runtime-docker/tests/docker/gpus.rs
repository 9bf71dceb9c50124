//! GPUs, with two fake devices. Tests named `cdi_*` need Docker 28, and run only in the suite `docker_new`.

use futures::future::join_all;
use regent_harness::docker::Engine;
use regent_runtime::{HibernateMode, Runtime as _, RuntimeError, StartSpec};
use regent_runtime_docker::{DockerOptions, DockerRuntime};
use regent_types::template::Network;
use regent_types::{FencingToken, StartId};
use serde_json::json;

use crate::agent::{SLEEP, TestAgent, spec, stop, write};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker 28"]
async fn cdi_device_has_one_session_at_a_time() {
    let folder = tempfile::tempdir().unwrap();
    let devices = ["0", "1"].map(|name| {
        let node = json!({ "path": format!("/dev/gpu{name}"), "hostPath": "/dev/zero" });
        json!({ "name": name, "containerEdits": { "deviceNodes": [node] } })
    });
    let cdi = json!({ "cdiVersion": "0.6.0", "kind": "example.org/gpu", "devices": devices });
    write(folder.path(), "gpus.json", &cdi.to_string());
    let engine = &Engine::start_with(&format!(
        "--bridge none --cdi-spec-dir {}",
        folder.path().display()
    ));
    let agent = TestAgent::new(engine, "gpus");
    let gpus_of = |name| engine.docker(&["exec", &agent.container(name), "sh", "-c", "echo /dev/gpu*"]);

    let runtime = open(&agent).await;
    let mut paused = with_gpus(&agent, "paused", 1);
    paused.hibernate = Some(HibernateMode::Pause);
    let mut stopped = with_gpus(&agent, "stopped", 1);
    for started in join_all([runtime.start(&paused), runtime.start(&stopped)]).await {
        started.unwrap();
    }
    let released = gpus_of("stopped");
    let mut both = [gpus_of("paused"), released.clone()];
    both.sort();
    assert_eq!(both, ["/dev/gpu0", "/dev/gpu1"]);

    // A restarted agent knows the GPUs of running and paused sessions.
    runtime.hibernate(&paused.session_ref()).await.unwrap();
    drop(runtime);
    let runtime = open(&agent).await;
    let third = with_gpus(&agent, "third", 1);
    assert_waits(&runtime, &third).await;

    runtime.hibernate(&stopped.session_ref()).await.unwrap();
    runtime.start(&third).await.unwrap();
    assert_eq!(gpus_of("third"), released);
    let error = runtime.wake(&stopped.session_ref()).await.unwrap_err();
    assert!(error.to_string().contains("GPUs"), "{error}");
    runtime.wake(&paused.session_ref()).await.unwrap();

    stopped.start_id = StartId::new(1, 2);
    stopped.gpus = 2;
    stop(&runtime, &paused).await;
    assert_waits(&runtime, &stopped).await;
    stop(&runtime, &third).await;
    runtime.start(&stopped).await.unwrap();
    assert_eq!(gpus_of("stopped"), "/dev/gpu0 /dev/gpu1");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn interrupted_starts_neither_share_nor_leak_a_gpu() {
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "gpus");
    let runtime = open(&agent).await;
    // Two leaders have created containers with the same GPU.
    for session in ["first", "second"] {
        let create = format!(
            "create -l regent.agent=gpus -l regent.cluster={} -l regent.session={session} -l regent.start=1-1 \
             -l regent.token=1 -l regent.gpus=example.org/gpu=0 --network none regent-test:1 sleep 1000",
            agent.cluster
        );
        engine.docker(&create.split(' ').collect::<Vec<_>>());
    }
    assert_waits(&runtime, &with_gpus(&agent, "second", 1)).await;
    assert_eq!(agent.leftovers("second"), [""; 0]);

    let mut large = with_gpus(&agent, "large", 2);
    assert_waits(&runtime, &large).await;
    assert_eq!(agent.leftovers("first").len(), 1);
    large.token = FencingToken(2);
    assert_waits(&runtime, &large).await;
    assert_eq!(agent.leftovers("first"), [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn session_does_not_run_without_its_gpu() {
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "gpus");
    let runtime = open(&agent).await;
    for (count, reason) in [(1, "cdi"), (3, "docker-gpu")] {
        let error = runtime
            .start(&with_gpus(&agent, "missing", count))
            .await
            .unwrap_err();
        assert!(error.to_string().to_lowercase().contains(reason), "{error}");
        assert_eq!(agent.leftovers("missing"), [""; 0]);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn variables_and_images_cannot_choose_gpus() {
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "gpus");
    let runtime = open(&agent).await;
    engine.docker(&["create", "--name", "base", "regent-test:1", "sh"]);
    let variables = "ENV NVIDIA_VISIBLE_DEVICES=all AMD_VISIBLE_DEVICES=all DOCKER_RESOURCE_A=all";
    let label = "LABEL regent.gpus=example.org/gpu=0";
    engine.docker(&["commit", "-c", variables, "-c", label, "base", "greedy:1"]);
    let mut spec = with_gpus(&agent, "greedy", 0);
    spec.image = Some("greedy:1".to_owned());
    for name in [
        "NVIDIA_VISIBLE_DEVICES",
        "DOCKER_RESOURCE_B",
        "CUDA_VISIBLE_DEVICES",
    ] {
        spec.env.insert(name.to_owned(), "1".to_owned());
    }
    runtime.start(&spec).await.unwrap();

    let id = agent.container("greedy");
    let script = r"tr '\0' '\n' < /proc/1/environ | grep -e VISIBLE -e RESOURCE | sort";
    assert_eq!(
        engine.docker(&["exec", &id, "sh", "-c", script]),
        "CUDA_VISIBLE_DEVICES=1\nNVIDIA_VISIBLE_DEVICES=void"
    );
    let held = engine.docker(&["inspect", "-f", r#"{{index .Config.Labels "regent.gpus"}}"#, &id]);
    assert_eq!(held, "");
}

async fn open(agent: &TestAgent<'_>) -> DockerRuntime {
    let options = DockerOptions {
        gpus: vec!["example.org/gpu=0".to_owned(), "example.org/gpu=1".to_owned()],
        ..agent.options()
    };
    agent.open_with(options).await
}

fn with_gpus(agent: &TestAgent<'_>, session: &str, gpus: u32) -> StartSpec {
    StartSpec {
        gpus,
        network: Network::None,
        ..spec(&agent.id, session, SLEEP)
    }
}

async fn assert_waits(runtime: &DockerRuntime, spec: &StartSpec) {
    let started = runtime.start(spec).await;
    assert!(
        matches!(started, Err(RuntimeError::Waiting { .. })),
        "{started:?}"
    );
}
