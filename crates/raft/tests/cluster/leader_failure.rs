//! Tests of elections that start before openraft's timers. The timeouts are so long that no other election takes place.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::time::Duration;

use regent_harness::until;
use regent_raft::{Options, Timing};
use regent_types::NodeId;

use crate::support::{CONDITION_TIMEOUT, Cluster, Test, failure, make_user, start, within};

fn endless_lease() -> Timing {
    Timing {
        election_min: 4 * CONDITION_TIMEOUT,
        election_max: 5 * CONDITION_TIMEOUT,
        heartbeat: Duration::from_millis(75),
        ..Timing::default()
    }
}

async fn all_follow(cluster: &Cluster, leader: u64) {
    until("all nodes know the leader", || {
        let knows = |node: &regent_raft::Node| node.leadership().borrow().leader == Some(NodeId(leader));
        cluster.nodes.values().all(knows).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ended_leader_is_replaced_before_its_lease_expires() -> Test {
    let mut cluster = Cluster::plan().await;
    // Without the proxies, which accept connections although their node has ended.
    let mut listeners = BTreeMap::new();
    for id in 1..=3 {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        cluster
            .members
            .insert(NodeId(id), listener.local_addr()?.to_string());
        listeners.insert(id, listener);
    }
    for (id, listener) in listeners {
        let options = Options {
            listener: Some(listener),
            timing: endless_lease(),
            ..cluster.options(id)
        };
        cluster.nodes.insert(id, start(options).await?);
    }
    let leader = cluster.leader().await;
    cluster.connected().await;
    all_follow(&cluster, leader).await;

    // A node with a failing disk closes its port and its connections without a transfer of the leadership.
    cluster.disks[&leader].set_failing(true);
    let old = cluster.nodes.remove(&leader).unwrap();
    let _ = old.propose(&make_user("maybe"), within(2_000)).await;
    failure(&old).await;
    let new = cluster.leader().await;
    all_follow(&cluster, new).await;
    Ok(())
}

/// A firewall can make a healthy leader look as if its process had ended.
#[tokio::test(flavor = "multi_thread")]
async fn wrong_suspicion_does_not_replace_the_leader() -> Test {
    let mut cluster = Cluster::plan().await;
    for id in 1..=3 {
        let options = Options {
            timing: endless_lease(),
            ..cluster.options(id)
        };
        cluster.nodes.insert(id, start(options).await?);
    }
    let leader = cluster.leader().await;
    cluster.connected().await;
    all_follow(&cluster, leader).await;
    let term = cluster.nodes[&leader].status().term;
    let follower = cluster.follower().await;
    cluster.nodes[&follower].suspect_leader().await;
    for node in cluster.nodes.values() {
        let status = node.status();
        assert_eq!((status.leader, status.term), (Some(NodeId(leader)), term));
    }
    Ok(())
}
