//! Decoders of this crate as functions of raw bytes, for fuzz targets and property tests (`tests/decoders`).
//! Not part of the public API.
//!
//! Checksums protect most of the decoded data, and random bytes almost never match them. Therefore each
//! function decodes the input twice: unchanged, and with corrected checksums. It panics if a value that was
//! decoded changes when it is encoded and decoded again.

use std::collections::BTreeMap;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::config::{LeaderId, LogId, Member, SnapshotMeta, StoredMembership, Vote};
pub use crate::log::fuzzing::{log_mark, log_record, log_records, log_value};
use crate::membership::manifest::{
    ClusterManifest, IdentityRecord, IdentityReply, Incarnation, ManifestMember,
};
use crate::membership::refusal::Refusal;
pub use crate::snapshot::fuzzing::{snapshot, snapshots};
use crate::transport::handshake;
use crate::transport::wire::{
    ClusterName, Hello, LogAck, LogFrame, PROTOCOL, ProposeReply, Purpose, ReadIndexReply, Request, Response,
    SnapshotAck, SnapshotFrame, decode, encode,
};

/// Decodes a frame of a peer connection. The first byte selects the message type.
pub fn peer_frame(bytes: &[u8]) {
    let Some((kind, frame)) = bytes.split_first() else {
        return;
    };
    match kind % 11 {
        0 => check_round_trip::<(u64, Request)>(frame),
        1 => check_round_trip::<(u64, Response)>(frame),
        2 => check_round_trip::<LogFrame>(frame),
        3 => check_round_trip::<LogAck>(frame),
        4 => check_round_trip::<SnapshotFrame>(frame),
        5 => check_round_trip::<SnapshotAck>(frame),
        6 => check_round_trip::<Hello>(frame),
        7 => check_round_trip::<Result<(), Refusal>>(frame),
        8 => check_round_trip::<handshake::ServerReply>(frame),
        9 => check_round_trip::<handshake::ServerProof>(frame),
        _ => {
            // The identity record is stored instead of sent, but it starts with a version byte as well.
            if let Ok(record) = IdentityRecord::decode(frame) {
                assert_eq!(IdentityRecord::decode(&record.encode()).ok(), Some(record));
            }
        }
    }
}

/// Returns seed inputs: one frame per message type.
#[must_use]
pub fn peer_frames() -> Vec<Vec<u8>> {
    let member = Member {
        peer: "a:1".to_owned(),
        http: "http://a".to_owned(),
    };
    let incarnation = Incarnation([7; 16]);
    let manifest = ClusterManifest {
        cluster: "c".to_owned(),
        members: BTreeMap::from([(
            1,
            ManifestMember {
                incarnation,
                member: member.clone(),
            },
        )]),
    };
    let reply = IdentityReply {
        incarnation,
        member,
        manifest: Some(manifest.clone()),
    };
    let record = IdentityRecord {
        node: 1,
        incarnation,
        manifest: Some(manifest.clone()),
        joined: None,
    };
    let vote = Vote::new(3, 1);
    let append = || openraft::raft::AppendEntriesRequest {
        vote,
        prev_log_id: Some(log_id(4)),
        entries: crate::log::fuzzing::entries(),
        leader_commit: Some(log_id(3)),
    };
    let propose = Request::Propose {
        timeout_ms: 5,
        bodies: vec![vec![1, 2, 3].into(), bytes::Bytes::new()],
    };
    let meta = SnapshotMeta {
        last_log_id: Some(log_id(9)),
        last_membership: StoredMembership::default(),
    };
    let refusal = Refusal::Cluster {
        theirs: "a".to_owned(),
        ours: "b".to_owned(),
    };
    let hello = |cluster| Hello::new(Purpose::Log, cluster, 1, 2, incarnation);
    [
        (0, encode(&(1_u64, Request::Ping))),
        (0, encode(&(2_u64, Request::StoreManifest(manifest)))),
        (0, encode(&(3_u64, Request::Append(append().into())))),
        (0, encode(&(4_u64, propose))),
        (0, encode(&(5_u64, Request::ReadIndex { timeout_ms: 9 }))),
        (0, encode(&(6_u64, Request::Call(vec![0; 9].into())))),
        (1, encode(&(1_u64, Response::Identity(reply)))),
        (
            1,
            encode(&(2_u64, Response::Propose(vec![ProposeReply::NotLeader]))),
        ),
        (
            1,
            encode(&(3_u64, Response::ReadIndex(ReadIndexReply::At(log_id(8).into())))),
        ),
        (1, encode(&(4_u64, Response::Call(Err("no".to_owned()))))),
        (
            2,
            encode(&LogFrame {
                session: 1,
                request: append().into(),
            }),
        ),
        (
            3,
            encode(&LogAck {
                session: 1,
                response: Ok(Some(log_id(2))).into(),
            }),
        ),
        (
            4,
            encode(&SnapshotFrame::Begin {
                vote: vote.into(),
                meta: meta.into(),
                size: 9,
            }),
        ),
        (4, encode(&SnapshotFrame::Chunk(vec![1; 9].into()))),
        (5, encode(&SnapshotAck::Done(vote.into()))),
        (6, encode(&hello(ClusterName::Formed("c".to_owned())))),
        (6, encode(&hello(ClusterName::Forming([1; 32])))),
        (7, encode(&Err::<(), _>(refusal))),
        (8, encode(&handshake::ServerReply::Protocol(2))),
        (10, record.encode().into()),
    ]
    .into_iter()
    .map(|(kind, frame)| [&[kind], &frame[..]].concat())
    .collect()
}

/// Compares encodings, because not all types implement `Eq`. The first encoding may be shorter than the
/// input, because bincode accepts integers that are longer than necessary.
fn check_round_trip<T: Serialize + DeserializeOwned>(frame: &[u8]) {
    let mut whole = frame.to_vec();
    if let Some(version) = whole.first_mut() {
        *version = PROTOCOL;
    }
    for frame in [frame, &whole] {
        if let Ok(value) = decode::<T>(frame) {
            let first = encode(&value);
            assert!(
                first.len() <= frame.len(),
                "an encoding must not be longer than its input"
            );
            let again: T = decode(&first).expect("what was encoded decodes");
            assert_eq!(
                first,
                encode(&again),
                "a message changed when it was encoded and decoded"
            );
        }
    }
}

fn log_id(index: u64) -> LogId {
    LogId {
        leader_id: LeaderId { term: 3, node_id: 1 },
        index,
    }
}
