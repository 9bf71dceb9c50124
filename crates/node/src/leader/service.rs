//! Answers requests to the leader and expires leases while this node leads.
//!
//! Every node has a [`LeaderService`]. It creates a [`LeaderState`] when a leadership of this node starts and replaces it
//! only for a newer leadership: a state that was recreated within one leadership would renew a lease whose expiry has
//! already been proposed.
//!
//! Invariant: a batch of renewals is answered only after a quorum has confirmed the leadership ([`Node::confirm`]), in a
//! round that started after the batch arrived. A deposed leader that does not know it yet therefore renews nothing.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use regent_faults::Fault;
use regent_raft::time::system::{boot_ms, millis};
use regent_raft::{ProposeError, ReadError, TransferError};
use regent_state::record::WaiterLocation;
use regent_state::{Caller, Leadership, Operation, Rejection, Request};
use regent_types::{AgentId, FencingToken, LeaseName, NodeId, SessionName};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::activity::SessionActivity;
use super::protocol::LeaderResponse;
use super::state::{Expired, LeaderState};
use crate::replica::{Node, View};

/// Timeout for proposing expired leases. They expire again later if the proposal fails.
const EXPIRE_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval at which the lease clock is compared with the replicated state, in case an event was missed.
const RESYNC_INTERVAL: Duration = Duration::from_secs(5);
/// Interval at which the leader checks its quorum. Well below the shortest election timeout, because a longer pause counts
/// as a gap.
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The part of a node that works only while the node leads.
#[derive(Default)]
pub struct LeaderService {
    node: OnceLock<Node>,
    state: Mutex<Option<LeaderState>>,
    /// Notified when a deadline moves earlier.
    deadline_moved: Notify,
}

impl LeaderService {
    /// Connects the service to its node, which needs the service to start.
    pub fn attach(&self, node: Node) {
        assert!(self.node.set(node).is_ok(), "a node attaches its service once");
    }

    /// Renews leases. Returns the TTL of each in milliseconds, or `None` if it is lost.
    pub async fn renew(
        &self,
        leases: &[(LeaseName, FencingToken)],
        deadline: Instant,
    ) -> Result<Vec<Option<u64>>, ReadError> {
        let node = self.node()?;
        let own = node.leadership().borrow().own;
        let leadership = if let Some(own) = own
            && regent_faults::seeded(Fault::KeepaliveUnconfirmed)
        {
            own
        } else {
            node.confirm(deadline).await?.0
        };
        let (mut state, view) = self.lock_state(leadership)?;
        // A slow round can succeed during a gap. A lease that is overdue then is not lost: its TTL will restart.
        if !state.has_quorum() && !regent_faults::seeded(Fault::KeepaliveUnconfirmed) {
            return Err(ReadError::Timeout);
        }
        Ok(state.renew(&view.state, leases, boot_ms()))
    }

    /// Returns the remaining time of each lease in milliseconds, or `None` if it is not held.
    pub fn remaining(&self, names: &[LeaseName]) -> Result<Vec<Option<u64>>, ReadError> {
        let (state, _) = self.lock_current_state()?;
        let now = boot_ms();
        Ok(names
            .iter()
            .map(|name| state.clock.remaining(name, now))
            .collect())
    }

    /// Returns the wall-clock time of the last contact with each agent.
    pub fn last_contact(&self, agents: &[AgentId]) -> Result<Vec<Option<u64>>, ReadError> {
        let (state, _) = self.lock_current_state()?;
        Ok(agents.iter().map(|agent| state.last_contact(agent)).collect())
    }

    /// Records that sessions are in use.
    pub fn touch(&self, sessions: Vec<SessionName>) -> Result<(), ReadError> {
        let now = self.node()?.log_now();
        let (mut state, view) = self.lock_current_state()?;
        for session in sessions {
            state.activity.touch(session, &view.state, now);
        }
        Ok(())
    }

    /// Returns the cluster time at which each session was last used.
    pub fn last_activity(&self, sessions: &[SessionName]) -> Result<Vec<Option<u64>>, ReadError> {
        let (state, view) = self.lock_current_state()?;
        let last_used = |session| Some(view.state.cluster_time(state.activity.last_used(session)?));
        Ok(sessions.iter().map(last_used).collect())
    }

    /// Records a heartbeat of a server process at which candidates wait.
    pub(super) fn record_waiter_heartbeat(&self, process: WaiterLocation) -> Result<(), ReadError> {
        let (mut state, _) = self.lock_current_state()?;
        state.waiters.record_heartbeat(process, boot_ms());
        Ok(())
    }

    /// Expires a lease that was granted to a candidate which no longer waits, unless the grant was already renewed.
    pub(super) fn abandon_grant(&self, name: &LeaseName, token: FencingToken) -> Result<(), ReadError> {
        let (mut state, _) = self.lock_current_state()?;
        if state.clock.abandon(name, token, boot_ms()) {
            self.deadline_moved.notify_one();
        }
        Ok(())
    }

    /// Transfers the leadership to `to`, or to any voter that has caught up.
    pub async fn transfer(&self, to: Option<NodeId>, deadline: Instant) -> Result<LeaderResponse, ReadError> {
        match self.node()?.transfer(to, deadline).await {
            Ok(()) => Ok(LeaderResponse::Done),
            Err(TransferError::NotLeader) => Err(not_leading()),
            Err(TransferError::Timeout) => Ok(LeaderResponse::Pending),
            Err(error @ (TransferError::NoCandidate | TransferError::Stopped(_))) => {
                Ok(LeaderResponse::Refused(error.to_string()))
            }
        }
    }

    /// Returns the session activity recorded under `leadership`, and for how many milliseconds it has had a quorum without a
    /// gap. Returns `None` if a newer leadership has started.
    pub fn observations(&self, leadership: Leadership) -> Option<(SessionActivity, u64)> {
        let (state, _) = self.lock_state(leadership).ok()?;
        Some((state.activity.clone(), state.quorum_age()))
    }

    fn node(&self) -> Result<&Node, ReadError> {
        let starting = || ReadError::Stopped("the node is starting".to_owned());
        self.node.get().ok_or_else(starting)
    }

    fn lock_current_state(&self) -> Result<(MappedMutexGuard<'_, LeaderState>, View), ReadError> {
        let leadership = self.node()?.leadership().borrow().own;
        self.lock_state(leadership.ok_or_else(not_leading)?)
    }

    /// Returns the state of `leadership` and the view that it has followed. Fails if a newer leadership has started.
    ///
    /// The view is read under the lock, so the state never follows an older view than before. In an older view, a lease
    /// whose expiry was already seen would still be held.
    fn lock_state(
        &self,
        leadership: Leadership,
    ) -> Result<(MappedMutexGuard<'_, LeaderState>, View), ReadError> {
        let node = self.node()?;
        let mut guard = self.state.lock();
        let view = node.view();
        let now = boot_ms();
        match guard.as_mut() {
            Some(state) if state.clock.leadership() == leadership => state.follow(&view.state, now),
            Some(state) if state.clock.leadership() > leadership => return Err(not_leading()),
            Some(state) if regent_faults::seeded(Fault::LeaseClockLivesOn) => {
                state.clock.continue_under(leadership);
                state.follow(&view.state, now);
            }
            Some(_) | None => {
                tracing::info!(
                    term = leadership.term,
                    leases = view.state.leases().len(),
                    "started the lease clock"
                );
                *guard = Some(LeaderState::new(leadership, &view.state, now));
            }
        }
        let mut state = MutexGuard::map(guard, |state| {
            state.as_mut().expect("every arm above leaves a state")
        });
        // Restarted TTLs would hide both faults from the checkers.
        if !regent_faults::seeded(Fault::ForeignExpiry) && !regent_faults::seeded(Fault::LeaseClockLivesOn) {
            state.observe_quorum(node.leads_with_quorum(), now, millis(node.election_timeout()));
        }
        Ok((state, view))
    }

    /// Returns what has expired, and the time until the next deadline.
    fn take_expired(&self, leadership: Leadership, resync: bool) -> (Expired, Duration) {
        let Ok((mut state, view)) = self.lock_state(leadership) else {
            return (Expired::default(), RESYNC_INTERVAL);
        };
        if !state.has_quorum() {
            return (Expired::default(), QUORUM_CHECK_INTERVAL);
        }
        let now = boot_ms();
        if resync {
            state.resync(&view.state, now);
        }
        let expired = state.take_expired(&view.state, now);
        let next = state.next_deadline().map_or(RESYNC_INTERVAL, |at| {
            Duration::from_millis(at.saturating_sub(now))
        });
        (expired, next)
    }
}

/// Expires leases while this node leads.
pub async fn run(leader: Arc<LeaderService>, node: Node) {
    let mut leadership = node.leadership();
    let mut applied = node.applied();
    let mut last_resync = Instant::now();
    loop {
        applied.mark_unchanged();
        let own = leadership.borrow_and_update().own;
        let mut sleep = RESYNC_INTERVAL;
        if let Some(own) = own {
            let resync = last_resync.elapsed() >= RESYNC_INTERVAL;
            if resync {
                last_resync = Instant::now();
            }
            let (expired, next) = leader.take_expired(own, resync);
            if expired != Expired::default() {
                tokio::spawn(expire_all(node.clone(), own, expired));
            }
            sleep = next.min(QUORUM_CHECK_INTERVAL);
        }
        tokio::select! {
            changed = leadership.changed() => if changed.is_err() { return },
            changed = applied.changed(), if own.is_some() => if changed.is_err() { return },
            () = leader.deadline_moved.notified() => {}
            () = tokio::time::sleep(sleep) => {}
        }
    }
}

/// Ends all expired leases and candidates with one operation. If a rule panics for one of them, ends each of the others alone.
async fn expire_all(node: Node, leadership: Leadership, expired: Expired) {
    if !matches!(
        expire(&node, leadership, expired.clone()).await,
        Err(ProposeError::Panicked(_))
    ) {
        return;
    }
    let leases = expired.leases.into_iter().map(|lease| Expired {
        leases: vec![lease],
        candidates: Vec::new(),
    });
    let candidates = expired.candidates.into_iter().map(|candidate| Expired {
        leases: Vec::new(),
        candidates: vec![candidate],
    });
    // Candidates first, so that no dead one is promoted.
    for one in candidates.chain(leases) {
        let _ = expire(&node, leadership, one).await;
    }
}

/// Proposes the end of expired leases and candidates. The operation is rejected under any leadership but `leadership`, so
/// it is safe to propose it after the leadership has ended.
async fn expire(node: &Node, leadership: Leadership, expired: Expired) -> Result<(), ProposeError> {
    let leases: Vec<String> = expired
        .leases
        .iter()
        .map(|(name, token)| format!("{name}@{token}"))
        .collect();
    let candidates = expired.candidates.len();
    let operation = Operation::EndLeases {
        leadership,
        leases: expired.leases,
        lapsed: expired.candidates,
    };
    let request = Request {
        caller: Caller::Node(leadership.node),
        idempotency: None,
        operation,
    };
    let mut proposed = node.propose(&request, Instant::now() + EXPIRE_TIMEOUT).await;
    if regent_faults::seeded(Fault::ForeignExpiry) && proposed.is_err() {
        proposed = node.propose(&request, Instant::now() + EXPIRE_TIMEOUT).await;
    }
    match proposed.map(|proposed| proposed.applied) {
        Ok(Ok(_)) => {
            metrics::counter!("regent_leases_expired_total").increment(leases.len() as u64);
            tracing::info!(
                ?leases,
                candidates,
                "expired leases and removed unreachable candidates"
            );
        }
        Ok(Err(Rejection::WrongLeadership)) => {
            tracing::info!("leadership ended before leases could be expired; the new leader expires them");
        }
        Ok(Err(rejection)) => tracing::error!(%rejection, ?leases, "expiry of leases was rejected"),
        Err(error) => {
            tracing::debug!(%error, ?leases, "failed to expire leases; retrying");
            return Err(error);
        }
    }
    Ok(())
}

fn not_leading() -> ReadError {
    ReadError::NoLeader {
        reachable: Vec::new(),
    }
}
