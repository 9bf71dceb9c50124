//! Image pulls from a private registry: credentials, progress, retries and timeouts.

use std::sync::atomic::Ordering;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::StreamExt as _;
use regent_harness::docker::Engine;
use regent_runtime::{ObservedState, Runtime as _, RuntimeError, RuntimeEvent, StartSpec};
use regent_runtime_docker::{DockerOptions, DockerRuntime, PullPolicy};
use regent_types::FencingToken;

use crate::agent::{SLEEP, TestAgent, spec, stop, write};
use crate::registry::Registry;

/// Starts a session and returns the progress messages of the start.
async fn start_and_collect_progress(runtime: &DockerRuntime, spec: &StartSpec) -> Vec<String> {
    let mut events = runtime.watch();
    let observed = runtime.start(spec).await.unwrap();
    assert_eq!(observed.state, ObservedState::Running);
    let mut messages = Vec::new();
    while let Some(Some(RuntimeEvent::Progress { session, message, .. })) =
        futures::FutureExt::now_or_never(events.next())
    {
        assert_eq!(session, spec.session);
        messages.push(message);
    }
    messages
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn pull_uses_registry_credentials_and_retries() {
    let engine = &Engine::start();
    let registry = Registry::start(Some("puller:secret word")).await;
    let agent = TestAgent::new(engine, "pulls");
    let spec = StartSpec {
        image: Some(registry.image()),
        ..spec(&agent.id, "pulls-1", SLEEP)
    };
    // Without credentials the pull fails permanently, because a retry cannot succeed.
    let error = agent.open().await.start(&spec).await.unwrap_err();
    assert!(matches!(&error, RuntimeError::InvalidSpec { .. }), "{error:?}");
    assert_eq!(agent.leftovers("pulls-1"), Vec::<String>::new());
    let auth = STANDARD.encode("puller:secret word");
    let config = format!(r#"{{"auths":{{"{}":{{"auth":"{auth}"}}}}}}"#, registry.address);
    let with_credentials = DockerOptions {
        registry_config: Some(write(agent.data.path(), "config.json", &config)),
        ..agent.options()
    };
    let runtime = agent.open_with(with_credentials.clone()).await;
    registry.state.failures.store(2, Ordering::SeqCst);
    let progress = start_and_collect_progress(&runtime, &spec).await;
    assert!(
        progress.iter().any(|message| message.contains("retrying")),
        "{progress:?}"
    );
    stop(&runtime, &spec).await;
    // The engine has the image now, so another start does not contact the registry.
    let requests = registry.state.manifests.load(Ordering::SeqCst);
    runtime.start(&spec).await.unwrap();
    stop(&runtime, &spec).await;
    assert_eq!(registry.state.manifests.load(Ordering::SeqCst), requests);
    // With `PullPolicy::Always` it does, and uses the existing image if the registry fails.
    let always = agent
        .open_with(DockerOptions {
            pull: PullPolicy::Always,
            pull_timeout: Duration::from_secs(2),
            ..with_credentials
        })
        .await;
    always.start(&spec).await.unwrap();
    stop(&always, &spec).await;
    assert!(registry.state.manifests.load(Ordering::SeqCst) > requests);
    registry.state.failures.store(1000, Ordering::SeqCst);
    always.start(&spec).await.unwrap();
    stop(&always, &spec).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn missing_image_is_a_permanent_error() {
    let engine = &Engine::start();
    let registry = Registry::start(None).await;
    let agent = TestAgent::new(engine, "pulls-none");
    let runtime = agent.open().await;
    for image in [format!("{}/app:2", registry.address), "Not An Image".to_owned()] {
        let spec = StartSpec {
            image: Some(image.clone()),
            ..spec(&agent.id, "pulls-none-1", SLEEP)
        };
        let error = runtime.start(&spec).await.unwrap_err();
        assert!(
            matches!(&error, RuntimeError::InvalidSpec { reason, .. } if reason.contains(&image)),
            "{error:?}"
        );
        assert_eq!(agent.leftovers("pulls-none-1"), Vec::<String>::new());
    }
}

/// Regression: the containerd image store repeats its last report ten times a second, which counted as progress.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn stalled_download_times_out() {
    let engine = &Engine::start();
    let registry = Registry::start(None).await;
    registry.state.stalls.store(true, Ordering::SeqCst);
    let agent = TestAgent::new(engine, "stalls");
    let short_timeout = DockerOptions {
        pull_timeout: Duration::from_secs(2),
        ..agent.options()
    };
    let runtime = agent.open_with(short_timeout).await;
    let spec = StartSpec {
        image: Some(registry.image()),
        ..spec(&agent.id, "stalls-1", SLEEP)
    };
    let ended = tokio::time::timeout(Duration::from_mins(2), runtime.start(&spec)).await;
    let error = ended.unwrap().unwrap_err();
    assert!(error.to_string().contains("no progress within 2 s"), "{error}");
}

/// If another replica takes over during the pull, the start must create nothing.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn slow_pull_times_out_and_takeover_fences_the_start() {
    let engine = &Engine::start();
    let registry = Registry::start(None).await;
    let agent = TestAgent::new(engine, "pulls-late");
    let short_timeout = DockerOptions {
        pull_timeout: Duration::from_secs(2),
        ..agent.options()
    };
    let runtime = agent.open_with(short_timeout).await;
    let spec = StartSpec {
        image: Some(registry.image()),
        ..spec(&agent.id, "pulls-late-1", SLEEP)
    };
    registry.state.silent.store(true, Ordering::SeqCst);
    let error = runtime.start(&spec).await.unwrap_err();
    assert!(
        error.is_retryable() && error.to_string().contains("within 2 s"),
        "{error}"
    );
    assert_eq!(agent.leftovers("pulls-late-1"), Vec::<String>::new());

    let (old, new) = (agent.open().await, agent.open().await);
    registry.state.silent.store(false, Ordering::SeqCst);
    registry.state.failures.store(1000, Ordering::SeqCst);
    let mut events = old.watch();
    let deposed = old.start(&spec);
    let takeover = async {
        // Take over between two attempts, while the old leader's start is in progress.
        while !matches!(events.next().await, Some(RuntimeEvent::Progress { message, .. }) if message.contains("retrying"))
        {
        }
        new.take_over(FencingToken(2)).await.unwrap();
        registry.state.failures.store(0, Ordering::SeqCst);
    };
    let (deposed, ()) = tokio::join!(deposed, takeover);
    let error = deposed.unwrap_err();
    assert!(matches!(error, RuntimeError::Fence(_)), "{error:?}");
    assert_eq!(agent.leftovers("pulls-late-1"), Vec::<String>::new());
    assert_eq!(new.list().await.unwrap(), vec![]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn missing_image_is_rejected_if_pulls_are_disabled() {
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "never");
    let runtime = agent
        .open_with(DockerOptions {
            pull: PullPolicy::Never,
            ..agent.options()
        })
        .await;
    let spec = StartSpec {
        image: Some("no-such-image:1".to_owned()),
        ..spec(&agent.id, "never-1", SLEEP)
    };
    let error = runtime.start(&spec).await.unwrap_err();
    assert!(
        matches!(&error, RuntimeError::InvalidSpec { reason, .. } if reason.contains("docker-pull")),
        "{error}"
    );
    assert_eq!(agent.leftovers("never-1"), Vec::<String>::new());
}

/// Regression: the start failed permanently if the holder of the agent's files was removed during the pull.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn prune_during_a_pull_only_costs_a_retry() {
    let engine = &Engine::start();
    let registry = Registry::start(None).await;
    let agent = TestAgent::new(engine, "pulls-pruned");
    let runtime = agent.open().await;
    let spec = StartSpec {
        image: Some(registry.image()),
        ..spec(&agent.id, "pulls-pruned-1", SLEEP)
    };
    registry.state.failures.store(1000, Ordering::SeqCst);
    let mut events = runtime.watch();
    let prune = async {
        while !matches!(events.next().await, Some(RuntimeEvent::Progress { message, .. }) if message.contains("retrying"))
        {
        }
        engine.docker(&["container", "prune", "--force"]);
        registry.state.failures.store(0, Ordering::SeqCst);
    };
    let error = tokio::join!(runtime.start(&spec), prune).0.unwrap_err();
    assert!(error.is_retryable(), "{error:?}");
    runtime.start(&spec).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn pull_with_progress_outlasts_its_calls_and_the_timeout() {
    let engine = &Engine::start();
    let registry = Registry::start(None).await;
    let agent = TestAgent::new(engine, "large");
    let options = DockerOptions {
        pull_timeout: Duration::from_secs(8),
        wait: regent_runtime::WaitTimes::always(Duration::from_secs(1)),
        ..agent.options()
    };
    let runtime = agent.open_with(options).await;
    let spec = StartSpec {
        image: Some(registry.image()),
        ..spec(&agent.id, "large-1", SLEEP)
    };

    registry.state.slow.store(true, Ordering::SeqCst);
    for _ in 0..10 {
        let error = runtime.start(&spec).await.unwrap_err();
        assert!(
            matches!(&error, RuntimeError::Waiting { condition } if condition.contains(&registry.image())),
            "{error}"
        );
    }
    let requests = registry.state.manifests.load(Ordering::SeqCst);
    registry.state.slow.store(false, Ordering::SeqCst);
    regent_harness::eventually("the start", async || runtime.start(&spec).await.ok()).await;
    assert_eq!(
        registry.state.manifests.load(Ordering::SeqCst),
        requests,
        "the pull began again"
    );
}
