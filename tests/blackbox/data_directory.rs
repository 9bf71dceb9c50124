//! Data directories that a node must reject: in use, damaged, deleted or of another node.
//!
//! A node that starts with missing data could lose acknowledged writes or vote twice.

use std::path::Path;
use std::process::{Command, Stdio};

use regent_harness::{Dev, eventually, is_alive, regent};

use crate::sessions::running_sessions;

#[tokio::test]
#[ignore = "variation"]
async fn node_rejects_unusable_data_directories() {
    let mut dev = Dev::start();
    let running = dev.file.nodes[0].pid;
    let command = dev.file.nodes[0].command.clone();
    // Free ports, so that only the directory is in use.
    for flag in ["--http", "--peer"] {
        set(&mut dev.file.nodes[0].command, flag, "127.0.0.1:0");
    }
    let error = start_error(&dev, 0);
    assert!(error.contains("in use by another process"), "{error}");
    assert!(error.contains(&running.to_string()), "{error}");
    assert!(is_alive(running));
    dev.file.nodes[0].command = command;
    let second = Command::new(regent())
        .args(["dev", "--http-port", "0", "--data"])
        .arg(dev.path())
        .stdin(Stdio::null())
        .output()
        .unwrap();
    assert_eq!(second.status.code(), Some(1));
    let error = String::from_utf8_lossy(&second.stderr);
    assert!(error.contains("another `regent dev` uses"), "{error}");

    // The bootstrap files are needed only for the first start.
    dev.kill_node(1);
    let mut command = dev.file.nodes[1].command.clone();
    for flag in ["--bootstrap-token-file", "--bootstrap-password-file"] {
        let at = command.iter().position(|word| word == flag).unwrap();
        std::fs::remove_file(&command[at + 1]).unwrap();
        command.drain(at..at + 2);
    }
    dev.restart_node(1);
    eventually("service without the files", || async {
        dev.client_of(1).readyz().await.ok()
    })
    .await;
    dev.kill_node(1);

    // Start node 2 with the directory of node 3.
    dev.kill_node(2);
    let other = dev.file.nodes[2].data.display().to_string();
    set(&mut dev.file.nodes[1].command, "--data", &other);
    let error = start_error(&dev, 1);
    assert!(error.contains("belongs to node 3"), "{error}");
    assert!(error.contains("node 2"), "{error}");
    dev.file.nodes[1].command = command;
    dev.restart_node(2);

    let folder = dev.file.nodes[1].data.clone();
    overwrite_middle(&folder.join("log/db"));
    let error = start_error(&dev, 1);
    assert!(error.contains("damaged"), "{error}");
    assert!(error.contains(folder.to_str().unwrap()), "{error}");

    std::fs::remove_dir_all(&folder).unwrap();
    let error = start_error(&dev, 1);
    assert!(error.contains("the data of node 2 is gone"), "{error}");
    assert!(error.contains("under a node id that was never used"), "{error}");
    running_sessions(&dev.client(), "sleep", 1).await;
}

/// Runs the command of a node, which must fail. Returns its output.
fn start_error(dev: &Dev, node: usize) -> String {
    let command = &dev.file.nodes[node].command;
    let output = Command::new(&command[0])
        .args(&command[1..])
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let text = format!(
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    assert_eq!(output.status.code(), Some(1), "{text}");
    text
}

fn set(command: &mut [String], flag: &str, value: &str) {
    let at = command
        .iter()
        .position(|word| word == flag)
        .expect("the command has this flag");
    value.clone_into(&mut command[at + 1]);
}

/// Changes the middle third of a file's data, to simulate a disk that returns wrong bytes.
fn overwrite_middle(file: &Path) {
    let mut bytes = std::fs::read(file).unwrap();
    let used = bytes
        .iter()
        .rposition(|byte| *byte != 0)
        .expect("the file contains data")
        + 1;
    for byte in &mut bytes[used / 3..used * 2 / 3] {
        *byte ^= 0x5a;
    }
    std::fs::write(file, bytes).unwrap();
}
