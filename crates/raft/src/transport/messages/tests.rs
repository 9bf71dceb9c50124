//! Fixes the bytes of Raft's messages. If a test fails, nodes of two versions no longer understand each other. From the
//! first release on, change the conversion, not the bytes.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;

use super::*;
use crate::codec;
use crate::config::{LeaderId, Member};
use crate::formats::SnapshotMeta;

const SOME: &[u8] = &[1];
const NONE: &[u8] = &[0];
/// Encoding of [`vote`].
const VOTE: &[u8] = &[7, 2, 1];
/// Encoding of [`membership`].
const MEMBERSHIP: &[u8] = &[1, 1, 2, 2, 2, 1, b'p', 1, b'h', 3, 0, 0];

#[test]
fn votes_keep_their_bytes() {
    let request = raft::VoteRequest::new(vote(), Some(id(9)));
    assert_bytes::<VoteRequest, _>(request, &[VOTE, SOME, &[5, 3, 9]]);
    let response = raft::VoteResponse::new(vote(), Some(id(9)), false);
    assert_bytes::<VoteResponse, _>(response, &[VOTE, &[0], SOME, &[5, 3, 9]]);
    let transfer = raft::TransferLeaderRequest::new(vote(), 4, Some(id(9)));
    assert_bytes::<TransferRequest, _>(transfer, &[VOTE, &[4], SOME, &[5, 3, 9]]);
}

#[test]
fn entries_keep_their_bytes() {
    let entry = |index, payload| config::Entry {
        log_id: id(index),
        payload,
    };
    let part = Part {
        set: 77,
        number: 3,
        count: 4,
        body: "ab".into(),
    };
    let request = raft::AppendEntriesRequest {
        vote: vote(),
        prev_log_id: Some(id(9)),
        entries: vec![
            entry(10, config::Payload::Blank),
            entry(11, config::Payload::Normal(part)),
            entry(12, config::Payload::Membership(membership())),
        ],
        leader_commit: Some(id(8)),
    };
    let entries = [
        &[3][..],
        &[5, 3, 10, 0],
        &[5, 3, 11, 1, 77, 3, 4, 2, b'a', b'b'],
        &[5, 3, 12, 2],
        MEMBERSHIP,
    ]
    .concat();
    assert_bytes::<AppendRequest, _>(request, &[VOTE, SOME, &[5, 3, 9], &entries, SOME, &[5, 3, 8]]);
}

#[test]
fn responses_to_entries_keep_their_bytes() {
    let conflict = |hint| Err(raft::AppendError::Conflict { log_id: id(9), hint });
    let hint = raft::ConflictHint::new(vec![id(4)]);
    assert_bytes::<AppendResponse, _>(Ok(Some(id(9))), &[&[0], SOME, &[5, 3, 9]]);
    assert_bytes::<AppendResponse, _>(conflict(None), &[&[1], &[5, 3, 9], NONE]);
    assert_bytes::<AppendResponse, _>(conflict(Some(hint)), &[&[1], &[5, 3, 9], SOME, &[1], &[5, 3, 4]]);
    assert_bytes::<AppendResponse, _>(Err(raft::AppendError::HigherVote(vote())), &[&[2], VOTE]);
}

#[test]
fn snapshot_metadata_keeps_its_bytes() {
    let meta = config::SnapshotMeta {
        last_log_id: Some(id(9)),
        last_membership: config::StoredMembership::new(Some(id(4)), membership()),
    };
    assert_bytes::<SnapshotMeta, _>(meta, &[SOME, &[5, 3, 9], SOME, &[5, 3, 4], MEMBERSHIP]);
}

#[test]
fn voter_without_addresses_is_rejected() {
    assert!(codec::decode_body::<Membership>(&[1, 1, 2, 0]).is_err());
}

/// Checks that openraft's `value` is sent as the bytes of `parts`, and that the receiver's conversion loses nothing.
#[track_caller]
fn assert_bytes<Message, Value>(value: Value, parts: &[&[u8]])
where
    Message: From<Value> + Into<Value> + Serialize + DeserializeOwned,
{
    let encode = |value: Value| {
        let mut bytes = Vec::new();
        codec::encode_into(&mut bytes, &Message::from(value));
        bytes
    };
    let expected = parts.concat();
    assert_eq!(encode(value), expected);
    let received: Message = codec::decode_body(&expected).unwrap();
    assert_eq!(encode(received.into()), expected);
}

fn vote() -> config::Vote {
    config::Vote::new_committed(7, 2)
}

/// Returns a log id that is encoded as `[5, 3, index]`.
fn id(index: u64) -> config::LogId {
    config::LogId {
        leader_id: LeaderId { term: 5, node_id: 3 },
        index,
    }
}

/// Returns a membership with voter 2 and learner 3.
fn membership() -> config::Membership {
    let voter = Member {
        peer: "p".to_owned(),
        http: "h".to_owned(),
    };
    let members = BTreeMap::from([(2, voter), (3, Member::default())]);
    config::Membership::new(vec![[2].into()], members).unwrap()
}
