//! Queues of candidates for leases, first come, first served.
//!
//! Invariant: a free lease has no candidates, because ending a lease promotes the first one in the same step.
//!
//! Candidates depend on the server process through which they wait; when the process dies, the leader removes them. A
//! promoted candidate must confirm the lease with a first keepalive. Otherwise the leader's lease clock ends it early,
//! so that an unreachable candidate delays the next one only briefly.

use std::sync::Arc;

use regent_types::lease::MAX_CANDIDATES;
use regent_types::{CandidateId, Epoch, FencingToken, LeaseName, Principal, ReplicaName, Revision};
use serde::{Deserialize, Serialize};

use super::{check, check_lease_limits, check_not_frozen, grant, owner};
use crate::core::agents::connections;
use crate::limits::{MAX_CANDIDACIES, MAX_CANDIDACIES_EACH};
use crate::outcome::{Applied, Outcome, Rejection};
use crate::policy::{Permission, owner_may};
use crate::record::{Candidate, RenewedBy, WaiterLocation};
use crate::store::record::Record as _;
use crate::store::tables::EventKind;
use crate::txn::Txn;

/// Arguments of [`Operation::Campaign`](crate::Operation::Campaign).
///
/// A repeated request with the same candidate id keeps its position in the queue and moves to the process that sent it.
/// If the lease was granted in the meantime, the request returns that grant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names and types of most fields say everything")]
pub struct Campaign {
    pub name: LeaseName,
    /// Id of the candidate; for `agent/{id}`, the name of the replica.
    pub candidate: CandidateId,
    /// Description of the holder, for users.
    pub holder: String,
    /// Time to live of the lease, in milliseconds.
    pub ttl_ms: u64,
    /// Process through which the candidate waits.
    pub at: WaiterLocation,
    /// For `agent/{id}`: connection of the replica.
    pub connection: Option<(ReplicaName, Epoch)>,
    /// Token under which the candidate held the lease before.
    pub resume: Option<FencingToken>,
}

/// Acquires a lease, returns the candidate's existing grant, or joins the queue.
pub(crate) fn campaign(txn: &mut Txn<'_>, op: &Campaign) -> Applied {
    check(&op.holder, op.ttl_ms)?;
    let (owner, renewed_by) = match (&op.connection, op.name.agent()) {
        (Some(connection), Some(_)) => authorize_replica(txn, op, connection)?,
        _ => (
            owner(txn, &op.name)?,
            RenewedBy::Candidacy(op.candidate.clone(), op.at),
        ),
    };
    let Some(lease) = txn.state().lease(&op.name).cloned() else {
        check_not_frozen(txn)?;
        if op.connection.is_none() {
            check_lease_limits(txn, &owner)?;
        }
        let lease = grant(txn, &op.name, &op.holder, owner, op.ttl_ms, renewed_by);
        return Ok(lease.into());
    };
    if lease.owner == owner {
        let resumes = op.resume.is_some_and(|token| lease.is_held_under(token))
            && (op.connection.is_none() || lease.renewed_by == renewed_by);
        // A restarted replica does not know its token. Its former process may still act under it, so it does not get it
        // back.
        let asks_again = matches!(&lease.renewed_by, RenewedBy::Candidacy(id, _) if *id == op.candidate)
            && op.connection.is_none();
        if asks_again && (&lease.holder, lease.ttl_ms) != (&op.holder, op.ttl_ms) {
            return Err(Rejection::IdempotencyKeyReused);
        }
        if resumes || asks_again {
            return Ok(lease.into());
        }
    }
    join(txn, op, owner)
}

fn authorize_replica(
    txn: &Txn<'_>,
    op: &Campaign,
    (replica, epoch): &(ReplicaName, Epoch),
) -> Result<(Principal, RenewedBy), Rejection> {
    txn.authorize(Permission::ActAsCluster)?;
    let agent = op
        .name
        .agent()
        .and_then(|id| txn.state().agent(&id))
        .filter(|agent| {
            agent
                .connections
                .get(replica)
                .is_some_and(|connection| connection.epoch == *epoch)
        });
    let Some(agent) = agent else {
        return Err(Rejection::Superseded);
    };
    if replica.as_str().is_empty() {
        return Err(Rejection::Forbidden(format!(
            "{} cannot be requested over a connection without a replica name",
            op.name
        )));
    }
    Ok((
        Principal::Agent(agent.id.clone()),
        RenewedBy::Replica(replica.clone()),
    ))
}

fn join(txn: &mut Txn<'_>, op: &Campaign, owner: Principal) -> Applied {
    let known = txn.state().candidate(&op.name, &op.candidate).cloned();
    let (place, since) = match &known {
        Some(known) if known.owner != owner => {
            return Err(Rejection::Forbidden(format!(
                "the candidate belongs to {}",
                known.owner
            )));
        }
        Some(known)
            if (&known.holder, known.ttl_ms) != (&op.holder, op.ttl_ms) && op.connection.is_none() =>
        {
            return Err(Rejection::IdempotencyKeyReused);
        }
        Some(known) => (known.place, known.since),
        None if txn.state().queue_len(&op.name) >= MAX_CANDIDATES => {
            return Err(Rejection::Busy(format!(
                "{MAX_CANDIDATES} candidates are already waiting for {}; try again later",
                op.name
            )));
        }
        None => {
            if op.connection.is_none() {
                check_candidate_limits(txn, &owner)?;
            }
            (txn.revision(), txn.now())
        }
    };
    let candidate = Candidate {
        lease: op.name.clone(),
        place,
        id: op.candidate.clone(),
        holder: op.holder.clone(),
        owner,
        ttl_ms: op.ttl_ms,
        since,
        at: op.at,
        connection: op.connection.clone(),
    };
    Ok(Outcome::Queued(match known {
        // Nothing has changed: no event is needed.
        Some(known) if *known == candidate => known,
        Some(_) | None => txn.put(EventKind::LeaseQueued, candidate),
    }))
}

/// Rejects the request if the cluster or the owner has reached the maximum number of candidates.
fn check_candidate_limits(txn: &Txn<'_>, owner: &Principal) -> Result<(), Rejection> {
    if txn.has_limits() && txn.state().candidacies_of(owner) >= MAX_CANDIDACIES_EACH {
        return Err(Rejection::QuotaExceeded(format!(
            "{owner} has {MAX_CANDIDACIES_EACH} candidates waiting for leases, which is the maximum per user or agent; \
             withdraw some first"
        )));
    }
    if txn.state().index.candidacies.len() >= MAX_CANDIDACIES {
        return Err(Rejection::Busy(format!(
            "{MAX_CANDIDACIES} candidates are waiting for leases, which is the maximum of the cluster; try again later"
        )));
    }
    Ok(())
}

/// Removes a candidate from the queue, unless it waits through another process now.
pub(crate) fn withdraw(txn: &mut Txn<'_>, name: &LeaseName, id: &CandidateId, at: WaiterLocation) -> Applied {
    let Some(candidate) = txn
        .state()
        .candidate(name, id)
        .filter(|candidate| candidate.at == at)
        .cloned()
    else {
        return Ok(Outcome::Stale);
    };
    txn.authorize(Permission::KeepCandidate(&candidate.owner))?;
    remove(txn, &candidate, "withdrawn");
    Ok(Outcome::Done)
}

/// Removes a candidate of a dead server process, and closes its agent's connection to that process. Returns false if
/// the candidate has left or waits through another process.
pub(crate) fn remove_lapsed(
    txn: &mut Txn<'_>,
    name: &LeaseName,
    place: Revision,
    at: WaiterLocation,
) -> bool {
    let candidate = txn.state().candidate_at(name, place).cloned();
    let Some(candidate) = candidate.filter(|candidate| candidate.at == at) else {
        return false;
    };
    let reason = format!("node {} stopped responding", candidate.at.node);
    remove(txn, &candidate, &reason);
    if let (Some((replica, epoch)), Some(agent)) = (&candidate.connection, name.agent()) {
        connections::drop_connection(txn, &agent, replica, *epoch, EventKind::LeaseExpired, &reason);
    }
    true
}

/// Grants a free lease to the first candidate of its queue.
pub(super) fn promote(txn: &mut Txn<'_>, name: &LeaseName) {
    loop {
        let first = txn.state().queue_of(name).next().cloned();
        let Some(first) = first else { return };
        if !exists(txn, &first.owner) {
            remove(txn, &first, "its user or agent was deleted");
            continue;
        }
        // Candidates for `agent/{id}` are its replicas, which need no permission.
        if first.connection.is_none() && !owner_may(txn.state(), &first.owner, Permission::HoldLease(name)) {
            remove(txn, &first, "the name was reserved for others");
            continue;
        }
        // The event of the grant suffices.
        txn.remove_without_event::<Candidate>(&first.key());
        let renewed_by = match &first.connection {
            Some((replica, _)) => RenewedBy::Replica(replica.clone()),
            None => RenewedBy::Candidacy(first.id.clone(), first.at),
        };
        grant(
            txn,
            name,
            &first.holder,
            first.owner.clone(),
            first.ttl_ms,
            renewed_by,
        );
        return;
    }
}

/// Removes the candidate of a closed connection.
pub(crate) fn connection_closed(txn: &mut Txn<'_>, name: &LeaseName, replica: &ReplicaName, epoch: Epoch) {
    let gone = (replica.clone(), epoch);
    let candidate = txn
        .state()
        .queue_of(name)
        .find(|candidate| candidate.connection.as_ref() == Some(&gone))
        .cloned();
    if let Some(candidate) = candidate {
        remove(txn, &candidate, "its connection was closed");
    }
}

/// Moves a replica's candidate to its new connection. It keeps its position in the queue.
pub(crate) fn connection_replaced(
    txn: &mut Txn<'_>,
    name: &LeaseName,
    replica: &ReplicaName,
    epoch: Epoch,
    at: WaiterLocation,
) {
    let candidate = txn
        .state()
        .queue_of(name)
        .find(|candidate| matches!(&candidate.connection, Some((waits, _)) if waits == replica))
        .cloned();
    if let Some(candidate) = candidate {
        txn.put(
            EventKind::LeaseQueued,
            Candidate {
                connection: Some((replica.clone(), epoch)),
                at,
                ..Candidate::clone(&candidate)
            },
        );
    }
}

/// Removes all candidates of a lease.
pub(crate) fn remove_all(txn: &mut Txn<'_>, name: &LeaseName, reason: &str) {
    let all: Vec<Arc<Candidate>> = txn.state().queue_of(name).cloned().collect();
    for candidate in all {
        remove(txn, &candidate, reason);
    }
}

/// Removes a candidate without granting it the lease.
pub(super) fn remove(txn: &mut Txn<'_>, candidate: &Candidate, reason: &str) {
    txn.remove::<Candidate>(EventKind::LeaseLeft, &candidate.key(), reason);
}

fn exists(txn: &Txn<'_>, owner: &Principal) -> bool {
    match owner {
        Principal::User(name) => txn.state().user(name).is_some(),
        Principal::Agent(id) => txn.state().agent(id).is_some(),
    }
}
