//! Tests of the suite `engines`.

use std::collections::BTreeSet;

use futures::{StreamExt as _, stream};
use regent_harness::docker::Engine;
use regent_runtime::Runtime as _;

use crate::agent::{PAGE, TestAgent, page, stop, with_port};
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
