//! Tests with a failing disk: strace makes system calls of one node return EIO.
//!
//! After a failed sync the contents of the disk are unknown, so the node must not sync or confirm anything
//! again. It must stop and report the reason without affecting the other nodes. After a restart on a working
//! disk it must rejoin the cluster.

use regent_harness::strace::{self, Tracer};
use regent_harness::{Dev, WAIT_TIMEOUT, eventually, is_alive};
use regent_types::NodeId;

use crate::durability::ledger::{Ledger, Outcome, same_digest_everywhere, serves};

/// Number of acknowledged writes before and after each fault.
const WRITES: usize = 20;

#[tokio::test]
#[ignore = "needs strace"]
async fn failing_disk_stops_only_its_own_node() {
    strace::require();
    let mut dev = Dev::start();
    let ledger = Ledger::new(&dev);
    let load = ledger.load(&[0, 1, 2]);
    let leader = dev.leader().await;
    for (victim, calls) in [
        ((leader + 1) % 3, "fdatasync,fsync"),
        (leader, "fdatasync"),
        ((leader + 2) % 3, "pwrite64"),
    ] {
        ledger.more(WRITES).await;
        let tracer = fail_calls(&dev, victim, calls);
        let message = ends(&dev, victim).await;
        let place = &dev.file.nodes[victim].data;
        assert!(
            message.contains(place.to_str().unwrap()),
            "the message does not name the folder: {message}"
        );
        assert!(
            message.contains("Input/output error"),
            "the message does not contain the cause: {message}"
        );
        drop(tracer);

        ledger.more(WRITES).await;
        let others: Vec<usize> = (0..3).filter(|node| *node != victim).collect();
        ledger.check(&dev, &others).await;
        dev.restart_node(victim);
        serves(&dev, victim).await;
    }
    load.end().await;
    ledger.check(&dev, &[0, 1, 2]).await;
    same_digest_everywhere(&dev, &ledger).await;
}

/// Two of three nodes are left, so every write needs both to sync it, and one of them cannot.
#[tokio::test]
#[ignore = "needs strace"]
async fn failed_sync_acknowledges_nothing() {
    strace::require();
    let mut dev = Dev::start();
    let ledger = Ledger::new(&dev);
    for leads in [false, true] {
        ledger.write_some(&[0, 1, 2], WRITES).await;
        let leader = dev.leader().await;
        let (victim, other, third) = if leads {
            (leader, (leader + 1) % 3, (leader + 2) % 3)
        } else {
            ((leader + 1) % 3, leader, (leader + 2) % 3)
        };
        dev.kill_node(third);
        ledger.write_some(&[victim, other], WRITES).await;

        let tracer = fail_calls(&dev, victim, "fdatasync");
        // From here on the victim cannot sync, so there is no quorum.
        let mut tried = 0;
        while is_alive(dev.file.nodes[victim].pid) || tried < WRITES {
            for node in [other, victim] {
                let outcome = ledger.write(node).await;
                assert_ne!(outcome, Outcome::Acknowledged, "by node {node} (leader: {leads})");
                tried += 1;
            }
        }
        ends(&dev, victim).await;
        drop(tracer);

        dev.restart_node(victim);
        serves(&dev, victim).await;
        ledger.write_some(&[victim, other], WRITES).await;
        ledger.check(&dev, &[victim, other]).await;
        dev.restart_node(third);
        serves(&dev, third).await;
    }
    ledger.check(&dev, &[0, 1, 2]).await;
    same_digest_everywhere(&dev, &ledger).await;
}

/// Makes these system calls of a node fail until the tracer is dropped.
fn fail_calls(dev: &Dev, node: usize, calls: &str) -> Tracer {
    let file = dev.path().join(format!("trace-{node}-{calls}"));
    let trace = format!("trace={calls}");
    let inject = format!("inject={calls}:error=EIO");
    Tracer::attach(dev.file.nodes[node].pid, &file, &["-e", &trace, "-e", &inject])
        .expect("strace attached before")
}

/// Waits until a node has stopped because of a failure. Returns its final log line.
pub(crate) async fn ends(dev: &Dev, node: usize) -> String {
    let NodeId(id) = dev.file.nodes[node].id;
    let pid = dev.file.nodes[node].pid;
    eventually(&format!("end of node {id} within {WAIT_TIMEOUT:?}"), || async {
        (!is_alive(pid)).then_some(())
    })
    .await;
    let begins = format!("regent: node {id} stopped: ");
    // Prefer the newer log, which exists once the test has restarted the node.
    let logs = [format!("node-{node}.again.log"), format!("node-{id}.log")];
    let last = logs.iter().find_map(|log| {
        let text = std::fs::read_to_string(dev.path().join(log)).ok()?;
        let last = text.lines().rfind(|line| line.starts_with(&begins))?;
        Some(last.to_owned())
    });
    last.unwrap_or_else(|| panic!("node {id} logged no reason in {}", dev.path().display()))
}
