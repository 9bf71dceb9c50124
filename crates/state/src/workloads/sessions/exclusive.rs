//! Exclusive sessions, of which at most one copy runs.
//!
//! The first of them on an agent grants it the lease `host/{id}`. The kernel of that machine ends their programs before the
//! lease can expire. Invariant: a session starts on another agent, or gives up its name, only after its agent has completed a
//! stop under a lease that was still held, or after that lease has ended.
//!
//! If the control plane cannot tell what runs on a machine, it revokes the lease. The lease then takes no renewals, and its
//! sessions wait for the expiry.

use std::sync::Arc;

use regent_faults::Fault;
use regent_types::{AgentId, FencingToken, LeaseName, Principal, SessionName};

use crate::outcome::Rejection;
use crate::record::{HostGrant, Lease, RenewedBy, Session};
use crate::state::State;
use crate::store::tables::EventKind;
use crate::txn::Txn;

/// Choice for a waiting exclusive session whose previous agent may come back: that agent has a revoked lease, or is offline but
/// not lost yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PreviousAgent {
    /// The session waits for that agent, or for its host timeout.
    Await,
    /// The session may start on another agent.
    MayLeave,
}

impl State {
    /// Returns the lease `host/{id}`, also if it was revoked.
    pub fn host_lease(&self, agent: &AgentId) -> Option<&Arc<Lease>> {
        self.lease(&LeaseName::of_host(agent))
    }

    /// Returns the lease under which a copy of the session may still run.
    pub fn lease_of_copy(&self, session: &Session) -> Option<&Arc<Lease>> {
        let grant = session.host_grant().filter(|grant| !grant.has_ended)?;
        let lease = self.host_lease(&grant.agent)?;
        (lease.token == grant.token && !regent_faults::seeded(Fault::HostLeaseIgnored)).then_some(lease)
    }

    /// Returns true if a copy of the session may still run under a lease that is not revoked. A stop can then prove its end.
    pub(super) fn copy_holds_lease(&self, session: &Session) -> bool {
        self.lease_of_copy(session)
            .is_some_and(|lease| !lease.is_revoked())
    }

    /// Returns true if an exclusive session has ended, and a connected agent is about to confirm that.
    pub fn is_end_unconfirmed(&self, name: &SessionName) -> bool {
        let ended = self.session(name).filter(|session| session.state.is_final());
        let lease = ended.and_then(|session| self.lease_of_copy(session));
        let agent = lease
            .filter(|lease| !lease.is_revoked())
            .and_then(|lease| self.agent(&lease.name.host()?));
        agent.is_some_and(|agent| {
            agent.leading().is_some() && self.head_of_line(&agent.id, Some(name)).is_some()
        })
    }

    /// Returns true if a copy of an exclusive session may still run. Its record must then stay, because it reserves the name.
    pub(crate) fn copy_may_run(&self, name: &SessionName) -> bool {
        self.session(name)
            .is_some_and(|session| self.lease_of_copy(session).is_some())
    }
}

/// Binds the next generation of a session to the lease of its agent, and grants that lease if it is free.
pub(super) fn bind(txn: &mut Txn<'_>, session: &mut Session, agent: &AgentId) {
    let lease = txn.state().host_lease(agent).cloned().unwrap_or_else(|| {
        let ttl_ms = txn.state().agent(agent).map_or(0, |agent| agent.host_timeout());
        txn.put(EventKind::LeaseGranted, new_lease(txn, agent, ttl_ms))
    });
    let grant = HostGrant {
        agent: agent.clone(),
        token: lease.token,
        has_ended: false,
    };
    set_grant(session, grant);
}

/// Returns a new grant of `host/{id}`.
pub(crate) fn new_lease(txn: &Txn<'_>, agent: &AgentId, ttl_ms: u64) -> Lease {
    Lease {
        name: LeaseName::of_host(agent),
        holder: agent.to_string(),
        owner: Principal::Agent(agent.clone()),
        token: FencingToken(txn.revision().0),
        ttl_ms,
        granted_at: txn.now(),
        renewed_by: RenewedBy::Holder,
    }
}

/// Records that the program of a session has ended. Returns false and changes nothing if the lease was revoked, because the
/// agent that says so may then be on another machine.
pub(super) fn confirm_end(state: &State, session: &mut Session) -> bool {
    if !state.copy_holds_lease(session) {
        return false;
    }
    let Some(mut grant) = session.host_grant().cloned() else {
        return false;
    };
    grant.has_ended = true;
    set_grant(session, grant);
    true
}

fn set_grant(session: &mut Session, grant: HostGrant) {
    let mut history = session.history();
    history.host = Some(grant);
    session.history = Some(Arc::new(history));
}

/// Releases the lease of an agent that no session needs any more.
pub(super) fn release_if_unused(txn: &mut Txn<'_>, agent: &AgentId) {
    let state = txn.state();
    let Some(lease) = state
        .host_lease(agent)
        .filter(|lease| !lease.is_revoked())
        .cloned()
    else {
        return;
    };
    let needs_lease = |session: &Arc<Session>| {
        (session.options.is_exclusive() && !session.state.is_final())
            || state.lease_of_copy(session).is_some()
    };
    if !state.sessions_of_agent(agent).any(needs_lease) {
        txn.remove::<Lease>(
            EventKind::LeaseReleased,
            &lease.name,
            "its exclusive sessions have ended",
        );
    }
}

/// Rejects the request while a copy of an ended session may still run.
pub(super) fn require_ended(state: &State, session: &Session) -> Result<(), Rejection> {
    let Some(lease) = state.lease_of_copy(session) else {
        return Ok(());
    };
    let remedy = if lease.is_revoked() {
        format!("try again when lease {} has expired", lease.name)
    } else if state.is_end_unconfirmed(&session.name) {
        "try again when its agent has confirmed the end".to_owned()
    } else {
        "delete it, or try again later".to_owned()
    };
    Err(Rejection::Busy(format!(
        "the exclusive session {} may still run on agent {}; {remedy}",
        session.name, lease.holder
    )))
}
