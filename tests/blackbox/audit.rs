//! The audit log of a node, with a rotation, a crash, and a disk that is full or hangs.

use std::fs;
use std::io::Write as _;
use std::path::Path;

use regent_harness::{Dev, eventually};
use serde_json::{Value, json};

/// Creates a session with secrets. Its name is the subject of an event.
async fn create(dev: &Dev, name: &str) {
    let body = json!({ "name": name, "template": "sleep", "args": ["31415926"], "env": { "KEY": "hunter2" }, "whenFull": "queue" });
    dev.client()
        .create_session(&serde_json::from_value(body).unwrap())
        .await
        .unwrap();
}

/// Waits until a file has the event of a session, and returns its text.
async fn written(path: &Path, name: &str) -> String {
    let has_event = |text: &String| text.contains(&format!("\"subject\":\"{name}\"")) && text.ends_with('\n');
    eventually(name, async || fs::read_to_string(path).ok().filter(has_event)).await
}

/// Waits until the delay in seconds meets a condition.
async fn delay(dev: &Dev, holds: fn(f64) -> bool) {
    eventually("the delay of the audit log", async || {
        let (_, text) = dev.client().get_text("/metrics").await.ok()?;
        let value = text
            .lines()
            .find_map(|line| line.strip_prefix("regent_audit_log_delay_seconds "))?;
        holds(value.parse().ok()?).then_some(())
    })
    .await;
}

#[tokio::test]
async fn each_event_is_written_once_and_without_secrets() {
    let mut dev = Dev::single();
    let [path, first, second, next] =
        ["audit", "audit.1", "audit.2", "next"].map(|name| dev.path().join(name));
    dev.kill_node(0);
    dev.file.nodes[0]
        .command
        .push(format!("--audit-log={}", path.display()));
    dev.restart_node(0);
    delay(&dev, |_| true).await;
    create(&dev, "plain").await;
    written(&path, "plain").await;

    fs::rename(&path, &first).unwrap();
    create(&dev, "rotated").await;
    written(&path, "rotated").await;

    dev.kill_node(0);
    let mut file = fs::File::options().append(true).open(&path).unwrap();
    file.write_all(b"{\"by\":\"sys").unwrap();
    dev.restart_node(0);
    delay(&dev, |_| true).await;
    create(&dev, "crashed").await;
    written(&path, "crashed").await;

    fs::hard_link(&path, &second).unwrap();
    std::os::unix::fs::symlink("/dev/full", &next).unwrap();
    fs::rename(&next, &path).unwrap();
    create(&dev, "full").await;
    delay(&dev, |seconds| seconds > 1.0).await;

    // A pipe without a reader blocks.
    dev.kill_node(0);
    fs::remove_file(&path).unwrap();
    assert!(
        std::process::Command::new("mkfifo")
            .arg(&path)
            .status()
            .unwrap()
            .success()
    );
    dev.restart_node(0);
    delay(&dev, |seconds| seconds > 1.0).await;
    create(&dev, "hanging").await;
    dev.stop("node-0");
    fs::remove_file(&path).unwrap();
    dev.restart_node(0);

    let last = written(&path, "hanging").await;
    let all = [first, second]
        .map(|path| fs::read_to_string(path).unwrap())
        .concat()
        + &last;
    for secret in ["31415926", "hunter2", &dev.file.admin_token] {
        assert!(!all.contains(secret), "{secret}");
    }
    let id = |line: &str| serde_json::from_str::<Value>(line).unwrap()["id"].take();
    let ids: Vec<_> = all.lines().map(id).collect();
    let request = dev
        .api(0)
        .request(reqwest::Method::GET, "events?after=oldest&consistency=stale");
    let (mut stream, mut events) = (request.send().await.unwrap(), String::new());
    while !events.contains(&ids[ids.len() - 1].to_string()) || !events.ends_with('\n') {
        events.push_str(&String::from_utf8_lossy(&stream.chunk().await.unwrap().unwrap()));
    }
    let expected = events
        .lines()
        .filter_map(|line| line.strip_prefix("data: "))
        .map(id);
    assert_eq!(ids, expected.take(ids.len()).collect::<Vec<_>>());
}
