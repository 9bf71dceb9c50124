//! All faults of machines. [`crate::exclusive::machines`] has the cases that CI also runs.

use std::time::Duration;

use futures::future::join_all;
use regent_harness::copies::{Copies, uptime};
use regent_harness::disk::FreezableDisk;
use regent_harness::docker::Engine;
use regent_harness::network::Cut;
use regent_harness::{Dev, send, timeouts};
use rustix::process::Signal;
use serde_json::json;

use crate::exclusive::fleet::{Fleet, Nodes, SHORT, apply_template, request, runs};
use crate::exclusive::machines::{Fault, partition, process_faults};

#[tokio::test]
#[ignore = "minutes: tests/suites/run.sh failover"]
async fn power_loss_partitions_and_a_late_start() {
    let fleet = Fleet::start(10, Nodes::One).await;
    tokio::join!(
        longer_host_timeout(&fleet),
        power_loss(&fleet),
        partition(&fleet, Cut::Sending),
        partition(&fleet, Cut::Receiving),
        late_start(&fleet),
    );
}

#[tokio::test]
#[ignore = "minutes: tests/suites/run.sh failover"]
async fn every_fault_of_agent_shim_and_watchdog() {
    for agent in Fault::ALL {
        let fleet = Fleet::start(18, Nodes::One).await;
        let faults = Fault::ALL.map(|shim| Fault::ALL.map(|watchdog| [agent, shim, watchdog]));
        join_all(
            faults
                .as_flattened()
                .iter()
                .map(|faults| process_faults(&fleet, *faults)),
        )
        .await;
    }
}

#[tokio::test]
#[ignore = "minutes: tests/suites/run.sh failover"]
async fn session_leaves_a_hung_disk() {
    let fleet = Fleet::start(2, Nodes::One).await;
    let mut disk = FreezableDisk::mount(&fleet.folder_of("disk-first"));
    let pair = fleet.pair_with_prefix("disk", SHORT, disk.prefix()).await;
    pair.create_exclusive().await;
    disk.freeze();
    pair.moves().await;
    disk.thaw();
    pair.first_returns().await;
}

#[tokio::test]
#[ignore = "minutes: tests/suites/run.sh failover"]
async fn container_moves_only_after_it_has_ended() {
    let engine = Engine::start();
    let mut dev = Dev::start_with(&[&["--nodes", "1"], timeouts::SHORT].concat());
    let (client, copies) = (dev.client(), Copies::record(&dev.path().join("copies")));
    let folder = json!({ "name": "copies", "mountPath": "/copies" });
    let command = json!(copies.command("sh"))
        .to_string()
        .replace(copies.folder(), "/copies");
    let command: serde_json::Value = serde_json::from_str(&command).unwrap();
    let spec = json!({ "baseImage": "regent-test:1", "command": command, "folders": [folder] });
    apply_template(&client, spec).await;
    let docker = [
        "--runtime",
        "docker",
        "--docker-host",
        &engine.host,
        "--folder",
        &format!("copies={}", copies.folder()),
    ];
    let flags = [SHORT, &docker].concat();
    let first = dev.add_agent("first", &flags).await;
    dev.agent_online(&dev.file.agents[first].id).await;
    client
        .create_session(&request("box", json!({ "exclusive": true })))
        .await
        .unwrap();
    runs(&client, &copies, "box", |_| true).await;

    let spare = dev.add_agent("spare", &flags).await;
    let spare = dev.agent_online(&dev.file.agents[spare].id).await.agent_id;
    dev.kill_agent(first);
    // Only the kernel's timer is left to end the container.
    for watchdog in regent_harness::processes_mentioning("\0/copies/program\0") {
        let words = crate::process::command_line(watchdog);
        if words.contains(" guard ") && !words.contains("docker-init") {
            send(watchdog, Signal::STOP);
        }
    }
    runs(&client, &copies, "box", |session| {
        session.agent_id.as_ref() == Some(&spare)
    })
    .await;
}

async fn power_loss(fleet: &Fleet) {
    let pair = fleet.pair("power", SHORT).await;
    pair.create_exclusive().await;
    pair.first.power_off();
    pair.moves().await;
    pair.first.heal();
    pair.first.start_agent();
    pair.first_returns().await;
}

/// The start command waits in the socket of a frozen agent. The agent reads it after the expiry, and cannot ask the nodes.
async fn late_start(fleet: &Fleet) {
    let pair = fleet.pair("late", SHORT).await;
    send(pair.first.agent(), Signal::STOP);
    let created = fleet
        .client
        .create_session(&pair.request("late", json!({ "exclusive": true })))
        .await
        .unwrap();
    assert_eq!(created.agent_id.as_ref(), Some(&pair.first.id));
    pair.moves().await;
    pair.first.cut(Cut::Both);
    send(pair.first.agent(), Signal::CONT);
    fleet
        .copies
        .runs_at("late", uptime() + Duration::from_secs(3))
        .await;
    pair.first.heal();
    pair.first_returns().await;
    assert!(fleet.copies.of("late").iter().all(|copy| copy.generation > 1));
}

/// M6: the lease keeps its TTL, and the restarted agent must renew it in time.
async fn longer_host_timeout(fleet: &Fleet) {
    let mut pair = fleet.pair("longer", &["--host-timeout", "20s"]).await;
    let before = pair.create_exclusive().await;
    send(pair.first.agent(), Signal::KILL);
    let flag = pair.first.command.iter_mut().find(|word| *word == "20s");
    "15m".clone_into(flag.unwrap());
    pair.first.start_agent();
    fleet
        .copies
        .runs_at("longer", uptime() + Duration::from_secs(25))
        .await;
    assert_eq!(pair.runs(|_| true).await.generation, before.generation);
}
