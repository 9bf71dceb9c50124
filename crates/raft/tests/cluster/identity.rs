//! Tests that reject wiped, renamed, misconfigured and foreign nodes.

use regent_harness::until;
use regent_raft::{ClusterSecret, Health, StartError};
use regent_types::NodeId;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::support::{Cluster, Test, failure, soon, start};

/// A node without its data no longer knows its votes. Under its old id it could help to elect a second leader
/// in the same term.
#[tokio::test(flavor = "multi_thread")]
async fn wiped_node_is_refused_with_instructions() -> Test {
    for wiped in [1, 3] {
        let mut cluster = Cluster::start().await;
        cluster.stop_node(wiped).await;
        cluster.wipe(wiped);
        cluster.start_node(wiped).await;
        let why = failure(&cluster.nodes[&wiped]).await;
        assert!(
            why.contains("is gone") && why.contains("node id that was never used"),
            "{why}"
        );
        assert!(matches!(cluster.nodes[&wiped].status().health, Health::Failed(_)));

        let other = 2;
        cluster.write(other, "without-it").await?.applied.unwrap();
        // The last contact before the wipe still counts for a short time.
        until("the wiped node is reported as unreachable", || {
            let status = cluster.nodes[&other].status();
            let mut members = status.members.iter();
            members
                .any(|m| m.id == NodeId(wiped) && !m.reachable)
                .then_some(())
        })
        .await;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn data_folder_rejects_another_node_id() -> Test {
    let mut cluster = Cluster::start().await;
    cluster.stop_node(3).await;
    let mut renamed = cluster.options(3);
    renamed.node = NodeId(2);
    let error = start(renamed).await.unwrap_err();
    assert!(
        matches!(
            error,
            StartError::NodeIdChanged {
                found: NodeId(3),
                given: NodeId(2),
                ..
            }
        ),
        "{error}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn node_must_be_in_its_member_list() -> Test {
    let cluster = Cluster::plan().await;
    let mut options = cluster.options(2);
    options.members.remove(&NodeId(2));
    assert!(matches!(
        start(options).await,
        Err(StartError::NotAMember { node: NodeId(2), .. })
    ));
    Ok(())
}

/// The cluster is not formed while one member has a different list, and the error contains both lists.
#[tokio::test(flavor = "multi_thread")]
async fn different_member_list_is_refused_and_shown() -> Test {
    let mut cluster = Cluster::plan().await;
    cluster.start_node(1).await;
    cluster.start_node(2).await;
    let mut options = cluster.options(3);
    options.members.insert(NodeId(4), "127.0.0.1:1".to_owned());
    let (ours, theirs) = (cluster.members.clone(), options.members.clone());
    let odd = start(options).await?;
    for (node, list) in [(&cluster.nodes[&1], &theirs), (&odd, &ours)] {
        let told = until("the lists are compared", || match node.status().health {
            Health::Starting(condition) if condition.contains("same list") => Some(condition),
            _ => None,
        })
        .await;
        for address in list.values() {
            assert!(told.contains(address), "{address} is not in: {told}");
        }
    }
    assert_eq!(cluster.nodes[&1].cluster_id(), None);
    odd.shutdown().await;

    // With the correct list, the cluster is formed without further action.
    cluster.start_node(3).await;
    cluster.leader().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn different_secret_is_refused() -> Test {
    let mut cluster = Cluster::plan().await;
    cluster.start_node(1).await;
    cluster.start_node(2).await;
    let mut options = cluster.options(3);
    options.secret = ClusterSecret::new("another secret altogether")?;
    let stranger = start(options).await?;
    for node in [&cluster.nodes[&1], &stranger] {
        until("the secrets are compared", || match node.status().health {
            Health::Starting(condition) if condition.contains("secrets differ") => Some(()),
            _ => None,
        })
        .await;
    }
    assert_eq!(cluster.nodes[&2].cluster_id(), None);
    stranger.shutdown().await;
    Ok(())
}

/// Garbage closes only the connection that it arrived on.
#[tokio::test(flavor = "multi_thread")]
async fn garbage_on_peer_port_affects_no_other_connection() -> Test {
    let cluster = Cluster::start().await;
    for garbage in [
        &b"GET / HTTP/1.1\r\n\r\n"[..],
        &[0, 0, 0, 2, 1, 255],
        &[0, 0, 0, 1, 9],
        &[255; 64],
        &[],
    ] {
        let mut stream = TcpStream::connect(&cluster.members[&NodeId(2)]).await?;
        stream.write_all(garbage).await?;
        stream.shutdown().await?;
        let mut answer = Vec::new();
        // The connection may be closed or reset, but must not hang.
        let _ = stream.read_to_end(&mut answer).await;
        assert!(
            answer.len() < 64,
            "an unauthenticated client received {} bytes",
            answer.len()
        );
    }
    cluster.write(2, "undisturbed").await?.applied.unwrap();
    assert_eq!(cluster.nodes[&2].read(soon()).await?.state.values.len(), 2);
    Ok(())
}
