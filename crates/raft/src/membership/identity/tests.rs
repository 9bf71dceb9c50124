//! Tests of accepting and rejecting peers.

use super::*;
use crate::config::Member;
use crate::membership::manifest::ManifestMember;

const MINE: Incarnation = Incarnation([1; 16]);
const PEER: Incarnation = Incarnation([2; 16]);
const NEW: Incarnation = Incarnation([9; 16]);

fn list() -> BTreeMap<NodeId, String> {
    [(NodeId(1), "a:1".to_owned()), (NodeId(2), "b:1".to_owned())].into()
}

fn manifest(cluster: &str) -> ClusterManifest {
    let member = |incarnation| ManifestMember {
        incarnation,
        member: Member::default(),
    };
    ClusterManifest {
        cluster: cluster.to_owned(),
        members: [(1, member(MINE)), (2, member(PEER))].into(),
    }
}

fn node(manifest: Option<ClusterManifest>) -> NodeIdentity {
    let secret = ClusterSecret::new("sixteen bytes or more").unwrap();
    NodeIdentity::new(
        IdentityRecord {
            node: 1,
            incarnation: MINE,
            manifest,
            joined: None,
        },
        list(),
        MemberTable::empty(7),
        secret,
        Arc::new(crate::sockets::Tcp),
    )
}

fn hello(from: u64, incarnation: Incarnation, cluster: ClusterName, purpose: Purpose) -> Hello {
    Hello::new(purpose, cluster, from, 1, incarnation)
}

fn formed(cluster: &str) -> ClusterName {
    ClusterName::Formed(cluster.to_owned())
}

fn forming() -> ClusterName {
    ClusterName::Forming(hash(&members_text(&list())))
}

#[test]
fn members_of_same_cluster_are_accepted() {
    let hello = hello(2, PEER, formed("c"), Purpose::Control);
    assert_eq!(node(Some(manifest("c"))).check_client(&hello, ""), Ok(()));
}

/// For every purpose: one vote of a node that forgot its last one is enough for two leaders.
#[test]
fn new_data_folder_under_known_id_is_refused() {
    let node = node(Some(manifest("c")));
    for purpose in [
        Purpose::Identity,
        Purpose::Control,
        Purpose::Log,
        Purpose::Snapshot,
        Purpose::Work,
    ] {
        for cluster in [formed("c"), forming()] {
            let refused = node
                .check_client(&hello(2, NEW, cluster, purpose), "")
                .unwrap_err();
            assert!(
                matches!(refused, Refusal::DataLost { node: NodeId(2), .. }),
                "{purpose:?}: {refused}"
            );
            assert!(
                refused.is_permanent_for(NodeId(2), Revision(0))
                    && !refused.is_permanent_for(NodeId(1), Revision(0))
            );
        }
    }
    assert!(
        node.check_server(NodeId(2), NEW).is_err(),
        "a client also rejects the new folder"
    );
    assert!(node.check_server(NodeId(2), PEER).is_ok());
}

#[test]
fn unknown_nodes_and_other_clusters_are_refused() {
    let node = node(Some(manifest("c")));
    let other = node.check_client(&hello(2, PEER, formed("d"), Purpose::Control), "");
    assert!(matches!(other, Err(Refusal::Cluster { .. })));
    let stranger = node.check_client(&hello(3, NEW, forming(), Purpose::Control), "");
    assert!(matches!(
        stranger,
        Err(Refusal::NotAMember {
            node: NodeId(3),
            at: Revision(7),
            ..
        })
    ));
    let mut lost = hello(2, PEER, formed("c"), Purpose::Control);
    lost.to = 7;
    assert!(matches!(
        node.check_client(&lost, ""),
        Err(Refusal::WrongNode { .. })
    ));
}

/// The one that leads may have been admitted while this node was away, and only it can bring the entry that
/// says so.
#[test]
fn member_with_unapplied_admission_is_accepted() {
    let node = node(Some(manifest("c")));
    for purpose in [Purpose::Control, Purpose::Log, Purpose::Snapshot, Purpose::Work] {
        let admitted = hello(3, NEW, formed("c"), purpose);
        assert_eq!(node.check_client(&admitted, ""), Ok(()), "{purpose:?}");
    }
    assert_eq!(node.check_server(NodeId(3), NEW), Ok(()));
}

/// A node that has just joined meets one that has not applied its admission yet.
#[test]
fn refusal_before_admission_is_not_permanent() {
    let refusal = Refusal::NotAMember {
        node: NodeId(4),
        cluster: "c".to_owned(),
        at: Revision(7),
    };
    assert!(!refusal.is_permanent_for(NodeId(4), Revision(8)));
    assert!(refusal.is_permanent_for(NodeId(4), Revision(7)));
    assert!(!refusal.is_permanent_for(NodeId(5), Revision(7)));
}

#[test]
fn only_identity_requests_before_cluster_is_formed() {
    let node = node(None);
    assert_eq!(
        node.check_client(&hello(2, PEER, forming(), Purpose::Identity), ""),
        Ok(())
    );
    for purpose in [Purpose::Control, Purpose::Log, Purpose::Snapshot, Purpose::Work] {
        for cluster in [forming(), formed("c")] {
            let refused = node.check_client(&hello(2, PEER, cluster, purpose), "");
            assert_eq!(refused, Err(Refusal::ClusterNotFormed), "{purpose:?}");
        }
    }
}

#[test]
fn manifest_is_accepted_once_and_only_for_this_folder() {
    let node = node(None);
    let record = node.with_manifest(manifest("c")).unwrap();
    assert_eq!(IdentityRecord::decode(&record.encode()).unwrap(), record);
    node.adopt(record.clone());
    assert_eq!(
        node.with_manifest(manifest("c")).unwrap(),
        record,
        "storing the same manifest again changes nothing"
    );
    assert_eq!(
        node.with_manifest(manifest("d")),
        Err(ManifestError::OtherCluster("c".to_owned()))
    );

    let mut foreign = manifest("c");
    foreign.members.get_mut(&1).unwrap().incarnation = NEW;
    assert_eq!(
        self::node(None).with_manifest(foreign),
        Err(ManifestError::NotListed)
    );
}
