//! The container image: built from the tested binary, unprivileged and read-only.

use std::process::{Command, Stdio};

use regent_harness::docker::Engine;

use crate::engines::deployment::{cluster_folder, deploy, wait_until_serving};

/// Image name that the files in `deploy/` use.
pub(crate) const TAG: &str = "regent:0.2.0";

/// Builds the image from the tested binary and its shared libraries. Releases contain a static binary.
pub(crate) fn build(host: &str) {
    let output = Command::new(deploy("image/build.sh"))
        .args(["--tag", TAG, "--program", regent_harness::regent()])
        // Debian's client. Some machines have a client from another package as well.
        .env("DOCKER", "/usr/bin/docker")
        .env("DOCKER_HOST", host)
        .stdin(Stdio::null())
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
}

/// Plain-text connections between machines must be enabled explicitly, and no shipped configuration does that.
#[test]
fn deployment_files_do_not_enable_plain_text() {
    let mut folders = vec![deploy("")];
    let mut read = 0;
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                folders.push(path);
                continue;
            }
            // It runs inside of a session, between loopback and a Unix socket.
            if path.ends_with("templates/guard-port.sh") {
                continue;
            }
            let text = std::fs::read_to_string(&path).unwrap().to_lowercase();
            // An XML namespace is a name, not an address.
            let text = text.replace("xmlns=\"http://", "");
            for word in ["plaintext", "http://"] {
                assert!(!text.contains(word), "{word} in {}", path.display());
            }
            read += 1;
        }
    }
    assert!(read > 0, "deploy/ contains no files");
}

#[tokio::test]
#[ignore = "needs root and Docker"]
async fn image_runs_a_node_unprivileged_and_read_only() {
    let engine = &Engine::start();
    build(&engine.host);
    let folder = tempfile::tempdir().unwrap();
    let config = cluster_folder(folder.path()).join("nodes");
    assert_eq!(
        engine.docker(&["inspect", "--format", "{{.Config.User}}", TAG]),
        "65532:65532"
    );
    let version = engine.docker(&["run", "--rm", "--read-only", "--network", "none", TAG, "version"]);
    assert!(version.contains(env!("CARGO_PKG_VERSION")), "{version}");

    let name = format!("image-{}", std::process::id());
    let mount = format!("{}:/etc/regent:ro", config.display());
    let hardened: &[&str] = &[
        "--read-only",
        "--cap-drop",
        "ALL",
        "--security-opt",
        "no-new-privileges",
    ];
    let run: &[&str] = &[
        "run",
        "--detach",
        "--name",
        &name,
        "--network",
        "none",
        "--volume",
        "/data",
    ];
    let node: &[&str] = &[
        "--volume",
        &mount,
        "--env=REGENT_DATA=/data",
        TAG,
        "server",
        "--node-id=1",
        "--http=127.0.0.1:8000",
        "--peer=127.0.0.1:7000",
        "--members=1=127.0.0.1:7000",
        "--tls-ca=/etc/regent/ca.pem",
        "--tls-ca-key=/etc/regent/ca.key",
        "--bootstrap-token-file=/etc/regent/admin.token",
    ];
    engine.docker(&[run, hardened, node].concat());
    wait_until_serving(engine, &name, 1).await;
    let processes = engine.docker(&["top", &name, "-o", "pid,uid"]);
    let mut users = processes
        .lines()
        .skip(1)
        .filter_map(|line| line.split_whitespace().nth(1));
    assert!(users.all(|user| user == "65532"), "{processes}");
    // As process 1 it handles SIGTERM and shuts down cleanly.
    engine.docker(&["stop", "--time", "60", &name]);
    assert_eq!(
        engine.docker(&["inspect", "--format", "{{.State.ExitCode}}", &name]),
        "0"
    );
    engine.docker(&["rm", "--volumes", &name]);
}
