//! Test that a quorum has synced every write before it is acknowledged.
//!
//! All three nodes are traced. Each write contains a unique tag, which identifies it in the log file and in
//! the HTTP response. On a quorum of nodes, a sync of the log file must start after the tag was written and
//! end before the response was sent.
//!
//! All traces use the same clock. strace stops a thread at the start and at the end of each call, so an
//! action that was caused by another node's sync always has a later timestamp than the end of that sync.

use std::path::Path;

use regent_harness::Dev;
use regent_harness::strace::{self, Call, Trace, Tracer};
use regent_types::session::CreateSession;
use serde_json::json;

/// Number of writes per phase.
const WRITES: usize = 12;
/// Traced system calls: syncs, and writes to files and sockets.
const CALLS: &str = "trace=fdatasync,fsync,pwrite64,write,writev,sendto,sendmsg";

/// Delay of every sync per node, in microseconds. Without a delay, a response that does not wait for the sync
/// could arrive after it by chance.
struct Slow {
    what: &'static str,
    leader: u32,
    followers: [u32; 2],
}

#[tokio::test]
#[ignore = "needs strace"]
async fn write_is_acknowledged_after_quorum_sync() {
    strace::require();
    let dev = Dev::start();
    let wish: CreateSession = serde_json::from_value(json!({
        "template": "sleep", "whenFull": "queue", "placement": { "region": "nowhere" }
    }))
    .unwrap();
    let session = dev.client().create_session(&wish).await.unwrap().name.to_string();
    for slow in [
        // Detects a follower that responds before its own sync.
        Slow {
            what: "the followers' disks are slow",
            leader: 0,
            followers: [40_000, 40_000],
        },
        // Detects a leader that counts itself before its own sync: the quorum is the leader and the fast
        // follower.
        Slow {
            what: "the leader's disk is slow",
            leader: 40_000,
            followers: [0, 80_000],
        },
    ] {
        let traces = traced_writes(&dev, &session, &slow).await;
        for number in 0..WRITES {
            check(&dev, &traces, &tag(slow.what, number), slow.what);
        }
    }
}

/// Traces all nodes while writing through each of them in turn. Returns the traces.
async fn traced_writes(dev: &Dev, session: &str, slow: &Slow) -> Vec<Trace> {
    let leader = dev.leader().await;
    let mut delays = slow.followers.into_iter();
    let tracers: Vec<Tracer> = (0..dev.file.nodes.len())
        .map(|node| {
            let delay = if node == leader {
                slow.leader
            } else {
                delays.next().expect("two follow")
            };
            let inject = format!("inject=fdatasync:delay_enter={delay}");
            let mut flags = vec!["-e", CALLS];
            if delay > 0 {
                flags.extend(["-e", &inject]);
            }
            let file = dev.path().join(format!("trace-{}-{node}", slow.leader));
            Tracer::attach(dev.file.nodes[node].pid, &file, &flags).expect("strace attached before")
        })
        .collect();
    let client = regent_harness::http_client();
    for number in 0..WRITES {
        let url = format!(
            "{}/api/v1/sessions/{session}",
            dev.file.nodes[number % tracers.len()].http
        );
        let response = client
            .patch(url)
            .bearer_auth(&dev.file.admin_token)
            .json(&json!({ "tags": [tag(slow.what, number)] }))
            .send()
            .await
            .unwrap();
        assert!(response.status().is_success(), "{response:?}");
    }
    tracers.into_iter().map(Tracer::end).collect()
}

/// Returns the unique tag of a write.
fn tag(phase: &str, number: usize) -> String {
    format!("while {phase}, write number {number:04}")
}

fn check(dev: &Dev, traces: &[Trace], tag: &str, what: &str) {
    let responses: Vec<&Call> = traces
        .iter()
        .flat_map(|trace| &trace.calls)
        .filter(|call| call.path.to_string_lossy().starts_with("socket:"))
        .filter(|call| call.bytes().starts_with(b"HTTP/1.1 200") && call.has(tag.as_bytes()))
        .collect();
    let [response] = responses[..] else {
        panic!("{what}: {} responses contain {tag}", responses.len());
    };
    let synced: Vec<bool> = traces
        .iter()
        .zip(&dev.file.nodes)
        .map(|(trace, node)| synced_before(trace, &node.data, tag, response.entered_at))
        .collect();
    let count = synced.iter().filter(|synced| **synced).count();
    assert!(
        count >= 2,
        "{what}: {tag} was acknowledged before a quorum had synced it; synced per node: {synced:?}"
    );
}

/// Returns true if a sync of the log file started after the tag was written and ended before `at`.
fn synced_before(trace: &Trace, data: &Path, tag: &str, at: u64) -> bool {
    let log = data.join("log");
    let of_the_log = |call: &&Call| call.path.parent() == Some(&log);
    let Some(written) = trace
        .calls
        .iter()
        .filter(of_the_log)
        .find(|call| call.name == "pwrite64" && call.has(tag.as_bytes()))
    else {
        return false;
    };
    trace.calls.iter().any(|call| {
        call.is_sync_of(&written.path)
            && written.left.is_some_and(|written| written < call.entered)
            && call.left_at.is_some_and(|left| left < at)
    })
}
