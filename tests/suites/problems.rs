//! The table of faults. Each test injects one into real processes, waits until the status names it, follows the advice, and waits
//! until the status finds no problems. It prints how long the status has taken.

mod agents;
mod nodes;
mod resources;

use std::time::Instant;

use regent_client::Client;
use regent_harness::{Dev, eventually, eventually_matches, is_alive, send, until};
use regent_types::cluster::{Cluster, ClusterProblem};
use rustix::process::Signal;

use crate::homes::run;
use crate::saves::{apply, drained, runs_on};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: tests/suites/run.sh problems"]
async fn rolling_restart_and_drain_need_no_action() {
    let mut dev = start(&["--agents", "2"]).await;
    apply(&dev, serde_json::json!({})).await;
    run(
        &dev,
        "session create idle --name s --home s --on-host-lost replace --wait",
    );
    let observers = [0, 1, 2].map(|node| dev.client_of(node));
    let watch = tokio::spawn(eventually_needs_action(observers));
    for node in 0..3 {
        let pid = dev.file.nodes[node].pid;
        send(pid, Signal::TERM);
        until("its end", || (!is_alive(pid)).then_some(())).await;
        dev.restart_node(node);
        healthy(&dev.client_of(node)).await;
    }
    dev.kill_agent(1);
    dev.restart_agent(1);
    run(&dev, "agent drain dev");
    drained(&dev, "dev").await;
    runs_on(&dev, "s", "dev-2").await;
    dev.kill_agent(0);
    wait_for_agent(&dev, "offline").await;
    healthy(&dev.client()).await;
    assert!(!watch.is_finished(), "{:?}", watch.await);
}

async fn eventually_needs_action(observers: [Client; 3]) -> Cluster {
    for observer in observers.iter().cycle() {
        match observer.cluster().await {
            Ok(cluster) if cluster.needs_action() => return cluster,
            Ok(_) | Err(_) => tokio::time::sleep(std::time::Duration::from_millis(50)).await,
        }
    }
    unreachable!("a cycle has no end")
}

async fn wait_for_agent(dev: &Dev, status: &str) {
    crate::saves::wait_for(dev, "agents/dev", |agent| agent["status"] == status).await;
}

/// Starts a cluster, and waits until it has no problems.
async fn start(flags: &[&str]) -> Dev {
    let dev = Dev::start_with(flags);
    eventually("the stores", async || {
        (dev.client().cluster().await.ok()?.home_stores.len() == dev.file.nodes.len()).then_some(())
    })
    .await;
    healthy(&dev.client()).await;
    dev
}

async fn single() -> Dev {
    start(&["--nodes", "1"]).await
}

/// Waits for a problem with this code that has `words` in its message or its advice.
async fn named(client: &Client, code: &str, words: &str) -> ClusterProblem {
    let began = Instant::now();
    let is_wanted = |problem: &ClusterProblem| problem.code == code && problem.to_string().contains(words);
    let read = async || client.cluster().await.map_or_default(|cluster| cluster.problems);
    let problems = eventually_matches(code, read, |problems| problems.iter().any(is_wanted)).await;
    eprintln!("{code} was named after {} s", began.elapsed().as_secs());
    problems.into_iter().find(is_wanted).unwrap()
}

async fn healthy(client: &Client) {
    let read = async || client.cluster().await.map(|cluster| cluster.problems);
    drop(
        eventually_matches("no problems", read, |problems| {
            problems.as_ref().is_ok_and(Vec::is_empty)
        })
        .await,
    );
}

/// Runs the command of the advice that begins with these words, and returns its output.
#[track_caller]
fn follow(dev: &Dev, problem: &ClusterProblem, words: &str) -> String {
    let mut commands = problem
        .action
        .split('`')
        .filter_map(|text| text.strip_prefix("regent "));
    let command = commands
        .find(|command| command.starts_with(words))
        .expect("the advice has this command");
    run(dev, &command.replace("DURATION", "1s"))
}

/// Restarts a node with `before` in front of its usual command, and `flags` behind it.
fn restart(dev: &mut Dev, node: usize, before: &str, flags: &str) {
    let usual = dev.file.nodes[node].command.clone();
    dev.file.nodes[node].command = [words(before), usual.clone(), words(flags)].concat();
    dev.kill_node(node);
    dev.restart_node(node);
    dev.file.nodes[node].command = usual;
}

fn words(line: &str) -> Vec<String> {
    line.split_whitespace().map(str::to_owned).collect()
}
