//! `deploy/compose`: three nodes and an agent, started and removed by docker-compose.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use regent_client::{Client, Trust};
use regent_harness::docker::Engine;
use regent_harness::{eventually, require_programs};

use super::homes::{assert_home_is_saved, save_a_home};
use crate::engines::deployment::{
    ADMIN_TOKEN, assert_session_opens, assert_tls_only, cluster_folder, create_running_session,
    delete_session, deploy, group_of, manual_commands, register_agent, run_regent, wait_for_members,
    wait_for_voter, wait_until_serving,
};
use crate::engines::image;

/// Code blocks of `docs/operate/install-compose.md`: section, and index within the section.
const MANUAL_BLOCKS: [(&str, usize); 5] = [
    ("## Start the cluster", 0),
    ("## Replace a node that lost its volume", 0),
    ("## Replace a node that lost its volume", 1),
    ("## Replace the keys", 0),
    ("## Recover when one volume is left", 0),
];

/// A docker-compose project on a test engine.
struct Project<'a> {
    engine: &'a Engine,
    cluster: PathBuf,
    /// Folder with `compose.yaml`.
    files: PathBuf,
    name: String,
}

impl Project<'_> {
    /// Returns a command with the environment variables that the manual uses.
    fn command(&self, program: &str) -> Command {
        let socket = self.engine.host.trim_start_matches("unix://");
        let mut command = Command::new(program);
        command
            .env("COMPOSE_PROJECT_NAME", &self.name)
            .env("DOCKER_HOST", &self.engine.host)
            .env("DOCKER_SOCKET", socket)
            .env("DOCKER_GROUP", group_of(socket))
            .env("REGENT_CLUSTER", &self.cluster)
            .env("REGENT_PORT", "0")
            .env("XDG_CONFIG_HOME", regent_harness::NO_LOGINS)
            .stdin(Stdio::null());
        command
    }

    fn compose(&self, args: &[&str]) -> String {
        let file = self.files.join("compose.yaml");
        output_of(self.command("docker-compose").arg("--file").arg(file).args(args))
    }

    /// Runs one of [`MANUAL_BLOCKS`]. Aliases that earlier blocks set also apply.
    fn run_manual(&self, index: usize) -> String {
        let block = |index: usize| {
            let (section, index) = MANUAL_BLOCKS[index];
            manual_commands("install-compose.md", section, index)
        };
        let before = (0..index).map(block).collect::<Vec<_>>().join("\n");
        let is_alias = |line: &&str| line.trim().starts_with("alias ");
        let aliases: Vec<&str> = before.lines().filter(is_alias).collect();
        let folder = self
            .cluster
            .parent()
            .expect("the cluster folder is in a temporary folder");
        // Use Debian's client. Some machines have a client from another package as well.
        let prelude = format!(
            "regent() {{ {} \"$@\"; }}\ndocker() {{ /usr/bin/docker \"$@\"; }}",
            regent_harness::regent()
        );
        let script = [&prelude, &aliases.join("\n"), &block(index)]
            .map(String::as_str)
            .join("\n");
        output_of(self.command("sh").args(["-euc", &script]).current_dir(folder))
    }

    fn container(&self, service: &str) -> String {
        self.compose(&["ps", "-q", service])
    }

    /// Lists the containers, volumes and networks of this project.
    fn leftovers(&self) -> String {
        let label = format!("label=com.docker.compose.project={}", self.name);
        [["ps", "-a"], ["volume", "ls"], ["network", "ls"]]
            .map(|list| {
                self.engine
                    .docker(&[&list[..], &["-q", "--filter", &label]].concat())
            })
            .concat()
    }
}

/// Runs a command and returns its output.
fn output_of(command: &mut Command) -> String {
    let output = command.output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?}: {error}");
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

#[tokio::test]
#[ignore = "minutes: tests/suites/run.sh engines"]
async fn compose_runs_a_cluster_and_removes_it() {
    require_programs(&["docker-compose"]);
    let engine = &Engine::start();
    image::build(&engine.host);
    let folder = tempfile::tempdir().unwrap();
    let project = Project {
        engine,
        cluster: cluster_folder(folder.path()),
        files: deploy("compose"),
        name: format!("compose{}", std::process::id()),
    };
    project.compose(&["up", "--detach", "node-1", "node-2", "node-3"]);
    let containers = ["node-1", "node-2", "node-3"].map(|node| project.container(node));
    for node in &containers {
        wait_until_serving(engine, node, 3).await;
        assert_tls_only(engine, node);
    }
    assert_serves_host_by_tls(&project).await;

    register_agent(engine, &containers[0], "docker", &project.cluster);
    project.compose(&["up", "--detach"]);
    assert_eq!(
        containers[0],
        project.container("node-1"),
        "a running node was replaced"
    );
    let session = create_running_session(engine, &containers[1]).await;
    assert_session_opens(engine, &containers[2], &project.cluster, &session).await;
    // After the loss of a node the others serve, and the session keeps running.
    engine.docker(&["kill", &containers[0]]);
    wait_until_serving(engine, &containers[1], 2).await;
    run_regent(engine, &containers[1], &["session", "get", &session]).unwrap();
    engine.docker(&["start", &containers[0]]);
    wait_until_serving(engine, &containers[0], 3).await;
    delete_session(engine, &containers[2], &session).await;

    save_a_home(engine, &containers[0]).await;
    project.compose(&["down"]);
    project.compose(&["up", "--detach"]);
    assert_home_is_saved(engine, &project.container("node-1")).await;

    project.compose(&["down", "--volumes"]);
    assert_eq!(project.leftovers(), "");
}

#[tokio::test]
#[ignore = "minutes: tests/suites/run.sh engines"]
async fn home_returns_from_a_bucket_after_its_agent_is_lost() {
    require_programs(&["docker-compose", "garage"]);
    let engine = &Engine::start();
    image::build(&engine.host);
    let folder = tempfile::tempdir().unwrap();
    let shell = |script: &str| {
        output_of(
            Command::new("sh")
                .args(["-ec", script])
                .arg(deploy("compose"))
                .current_dir(&folder),
        )
    };
    // At the address of the engine's machine.
    let _garage = tokio::process::Command::new(deploy("../tests/support/garage.sh"))
        .arg(folder.path())
        .args(["192.0.2.1:3900", "127.0.0.1:3901"])
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    eventually("the bucket", async || {
        folder.path().join("bucket.env").exists().then_some(())
    })
    .await;
    shell(
        "cp -r $0 compose; cat bucket.env >> compose/nodes.env; sed -i 's|=/data/homes|=s3://homes|' compose/nodes.env",
    );
    let project = Project {
        engine,
        cluster: cluster_folder(folder.path()),
        files: folder.path().join("compose"),
        name: format!("bucket{}", std::process::id()),
    };
    project.compose(&["up", "--detach", "node-1", "node-2", "node-3"]);
    let node = &project.container("node-1");
    let status = wait_until_serving(engine, node, 3).await;
    assert!(!status.to_string().contains("/data/homes"), "{status}");
    register_agent(engine, node, "docker", &project.cluster);
    project.compose(&["up", "--detach"]);
    delete_session(engine, node, &create_running_session(engine, node).await).await;
    save_a_home(engine, node).await;

    project.compose(&["kill", "agent"]);
    project.compose(&["rm", "--force", "agent"]);
    let homes = engine.docker(&["volume", "ls", "--quiet", "--filter", "name=regent-home"]);
    assert!(!homes.is_empty());
    for volume in homes.lines().chain([&*format!("{}_agent", project.name)]) {
        for user in engine
            .docker(&["ps", "-aq", "--filter", &format!("volume={volume}")])
            .lines()
        {
            engine.docker(&["rm", "--force", user]);
        }
        engine.docker(&["volume", "rm", volume]);
    }
    eventually("the loss of the agent", async || {
        run_regent(engine, node, &["agent", "lost", "docker"]).ok()
    })
    .await;
    register_agent(engine, node, "second", &project.cluster);
    shell("sed -i s/AGENT_ID=docker/AGENT_ID=second/ compose/agent.env");
    project.compose(&["up", "--detach"]);
    let regent = |line: &str| run_regent(engine, node, &line.split(' ').collect::<Vec<_>>()).unwrap();
    regent("session create page --name reader --home work --queue --wait");
    assert_eq!(regent("session exec reader -- ls /config"), "note");
}

#[tokio::test]
#[ignore = "minutes: tests/suites/run.sh engines"]
async fn compose_replaces_a_lost_node_and_recovers_from_one_volume() {
    require_programs(&["docker-compose"]);
    let engine = &Engine::start();
    image::build(&engine.host);
    let folder = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink(deploy(""), folder.path().join("deploy")).unwrap();
    let project = Project {
        engine,
        cluster: cluster_folder(folder.path()),
        files: deploy("compose"),
        // The project name in the manual.
        name: "compose".to_owned(),
    };
    project.compose(&["up", "--detach", "node-1", "node-2", "node-3"]);
    let node = project.container("node-1");
    let old = wait_until_serving(engine, &node, 3).await;
    // Nodes can join once all members have reported their feature level, a few seconds after the first start.
    eventually("a join token", || async {
        run_regent(engine, &node, &["cluster", "add"]).ok()
    })
    .await;
    register_agent(engine, &node, "docker", &project.cluster);

    lose_node(&project, "node-3");
    project.run_manual(1);
    wait_for_voter(engine, &node, 4).await;
    project.run_manual(2);
    let replaced = wait_for_members(engine, &node, &[1, 2, 4]).await;
    assert_eq!(replaced["clusterId"], old["clusterId"]);
    assert_eq!(project.container("node-3"), "", "the lost node was started again");

    let ca_of_agent = || std::fs::read_to_string(project.cluster.join("agent/ca.pem")).unwrap();
    let first_ca = ca_of_agent();
    project.run_manual(3);
    assert_ne!(ca_of_agent().trim(), first_ca.trim());

    // Lose all volumes but one.
    lose_node(&project, "node-2");
    let label = "label=com.docker.compose.service=node-4";
    engine.docker(&["rm", "--force", &engine.docker(&["ps", "-q", "--filter", label])]);
    engine.docker(&["volume", "rm", "compose_node-4"]);
    project.run_manual(4);
    let node = project.container("node-1");
    let recovered = wait_for_members(engine, &node, &[1]).await;
    assert_ne!(recovered["clusterId"], old["clusterId"]);
    assert_tls_only(engine, &node);
    run_regent(engine, &node, &["agent", "get", "docker"]).unwrap();
    // The node keeps the new CA, although its settings still name the first one.
    let ca = run_regent(engine, &node, &["cluster", "ca"]).unwrap();
    assert_eq!(ca, ca_of_agent().trim());

    project.compose(&["down", "--volumes", "--remove-orphans"]);
    engine.docker(&["volume", "rm", "compose_recovered"]);
}

/// Removes the container and volume of a node, like a failed disk.
fn lose_node(project: &Project<'_>, node: &str) {
    let container = project.container(node);
    project.engine.docker(&["rm", "--force", &container]);
    project
        .engine
        .docker(&["volume", "rm", &format!("{}_{node}", project.name)]);
}

/// Asserts that the published port accepts clients that trust the cluster's CA, and rejects plain text.
async fn assert_serves_host_by_tls(project: &Project<'_>) {
    let address = project.compose(&["port", "node-1", "8000"]);
    let trust = Trust {
        ca: Some(project.cluster.join("agent/ca.pem")),
        ..Trust::default()
    };
    let client = |scheme: &str| {
        let url = format!("{scheme}://{address}");
        Client::with_trust([url], Some(ADMIN_TOKEN.to_owned()), &trust).unwrap()
    };
    client("https").cluster().await.unwrap();
    let error = client("http").cluster().await.unwrap_err().to_string();
    assert!(error.contains("requires TLS"), "{error}");
}
