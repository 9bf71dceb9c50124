//! Injects a fault at each step of a drain, and checks that all files arrive.
//!
//! A move has five helpers: two saves, two restores, and the comparison of the old copy. The test stops one of them, begins the
//! fault, and lets the helper run into it.

use std::time::Duration;

use regent_harness::network::Network;
use regent_harness::{Dev, eventually, processes_mentioning, require_namespaces, send, until};
use rustix::process::Signal;
use serde_json::json;

use super::use_small_store;
use crate::faults::proxy::{LinkDelay, Proxy};
use crate::homes::{run, shell};
use crate::recovery::set;
use crate::saves::{apply, drained, on_host, runs_on, wait_for};

const STEPS: usize = 5;
/// A drain is repeated if its helpers have ended before the test saw them.
const MAX_DRAINS: usize = 3 * STEPS;

#[tokio::test]
#[ignore = "needs minutes"]
async fn drain_survives_a_killed_helper() {
    at_each_step(Dev::single(), async |_, helper, _| send(helper, Signal::KILL)).await;
}

#[tokio::test]
#[ignore = "needs minutes"]
async fn drain_survives_killed_agents() {
    at_each_step(Dev::single(), async |dev, helper, _| {
        for n in 1..=2 {
            dev.kill_agent(n);
            dev.restart_agent(n);
        }
        send(helper, Signal::CONT);
    })
    .await;
}

#[tokio::test]
#[ignore = "needs minutes"]
async fn drain_survives_a_killed_node() {
    at_each_step(Dev::single(), async |dev, helper, _| {
        dev.kill_node(0);
        send(helper, Signal::CONT);
        dev.restart_node(0);
        eventually("the node", async || dev.client().readyz().await.ok()).await;
    })
    .await;
}

#[tokio::test]
#[ignore = "needs root and minutes"]
async fn drain_survives_a_partition() {
    let network = Network::new(1);
    network.inside(0).enter();
    let mut dev = Dev::start_with(&["--nodes", "1", "--stale-after", "4s"]);
    let proxy = "127.0.0.1:80";
    let node = dev.file.nodes[0]
        .http
        .trim_start_matches("http://")
        .parse()
        .unwrap();
    let _proxy = Proxy::start(&network, 0, proxy.parse().unwrap(), node, LinkDelay::default());
    // Otherwise the agents learn the address behind the proxy.
    dev.kill_node(0);
    dev.file.nodes[0]
        .command
        .push(format!("--advertise-http=http://{proxy}"));
    dev.restart_node(0);
    eventually("the node", async || dev.client().readyz().await.ok()).await;
    // The node changes its address in the log only after its start. The first agent then learns it.
    until("the address of the proxy", || {
        dev.path().join("agent-dev/members.json").exists().then_some(())
    })
    .await;
    set(
        &mut dev.file.agents[0].command,
        "--servers",
        &format!("http://{proxy}"),
    );
    at_each_step(dev, async |dev, helper, _| {
        on_host(
            dev,
            "for end in sport dport; do iptables -A INPUT -p tcp --$end 80 -j DROP; done",
        );
        send(helper, Signal::CONT);
        for (status, next) in [("offline", "iptables -F INPUT"), ("online", "")] {
            for path in ["agents/one", "agents/two"] {
                wait_for(dev, path, |agent| agent["status"] == status).await;
            }
            on_host(dev, next);
        }
    })
    .await;
}

#[tokio::test]
#[ignore = "needs root and minutes"]
async fn drain_survives_a_full_store() {
    require_namespaces();
    let mut dev = Dev::single();
    let (filler, mut refusals) = (use_small_store(&mut dev).await, 0);
    at_each_step(dev, async |dev, helper, source| {
        on_host(dev, &format!("head -c 100M /dev/zero > {filler} || true"));
        send(helper, Signal::CONT);
        let agent = wait_for(dev, &format!("agents/{source}"), |agent| {
            agent["drain"]["complete"] == true || agent["drain"].to_string().contains("the store is full")
        })
        .await;
        refusals += usize::from(agent["drain"]["complete"] == false);
        std::fs::remove_file(&filler).unwrap();
    })
    .await;
    assert!(refusals >= 2, "only {refusals} saves failed");
}

/// Moves a session back and forth. `fault` gets a stopped helper and the agent that is being drained.
async fn at_each_step(mut dev: Dev, mut fault: impl AsyncFnMut(&mut Dev, u32, &str)) {
    apply(&dev, json!({})).await;
    run(&dev, "agent cordon dev");
    let (mut agents, mut step) = (["one", "two"], 1);
    for id in agents {
        dev.add_agent(id, &["--host-timeout", "10m"]).await;
        dev.agent_online(&id.parse().unwrap()).await;
        run(
            &dev,
            "session create idle --name s --home work --on-host-lost replace --wait",
        );
    }
    shell(&dev, "s", "for n in $(seq 500); do echo $n > small-$n; done");
    for _ in 0..MAX_DRAINS {
        let sum = shell(
            &dev,
            "s",
            "head -c 3000000 /dev/urandom > large; cat large small-* | cksum",
        );
        run(&dev, &format!("agent drain {}", agents[0]));
        let helper = tokio::select! {
            helper = stop_helper(&dev, step) => Some(helper),
            () = drained(&dev, agents[0]) => None,
        };
        if let Some(helper) = helper {
            fault(&mut dev, helper, agents[0]).await;
        }
        drained(&dev, agents[0]).await;
        let stops = runs_on(&dev, "s", agents[1]).await["generation"]
            .as_u64()
            .unwrap()
            - 1;
        assert_eq!(
            shell(&dev, "s", "cat large small-* | cksum; wc -l < log"),
            format!("{sum}{stops}\n"),
            "step {step}"
        );
        run(&dev, &format!("agent uncordon {}", agents[0]));
        agents.reverse();
        step += usize::from(helper.is_some());
        if step > STEPS {
            return;
        }
    }
    panic!("no helper was seen at step {step}");
}

/// Waits for this number of helpers, and stops the last one.
async fn stop_helper(dev: &Dev, count: usize) -> u32 {
    let (command, mut seen) = (format!("home\0{}/", dev.path().display()), Vec::new());
    while seen.len() < count {
        tokio::time::sleep(Duration::from_millis(2)).await;
        let mut running = processes_mentioning(&command);
        running.retain(|pid| !seen.contains(pid));
        seen.extend(running);
    }
    send(seen[count - 1], Signal::STOP);
    seen[count - 1]
}
