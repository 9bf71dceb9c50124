//! Operates clusters that were deployed with the files in `deploy/`: cluster folder, commands in containers, waiting.

use std::fs::Permissions;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use regent_harness::docker::Engine;
use regent_harness::eventually;
use serde_json::Value;

/// User id in the image.
const IMAGE_USER: u32 = 65_532;
/// Token of the first administrator.
pub(crate) const ADMIN_TOKEN: &str = "regent_the-first-admin-of-this-test";

/// Returns the path of a file in `deploy/`.
pub(crate) fn deploy(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy").join(path)
}

/// Returns a code block from a section of a page in `docs/operate`. `index` counts the blocks of the section from
/// zero.
pub(crate) fn manual_commands(page: &str, section: &str, index: usize) -> String {
    let manual = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("docs/operate")
        .join(page);
    let manual = std::fs::read_to_string(manual).unwrap();
    let (_, section) = manual.split_once(&format!("\n{section}\n")).unwrap();
    let section = section.split("\n#").next().unwrap().trim_start_matches('\n');
    let commands = |part: &&str| part.lines().all(|line| line.starts_with("    "));
    section
        .split("\n\n")
        .filter(commands)
        .nth(index)
        .unwrap()
        .to_owned()
}

/// Creates the folders `cluster/nodes` and `cluster/agent` as the manual does. Returns the path of `cluster`.
pub(crate) fn cluster_folder(root: &Path) -> PathBuf {
    let cluster = root.join("cluster");
    let nodes = cluster.join("nodes");
    let agent = cluster.join("agent");
    let output = Command::new(regent_harness::regent())
        .args(["ca", "--out"])
        .arg(&nodes)
        .stdin(Stdio::null())
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    write_secret(&nodes.join("admin.token"), ADMIN_TOKEN);
    std::fs::create_dir(&agent).unwrap();
    std::fs::copy(nodes.join("ca.pem"), agent.join("ca.pem")).unwrap();
    for folder in [nodes, agent] {
        for entry in std::fs::read_dir(&folder).unwrap() {
            give_to_image_user(&entry.unwrap().path());
        }
        give_to_image_user(&folder);
    }
    cluster
}

/// Writes a secret file that only the image's user can read.
pub(crate) fn write_secret(file: &Path, text: &str) {
    std::fs::write(file, text).unwrap();
    std::fs::set_permissions(file, Permissions::from_mode(0o600)).unwrap();
    give_to_image_user(file);
}

fn give_to_image_user(path: &Path) {
    chown(path, Some(IMAGE_USER), Some(IMAGE_USER)).unwrap();
}

/// Returns the group id of the engine's socket.
pub(crate) fn group_of(socket: &str) -> String {
    use std::os::unix::fs::MetadataExt as _;
    std::fs::metadata(socket).unwrap().gid().to_string()
}

/// Runs a `regent` command as administrator in a node's container. Returns its output, or its error text.
pub(crate) fn run_regent(engine: &Engine, container: &str, args: &[&str]) -> Result<String, String> {
    run_regent_with(engine, container, &[], args)
}

/// Like [`run_regent`], with options for `docker exec`.
fn run_regent_with(
    engine: &Engine,
    container: &str,
    options: &[&str],
    args: &[&str],
) -> Result<String, String> {
    let token = format!("REGENT_TOKEN={ADMIN_TOKEN}");
    let exec = ["exec", "-e", &token];
    let output = engine.docker_output(&[&exec, options, &[container, "regent"], args].concat());
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() {
        Ok(text(&output.stdout))
    } else {
        Err(text(&output.stderr))
    }
}

/// Like [`run_regent`], with parsed JSON output.
pub(crate) fn regent_json(engine: &Engine, container: &str, args: &[&str]) -> Result<Value, String> {
    let output = run_regent(engine, container, &[args, &["--output", "json"]].concat())?;
    serde_json::from_str(&output).map_err(|error| format!("{error}: {output}"))
}

/// Waits until a node has a leader and reaches `members` members. Returns the cluster status.
pub(crate) async fn wait_until_serving(engine: &Engine, container: &str, members: usize) -> Value {
    eventually("a cluster that serves", || async {
        let cluster = regent_json(engine, container, &["cluster", "status"]).ok()?;
        let reached = cluster["members"].as_array()?.iter();
        let reached = reached.filter(|member| member["reachable"] == true).count();
        (reached == members && cluster["leader"].is_u64()).then_some(cluster)
    })
    .await
}

/// Waits until a member is a voter.
pub(crate) async fn wait_for_voter(engine: &Engine, container: &str, member: u64) {
    eventually("the member to become a voter", || async {
        let cluster = regent_json(engine, container, &["cluster", "status"]).ok()?;
        let mut members = cluster["members"].as_array()?.iter();
        members
            .any(|found| found["id"] == member && found["voter"] == true)
            .then_some(())
    })
    .await;
}

/// Waits until the cluster has exactly these members and a node reaches them all. Returns the cluster status.
pub(crate) async fn wait_for_members(engine: &Engine, container: &str, ids: &[u64]) -> Value {
    eventually("the expected members", || async {
        let cluster = wait_until_serving(engine, container, ids.len()).await;
        let members = cluster["members"].as_array()?.iter();
        let current: Vec<u64> = members.filter_map(|member| member["id"].as_u64()).collect();
        (current == ids).then_some(cluster)
    })
    .await
}

/// Asserts that a node accepts TLS connections only, and that all members advertise `https` URLs.
pub(crate) fn assert_tls_only(engine: &Engine, container: &str) {
    let cluster = regent_json(engine, container, &["cluster", "status"]).unwrap();
    for member in cluster["members"].as_array().unwrap() {
        let http = member["http"].as_str().unwrap();
        assert!(http.starts_with("https://"), "{cluster}");
    }
    let plain = ["-e", "REGENT_URL=http://127.0.0.1:8000"];
    let refused = run_regent_with(engine, container, &plain, &["cluster", "status"]).unwrap_err();
    assert!(refused.contains("requires TLS"), "{refused}");
}

/// Returns the manifest of a template whose sessions serve a page with their name, until SIGTERM.
pub(crate) fn page_template(image: &str) -> String {
    let serve = "trap 'exit 0' TERM; echo $REGENT_SESSION > /tmp/index.html; httpd -f -p 8080 -h /tmp & wait";
    serde_json::json!({
        "metadata": { "name": "page" },
        "spec": {
            "baseImage": image, "command": ["sh", "-c"], "args": [serve], "ports": [{ "containerPort": 8080 }],
            "defaultResources": { "cpu": "500m", "memory": "32Mi" }
        }
    })
    .to_string()
}

/// Registers an agent and writes its token to the folder that its container mounts.
pub(crate) fn register_agent(engine: &Engine, node: &str, id: &str, cluster: &Path) {
    run_regent(engine, node, &["agent", "register", id, "--platform", "docker"]).unwrap();
    let token = run_regent(engine, node, &["agent", "token", id]).unwrap();
    write_secret(&cluster.join("agent/agent.token"), &token);
}

/// Creates a session and waits until it runs. Retries until an agent is available.
pub(crate) async fn create_running_session(engine: &Engine, node: &str) -> String {
    let manifest = page_template("regent-test:1");
    let apply = Command::new("/usr/bin/docker")
        .env("DOCKER_HOST", &engine.host)
        .args(["exec", "-i", "-e", &format!("REGENT_TOKEN={ADMIN_TOKEN}"), node])
        .args(["regent", "template", "apply", "--file", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
        .and_then(|mut child| {
            use std::io::Write as _;
            child
                .stdin
                .take()
                .expect("stdin is piped")
                .write_all(manifest.as_bytes())?;
            child.wait()
        });
    assert!(apply.unwrap().success());
    let name = eventually("an agent that accepts a session", || async {
        let created = regent_json(engine, node, &["session", "create", "page"]).ok()?;
        Some(created["name"].as_str().expect("a session has a name").to_owned())
    })
    .await;
    eventually("the session to run", || async {
        let session = regent_json(engine, node, &["session", "get", &name]).ok()?;
        (session["state"] == "running").then_some(())
    })
    .await;
    name
}

/// Asserts that a node serves the page of a session.
pub(crate) async fn assert_session_opens(engine: &Engine, node: &str, cluster: &Path, session: &str) {
    // In the network of the node's container, because not every deployment publishes a port.
    let pid = engine.docker(&["inspect", "--format", "{{.State.Pid}}", node]);
    let in_network = |program: &str| {
        let mut command = tokio::process::Command::new("nsenter");
        command.args(["--target", &pid, "--net", "--", program]);
        command.stdin(Stdio::null()).kill_on_drop(true);
        command
    };
    let _forward = in_network(regent_harness::regent())
        .args(["session", "port-forward", session, "18080:8080"])
        .env("REGENT_URL", "https://127.0.0.1:8000")
        .env("REGENT_CA_FILE", cluster.join("agent/ca.pem"))
        .env("REGENT_TOKEN", ADMIN_TOKEN)
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    let page = eventually("the page of the session", || async {
        let request = ["wget", "-q", "-O", "-", "http://127.0.0.1:18080/"];
        let output = in_network("/bin/busybox").args(request).output().await.unwrap();
        output.status.success().then_some(output.stdout)
    })
    .await;
    assert_eq!(String::from_utf8(page).unwrap().trim(), session);
}

/// Stops a session and waits until its container is removed.
pub(crate) async fn delete_session(engine: &Engine, node: &str, session: &str) {
    run_regent(engine, node, &["session", "delete", session]).unwrap();
    eventually("the container to be removed", || async {
        let label = format!("label=regent.session={session}");
        engine
            .docker(&["ps", "-aq", "--filter", &label])
            .is_empty()
            .then_some(())
    })
    .await;
}
