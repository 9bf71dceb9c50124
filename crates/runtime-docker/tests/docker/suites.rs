//! Tests of the suite `engines`.

use std::collections::BTreeSet;

use futures::{StreamExt as _, stream};
use regent_harness::docker::Engine;
use regent_harness::eventually;
use regent_runtime::Runtime as _;
use regent_runtime::saves::{Access, HelperSpec, HomeAccess as _};

use crate::agent::{PAGE, TestAgent, page, spec, stop, with_port};
use crate::networks::of_user;

/// The engine's default address pools end after about 30 networks.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "minutes: tests/suites/run.sh engines"]
async fn hundred_users_get_a_network_each() {
    let engine = Engine::start();
    let agent = TestAgent::new(&engine, "crowd");
    let runtime = agent.open().await;
    let specs: Vec<_> = (1..=100)
        .map(|user| with_port(of_user(&agent, user, PAGE), 8080))
        .collect();
    let start = async |spec| runtime.start(spec).await.unwrap().url.unwrap();
    let urls: Vec<_> = stream::iter(&specs).map(start).buffered(4).collect().await;
    assert_eq!(urls.iter().collect::<BTreeSet<_>>().len(), 100);
    assert_eq!(agent.networks().len(), 100);
    for spec in &specs {
        assert_eq!(page(&runtime, spec).await, spec.session.as_str());
    }
    let try_all = "for url; do timeout 10 wget -q -O - $url & done; wait";
    let first = agent.container("crowd-1");
    let mut command = vec!["exec", &first, "sh", "-c", try_all, "sh"];
    command.extend(urls.iter().map(String::as_str));
    assert_eq!(
        engine.docker(&command),
        "crowd-1",
        "a user reaches only their own session"
    );
    let stops = stream::iter(&specs).for_each_concurrent(4, |spec| stop(&runtime, spec));
    stops.await;
    assert_eq!(agent.networks(), [""; 0]);
}

/// Regression: helpers outlasted `regent dev`, and those that were never started stayed for ever.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "minutes: tests/suites/run.sh engines"]
async fn abandoned_helpers_are_removed() {
    let engine = Engine::start();
    let agent = TestAgent::new(&engine, "tidy");
    let (runtime, spec) = (agent.open().await, of_user(&agent, 1, PAGE));
    let helper = HelperSpec {
        home: spec.new_home().unwrap(),
        user_id: spec.user_id,
        access: Access::None,
        is_background: false,
    };
    let _pipe = runtime.start_helper(helper).await.unwrap();
    let [running, label] =
        ["{{.ID}}", "{{.Labels}}"].map(|format| engine.docker(&["ps", "--format", format]));
    let create = |label| engine.docker(&["create", "--label", label, "regent-test:1", "true"]);
    let (unstarted, foreign) = (create(&label), create("regent.transient=other"));
    let all = || engine.docker(&["ps", "--all", "--quiet", "--no-trunc"]);

    let next = agent.open().await;
    eventually("the removal", async || {
        (!all().contains(&unstarted)).then_some(())
    })
    .await;
    assert!(all().contains(&running));
    next.clean_up(spec.token).await.unwrap();
    assert_eq!(all(), foreign);
}

/// Regression: the gate gave up after two minutes, and the session failed with code 126.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "minutes: tests/suites/run.sh engines"]
async fn interrupted_start_is_completed_after_a_long_outage() {
    let engine = Engine::start();
    let agent = TestAgent::new(&engine, "patient");
    let runtime = agent.open().await;
    let spec = with_port(spec(&agent.id, "patient-1", PAGE), 8080);
    runtime.start(&spec).await.unwrap();
    let id = agent.container("patient-1");
    runtime.hibernate(&spec.session_ref()).await.unwrap();
    engine.docker(&["network", "disconnect", &agent.networks()[0], &id]);
    engine.docker(&["network", "connect", "none", &id]);
    engine.docker(&["start", &id]);
    // The length of the outage is the fault.
    tokio::time::sleep(std::time::Duration::from_secs(130)).await;
    runtime.take_over(spec.token).await.unwrap();
    let serves = async || {
        let page = engine.docker_output(&["exec", &id, "wget", "-q", "-O", "-", "http://127.0.0.1:8080/"]);
        page.status.success().then_some(())
    };
    eventually("the page", serves).await;
}
