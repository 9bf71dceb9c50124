//! Tests a rolling upgrade with real processes. There is only one binary: with `REGENT_TEST_NEXT_VERSION` it claims
//! to be the next version, which supports one more feature level (see `regent_state::faults`).

use regent_client::{Client, Error};
use regent_harness::writers::Writers;
use regent_harness::{Dev, eventually, problems, send};
use regent_state::supported_level;
use regent_types::template::Template;
use rustix::process::Signal;

/// Version that a node runs.
#[derive(Clone, Copy)]
enum Version {
    Released,
    Next,
}

#[tokio::test]
async fn rolling_upgrade_raises_the_feature_level_last() {
    let mut dev = Dev::start();
    let level = supported_level();
    reaches_level(&dev.client(), level).await;
    let released: Vec<Vec<String>> = dev.file.nodes.iter().map(|node| node.command.clone()).collect();
    let client = dev.client();
    let writers = Writers::start(&client);

    for (node, version) in [
        (0, Version::Next),
        (1, Version::Next),
        (0, Version::Released),
        (0, Version::Next),
    ] {
        stop(&dev, node).await;
        start(&mut dev, node, &released[node], version);
        serves(&dev, node).await;
        writers.wait_for_writes().await;
    }
    eventually("report of different versions", || async {
        let (_, status, _) = dev.cli(&["cluster", "status"]);
        status.contains("the nodes run different").then_some(())
    })
    .await;
    let refused = write_of_next_level(&dev.client_of(0)).await.unwrap_err();
    assert!(
        refused
            .to_string()
            .contains("an older version or are down: node 3"),
        "{refused}"
    );
    assert_eq!(client.cluster().await.unwrap().feature_level, level);

    stop(&dev, 2).await;
    start(&mut dev, 2, &released[2], Version::Next);
    serves(&dev, 2).await;
    // All nodes support the operation now. It waits until the feature level rises, and does not fail.
    write_of_next_level(&client).await.unwrap();
    reaches_level(&client, level + 1).await;
    writers.wait_for_writes().await;
    let (done, failed) = writers.end().await;
    eprintln!("{done} writes were acknowledged during the upgrade");
    assert_eq!(failed, Vec::<String>::new(), "no write fails");

    // The command line is still the released one.
    let backup = dev.path().join("newer.backup");
    let output = dev.cli_output(&["cluster", "backup", backup.to_str().unwrap()]);
    assert!(output.contains("intact") && backup.exists(), "{output}");

    // A version that does not support the feature level refuses to start and does not change the data.
    stop(&dev, 2).await;
    start(&mut dev, 2, &released[2], Version::Released);
    ended(&dev, 2).await;
    let log = std::fs::read_to_string(dev.path().join("node-2.again.log")).unwrap();
    let refusal = format!(
        "the cluster is at feature level {} and this program supports levels up to {level}",
        level + 1
    );
    assert!(log.contains(&refusal), "{log}");
    let data = dev.path().join("node-3");
    let error = dev.cli_error(&[
        "cluster",
        "recover",
        "--dry-run",
        "--data",
        data.to_str().unwrap(),
    ]);
    assert!(error.contains(&refusal) && !error.contains("repair"), "{error}");
    start(&mut dev, 2, &released[2], Version::Next);
    serves(&dev, 2).await;
}

async fn reaches_level(client: &Client, level: u32) {
    eventually("feature level without problems", || async {
        let cluster = client.cluster().await.ok()?;
        (cluster.feature_level == level && problems(&cluster).is_empty()).then_some(())
    })
    .await;
}

fn start(dev: &mut Dev, node: usize, released: &[String], version: Version) {
    let prefix: &[&str] = match version {
        Version::Released => &[],
        Version::Next => &["env", "REGENT_TEST_NEXT_VERSION=1"],
    };
    let prefix = prefix.iter().map(ToString::to_string);
    dev.file.nodes[node].command = prefix.chain(released.iter().cloned()).collect();
    dev.restart_node(node);
}

async fn stop(dev: &Dev, node: usize) {
    send(dev.file.nodes[node].pid, Signal::TERM);
    ended(dev, node).await;
}

async fn ended(dev: &Dev, node: usize) {
    let pid = dev.file.nodes[node].pid;
    eventually("end of a node", || async {
        (dev.has_ended(&format!("node-{node}"), pid) && !regent_harness::is_alive(pid)).then_some(())
    })
    .await;
}

async fn serves(dev: &Dev, node: usize) {
    eventually("node that serves", || async {
        dev.client_of(node).readyz().await.ok()
    })
    .await;
}

/// Writes a template that stands for an operation of the next version.
async fn write_of_next_level(client: &Client) -> Result<Template, Error> {
    let manifest =
        serde_json::json!({ "metadata": { "name": "next-level" }, "spec": { "command": ["true"] } });
    let manifest = serde_json::from_value(manifest).unwrap();
    client.apply_template(&manifest).await
}
