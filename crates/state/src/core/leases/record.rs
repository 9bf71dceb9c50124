//! Leases, the candidates that wait for them, and reserved lease names.

use std::collections::BTreeSet;

use regent_types::level::Since;
use regent_types::{
    CandidateId, Epoch, FencingToken, LeaseName, NodeId, Principal, ReplicaName, Revision, UserName,
};
use serde::{Deserialize, Serialize};

use crate::store::record::Record;
use crate::time::{Correct, Correction, Timestamp};

/// A lease that is held.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// Unique name.
    pub name: LeaseName,
    /// Description of the holder, for users.
    pub holder: String,
    /// User or agent that acquired it.
    pub owner: Principal,
    /// Fencing token: the revision at which it was granted.
    pub token: FencingToken,
    /// Time to live without a renewal, in milliseconds.
    pub ttl_ms: u64,
    /// Time at which it was granted.
    pub granted_at: Timestamp,
    /// Party that renews it.
    pub renewed_by: RenewedBy,
}

impl Lease {
    /// Returns true if `token` is the token of this grant, and the lease was not revoked.
    pub fn is_held_under(&self, token: FencingToken) -> bool {
        self.token == token && !self.is_revoked()
    }

    /// Returns true if the lease only waits for its expiry.
    pub fn is_revoked(&self) -> bool {
        self.renewed_by == RenewedBy::Revoked
    }

    /// Returns the lease as revoked.
    pub(crate) fn revoked(&self) -> Self {
        Self {
            renewed_by: RenewedBy::Revoked,
            ..self.clone()
        }
    }
}

impl Record for Lease {
    type Key = LeaseName;

    fn key(&self) -> LeaseName {
        self.name.clone()
    }

    fn subject(&self) -> String {
        self.name.to_string()
    }
}

impl Correct for Lease {
    fn correct(&mut self, correction: Correction) {
        self.granted_at.correct(correction);
    }
}

/// Party that renews a lease. Only that party may repeat the request that acquired it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RenewedBy {
    /// The client that acquired it.
    Holder,
    /// A gateway, for `agent/{id}` of an agent without replicas. The lease ends with this connection.
    Gateway(ReplicaName, Epoch),
    /// A client that joined the queue under this id through this process. A repeated request returns the same grant.
    Candidacy(CandidateId, WaiterLocation),
    /// A replica of the agent, for `agent/{id}`. The lease outlives the replica's connection.
    Replica(ReplicaName),
    /// The lease was revoked and cannot be renewed or released. It exists until its TTL is over, because its holder may
    /// still act.
    Revoked,
}

/// A reserved prefix of lease names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeasePrefix {
    /// The prefix.
    pub name: LeaseName,
    /// Users and agents that may hold leases with this prefix. Operators always may.
    pub holders: BTreeSet<Principal>,
    /// Revision of the last change.
    pub changed: Revision,
    /// Further users who may read and watch these leases.
    #[serde(with = "Since::<3>")]
    pub readers: BTreeSet<UserName>,
}

impl Record for LeasePrefix {
    type Key = LeaseName;

    fn key(&self) -> LeaseName {
        self.name.clone()
    }

    fn subject(&self) -> String {
        self.name.to_string()
    }

    fn stamp(&mut self, _: Option<&Self>, revision: Revision, _: Timestamp) {
        self.changed = revision;
    }
}

impl Correct for LeasePrefix {}

/// A candidate in the queue of a lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Candidate {
    /// Name of the lease.
    pub lease: LeaseName,
    /// Position in the queue: the revision at which it joined. A repeated request keeps it.
    pub place: Revision,
    /// Id that the client has chosen; for `agent/{id}`, the name of the replica.
    pub id: CandidateId,
    /// Description of the future holder, for users.
    pub holder: String,
    /// User or agent that waits.
    pub owner: Principal,
    /// Requested time to live of the lease, in milliseconds.
    pub ttl_ms: u64,
    /// Time at which it joined the queue.
    pub since: Timestamp,
    /// Server process through which it waits. If that process dies, the candidate leaves the queue.
    pub at: WaiterLocation,
    /// For `agent/{id}`: connection of the replica. If it closes, the candidate leaves the queue.
    pub connection: Option<(ReplicaName, Epoch)>,
}

impl Record for Candidate {
    type Key = (LeaseName, Revision);

    fn key(&self) -> (LeaseName, Revision) {
        (self.lease.clone(), self.place)
    }

    fn subject(&self) -> String {
        self.lease.to_string()
    }
}

impl Correct for Candidate {
    fn correct(&mut self, correction: Correction) {
        self.since.correct(correction);
    }
}

/// Server process through which candidates wait for leases.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct WaiterLocation {
    /// Node of the process.
    pub node: NodeId,
    /// Random number that the process has chosen at its start.
    pub start: u64,
}
