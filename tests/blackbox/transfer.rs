//! Leadership transfers while clients write through every node. No write may fail or be lost.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use regent_harness::{Dev, eventually};
use serde_json::json;

/// Number of writers per node.
const WRITERS: usize = 3;

/// On an overloaded machine, a transfer takes longer than a node lets a write wait.
#[tokio::test]
#[ignore = "has short timeouts"]
async fn leadership_transfer_does_not_fail_writes() {
    let dev = Dev::start();
    let stop = Arc::new(AtomicBool::new(false));
    let written = Arc::new(AtomicU64::new(0));
    let mut writers = Vec::new();
    for n in 0..3 * WRITERS {
        let api = dev.api(n % 3);
        let session = api
            .post(
                "sessions",
                json!({ "template": "sleep", "whenFull": "queue", "placement": { "region": "nowhere" } }),
            )
            .await
            .ok(202);
        let path = format!("sessions/{}", session["name"].as_str().unwrap());
        let (stop, written) = (stop.clone(), written.clone());
        writers.push(tokio::spawn(async move {
            let (mut count, mut longest) = (0_u64, Duration::ZERO);
            while !stop.load(Ordering::Relaxed) {
                count += 1;
                let at = Instant::now();
                api.patch(&path, json!({ "tags": [count.to_string()] }))
                    .await
                    .ok(200);
                longest = longest.max(at.elapsed());
                written.fetch_add(1, Ordering::Relaxed);
            }
            let session = api.get(&path).await.ok(200);
            assert_eq!(
                session["tags"],
                json!([count.to_string()]),
                "the last write was lost"
            );
            longest
        }));
    }
    let wait_for_writes = async || {
        let target = written.load(Ordering::Relaxed) + 3 * WRITERS as u64;
        eventually("more writes", || async {
            (written.load(Ordering::Relaxed) > target).then_some(())
        })
        .await;
    };
    wait_for_writes().await;
    // Transfer twice to a given node and once to any, through a different node each time.
    for n in 0..3 {
        let leader = dev.leader().await;
        let to = dev.file.nodes[(leader + 1) % 3].id;
        let body = if n < 2 { json!({ "to": to }) } else { json!({}) };
        let at = Instant::now();
        let cluster = dev.api(n % 3).post("cluster/transfer", body).await.ok(200);
        let took = at.elapsed();
        let now = cluster["leader"].as_u64().unwrap();
        assert_ne!(now, dev.file.nodes[leader].id.0, "{cluster}");
        assert!(n >= 2 || now == to.0, "{cluster}");
        eprintln!("transferred leadership in {took:?}");
        for node in 0..3 {
            eventually("the new leader at each node", async || {
                let known = dev.client_of(node).cluster().await.ok()?.leader?;
                (known != dev.file.nodes[leader].id).then_some(())
            })
            .await;
        }
        wait_for_writes().await;
    }
    stop.store(true, Ordering::Relaxed);
    let mut longest = Duration::ZERO;
    for writer in writers {
        longest = longest.max(writer.await.unwrap());
    }
    eprintln!(
        "{} writes, the slowest took {longest:?}",
        written.load(Ordering::Relaxed)
    );

    let api = dev.api(0);
    let leader = dev.leader().await;
    let again = api
        .post("cluster/transfer", json!({ "to": dev.file.nodes[leader].id }))
        .await
        .ok(200);
    assert_eq!(
        again["leader"], dev.file.nodes[leader].id.0,
        "a transfer to the current leader changes nothing"
    );
    let unknown = api.post("cluster/transfer", json!({ "to": 9 })).await;
    assert_eq!(unknown.fields(), ["to"]);
    unknown.problem(400, "invalid_request");
    api.post("cluster/transfer", json!({ "node": 1 }))
        .await
        .problem(400, "invalid_request");
    assert_eq!(dev.leader().await, leader);
}
