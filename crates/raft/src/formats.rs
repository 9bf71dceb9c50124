//! Regent's own formats of the Raft values that are stored on disk or sent to peers.
//!
//! bincode is positional, so a field that openraft adds to one of its types would change the bytes. Old logs would become
//! unreadable, and nodes of two versions could not talk to each other. Therefore openraft is built without serde, and each
//! value is converted to a type of this module first. [`crate::transport::messages`] builds the requests of Raft from them.
//!
//! Invariant: an upgrade of openraft changes only the conversions, never the types (docs/decisions/0001).

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::config::{self, LeaderId, Member};

/// Position of an entry, with the term and node of the leader that appended it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LogId {
    term: u64,
    node: u64,
    index: u64,
}

impl From<config::LogId> for LogId {
    fn from(id: config::LogId) -> Self {
        Self {
            term: id.leader_id.term,
            node: id.leader_id.node_id,
            index: id.index,
        }
    }
}

impl From<LogId> for config::LogId {
    fn from(id: LogId) -> Self {
        Self {
            leader_id: LeaderId {
                term: id.term,
                node_id: id.node,
            },
            index: id.index,
        }
    }
}

/// Vote for a node in a term.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Vote {
    term: u64,
    node: u64,
    /// True once a quorum has granted the vote.
    committed: bool,
}

impl From<config::Vote> for Vote {
    fn from(vote: config::Vote) -> Self {
        Self {
            term: vote.leader_id.term,
            node: vote.leader_id.node_id,
            committed: vote.committed,
        }
    }
}

impl From<Vote> for config::Vote {
    fn from(vote: Vote) -> Self {
        Self {
            leader_id: LeaderId {
                term: vote.term,
                node_id: vote.node,
            },
            committed: vote.committed,
        }
    }
}

/// A valid Raft membership, encoded as [`MembershipFields`]. Decoding fails if a voter has no addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "MembershipFields", try_from = "MembershipFields")]
pub(crate) struct Membership(pub(crate) config::Membership);

#[derive(Serialize, Deserialize)]
struct MembershipFields {
    /// One set of voters, or the old and the new ones during a joint consensus.
    voters: Vec<BTreeSet<u64>>,
    /// Voters and learners.
    members: BTreeMap<u64, Member>,
}

impl From<Membership> for MembershipFields {
    fn from(Membership(membership): Membership) -> Self {
        let members = membership.nodes().map(|(id, member)| (*id, member.clone()));
        Self {
            voters: membership.get_joint_config().clone(),
            members: members.collect(),
        }
    }
}

impl TryFrom<MembershipFields> for Membership {
    type Error = openraft::error::NodeNotFound<u64>;

    fn try_from(fields: MembershipFields) -> Result<Self, Self::Error> {
        config::Membership::new(fields.voters, fields.members).map(Self)
    }
}

/// Part of the log that a snapshot replaces.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotMeta {
    /// Last entry contained in the snapshot.
    last: Option<LogId>,
    /// Entry that set `membership`.
    membership_entry: Option<LogId>,
    membership: Membership,
}

impl From<config::SnapshotMeta> for SnapshotMeta {
    fn from(meta: config::SnapshotMeta) -> Self {
        Self {
            last: meta.last_log_id.map(Into::into),
            membership_entry: meta.last_membership.log_id().map(Into::into),
            membership: Membership(meta.last_membership.membership().clone()),
        }
    }
}

impl From<SnapshotMeta> for config::SnapshotMeta {
    fn from(meta: SnapshotMeta) -> Self {
        let membership_entry = meta.membership_entry.map(Into::into);
        Self {
            last_log_id: meta.last.map(Into::into),
            last_membership: config::StoredMembership::new(membership_entry, meta.membership.0),
        }
    }
}

#[cfg(test)]
mod tests {
    use regent_golden::Examples;
    use serde::de::DeserializeOwned;

    use super::*;
    use crate::codec;
    use crate::log::Watermark;
    use crate::membership::manifest::IdentityRecord;
    use crate::snapshot::format::Header;
    use crate::transport::handshake::{ServerProof, ServerReply};
    use crate::transport::wire::{Hello, LogAck, LogFrame, Request, Response, SnapshotAck, SnapshotFrame};

    #[test]
    fn messages_and_stored_values_keep_their_bytes() {
        fn add<T: Serialize + DeserializeOwned>(examples: &mut Examples, name: &str) {
            let encode = |value: &T| Some(codec::encode(0, value).split_off(1));
            examples.add(name, encode, |bytes| codec::decode_body(bytes).unwrap());
        }

        let mut examples = Examples::default();
        add::<Hello>(&mut examples, "hello");
        add::<ServerReply>(&mut examples, "reply to hello");
        add::<ServerProof>(&mut examples, "proof of the server");
        add::<(u64, Request)>(&mut examples, "request");
        add::<(u64, Response)>(&mut examples, "response");
        add::<LogFrame>(&mut examples, "log frame");
        add::<LogAck>(&mut examples, "reply to a log frame");
        add::<SnapshotFrame>(&mut examples, "snapshot frame");
        add::<SnapshotAck>(&mut examples, "reply to a snapshot");
        add::<Header>(&mut examples, "header of a snapshot");
        add::<IdentityRecord>(&mut examples, "identity");
        add::<Watermark>(&mut examples, "watermark");
        examples.assert_golden(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/formats.txt"));
    }
}
