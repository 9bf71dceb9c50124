//! Owners and mount points of homes.

use regent_conformance as conformance;
use regent_harness::docker::Engine;
use regent_runtime::Runtime as _;
use regent_runtime::saves::{Access, HelperSpec, HomeAccess as _};
use regent_types::template::ManifestMount;

use crate::agent::{SLEEP, TestAgent, assert_refuses_link, spec, stop};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn home_passes_between_users() {
    let engine = &Engine::start();
    let base = engine.docker(&["create", "regent-test:1", "true"]);
    engine.docker(&["commit", "--change", "USER nobody", &base, "named:1"]);
    let agent = TestAgent::new(engine, "users");
    let mut options = agent.options();
    options.allowed_capabilities = vec!["start-as-root".to_owned()];
    let runtime = agent.open_with(options).await;
    conformance::check_home_users(&runtime, spec(&agent.id, "s", SLEEP), "named:1", 65534)
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn same_user_changes_owners_only_after_a_restore() {
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "same");
    let runtime = agent.open().await;
    let inside = |script| engine.docker(&["exec", "--user", "7", &agent.container("s"), "sh", "-ec", script]);
    let mut spec = spec(&agent.id, "s", SLEEP);
    let restore = HelperSpec {
        home: spec.new_home().unwrap(),
        user_id: spec.user_id,
        access: Access::Write,
        is_background: false,
    };
    runtime.start(&spec).await.unwrap();
    inside("touch /config/file");
    stop(&runtime, &spec).await;

    spec.home.may_create = false;
    spec.start_id.revision.0 += 1;
    runtime.start(&spec).await.unwrap();
    assert_eq!(inside("stat -c %u /config/file"), "7");
    stop(&runtime, &spec).await;

    drop(runtime.start_helper(restore).await.unwrap());
    spec.start_id.revision.0 += 1;
    runtime.start(&spec).await.unwrap();
    assert_eq!(inside("stat -c %u /config/file"), "0");
}

/// Regression: the wake mounted the home over Regent's executable.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn wake_refuses_a_redirected_home() {
    let engine = &Engine::start();
    let agent = TestAgent::new(engine, "redirect");
    let runtime = agent.open().await;
    let mut spec = spec(&agent.id, "s", SLEEP);
    spec.container.mounts = vec![ManifestMount {
        name: "home".to_owned(),
        mount_path: "/users/me".to_owned(),
        read_only: false,
    }];
    runtime.start(&spec).await.unwrap();
    let redirect = "mv /users /old; mkdir /users; ln -s /proc/thread-self/../../root/.regent /users/me";
    engine.docker(&["exec", &agent.container("s"), "sh", "-ec", redirect]);
    runtime.hibernate(&spec.session_ref()).await.unwrap();
    let error = runtime.wake(&spec.session_ref()).await.unwrap_err();
    assert_refuses_link(&error, "/users/me");
}
