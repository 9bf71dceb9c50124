//! Tests with three nodes in one process: elections, reads and writes through any node, and failures.

use std::collections::BTreeSet;
use std::time::Duration;

use regent_harness::until;
use regent_raft::{
    CallError, Health, Options, ProposeError, ReadError, Role, SnapshotPolicy, State as _, Storage,
};
use regent_types::NodeId;
use tokio::time::{Instant, sleep};

use crate::support::{Cluster, Test, create, failure, soon, start, within};

#[tokio::test(flavor = "multi_thread")]
async fn every_node_takes_writes_and_linearizable_reads() -> Test {
    let cluster = Cluster::start().await;
    for writer in 1..=3 {
        let done = cluster.write(writer, &format!("user-{writer}")).await?;
        done.applied.unwrap();
        for reader in 1..=3 {
            let view = cluster.nodes[&reader].read(soon()).await?;
            assert!(
                view.revision >= done.revision,
                "node {reader} returned stale data"
            );
            assert_eq!(view.state.values.len(), 1 + usize::try_from(writer)?);
        }
    }
    let again = cluster.write(2, "user-1").await?;
    assert!(again.applied.is_err(), "a rejection is a replicated result");
    assert!(cluster.nodes[&3].wait_for(again.revision, soon()).await?.revision >= again.revision);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_writes_are_each_applied_once() -> Test {
    let cluster = Cluster::start().await;
    let mut writes = Vec::new();
    for n in 0..300_u64 {
        let node = cluster.nodes[&(n % 3 + 1)].clone();
        writes.push(tokio::spawn(async move {
            node.propose(&create(&format!("user-{n}")), soon()).await
        }));
    }
    let mut revisions = BTreeSet::new();
    for write in writes {
        let done = write.await??;
        done.applied.unwrap();
        assert!(revisions.insert(done.revision), "two writes share a revision");
    }
    assert_eq!(cluster.converge().await.len(), 300);
    Ok(())
}

/// Another node may already lead, so an isolated leader must neither confirm leases nor answer reads.
#[tokio::test(flavor = "multi_thread")]
async fn isolated_leader_confirms_nothing() -> Test {
    let cluster = Cluster::start().await;
    let old = cluster.leader().await;
    let (leadership, view) = cluster.nodes[&old].confirm(soon()).await?;
    assert_eq!(leadership.node, NodeId(old));
    assert_eq!(view.state.values.len(), 1);
    let follower = cluster.follower().await;
    assert!(matches!(
        cluster.nodes[&follower].confirm(soon()).await,
        Err(ReadError::NoLeader { .. })
    ));

    cluster.isolate([old]);
    // This must hold immediately, not only after the leader has noticed the isolation.
    assert!(cluster.nodes[&old].confirm(within(3_000)).await.is_err());
    assert!(cluster.nodes[&old].read(within(3_000)).await.is_err());
    let new = cluster.leader().await;
    cluster.write(new, "after").await?.applied.unwrap();
    assert!(cluster.nodes[&old].confirm(within(1_000)).await.is_err());

    cluster.heal();
    assert_eq!(cluster.converge().await.len(), 1);
    Ok(())
}

/// Without a quorum, reads and writes fail before their deadline, and a rejected write is never applied.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "has short timeouts"]
async fn without_quorum_requests_fail_before_deadline() -> Test {
    let mut cluster = Cluster::with_short_timeouts().await;
    let leader = cluster.leader().await;
    for id in [1, 2, 3].into_iter().filter(|id| *id != leader) {
        cluster.stop_node(id).await;
    }
    let alone = cluster.nodes[&leader].clone();
    until("the node reports the missing quorum", || {
        (alone.status().health == Health::NoQuorum).then_some(())
    })
    .await;
    let error = alone.propose(&create("never"), soon()).await.unwrap_err();
    assert_eq!(
        error,
        ProposeError::NoQuorum {
            reachable: vec![NodeId(leader)]
        }
    );
    assert!(!error.is_unknown());
    assert!(matches!(
        alone.read(soon()).await,
        Err(ReadError::NoQuorum { .. })
    ));
    assert_eq!(alone.view().state.values.len(), 1, "stale reads still work");

    let back = if leader == 1 { 2 } else { 1 };
    cluster.start_node(back).await;
    cluster
        .write_across_election(back, "later")
        .await?
        .applied
        .unwrap();
    let seen = cluster.nodes[&leader].read(soon()).await?;
    let names: Vec<String> = seen.state.values.keys().map(ToString::to_string).collect();
    assert_eq!(names, ["admin", "later"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn stopping_leader_transfers_leadership_and_rejoins() -> Test {
    let mut cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    cluster.stop_node(leader).await;
    let next = cluster.leader().await;
    cluster.write(next, "meanwhile").await?.applied.unwrap();
    cluster.start_node(leader).await;
    assert_eq!(cluster.converge().await.len(), 1);
    Ok(())
}

/// Regression: unanswered replication requests kept the data folder of a stopped leader locked.
#[tokio::test(flavor = "multi_thread")]
async fn silent_follower_does_not_keep_the_leaders_log_open() -> Test {
    let _alone = crate::support::ONE_SLED.lock().await;
    let mut cluster = Cluster::plan().await;
    let on_disk = |options| Options {
        storage: Storage::Disk,
        ..options
    };
    // The first node initializes the cluster, and so leads it.
    let leader = 1;
    let node = start(on_disk(cluster.options(leader))).await?;
    cluster.nodes.insert(leader, node);
    cluster.start_node(2).await;
    cluster.start_node(3).await;
    assert_eq!(cluster.leader().await, leader);
    cluster.converge().await;
    cluster.isolate([cluster.follower().await]);
    cluster.write(leader, "unanswered").await?;
    cluster.stop_node(leader).await;
    start(on_disk(cluster.options(leader))).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_survives_restart_of_all_nodes() -> Test {
    let mut cluster = Cluster::start().await;
    cluster.write(1, "kept").await?.applied.unwrap();
    let id = cluster.nodes[&1].cluster_id();
    for node in 1..=3 {
        cluster.stop_node(node).await;
    }
    for node in 1..=3 {
        cluster.start_node(node).await;
    }
    cluster.leader().await;
    assert_eq!(cluster.nodes[&2].read(soon()).await?.state.values.len(), 2);
    assert_eq!(cluster.nodes[&1].cluster_id(), id);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn lagging_node_receives_snapshot() -> Test {
    let mut cluster = Cluster::start_with(SnapshotPolicy {
        every: 20,
        keep: 2,
        ..SnapshotPolicy::default()
    })
    .await;
    let lagging = cluster.follower().await;
    cluster.stop_node(lagging).await;
    let leader = cluster.leader().await;
    for n in 0..120 {
        cluster
            .write(leader, &format!("user-{n}"))
            .await?
            .applied
            .unwrap();
    }
    cluster.start_node(lagging).await;
    assert_eq!(cluster.converge().await.len(), 120);
    cluster.write(lagging, "after").await?.applied.unwrap();
    assert_eq!(cluster.converge().await.len(), 121);
    Ok(())
}

/// If status reports or heartbeats wrote log entries, the log of an idle cluster would grow forever.
#[tokio::test(flavor = "multi_thread")]
async fn idle_cluster_appends_no_entries() -> Test {
    let cluster = Cluster::start().await;
    cluster.converge().await;
    let before: Vec<u64> = cluster
        .nodes
        .values()
        .map(|node| node.view().applied_index)
        .collect();
    // Covers several rounds of status reports, reads and confirmations.
    for _ in 0..5 {
        sleep(Duration::from_millis(300)).await;
        cluster.nodes[&2].read(soon()).await?;
        cluster.nodes[&cluster.leader().await].confirm(soon()).await?;
    }
    let after: Vec<u64> = cluster
        .nodes
        .values()
        .map(|node| node.view().applied_index)
        .collect();
    assert_eq!(before, after);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_can_be_transferred() -> Test {
    let cluster = Cluster::start().await;
    cluster.connected().await;
    let to = cluster.follower().await;
    let leader = cluster.leader().await;
    let term = cluster.nodes[&leader].status().term;
    cluster.nodes[&leader].transfer(Some(NodeId(to)), soon()).await?;
    assert_eq!(cluster.leader().await, to);
    assert_eq!(cluster.nodes[&to].status().term, term + 1);
    cluster
        .write(leader, "through-the-old-one")
        .await?
        .applied
        .unwrap();
    assert!(
        cluster.nodes[&leader].transfer(None, soon()).await.is_err(),
        "only the leader can transfer the leadership"
    );
    Ok(())
}

/// A proposal sent to a failed leader has an unknown outcome, so it is kept while the leader is silent.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "has short timeouts"]
async fn proposal_waits_while_leader_is_silent() -> Test {
    let cluster = Cluster::with_short_timeouts().await;
    cluster.connected().await;
    cluster.converge().await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    cluster.isolate([leader]);
    until("the follower misses the leader", || {
        let status = cluster.nodes[&follower].status();
        let member = status.members.iter().find(|member| member.id == NodeId(leader))?;
        member.lag_ms.filter(|lag| *lag > 160)
    })
    .await;
    let kept = cluster.write(follower, "kept").await?;
    kept.applied.unwrap();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_can_call_each_other() -> Test {
    let cluster = Cluster::start().await;
    cluster.connected().await;
    for to in 1..=3 {
        let deadline = soon();
        let answer = loop {
            match cluster.nodes[&1].call(NodeId(to), "hello".into(), deadline).await {
                // Contact over one connection may precede the connection for calls.
                Err(CallError::Unreachable(_)) if Instant::now() < deadline => {
                    sleep(Duration::from_millis(10)).await;
                }
                answered => break answered?,
            }
        };
        assert_eq!(answer, "1:hello");
    }
    let refused = cluster.nodes[&1].call(NodeId(2), "refuse".into(), soon()).await;
    assert_eq!(refused, Err(CallError::Refused("rejected on request".to_owned())));
    let unknown = cluster.nodes[&1].call(NodeId(9), "hello".into(), soon()).await;
    assert_eq!(unknown, Err(CallError::UnknownNode(NodeId(9))));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_reports_cluster_status() -> Test {
    let mut cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    for node in cluster.nodes.values() {
        let status = until("all members are known", || {
            let status = node.status();
            let complete = status
                .members
                .iter()
                .all(|m| m.reachable && m.role != Role::Unknown && m.revision.0 > 0);
            (complete && status.leader == Some(NodeId(leader)) && status.health == Health::Serving)
                .then_some(status)
        })
        .await;
        assert_eq!(status.members.len(), 3);
        assert_eq!(status.cluster_id, cluster.nodes[&1].cluster_id());
        assert_eq!(status.members[1].http, "http://node-2");
        assert_eq!(
            status.members.iter().filter(|m| m.role == Role::Leader).count(),
            1
        );
        assert!(status.alarms.is_empty(), "{:?}", status.alarms);
    }
    let gone = cluster.follower().await;
    cluster.stop_node(gone).await;
    until("the stopped node is reported as unreachable", || {
        let status = cluster.nodes[&leader].status();
        status
            .members
            .iter()
            .any(|m| m.id == NodeId(gone) && !m.reachable)
            .then_some(())
    })
    .await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_time_is_consistent_and_monotonic() -> Test {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let done = cluster.write(leader, "now").await?;
    for node in cluster.nodes.values() {
        let view = node.wait_for(done.revision, soon()).await?;
        let now = node.cluster_now();
        assert!(now >= view.state.log_time());
        assert!(
            now - view.state.log_time() < 60_000,
            "an estimate is close to what was stamped"
        );
        assert!(node.cluster_now() >= now);
    }
    Ok(())
}

/// The later batches were evaluated on top of the refused one.
#[cfg(feature = "testing")]
#[tokio::test(flavor = "multi_thread")]
async fn writes_around_a_refused_batch_take_effect_once() -> Test {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let before = cluster.write(leader, "first").await?.revision;
    cluster.nodes[&leader].disturb(regent_raft::Disturbance::Refusal(
        std::time::Duration::from_millis(200),
    ));
    // More than one batch. A second evaluation after an installed first one would find its name.
    let names: Vec<String> = (0..600).map(|n| format!("user-{n}")).collect();
    let writes = names.iter().map(|name| cluster.write(leader, name));
    let mut revisions = Vec::new();
    for proposed in futures::future::try_join_all(writes).await? {
        proposed.applied?;
        revisions.push(proposed.revision.0 - before.0);
    }
    revisions.sort_unstable();
    assert_eq!(revisions, (1..=600).collect::<Vec<_>>());
    assert!(cluster.converge().await.is_superset(&names.into_iter().collect()));
    Ok(())
}

/// A node whose state diverged must neither serve requests nor lead.
#[cfg(feature = "testing")]
#[tokio::test(flavor = "multi_thread")]
async fn diverged_node_stops_serving() -> Test {
    use regent_raft::Alarm;

    let mut cluster = Cluster::start().await;
    cluster.connected().await;
    let odd = cluster.leader().await;
    let mut wrong = crate::names::Names::clone(&cluster.nodes[&odd].view().state);
    wrong.values.insert("admin".into(), "flipped".into());
    cluster.nodes[&odd].corrupt(wrong).await;
    let other = cluster.follower().await;
    // The tables are first compared at index 1,024.
    for _ in 0..11 {
        let names: Vec<String> = (0..100).map(|n| format!("user-{n}")).collect();
        let writes = names
            .iter()
            .map(|name| cluster.write_across_election(other, name));
        futures::future::try_join_all(writes).await?;
    }
    until("the node detects that it has diverged", || {
        (cluster.nodes[&odd].status().health == Health::Diverged).then_some(())
    })
    .await;
    assert!(cluster.nodes[&odd].out_of_service().is_some());
    assert_eq!(cluster.nodes[&other].out_of_service(), None);
    assert!(matches!(
        cluster.nodes[&odd].read(soon()).await,
        Err(ReadError::Stopped(_))
    ));
    assert!(matches!(
        cluster.write(odd, "never").await,
        Err(ProposeError::Stopped(_))
    ));
    let told = until("the other nodes report the diverged node", || {
        let alarms = cluster.nodes[&other].status().alarms;
        alarms
            .into_iter()
            .find(|alarm| matches!(alarm, Alarm::Diverged { .. }))
    })
    .await;
    assert!(
        matches!(told, Alarm::Diverged { node, .. } if node == NodeId(odd)),
        "{told:?}"
    );

    until("another node leads", || {
        let others = cluster.nodes.iter().filter(|(id, _)| **id != odd);
        others
            .into_iter()
            .any(|(_, node)| node.leadership().borrow().own.is_some())
            .then_some(())
    })
    .await;
    cluster
        .write_across_election(other, "after")
        .await?
        .applied
        .unwrap();
    assert_eq!(cluster.nodes[&other].status().health, Health::Serving);

    // Its snapshot has the wrong record, and no comparison is due.
    cluster.stop_node(odd).await;
    cluster.start_node(odd).await;
    assert_eq!(cluster.nodes[&odd].status().health, Health::Diverged);
    Ok(())
}

/// A node with a failing disk must report the failure and stop. The other nodes must not be affected.
#[tokio::test(flavor = "multi_thread")]
async fn failing_disk_stops_only_its_own_node() -> Test {
    let cluster = Cluster::start().await;
    let broken = cluster.leader().await;
    cluster.disks[&broken].set_failing(true);
    let other = cluster.follower().await;
    // The broken disk is needed for this write at the latest if its node leads.
    let _ = cluster.nodes[&other]
        .propose(&create("maybe"), within(2_000))
        .await;
    let why = failure(&cluster.nodes[&broken]).await;
    assert!(!why.is_empty());
    assert!(matches!(
        cluster.write(broken, "never").await,
        Err(ProposeError::Stopped(_))
    ));
    cluster
        .write_across_election(other, "after")
        .await?
        .applied
        .unwrap();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn single_node_forms_a_cluster() -> Test {
    let mut cluster = Cluster::plan().await;
    cluster.members.retain(|id, _| *id == NodeId(1));
    cluster.start_node(1).await;
    assert_eq!(cluster.leader().await, 1);
    let (leadership, _) = cluster.nodes[&1].confirm(soon()).await?;
    assert_eq!(leadership.node, NodeId(1));
    assert!(cluster.nodes[&1].read(soon()).await?.applied_index > 0);
    cluster.stop_node(1).await;
    cluster.start_node(1).await;
    assert_eq!(cluster.leader().await, 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn learner_is_promoted_to_a_voter() -> Test {
    let cluster = Cluster::start().await;
    let leader = &cluster.nodes[&cluster.leader().await];
    let id = NodeId(cluster.follower().await);
    leader.remove_member(id, soon()).await?;
    leader
        .add_learner(id, &cluster.members[&id], "http://unused", soon())
        .await?;

    leader.promote([id].into(), soon()).await?;
    assert!(leader.raft_membership().unwrap().voters.contains(&id));
    Ok(())
}
