//! REST bodies of `/leases` and `/lease-prefixes`, and the limits of leases.
//!
//! A lease is an exclusive right to a name that expires unless its holder renews it. Each grant has a fencing token.

use serde::{Deserialize, Serialize};

use crate::{AgentId, FencingToken, LeaseName, Time, UserName};

/// Minimum TTL in milliseconds.
pub const MIN_TTL_MS: u64 = 1_000;
/// Minimum TTL in a cluster started by `regent dev`, in milliseconds.
pub const MIN_TTL_DEV_MS: u64 = 100;
/// Maximum TTL in milliseconds (1 hour).
pub const MAX_TTL_MS: u64 = 3_600_000;
/// Maximum time that one request waits for a lease, in milliseconds (1 hour). To wait longer, repeat the request with
/// the same `Idempotency-Key`; it keeps its position in the queue.
pub const MAX_WAIT_MS: u64 = 3_600_000;
/// Maximum number of candidates in the queue of one lease.
pub const MAX_CANDIDATES: usize = 10_000;

/// Body of `POST /leases/{name}/acquire`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct AcquireLease {
    /// Description of the holder for other users, such as `HOSTNAME/PID`: 1 to 200 characters.
    pub holder: String,
    /// Time to live in milliseconds: 1000 to 3600000. The lease expires if it is not renewed within this time.
    pub ttl_ms: u64,
    /// Time to wait in the queue if the lease is held, in milliseconds: up to 3600000 [default: 0, fail immediately
    /// with `lease_held`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait_ms: Option<u64>,
}

/// Response to `POST /leases/{name}/acquire` if the lease was granted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct LeaseGrant {
    /// Name of the lease.
    pub name: LeaseName,
    /// Description of the holder.
    pub holder: String,
    /// Fencing token, greater than the tokens of all earlier grants.
    pub token: FencingToken,
    /// Time to live in milliseconds. If `waited` is `false`, it starts when the client sent the request.
    pub ttl_ms: u64,
    /// `true` if the lease was granted while the request waited in the queue. Then renew the lease once before acting
    /// under it; the grant is withdrawn if no renewal arrives within 2 seconds.
    pub waited: bool,
}

/// Body of `POST /leases/{name}/renew`, `/release` and `/verify`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct LeaseTokenBody {
    /// Fencing token of the grant.
    pub token: FencingToken,
}

/// Response to `POST /leases/{name}/renew`, `/release` and `/verify`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct LeaseConfirmed {
    /// Fencing token of the lease.
    pub token: FencingToken,
    /// Time to live in milliseconds. After a renewal it starts when the client sent the request.
    pub ttl_ms: u64,
}

/// A lease that is held.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct Lease {
    /// Name of the lease.
    pub name: LeaseName,
    /// Description of the holder.
    pub holder: String,
    /// Principal that acquired the lease, such as `user:alice` or `agent:docker-1`.
    pub owner: String,
    /// Fencing token of the grant.
    pub token: FencingToken,
    /// Time to live in milliseconds.
    pub ttl_ms: u64,
    /// Remaining time in milliseconds according to the leader; `null` in stale reads.
    pub remaining_ms: Option<u64>,
    /// True if the lease was taken from its holder. It cannot be renewed, and ends when its TTL is over.
    #[serde(default)]
    pub revoked: bool,
    /// Time of the grant.
    pub granted_at: Time,
    /// Candidates in the queue, next holder first. Lists contain at most 10 candidates per lease.
    pub candidates: Vec<LeaseCandidate>,
}

/// A candidate that waits for a lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct LeaseCandidate {
    /// Description of the candidate.
    pub holder: String,
    /// Principal of the candidate, such as `user:alice`.
    pub owner: String,
    /// Time at which the candidate joined the queue.
    pub since: Time,
}

/// Body of `PUT /lease-prefixes/{prefix}`: users and agents that can hold leases with this prefix.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct SetLeasePrefix {
    /// Names of users.
    #[serde(default)]
    pub users: Vec<UserName>,
    /// Ids of agents.
    #[serde(default)]
    pub agents: Vec<AgentId>,
    /// Users who may read and watch these leases, but not acquire them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub readers: Vec<UserName>,
}

/// A reserved lease prefix. Only the listed users and agents, operators and admins can acquire leases whose names
/// begin with it. If several prefixes match a name, the longest one applies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LeasePrefix {
    /// Prefix of the lease names.
    pub prefix: LeaseName,
    /// Names of users.
    pub users: Vec<UserName>,
    /// Ids of agents.
    pub agents: Vec<AgentId>,
    /// Users who may read and watch these leases, but not acquire them.
    #[serde(default)]
    pub readers: Vec<UserName>,
}

/// Response to `GET /lease-prefixes`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct LeasePrefixList {
    /// Prefixes on this page, in alphabetical order.
    pub prefixes: Vec<LeasePrefix>,
    /// Number of prefixes on all pages.
    pub total: u64,
    /// Value of `cursor` for the next page; absent on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<String>,
}

/// Response to `GET /leases`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct LeaseList {
    /// Leases on this page, in alphabetical order.
    pub leases: Vec<Lease>,
    /// Number of matching leases on all pages.
    pub total: u64,
    /// Value of `cursor` for the next page; absent on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<String>,
}
