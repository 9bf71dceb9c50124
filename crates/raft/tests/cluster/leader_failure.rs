//! Tests of the failure detector. Most have an election timeout so long that it starts no election.

use std::collections::BTreeMap;
use std::net::TcpListener;

use regent_harness::until;
use regent_raft::{Alarm, DEFAULT_ELECTION_TIMEOUT, Options, Timing};
use regent_types::NodeId;

use crate::support::{CONDITION_TIMEOUT, Cluster, Test, create, failure, soon, start, within};

fn endless_lease() -> Timing {
    Timing {
        election_timeout: 4 * CONDITION_TIMEOUT,
        ..Timing::default()
    }
}

async fn all_follow(cluster: &Cluster, leader: u64) {
    until("all nodes know the leader", || {
        let knows = |node: &crate::support::Node| node.leadership().borrow().leader == Some(NodeId(leader));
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
    let _ = old.propose(&create("maybe"), within(2_000)).await;
    failure(&old).await;
    let new = cluster.leader().await;
    all_follow(&cluster, new).await;
    Ok(())
}

/// Regression: followers that never saw the leader's port closed denied all pre-votes, even those of that leader.
#[tokio::test(flavor = "multi_thread")]
async fn quickly_restarted_leader_causes_an_election() -> Test {
    let mut cluster = Cluster::plan().await;
    cluster.timing = endless_lease();
    cluster.launch().await;
    let leader = cluster.leader().await;
    cluster.connected().await;
    // After a read, a quorum has received a heartbeat.
    cluster.nodes[&leader].read(soon()).await?;

    // The leader ends without a transfer, and its proxy keeps accepting connections.
    cluster.disks[&leader].set_failing(true);
    let _ = cluster.nodes[&leader]
        .propose(&create("maybe"), within(2_000))
        .await;
    failure(&cluster.nodes[&leader]).await;
    cluster.stop_node(leader).await;
    cluster.disks[&leader].set_failing(false);
    cluster.start_node(leader).await;

    cluster.write_across_election(leader, "after").await?;
    Ok(())
}

/// A firewall can make a healthy leader look as if its process had ended.
#[cfg(feature = "testing")]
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
    // The first suspicion made the follower grant every pre-vote for the rest of the term.
    let other = 6 - leader - follower;
    for round in 0..10 {
        cluster.nodes[&other].suspect_leader().await;
        cluster.write(other, &format!("user-{round}")).await?;
    }
    for node in cluster.nodes.values() {
        let status = node.status();
        assert_eq!((status.leader, status.term), (Some(NodeId(leader)), term));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "has short timeouts"]
async fn too_slow_disk_raises_an_alarm_that_names_the_flag() -> Test {
    let cluster = Cluster::with_short_timeouts().await;
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    cluster.disks[&follower].set_sync_takes(DEFAULT_ELECTION_TIMEOUT * 3);
    cluster.write(leader, "slow").await?;
    let is_slow = |alarm: &Alarm| matches!(alarm, Alarm::SlowDisk { node, .. } if node.0 == follower);
    for node in cluster.nodes.values() {
        until("the alarm", || node.status().alarms.into_iter().find(is_slow)).await;
    }
    Ok(())
}
