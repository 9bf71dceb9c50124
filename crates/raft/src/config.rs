//! openraft's type parameters and settings.
//!
//! Defines the address of a member (`Member`), and lists every openraft setting that differs from its default, with the reason. The rest of
//! the crate uses the type aliases below instead of openraft's generics.

use regent_types::NodeId;
use regent_types::consensus::{Installation, Leadership};
use serde::{Deserialize, Serialize};

use crate::parts::Part;
use crate::time::system::millis;
use crate::timing::Timing;

openraft::declare_raft_types!(
    /// The openraft type configuration of a Regent cluster. The result of an entry is `None` unless it completes a change set.
    pub(crate) TypeConfig:
        D = Part,
        R = Option<Installation>,
        NodeId = u64,
        Node = Member,
);

/// Term and node of a leader. Part of every log id, because Regent uses openraft's `leader_id_adv`.
pub(crate) type LeaderId = openraft::impls::leader_id_adv::LeaderId<u64, u64>;
/// Leader and index of a log entry.
pub(crate) type LogId = openraft::LogId<LeaderId>;
/// A vote, either uncommitted or committed by a quorum.
pub(crate) type Vote = openraft::Vote<LeaderId>;
/// One entry of the replicated log.
pub(crate) type Entry = openraft::Entry<LeaderId, Payload>;
/// Content of an entry: blank, a part of a change set, or a membership change.
pub(crate) type Payload = openraft::EntryPayload<Part, Membership>;
/// Voters and learners, with their addresses.
pub(crate) type Membership = openraft::Membership<u64, Member>;
/// A Raft membership and the log id of the entry that set it.
pub(crate) type StoredMembership = openraft::StoredMembership<LeaderId, Membership>;
/// Last log id and last membership contained in a snapshot.
pub(crate) type SnapshotMeta = openraft::SnapshotMeta<LeaderId, Membership>;

/// Returns the leadership under which an entry was appended.
pub(crate) fn leadership_of(log_id: &LogId) -> Leadership {
    let leader = log_id.committed_leader_id();
    Leadership {
        term: leader.term,
        node: NodeId(leader.node_id),
    }
}

/// Addresses of a cluster member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[display("{peer}")]
pub(crate) struct Member {
    /// `host:port` of the peer transport.
    pub(crate) peer: String,
    /// Base address of the public HTTP API.
    pub(crate) http: String,
}

/// Decides when a snapshot is taken and how many log entries are kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotPolicy {
    /// Number of applied entries after which the next snapshot is taken.
    pub every: u64,
    /// Number of entries kept before the snapshot, so that a slightly lagging follower does not need the
    /// snapshot. If this is at least `every`, an older snapshot can replace a damaged newest one.
    pub keep: u64,
    /// Bytes of entries after which a snapshot is taken, and the log is purged up to the previous such snapshot. So an older
    /// snapshot can still replace a damaged one. The count begins at each start.
    pub every_bytes: u64,
    /// Minimum time between two erasures of the log and the older snapshots, which contain deleted values.
    pub erase_interval: std::time::Duration,
}

impl SnapshotPolicy {
    /// Takes a snapshot every `entries` entries and keeps 20% more entries than that.
    pub fn every(entries: u64) -> Self {
        Self {
            every: entries,
            keep: entries.saturating_add(entries / 5),
            every_bytes: 128 << 20,
            // Half of the promised day, so that a restart or a failed attempt does not break the promise.
            erase_interval: std::time::Duration::from_hours(12),
        }
    }
}

impl Default for SnapshotPolicy {
    fn default() -> Self {
        Self::every(50_000)
    }
}

/// Maximum entries per replication request. The log limits the bytes.
const MAX_PAYLOAD_ENTRIES: u64 = 4_096;

/// Returns openraft's settings for this cluster.
///
/// # Errors
/// The election timeout is zero.
pub(crate) fn raft_config(
    cluster: &str,
    timing: &Timing,
    snapshots: &SnapshotPolicy,
) -> Result<openraft::Config, openraft::ConfigError> {
    openraft::Config {
        cluster_name: cluster.to_owned(),
        // `elections` sends heartbeats and starts elections. openraft's timers could not do that both quickly and on
        // slow disks, because their intervals are also the timeouts of requests. Only that meaning remains.
        enable_tick: false,
        enable_elect: false,
        heartbeat_interval: millis(timing.election_timeout),
        election_timeout_min: millis(timing.vote_timeout()),
        election_timeout_max: millis(timing.vote_timeout()) + 1,
        install_snapshot_timeout: millis(timing.snapshot_timeout),
        // Small parts must also travel in separate requests, like large ones, or no commit would end between them.
        max_payload_entries: regent_faults::part_bytes().map_or(MAX_PAYLOAD_ENTRIES, |_| 3),
        snapshot_policy: openraft::SnapshotPolicy::LogsSinceLast(snapshots.every.max(1)),
        max_in_snapshot_log_to_keep: snapshots.keep,
        // Purges in batches, because each purge is one item in the log's write queue.
        purge_batch_size: (snapshots.keep / 10).clamp(1, 1_000),
        // A restarted leader would start an election without a pre-vote, which can depose its successor.
        enable_leader_restore: Some(false),
        ..openraft::Config::default()
    }
    .validate()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_accepted_by_openraft() {
        let config = raft_config("regent", &Timing::default(), &SnapshotPolicy::default()).unwrap();
        assert_eq!(config.enable_leader_restore, Some(false));
        assert!(!config.enable_tick && !config.enable_elect);
        assert!(config.install_snapshot_timeout > 60_000);
    }
}
