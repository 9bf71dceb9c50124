//! Leases: exclusive, time-limited rights with fencing tokens.
//!
//! The state records only who holds a lease and who is next. The remaining time is known to the leader's lease clock,
//! which proposes the expiry. A token is the revision of its grant, so tokens only increase. When a lease ends, the
//! first candidate of its queue gets it in the same step ([`queue`]).
//!
//! The holder of `agent/{id}` leads that agent. For an agent without replicas, a gateway holds it on behalf of the
//! connection. Replicas compete for it in the queue.

use std::sync::Arc;

use regent_faults::Fault;
use regent_types::lease::{MAX_TTL_MS, MIN_TTL_DEV_MS};
use regent_types::{AgentId, Epoch, FencingToken, LeaseName, Principal, ReplicaName, Revision};

use crate::core::agents::connections;
use crate::limits::{MAX_LEASES, MAX_LEASES_EACH};
use crate::meta::Leadership;
use crate::outcome::{Applied, Outcome, Rejection};
use crate::policy::Permission;
use crate::reactions;
use crate::record::{Agent, Lease, RenewedBy, WaiterLocation};
use crate::store::tables::EventKind;
use crate::txn::Txn;

pub(crate) mod prefixes;
pub(crate) mod queue;
pub(crate) mod record;

/// Maximum number of characters in the description of a holder.
const MAX_HOLDER: usize = 200;

/// Acquires a free lease.
pub(crate) fn acquire(txn: &mut Txn<'_>, name: &LeaseName, holder: &str, ttl_ms: u64) -> Applied {
    let owner = owner(txn, name)?;
    check(holder, ttl_ms)?;
    if let Some(lease) = txn.state().lease(name) {
        return Err(held(lease));
    }
    check_not_frozen(txn)?;
    check_lease_limits(txn, &owner)?;
    let lease = grant(txn, name, holder, owner, ttl_ms, RenewedBy::Holder);
    Ok(lease.into())
}

/// Returns the principal that asks for a lease. Rejects names that are reserved for others.
fn owner(txn: &Txn<'_>, name: &LeaseName) -> Result<Principal, Rejection> {
    let Some(owner) = txn.actor.principal() else {
        return Err(Rejection::Forbidden(
            "the cluster itself cannot hold leases".to_owned(),
        ));
    };
    txn.authorize(Permission::HoldLease(name))?;
    Ok(owner)
}

fn check(holder: &str, ttl_ms: u64) -> Result<(), Rejection> {
    if holder.chars().count() > MAX_HOLDER {
        return Err(Rejection::invalid(
            "holder",
            format!("must have at most {MAX_HOLDER} characters"),
        ));
    }
    // Outside of development clusters, the proposing node enforces a higher minimum.
    if !(MIN_TTL_DEV_MS..=MAX_TTL_MS).contains(&ttl_ms) {
        return Err(Rejection::invalid(
            "ttlMs",
            format!("must be between {MIN_TTL_DEV_MS} and {MAX_TTL_MS}"),
        ));
    }
    Ok(())
}

/// Rejects the request while holders of an old cluster may still act, after a restore.
pub(crate) fn check_not_frozen(txn: &Txn<'_>) -> Result<(), Rejection> {
    match txn.state().leases_frozen(txn.now().0) {
        None => Ok(()),
        Some(until) => Err(Rejection::LeasesFrozen {
            until,
            for_ms: until - txn.now().0,
        }),
    }
}

/// Rejects the request if the cluster or the owner has reached the maximum number of leases.
fn check_lease_limits(txn: &Txn<'_>, owner: &Principal) -> Result<(), Rejection> {
    if txn.has_limits() && txn.state().leases_held(owner) >= MAX_LEASES_EACH {
        return Err(Rejection::QuotaExceeded(format!(
            "{owner} holds {MAX_LEASES_EACH} leases, which is the maximum per user or agent; release some first"
        )));
    }
    if txn.state().leases().len() >= MAX_LEASES {
        return Err(Rejection::Busy(format!(
            "{MAX_LEASES} leases are held, which is the maximum of the cluster; release some, or try again later"
        )));
    }
    Ok(())
}

fn held(lease: &Lease) -> Rejection {
    Rejection::LeaseHeld {
        holder: lease.holder.clone(),
        token: lease.token,
    }
}

/// Grants a free lease. Its token is the revision of this operation.
fn grant(
    txn: &mut Txn<'_>,
    name: &LeaseName,
    holder: &str,
    owner: Principal,
    ttl_ms: u64,
    renewed_by: RenewedBy,
) -> Arc<Lease> {
    let lease = Lease {
        name: name.clone(),
        holder: holder.to_owned(),
        owner,
        token: FencingToken(txn.revision().0),
        ttl_ms,
        granted_at: txn.now(),
        renewed_by,
    };
    txn.put(EventKind::LeaseGranted, lease)
}

/// Releases a lease.
pub(crate) fn release(txn: &mut Txn<'_>, name: &LeaseName, token: FencingToken) -> Applied {
    let Some(lease) = txn.state().lease(name).cloned() else {
        return Err(Rejection::LeaseLost);
    };
    txn.authorize(Permission::KeepLease(name, &lease.owner))?;
    if !lease.is_held_under(token) {
        return Err(Rejection::LeaseLost);
    }
    require_no_host(name)?;
    end(txn, &lease, EventKind::LeaseReleased, "");
    Ok(lease.into())
}

/// Revokes a lease. The next candidate gets it once its TTL is over.
pub(crate) fn revoke(txn: &mut Txn<'_>, name: &LeaseName, reason: &str) -> Applied {
    let lease = find_as_operator(txn, name)?;
    if let Some(agent) = name.host() {
        reactions::host_lease_revoked(txn, &agent, &format!("lease {name} was revoked by an operator"));
        return Ok(Arc::new(lease.revoked()).into());
    }
    Ok(stop_renewals(txn, lease, reason).into())
}

/// Revokes `agent/{id}` if it is held, so that a replica which returns does not continue the commands that have failed meanwhile.
pub(crate) fn revoke_of_agent(txn: &mut Txn<'_>, agent: &AgentId, reason: &str) {
    if let Some(lease) = txn.state().lease(&LeaseName::of_agent(agent)).cloned() {
        stop_renewals(txn, lease, reason);
    }
}

/// Ends a lease immediately, although its holder may still act.
pub(crate) fn force_release(txn: &mut Txn<'_>, name: &LeaseName, reason: &str) -> Applied {
    let lease = find_as_operator(txn, name)?;
    require_no_host(name)?;
    end(txn, &lease, EventKind::LeaseForceReleased, reason);
    Ok(lease.into())
}

/// Rejects the early end of `host/{id}`, which would count as proof that its sessions have ended.
fn require_no_host(name: &LeaseName) -> Result<(), Rejection> {
    name.host().map_or(Ok(()), |agent| {
        Err(Rejection::WrongState(format!(
            "exclusive sessions may still run under lease {name}; revoke it and let it expire, or switch its machine off and \
             run `regent agent lost {agent} --powered-off`"
        )))
    })
}

fn find_as_operator(txn: &Txn<'_>, name: &LeaseName) -> Result<Arc<Lease>, Rejection> {
    txn.authorize(Permission::RevokeLease)?;
    txn.state().require(name).cloned()
}

/// Marks a lease as revoked, and closes the connection of a replica that holds it.
fn stop_renewals(txn: &mut Txn<'_>, lease: Arc<Lease>, why: &str) -> Arc<Lease> {
    let kind = EventKind::LeaseForceReleased;
    match lease.renewed_by {
        RenewedBy::Revoked => lease,
        // No holder counts down the TTL of this lease. It ends together with the connection.
        RenewedBy::Gateway(..) => {
            end(txn, &lease, kind, why);
            lease
        }
        RenewedBy::Holder | RenewedBy::Candidacy(..) | RenewedBy::Replica(_) => {
            let revoked = txn.put_with_reason(kind, lease.revoked(), why);
            depose_replica(txn, &lease, kind, why);
            revoked
        }
    }
}

/// Ends expired leases, after removing candidates whose server process died. Rejected if another leadership than the
/// deciding one has appended the entry.
pub(crate) fn expire(
    txn: &mut Txn<'_>,
    decided: Leadership,
    leases: &[(LeaseName, FencingToken)],
    lapsed: &[(LeaseName, Revision, WaiterLocation)],
) -> Applied {
    txn.authorize(Permission::ActAsCluster)?;
    if decided != txn.leadership && !regent_faults::seeded(Fault::ForeignExpiry) {
        return Err(Rejection::WrongLeadership);
    }
    let mut ended = 0;
    let mut expired_hosts = Vec::new();
    for (name, place, at) in lapsed {
        ended += u64::from(queue::remove_lapsed(txn, name, *place, *at));
    }
    for (name, token) in leases {
        let Some(lease) = txn
            .state()
            .lease(name)
            .filter(|lease| lease.token == *token)
            .cloned()
        else {
            continue;
        };
        let reason = match lease.renewed_by {
            RenewedBy::Gateway(..) => format!("no heartbeat for {} ms", lease.ttl_ms),
            // A promoted candidate that never renewed loses the lease long before its TTL.
            RenewedBy::Holder | RenewedBy::Candidacy(..) | RenewedBy::Replica(_) => {
                "not renewed in time".to_owned()
            }
            RenewedBy::Revoked => "it was revoked, and its TTL is over".to_owned(),
        };
        end(txn, &lease, EventKind::LeaseExpired, &reason);
        ended += 1;
        expired_hosts.extend(name.host().map(|agent| (agent, !lease.is_revoked())));
    }
    reactions::host_leases_expired(txn, &expired_hosts);
    Ok(Outcome::Count(ended))
}

/// Releases a lease because its holder's connection was lost for too long.
pub(crate) fn release_abandoned(
    txn: &mut Txn<'_>,
    name: &LeaseName,
    token: FencingToken,
    agent: &AgentId,
    (replica, epoch): (&ReplicaName, Epoch),
) -> Applied {
    txn.authorize(Permission::ActAsCluster)?;
    let is_back = txn
        .state()
        .agent(agent)
        .and_then(|agent| agent.connections.get(replica))
        .is_some_and(|connection| connection.epoch > epoch);
    let owner = Principal::Agent(agent.clone());
    let lease = txn.state().lease(name).cloned();
    match lease.filter(|lease| !is_back && lease.is_held_under(token) && lease.owner == owner) {
        Some(lease) => {
            end(
                txn,
                &lease,
                EventKind::LeaseReleased,
                "its connection was lost and not restored in time",
            );
            Ok(lease.into())
        }
        None => Ok(Outcome::Stale),
    }
}

/// Grants `agent/{id}` to a gateway, on behalf of a connection of that agent.
pub(crate) fn grant_to_connection(
    txn: &mut Txn<'_>,
    agent: &Agent,
    replica: &ReplicaName,
) -> Option<Arc<Lease>> {
    let connection = agent.connections.get(replica)?;
    let epoch = connection.epoch;
    let ttl_ms = connection.stale_ms;
    let owner = Principal::Agent(agent.id.clone());
    let renewed_by = RenewedBy::Gateway(replica.clone(), epoch);
    let name = LeaseName::of_agent(&agent.id);
    Some(grant(txn, &name, agent.id.as_str(), owner, ttl_ms, renewed_by))
}

/// Ends a lease and promotes the next candidate. If an agent's lease was not released by its holder, the agent's
/// connection is closed as well.
fn end(txn: &mut Txn<'_>, lease: &Lease, kind: EventKind, why: &str) {
    if let (RenewedBy::Gateway(replica, epoch), Some(agent)) = (&lease.renewed_by, lease.name.agent()) {
        connections::drop_connection(txn, &agent, replica, *epoch, kind, &disconnect_reason(kind, why));
        return;
    }
    txn.remove::<Lease>(kind, &lease.name, why);
    depose_replica(txn, lease, kind, why);
    queue::promote(txn, &lease.name);
}

/// Ends the leadership of the replica that held `lease`, if it is the lease of an agent with replicas.
fn depose_replica(txn: &mut Txn<'_>, lease: &Lease, kind: EventKind, why: &str) {
    let (RenewedBy::Replica(replica), Some(agent)) = (&lease.renewed_by, lease.name.agent()) else {
        return;
    };
    match connection_of_holder(txn, &agent, replica, lease.token) {
        // The replica did not respond or was evicted. Its connection is closed, too, so that a stalled process notices it
        // when it continues.
        Some(epoch) if kind != EventKind::LeaseReleased => {
            connections::drop_connection(txn, &agent, replica, epoch, kind, &disconnect_reason(kind, why));
        }
        Some(_) | None => connections::leader_released(txn, &agent),
    }
}

fn disconnect_reason(kind: EventKind, why: &str) -> String {
    match (kind, why) {
        (EventKind::LeaseForceReleased, "") => "its lease was revoked by an operator".to_owned(),
        (EventKind::LeaseForceReleased, why) => format!("its lease was revoked by an operator: {why}"),
        (_, "") => "its lease was released".to_owned(),
        (_, why) => why.to_owned(),
    }
}

/// Returns the epoch of the connection over which the replica holds the lease. A connection that is newer than the
/// lease belongs to a restarted process, which does not hold it.
fn connection_of_holder(
    txn: &Txn<'_>,
    agent: &AgentId,
    replica: &ReplicaName,
    token: FencingToken,
) -> Option<Epoch> {
    let agent = txn.state().agent(agent)?;
    let epoch = agent.connections.get(replica)?.epoch;
    let leads = agent.leader.as_ref() == Some(&(replica.clone(), token));
    (leads || epoch.0 < token.0).then_some(epoch)
}

/// Revokes the leases of a user or agent that is being deleted, and removes its candidates and reserved names. A later one
/// of the same name must not inherit them.
pub(crate) fn remove_owner(txn: &mut Txn<'_>, owner: &Principal, why: &str) {
    prefixes::forget_holder(txn, owner);
    // Candidates first, so that they are not promoted.
    let places = txn.state().index.candidacies_of.get(owner).cloned();
    for (name, place) in places.unwrap_or_default() {
        if let Some(candidate) = txn.state().candidate_at(&name, place).cloned() {
            queue::remove(txn, &candidate, why);
        }
    }
    let names = txn.state().index.leases_of.get(owner).cloned();
    for name in names.unwrap_or_default() {
        if let Some(lease) = txn.state().lease(&name).cloned() {
            stop_renewals(txn, lease, why);
        }
    }
}

/// Ends `agent/{id}` because the agent is being deleted, or revokes it if a replica holds it. Its candidates are removed,
/// not promoted.
pub(crate) fn end_with_agent(txn: &mut Txn<'_>, agent: &AgentId) {
    let name = LeaseName::of_agent(agent);
    let why = "the agent was deleted";
    queue::remove_all(txn, &name, why);
    let Some(lease) = txn.state().lease(&name).cloned() else {
        return;
    };
    match lease.renewed_by {
        RenewedBy::Revoked => {}
        RenewedBy::Replica(_) => {
            txn.put_with_reason(EventKind::LeaseForceReleased, lease.revoked(), why);
        }
        RenewedBy::Holder | RenewedBy::Gateway(..) | RenewedBy::Candidacy(..) => {
            txn.remove::<Lease>(EventKind::LeaseReleased, &name, why);
        }
    }
}
