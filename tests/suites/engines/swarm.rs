//! `deploy/swarm`: three nodes on three engines, and an agent with three replicas, of which exactly one leads. StreamSpace
//! elected a leader by the Swarm's task ids, and no task became leader (fault 4).

use std::path::Path;
use std::process::{Command, Stdio};

use regent_harness::docker::Engine;
use regent_harness::eventually;
use regent_harness::network::{Cut, Network};
use serde_json::Value;

use super::homes::{assert_home_is_saved, save_a_home};
use crate::engines::deployment::{
    assert_session_opens, assert_tls_only, cluster_folder, create_running_session, delete_session, deploy,
    group_of, regent_json, register_agent, run_regent, wait_for_members, wait_for_voter, wait_until_serving,
    write_secret,
};
use crate::engines::image;

/// Runs `docker stack deploy` with these files.
fn deploy_stack(engine: &Engine, cluster: &Path, files: &[&str]) {
    let socket = engine.host.trim_start_matches("unix://");
    let files = files
        .iter()
        .flat_map(|file| ["-c".into(), deploy(file).into_os_string()]);
    let output = Command::new("/usr/bin/docker")
        .args(["stack", "deploy"])
        .args(files)
        .arg("regent")
        .env("DOCKER_HOST", &engine.host)
        .env("DOCKER_SOCKET", socket)
        .env("DOCKER_GROUP", group_of(socket))
        .env("REGENT_CLUSTER", cluster)
        .stdin(Stdio::null())
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
}

/// Waits for the container of a task and returns its id.
async fn container(engine: &Engine, task: &str) -> String {
    eventually("a container of the task", || async {
        let filter = format!("name=regent_{task}.");
        let id = engine.docker(&["ps", "-q", "--filter", &filter]);
        (!id.is_empty() && !id.contains('\n')).then_some(id)
    })
    .await
}

/// Waits until three replicas are connected and one of them leads with a newer token. Returns the agent.
async fn leader_elected(engine: &Engine, node: &str, token: u64) -> Value {
    eventually("one leader among three replicas", || async {
        let agent = regent_json(engine, node, &["agent", "get", "swarm"]).ok()?;
        let replicas = agent["replicas"].as_array()?.len();
        (replicas == 3 && leaders(&agent).len() == 1 && agent["token"].as_u64()? > token).then_some(agent)
    })
    .await
}

fn leaders(agent: &Value) -> Vec<String> {
    let replicas = agent["replicas"].as_array().unwrap().iter();
    let leading = replicas.filter(|replica| replica["leader"] == true);
    leading
        .map(|replica| replica["name"].as_str().unwrap().to_owned())
        .collect()
}

/// Joins an engine on each host to a swarm of managers. The first machine runs the agent, too.
fn swarm(network: &Network) -> [Engine; 3] {
    let engines = [0, 1, 2].map(|host| Engine::start_on(network, host));
    let first = &engines[0];
    first.docker(&["swarm", "init", "--advertise-addr", &network.address(0)]);
    let token = first.docker(&["swarm", "join-token", "--quiet", "manager"]);
    for (host, engine) in engines.iter().enumerate().skip(1) {
        let (own, manager) = (network.address(host), network.address(0));
        engine.docker(&[
            "swarm",
            "join",
            "--token",
            &token,
            "--advertise-addr",
            &own,
            &manager,
        ]);
    }
    for (engine, node) in engines.iter().zip(["node-1", "node-2", "node-3"]) {
        image::build(&engine.host);
        label(engine, node);
    }
    label(first, "agent");
    engines
}

fn label(engine: &Engine, service: &str) {
    let machine = engine.docker(&["info", "--format", "{{.Swarm.NodeID}}"]);
    engine.docker(&[
        "node",
        "update",
        "--label-add",
        &format!("regent.{service}=yes"),
        &machine,
    ]);
}

#[tokio::test]
#[ignore = "minutes: tests/suites/run.sh engines"]
async fn fault_4_swarm_stack_elects_one_leader_after_each_failure() {
    let network = Network::new(3);
    let [engine, second, _third] = swarm(&network);
    let folder = tempfile::tempdir().unwrap();
    let cluster = cluster_folder(folder.path());
    let first = ["swarm/stack.yaml"];
    deploy_stack(&engine, &cluster, &first);
    let node = container(&engine, "node-1").await;
    wait_until_serving(&engine, &node, 3).await;
    assert_tls_only(&engine, &node);

    register_agent(&engine, &node, "swarm", &cluster);
    let all = ["swarm/stack.yaml", "swarm/agent.yaml"];
    deploy_stack(&engine, &cluster, &all);
    let before = leader_elected(&engine, &node, 0).await;
    let session = create_running_session(&engine, &node).await;

    let leader = leaders(&before).remove(0);
    let slot = leader.trim_start_matches("slot-").to_owned();
    let task = container(&engine, &format!("agent.{slot}")).await;
    assert_session_opens(&engine, &node, &cluster, &session).await;
    engine.docker(&["kill", &task]);
    leader_elected(&engine, &node, before["token"].as_u64().unwrap()).await;
    let now: Value = regent_json(&engine, &node, &["session", "get", &session]).unwrap();
    assert_eq!(
        (&now["state"], &now["generation"]),
        (&"running".into(), &1.into())
    );

    save_a_home(&engine, &node).await;

    // The Swarm replaces the killed container of a node, and the new one uses the same volume.
    second.docker(&["kill", &container(&second, "node-2").await]);
    wait_until_serving(&engine, &node, 3).await;
    assert_home_is_saved(&engine, &node).await;

    // The machine of the leader is lost without a word.
    eventually("node 3 to lead", async || {
        run_regent(&engine, &node, &["cluster", "transfer", "--to", "3"]).ok()?;
        (wait_until_serving(&engine, &node, 3).await["leader"] == 3).then_some(())
    })
    .await;
    network.cut(2, &[0, 1], Cut::Both);
    wait_until_serving(&engine, &node, 2).await;
    let next = create_running_session(&engine, &node).await;
    for session in [session, next] {
        assert_session_opens(&engine, &node, &cluster, &session).await;
        delete_session(&engine, &node, &session).await;
    }

    label(&second, "node-4");
    replace_lost_node(&engine, &node, &cluster).await;
    engine.docker(&["stack", "rm", "regent"]);
}

/// Replaces node 3 by node 4.
async fn replace_lost_node(engine: &Engine, node: &str, cluster: &Path) {
    let token = run_regent(engine, node, &["cluster", "add"]).unwrap();
    write_secret(&cluster.join("join-4"), &token);
    let all = ["swarm/stack.yaml", "swarm/join.yaml", "swarm/agent.yaml"];
    deploy_stack(engine, cluster, &all);
    wait_for_voter(engine, node, 4).await;
    run_regent(engine, node, &["cluster", "remove", "3"]).unwrap();
    wait_for_members(engine, node, &[1, 2, 4]).await;
}
