//! Agent heartbeats and lease keepalives must not write to the Raft log, so that an idle cluster does not use the disk.
//!
//! `benches/load --work keepalive` tests the same with ten thousand leases.

use std::collections::BTreeMap;
use std::time::Duration;

use regent_harness::wire::{Api, Socket, SocketEvent};
use regent_harness::{Dev, eventually};
use serde_json::json;
use tokio::time::Instant;

/// Number of connections, distributed over all nodes.
const SOCKETS: usize = 6;
/// Number of leases per connection.
const LEASES: usize = 10;
/// The first lease is renewed only after the last one is granted, which takes seconds on a busy machine.
const TTL: Duration = Duration::from_secs(15);

/// An agent connection that holds leases.
struct Holder {
    socket: Socket,
    /// Fencing tokens by lease name.
    tokens: BTreeMap<String, u64>,
    seq: u64,
}

impl Holder {
    async fn start(api: &Api, number: usize) -> Self {
        let id = format!("holder-{number}");
        let key = api.agent(json!({ "agentId": id, "platform": "none" })).await;
        let mut socket = Socket::connect(api, &format!("agent_id={id}"), &key).await;
        let hello = json!({ "protocol": 3, "runtimeId": id, "sessions": [], "leases": [] });
        socket.send(json!({ "type": "hello", "payload": hello })).await;
        socket.frame("welcome").await;
        for lease in 0..LEASES {
            let campaign = json!({ "name": format!("kept/{number}/{lease}"), "ttlMs": TTL.as_millis() });
            socket
                .send(json!({ "type": "lease_campaign", "payload": campaign }))
                .await;
        }
        let mut tokens = BTreeMap::new();
        while tokens.len() < LEASES {
            let granted = socket.frame("lease_granted").await;
            let name = granted["name"].as_str().unwrap().to_owned();
            tokens.insert(name, granted["token"].as_u64().unwrap());
        }
        Self {
            socket,
            tokens,
            seq: 0,
        }
    }

    /// Sends a heartbeat and renews all leases. Waits for all responses.
    async fn renew(&mut self) {
        self.socket
            .send(json!({ "type": "heartbeat", "payload": {} }))
            .await;
        for (name, token) in &self.tokens {
            self.seq += 1;
            let keepalive = json!({ "name": name, "token": token, "seq": self.seq });
            self.socket
                .send(json!({ "type": "lease_keepalive", "payload": keepalive }))
                .await;
        }
        let mut unanswered = self.tokens.len();
        while unanswered > 0 {
            match self.socket.next().await {
                SocketEvent::Frame(frame) if frame["type"] == "lease_renewed" => unanswered -= 1,
                SocketEvent::Frame(frame) => assert_ne!(frame["type"], "lease_lost", "{frame}"),
                SocketEvent::Closed(code, reason) => panic!("closed with {code}: {reason}"),
            }
        }
    }
}

/// Returns the highest applied log index of all members.
pub(crate) async fn applied_index(dev: &Dev) -> u64 {
    let cluster = dev.api(0).get("cluster").await.ok(200);
    let members = cluster["members"].as_array().unwrap();
    members
        .iter()
        .filter_map(|member| member["appliedIndex"].as_u64())
        .max()
        .unwrap()
}

#[tokio::test]
#[ignore = "slow"]
async fn heartbeats_and_keepalives_do_not_write_to_the_log() {
    let dev = Dev::start();
    dev.wait_for_member_table().await;
    // Start them concurrently: a node closes connections that send no heartbeat for some seconds.
    let starts = (0..SOCKETS).map(|number| {
        let api = dev.api(number % 3);
        async move { Holder::start(&api, number).await }
    });
    let mut holders = futures::future::join_all(starts).await;
    let before = applied_index(&dev).await;
    // Longer than the TTL, so that leases without renewal would expire.
    let end = Instant::now() + TTL * 3 / 2;
    let mut rounds = 0_u32;
    while Instant::now() < end {
        futures::future::join_all(holders.iter_mut().map(Holder::renew)).await;
        rounds += 1;
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    let held = dev.api(1).get("leases?limit=1000").await.ok(200);
    let kept = held["leases"].as_array().unwrap().iter();
    let kept = kept.filter(|lease| lease["name"].as_str().unwrap().starts_with("kept/"));
    assert_eq!(kept.count(), SOCKETS * LEASES);
    assert_eq!(
        applied_index(&dev).await,
        before,
        "{rounds} rounds of {} keepalives wrote to the log",
        SOCKETS * LEASES
    );
    // Without renewals, the leases must expire.
    let mut last = holders.pop().unwrap();
    last.renew().await;
    drop(holders);
    eventually("expiry of leases without renewal", || async {
        let held = dev.api(2).get("leases?limit=1000").await.ok(200);
        let mut remaining = held["leases"].as_array().unwrap().iter();
        let is_held = remaining.any(|lease| lease["name"].as_str().unwrap().starts_with("kept/0/"));
        (!is_held).then_some(())
    })
    .await;
}
