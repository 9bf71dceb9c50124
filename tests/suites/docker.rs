//! Features of a cluster with an agent on Docker. The same scenarios run on processes in the first tier.

use regent_harness::docker::Engine;
use regent_harness::{Dev, eventually, eventually_matches};
use regent_types::AgentId;
use serde_json::json;

use crate::disk::limit_halts_and_keeps_files;
use crate::homes::{files_survive, run, shell};
use crate::saves::{apply, exported, files_follow, on_host, snapshot};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker: tests/suites/run.sh docker"]
async fn disk_limit_halts_a_container() {
    let engine = Engine::start();
    let dev = Dev::start_with_env(
        &["--nodes", "1", "--runtime", "docker"],
        &[("DOCKER_HOST", &engine.host)],
    );
    // The last file is in the writable layer.
    limit_halts_and_keeps_files(&dev, json!({ "baseImage": "regent-test:1" }), "/big").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker: tests/suites/run.sh docker"]
async fn files_survive_on_docker() {
    let engine = Engine::start();
    let flags = ["--nodes", "1", "--agents", "2", "--runtime", "docker"];
    let dev = Dev::start_with_env(&flags, &[("DOCKER_HOST", &engine.host)]);
    let spec = json!({ "baseImage": "regent-test:1" });
    let errors = files_survive(dev, spec).await;
    let format = "{{.Names}} {{.Status}} {{.Command}}";
    assert_eq!(
        engine.docker(&["ps", "--all", "--no-trunc", "--format", format]),
        "",
        "{errors}"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker: tests/suites/run.sh docker"]
async fn files_follow_a_container() {
    let engine = Engine::start();
    let flags = [
        "--nodes",
        "1",
        "--agents",
        "2",
        "--host-timeout",
        "5s",
        "--runtime",
        "docker",
    ];
    let mut dev = Dev::start_with_env(&flags, &[("DOCKER_HOST", &engine.host)]);
    apply(&dev, json!({ "baseImage": "regent-test:1" })).await;
    files_follow(&mut dev, [0, 1]).await;
    let volumes = async || engine.docker(&["volume", "ls", "--quiet", "--filter", "name=regent-home-"]);
    eventually_matches("the deletion of all volumes", volumes, String::is_empty).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker: tests/suites/run.sh docker"]
async fn stopped_container_wakes_on_another_agent() {
    let engine = Engine::start();
    let flags = ["--nodes", "1", "--agents", "2", "--runtime", "docker"];
    let mut dev = Dev::start_with_env(&flags, &[("DOCKER_HOST", &engine.host)]);
    apply(&dev, json!({ "baseImage": "regent-test:1" })).await;
    crate::session_sleep::wakes_without_its_agent(&mut dev).await;
}

#[tokio::test]
#[ignore = "needs root and Docker: tests/suites/run.sh docker"]
async fn agent_and_template_each_allow_a_network() {
    let engine = Engine::start();
    let mut dev = Dev::single();
    dev.add_agent(
        "docker",
        &[
            "--runtime",
            "docker",
            "--docker-host",
            &engine.host,
            "--allow-network",
            "10.9.0.0/24",
        ],
    )
    .await;
    dev.agent_online(&AgentId::new("docker").unwrap()).await;
    let spec =
        json!({ "baseImage": "regent-test:1", "args": ["sleep", "1000"], "allowedNetworks": ["172.16.0.1"] });
    dev.api(0)
        .post(
            "templates",
            json!({ "metadata": { "name": "some" }, "spec": spec }),
        )
        .await
        .ok(201);
    run(&dev, "session create some --name s --wait");
    let script =
        "for host in 169.254.169.254 10.9.0.1 172.16.0.1; do nc $host 80 -e true 2>/dev/null; echo $?; done";
    assert_eq!(shell(&dev, "s", script), "1\n0\n0\n");
    assert_eq!(
        shell(&dev, "s", "ulimit -Hc; cat /proc/self/oom_score_adj"),
        "0\n500\n"
    );

    // A restricted session does not get the networks of the agent.
    let mut template = json!({ "metadata": { "name": "restricted" }, "spec": spec });
    template["spec"]["network"] = "restricted".into();
    dev.api(0).post("templates", template).await.ok(201);
    run(&dev, "session create restricted --name r --wait");
    assert_eq!(shell(&dev, "r", script), "1\n1\n0\n");
}

#[tokio::test]
#[ignore = "needs root and Docker: tests/suites/run.sh docker"]
async fn deleted_agent_leaves_no_container_running() {
    let engine = Engine::start();
    let mut dev = Dev::single();
    let flags = ["--runtime", "docker", "--docker-host", &engine.host];
    let agent = dev.add_agent("docker", &flags).await;
    dev.agent_online(&AgentId::new("docker").unwrap()).await;
    let spec = json!({ "baseImage": "regent-test:1", "args": ["sleep", "1000"], "stopTimeout": "1s" });
    let template = json!({ "metadata": { "name": "some" }, "spec": spec });
    dev.api(0).post("templates", template).await.ok(201);
    run(&dev, "session create some --name s --wait");
    run(&dev, "agent delete --force docker");
    eventually("the end of the agent", async || {
        dev.agent_log(agent)
            .contains("has ended its programs")
            .then_some(())
    })
    .await;
    assert_eq!(engine.docker(&["ps", "--format", "{{.Names}}"]), "");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker: tests/suites/run.sh docker"]
async fn shutdown_of_the_machine_stops_and_saves_containers() {
    let engine = Engine::start();
    let mut dev = Dev::start_with_env(
        &["--nodes", "1", "--runtime", "docker"],
        &[("DOCKER_HOST", &engine.host)],
    );
    crate::bad_days::sessions_outlast_a_shutdown(&mut dev, json!({ "baseImage": "regent-test:1" })).await;
}

/// The disk with the volumes returns to an earlier state, and the data folder of the agent does not.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker: tests/suites/run.sh docker"]
async fn older_volumes_are_rescued_and_not_used() {
    let engine = Engine::start();
    let dev = Dev::start_with_env(
        &["--nodes", "1", "--runtime", "docker"],
        &[("DOCKER_HOST", &engine.host)],
    );
    apply(&dev, json!({ "baseImage": "regent-test:1" })).await;
    let root = engine.docker(&["info", "--format", "{{.DockerRootDir}}"]);
    let volumes = format!("{}/volumes", root.trim());
    run(&dev, "session create idle --name s --home work --wait");
    run(&dev, "home snapshot work one");
    shell(&dev, "s", "echo unsaved > file");
    on_host(&dev, &format!("mkdir disk; cp -a {volumes}/*regent-home-* disk"));
    shell(&dev, "s", "echo two > file");
    run(&dev, "session delete s --wait");
    run(&dev, "home snapshot work two");

    for stamp in engine
        .docker(&["volume", "ls", "--quiet", "--filter", "label=regent.volume=stamp"])
        .lines()
    {
        engine.docker(&["volume", "rm", stamp]);
    }
    for volume in on_host(&dev, "ls disk").lines() {
        engine.docker(&["volume", "create", volume]);
    }
    on_host(&dev, &format!("cp -a disk/* {volumes}"));
    run(&dev, "session create idle --name s --home work --wait");
    assert_eq!(shell(&dev, "s", "cat file"), "two\n");
    assert_eq!(
        exported(&dev, &snapshot(&dev, "rescued-").await, "cat file"),
        "unsaved\n"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker: tests/suites/run.sh docker"]
async fn session_says_that_its_shared_files_stay_closed() {
    let engine = Engine::start();
    let mut dev = Dev::start_with_env(&["--nodes", "1"], &[("DOCKER_HOST", &engine.host)]);
    on_host(
        &dev,
        "mkdir -m 700 closed; install -d -o daemon -m 777 closed/team",
    );
    let folder = format!("team={}/closed/team", dev.path().display());
    dev.add_agent("box", &["--runtime", "docker", "--folder", &folder])
        .await;
    dev.agent_online(&"box".parse().unwrap()).await;
    let folders = json!([{ "name": "team", "mountPath": "/team", "writers": ["*"] }]);
    apply(&dev, json!({ "baseImage": "regent-test:1", "folders": folders })).await;
    run(&dev, "session create idle --name s --wait");

    let reason = async || dev.json(&["session", "get", "s"])["reason"].to_string();
    on_host(&dev, "chmod 0 closed/team");
    eventually_matches("the failure", &reason, |reason| {
        reason.contains("cannot open its files")
    })
    .await;
    on_host(&dev, "chmod 777 closed/team");
    eventually_matches("its end", &reason, |reason| reason.contains("again")).await;
}
