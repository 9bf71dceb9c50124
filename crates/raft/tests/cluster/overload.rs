//! More writes than the leader can commit, and more replies than one frame can carry.

use futures::future::join_all;

use crate::names::{Exists, Request};
use crate::support::{Cluster, Test, soon};

/// The leader committed all of them, and then failed to send the replies.
#[tokio::test(flavor = "multi_thread")]
async fn forwarded_writes_with_large_replies_are_all_answered() -> Test {
    let cluster = Cluster::start().await;
    let follower = cluster.follower().await;
    let large = Request::Set("large".to_owned(), "x".repeat(100_000));
    let before = cluster.nodes[&follower].propose(&large, soon()).await?.revision;

    let mut revisions = Vec::new();
    for proposed in join_all((0..200).map(|_| cluster.write(follower, "large"))).await {
        let proposed = proposed?;
        assert_eq!(proposed.applied, Err(Exists));
        revisions.push(proposed.revision.0 - before.0);
    }
    revisions.sort_unstable();
    assert_eq!(revisions, (1..=200).collect::<Vec<_>>(), "each is evaluated once");
    Ok(())
}

#[cfg(feature = "testing")]
#[tokio::test(flavor = "multi_thread")]
async fn writes_behind_a_slow_batch_are_refused_without_effect() -> Test {
    use std::collections::BTreeSet;
    use std::time::Duration;

    use regent_raft::{Disturbance, ProposeError};

    use crate::support::{create, within};

    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let mut written = BTreeSet::new();
    for node in [leader, cluster.follower().await] {
        cluster.write(node, "first").await?;
        written.insert("first".to_owned());
        cluster.nodes[&leader].disturb(Disturbance::Stall(Duration::from_secs(6)));
        // More than one batch.
        let names: Vec<String> = (0..600).map(|n| format!("user-{node}-{n}")).collect();
        let write = async |name: &String| cluster.nodes[&node].propose(&create(name), within(15_000)).await;
        let results = join_all(names.iter().map(write)).await;

        let mut refused = 0;
        for (name, result) in names.into_iter().zip(results) {
            match result {
                Ok(_) => written.extend([name]),
                Err(ProposeError::Busy) => refused += 1,
                Err(error) => panic!("{name}: {error}"),
            }
        }
        assert!((1..600).contains(&refused), "node {node} refused {refused}");
    }
    assert_eq!(cluster.converge().await, written);
    Ok(())
}
