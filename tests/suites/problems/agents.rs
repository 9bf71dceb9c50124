//! Faults of agents, sessions and homes.

use regent_harness::docker::Engine;
use regent_harness::eventually_matches;
use serde_json::json;

use super::{follow, healthy, named, single, start};
use crate::homes::{run, shell};
use crate::saves::{apply, on_host};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: tests/suites/run.sh problems"]
async fn lost_machine() {
    let mut dev = single().await;
    run(&dev, "session create sleep --name s --wait");
    dev.kill_agent(0);
    let problem = named(&dev.client(), "agent_offline", "(s)").await;
    follow(&dev, &problem, "agent lost");
    follow(&dev, &problem, "agent delete");
    healthy(&dev.client()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: tests/suites/run.sh problems"]
async fn most_agents_are_offline() {
    let mut dev = start(&["--nodes", "1", "--agents", "3"]).await;
    dev.kill_agent(1);
    dev.kill_agent(2);
    named(&dev.client(), "replacements_paused", "").await;
    dev.restart_agent(1);
    follow(
        &dev,
        &named(&dev.client(), "agent_offline", "dev-3").await,
        "agent cordon",
    );
    healthy(&dev.client()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: tests/suites/run.sh problems"]
async fn no_replica_can_take_over() {
    let mut dev = single().await;
    dev.add_replicas("pair", &["a", "b"], &[]).await;
    crate::saves::wait_for(&dev, "agents/pair", |agent| agent["epoch"].is_number()).await;
    on_host(&dev, "mount --bind -o ro agent-pair agent-pair");
    run(&dev, "lease force-release agent/pair --now --reason test");
    named(&dev.client(), "agent_without_leader", "to do:").await;
    on_host(&dev, "umount --lazy agent-pair");
    healthy(&dev.client()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: tests/suites/run.sh problems"]
async fn read_only_agent() {
    let dev = single().await;
    on_host(&dev, "mount --bind -o ro agent-dev agent-dev");
    named(&dev.client(), "agent_unhealthy", "agent dev").await;
    on_host(&dev, "umount --lazy agent-dev");
    healthy(&dev.client()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: tests/suites/run.sh problems"]
async fn almost_full_agent() {
    let mut dev = single().await;
    on_host(
        &dev,
        "mount --mkdir -t tmpfs -o size=200m,mode=700 disk agent-small; fallocate -l 120m agent-small/filler",
    );
    dev.add_agent("small", &["--disk-reserve", "100Mi"]).await;
    named(&dev.client(), "agent_disk_low", "free some space").await;
    on_host(&dev, "rm agent-small/filler");
    healthy(&dev.client()).await;
    on_host(&dev, "umount --lazy agent-small");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: tests/suites/run.sh problems"]
async fn drain_without_room() {
    let mut dev = single().await;
    run(
        &dev,
        "session create sleep --name s --on-host-lost replace --wait",
    );
    run(&dev, "agent drain dev");
    follow(
        &dev,
        &named(&dev.client(), "drain_unfinished", "").await,
        "agent drain",
    );
    named(&dev.client(), "session_without_agent", "make room").await;
    dev.add_agent("other", &[]).await;
    healthy(&dev.client()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: tests/suites/run.sh problems"]
async fn file_that_cannot_be_saved_is_a_warning_for_its_owner() {
    let dev = single().await;
    apply(&dev, json!({})).await;
    let [anna, bob] = ["anna", "bob"].map(|name| {
        let password = dev.write_secret("password", "a-long-enough-password");
        run(
            &dev,
            &format!("user create {name} --password-file {}", password.display()),
        );
        dev.client()
            .with_token(&run(&dev, &format!("token create --user {name}")))
            .unwrap()
    });
    run(&dev, "session create idle --name s --home s --user anna --wait");
    shell(
        &dev,
        "s",
        r#"touch odd; python3 -c 'import os; os.setxattr("odd", b"user.\xff", b"")'"#,
    );
    dev.cli(&["home", "snapshot", "s", "first", "--user", "anna"]);
    named(&anna, "home_not_fully_saved", "~/odd").await;
    assert_eq!(bob.cluster().await.unwrap().problems, []);
    run(&dev, "cluster status --check");
    shell(&dev, "s", "rm odd");
    run(&dev, "home snapshot s second --user anna");
    healthy(&anna).await;
}

/// The test runs in the network namespace of its engine.
#[tokio::test]
#[ignore = "needs root: tests/suites/run.sh problems"]
async fn reload_of_the_firewall() {
    let engine = Engine::start();
    let mut dev = single().await;
    run(&dev, "agent cordon dev");
    dev.add_agent("docker", &["--runtime", "docker", "--docker-host", &engine.host])
        .await;
    dev.agent_online(&dev.file.agents[1].id).await;
    apply(&dev, json!({ "baseImage": "regent-test:1" })).await;
    run(&dev, "session create idle --name s --wait");
    on_host(&dev, "nft flush ruleset");
    eventually_matches(
        "the rule",
        async || on_host(&dev, "nft list tables"),
        |tables| tables.contains("inet regent"),
    )
    .await;
    named(&dev.client(), "agent_unhealthy", "restart Docker").await;
    engine.control("restart TERM");
    healthy(&dev.client()).await;
    run(&dev, "session create idle --name next --wait");
    shell(&dev, "next", "nc outside.test 80 -e true");
}
