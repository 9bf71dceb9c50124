//! Tests with a disk that does not answer: strace delays the syncs of one node.
//!
//! Only completed syncs were measured, so a hung disk was invisible, and its node remained the leader.

use regent_harness::strace::{self, Tracer};
use regent_harness::{Dev, eventually, timeouts};

use crate::durability::ledger::{Ledger, serves};

#[tokio::test]
#[ignore = "needs strace"]
async fn hung_disk_is_reported_and_its_node_hands_over() {
    strace::require();
    let dev = Dev::start_with(timeouts::SHORT);
    let ledger = Ledger::new(&dev);
    let victim = dev.leader().await;
    let node = &dev.file.nodes[victim];
    let others = [(victim + 1) % 3, (victim + 2) % 3];
    let flags = ["-e", "trace=fdatasync", "-e", "inject=fdatasync:delay_enter=900s"];
    let tracer = Tracer::attach(node.pid, &dev.path().join("trace"), &flags).unwrap();
    ledger.write_some(&others, 1).await;

    let problem = format!("the disk of node {} hangs", node.id);
    for asked in 0..3 {
        eventually("the problem and another leader", || async {
            let cluster = dev.client_of(asked).cluster().await.ok()?;
            let is_reported = cluster
                .problems
                .iter()
                .any(|found| found.message.contains(&problem));
            (is_reported && cluster.leader? != node.id).then_some(())
        })
        .await;
    }
    let get = async |path: &str| {
        let request = regent_harness::http_client().get(format!("{}{path}", node.http));
        let response = request.bearer_auth(&dev.file.admin_token).send().await.unwrap();
        (response.status().as_u16(), response.text().await.unwrap())
    };
    let (status, body) = get("/readyz").await;
    assert!(
        status == 503 && body.contains("the disk hangs"),
        "{status} {body}"
    );
    let (_, metrics) = get("/metrics").await;
    let running = metrics
        .lines()
        .find_map(|line| line.strip_prefix("regent_log_running_sync_seconds "));
    assert!(running.unwrap().parse::<f64>().unwrap() > 0.0, "{metrics}");
    ledger.write_some(&others, 5).await;

    drop(tracer);
    serves(&dev, victim).await;
    ledger.check(&dev, &[0, 1, 2]).await;
}
