//! The machine of an exclusive session fails, or a part of it does. The session runs again, and its copies never overlap.

use std::time::Duration;

use futures::future::join_all;
use regent_harness::copies::{Copies, uptime};
use regent_harness::disk::FreezableDisk;
use regent_harness::docker::Engine;
use regent_harness::network::Cut;
use regent_harness::{Dev, eventually, lacks, send, until};
use rustix::process::Signal;
use serde_json::json;

use super::fleet::{Fleet, Nodes, SHORT, apply_template, request, runs};

/// Fault of one process.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    Intact,
    Killed,
    Frozen,
}

impl Fault {
    const ALL: [Self; 3] = [Self::Intact, Self::Killed, Self::Frozen];

    fn inject(self, pid: u32) {
        match self {
            Self::Intact => {}
            Self::Killed => send(pid, Signal::KILL),
            Self::Frozen => send(pid, Signal::STOP),
        }
    }
}

#[tokio::test]
async fn session_moves_only_after_its_old_copy_has_ended() {
    let Some(fleet) = Fleet::start(6, Nodes::One).await else {
        return;
    };
    tokio::join!(
        partition(&fleet, Cut::Both),
        process_faults(&fleet, [Fault::Frozen; 3]),
        replaced_session_overlaps(&fleet),
    );
}

#[tokio::test]
#[ignore = "minutes: tests/suite failover"]
async fn power_loss_partitions_and_a_late_start() {
    let Some(fleet) = Fleet::start(8, Nodes::One).await else {
        return;
    };
    tokio::join!(
        power_loss(&fleet),
        partition(&fleet, Cut::Sending),
        partition(&fleet, Cut::Receiving),
        late_start(&fleet),
    );
}

#[tokio::test]
#[ignore = "minutes: tests/suite failover"]
async fn every_fault_of_agent_shim_and_watchdog() {
    for agent in Fault::ALL {
        let Some(fleet) = Fleet::start(18, Nodes::One).await else {
            return;
        };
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
#[ignore = "minutes: tests/suite failover"]
async fn session_leaves_a_hung_disk() {
    let Some(fleet) = Fleet::start(2, Nodes::One).await else {
        return;
    };
    let disk = FreezableDisk::mount(&fleet.folder_of("disk-first"));
    if lacks("loop", disk.is_some()) {
        return;
    }
    let mut disk = disk.unwrap();
    let pair = fleet.pair_with_prefix("disk", SHORT, disk.prefix()).await;
    pair.create_exclusive().await;
    disk.freeze();
    pair.moves().await;
    disk.thaw();
    pair.first_returns().await;
}

#[tokio::test]
#[ignore = "minutes: tests/suite failover"]
async fn container_moves_only_after_it_has_ended() {
    let Some(engine) = Engine::own("container_moves_only_after_it_has_ended") else {
        return;
    };
    let mut dev = Dev::start_with(&["--nodes", "1"]);
    let (client, copies) = (dev.client(), Copies::record(&dev.path().join("copies")));
    let mount = json!({ "name": "copies", "hostPath": copies.folder(), "mountPath": copies.folder() });
    let spec =
        json!({ "baseImage": "regent-test:1", "command": copies.command("sh"), "volumeMounts": [mount] });
    apply_template(&client, spec).await;
    let docker = [
        "--runtime",
        "docker",
        "--docker-host",
        &engine.host,
        "--docker-allow-bind",
        copies.folder(),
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
    for watchdog in regent_harness::processes_mentioning(&format!("\0{}/program\0", copies.folder())) {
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

async fn partition(fleet: &Fleet, cut: Cut) {
    let pair = fleet.pair(&format!("cut-{cut:?}").to_lowercase(), SHORT).await;
    pair.create_exclusive().await;
    pair.first.cut(cut);
    pair.moves().await;
    pair.first.heal();
    pair.first_returns().await;
}

/// Injects a fault each into agent, shim and watchdog. The session must run again while the faults last.
async fn process_faults(fleet: &Fleet, [agent, shim, watchdog]: [Fault; 3]) {
    let pair = fleet
        .pair(&format!("{agent:?}-{shim:?}-{watchdog:?}").to_lowercase(), SHORT)
        .await;
    let before = pair.create_exclusive().await;
    let machine = &pair.first;
    let pids = until("shim and watchdog", || {
        Some([machine.agent(), machine.shim()?, machine.watchdog()?])
    })
    .await;
    for (fault, pid) in [agent, shim, watchdog].into_iter().zip(pids) {
        fault.inject(pid);
    }
    if agent != Fault::Intact {
        pair.moves().await;
    } else if shim == Fault::Killed || watchdog != Fault::Intact {
        pair.runs(|session| session.generation > before.generation).await;
    } else {
        fleet
            .copies
            .runs_at(&pair.case, uptime() + Duration::from_secs(6))
            .await;
    }
    for (fault, pid) in [agent, shim, watchdog].into_iter().zip(pids) {
        if fault == Fault::Frozen {
            send(pid, Signal::CONT);
        }
    }
    if agent == Fault::Killed {
        machine.start_agent();
    }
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

/// Proves that the record shows an overlap: `replace` without `exclusive` has one.
async fn replaced_session_overlaps(fleet: &Fleet) {
    let pair = fleet.pair("twice", SHORT).await;
    pair.create("twice", json!({ "onHostLost": "replace" })).await;
    send(pair.first.agent(), Signal::KILL);
    pair.moves().await;
    eventually("an overlap", async || {
        let copies = fleet.copies.of("twice");
        copies.iter().any(|copy| copy.late_lines > 0).then_some(())
    })
    .await;
}
