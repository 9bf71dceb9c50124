//! Proposes operations that become due with time, without a request.
//!
//! These are the ends of overdue commands, drained, idle or overlong sessions, restarts, moves from lost machines,
//! the placement of queued sessions, and the removal of old records. Only the leader proposes them. Each operation is checked again when it is evaluated, so it is safe
//! to derive them from a slightly older state.

mod idle;
mod placement;
pub(crate) mod time;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use regent_node::cluster::{ClusterError, ClusterHandle};
use regent_node::ids;
use regent_node::leader::service::LeaderService;
use regent_node::replica::{Node, View};
use regent_raft::ProposeError;
use regent_session_streams::relay::broker::StreamBroker;
use regent_state::{DueOperation, Leadership, Outcome};
use regent_types::Revision;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::idle::IdleChecks;

/// Operations per pass. The next pass finds the remaining ones.
const MAX_DUE: usize = 256;
/// Minimum interval between passes. Under load, one pass then covers many applied operations.
const MIN_INTERVAL: Duration = Duration::from_millis(100);
/// Interval after a search without result, as a multiple of its duration. With a million sessions, a search takes a large
/// part of a second.
const PAUSE_FACTOR: u32 = 10;
const MAX_INTERVAL: Duration = Duration::from_secs(5);
const MAX_PROPOSALS_IN_FLIGHT: usize = 32;
/// Delay before an operation that failed or changed nothing is proposed again.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Runs until `stop` is cancelled. Proposes operations only while this node leads.
pub(crate) async fn run(
    cluster: ClusterHandle,
    broker: StreamBroker,
    leader: Arc<LeaderService>,
    stop: CancellationToken,
) {
    let mut leadership = cluster.node().leadership();
    let mut applied = cluster.node().applied();
    let mut attempts = RecentAttempts::default();
    let mut outages = Outages::default();
    let mut idle_checks = IdleChecks::new(cluster.clone(), broker);
    loop {
        applied.mark_unchanged();
        let own = leadership.borrow_and_update().own;
        let mut sleep = MAX_INTERVAL;
        if let Some(own) = own {
            let pass = reconcile(
                &cluster,
                &leader,
                own,
                &mut attempts,
                &mut outages,
                &mut idle_checks,
            )
            .await;
            sleep = pass.next_in.saturating_sub(pass.pause);
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(pass.pause) => {}
            }
        }
        tokio::select! {
            () = stop.cancelled() => return,
            changed = leadership.changed() => if changed.is_err() { return },
            changed = applied.changed(), if own.is_some() => if changed.is_err() { return },
            () = tokio::time::sleep(sleep) => {}
        }
    }
}

/// Time until the next pass.
struct Pass {
    /// Minimum.
    pause: Duration,
    /// Maximum. Changes of the state cause an earlier pass.
    next_in: Duration,
}

/// Proposes everything that is due.
async fn reconcile(
    cluster: &ClusterHandle,
    leader: &LeaderService,
    leadership: Leadership,
    attempts: &mut RecentAttempts,
    outages: &mut Outages,
    idle_checks: &mut IdleChecks,
) -> Pass {
    // This comes first, so that the state and the activity include the result of each check that is gone.
    idle_checks.remove_finished();
    let started = Instant::now();
    let node = cluster.node();
    let view = node.view();
    let now = view.state.cluster_time(node.log_now());
    // `None` if a newer leadership has started.
    let Some((activity, quorum_age)) = leader.observations(leadership) else {
        return Pass {
            pause: MIN_INTERVAL,
            next_in: MAX_INTERVAL,
        };
    };
    let idle_since = |session: &_| {
        if idle_checks.admits(session) {
            view.state.cluster_time(activity.idle_since(session))
        } else {
            now
        }
    };
    let is_outage = view.state.replacement_is_paused() || view.state.leases_frozen(now).is_some();
    let reachable_for = outages.time_since(is_outage, started).min(quorum_age);
    let due = view.state.due(
        now,
        MAX_DUE,
        now.saturating_sub(reachable_for),
        &idle_since,
        &mut ids::command_id,
    );
    let next = due.next_at.map_or(MAX_INTERVAL, |at| {
        Duration::from_millis(at.saturating_sub(now) + 1)
    });
    let mut operations = due.operations;
    operations.extend(place_queued(node, &view, attempts).await);
    operations.retain(|operation| attempts.record(operation));
    let needs_check = !operations.is_empty();
    idle_checks.take_over(&mut operations);
    let pause = if needs_check {
        MIN_INTERVAL
    } else {
        (started.elapsed() * PAUSE_FACTOR).clamp(MIN_INTERVAL, MAX_INTERVAL)
    };
    futures::stream::iter(operations)
        .for_each_concurrent(MAX_PROPOSALS_IN_FLIGHT, |operation| propose(cluster, operation))
        .await;
    Pass {
        pause,
        next_in: next.min(if needs_check { RETRY_DELAY } else { MAX_INTERVAL }),
    }
}

/// Returns the placement of queued sessions, unless it was already tried with this revision.
async fn place_queued(node: &Node, view: &View, attempts: &mut RecentAttempts) -> Option<DueOperation> {
    if attempts.placed_at == Some(view.revision) || view.state.waiting_by_user().next().is_none() {
        return None;
    }
    attempts.placed_at = Some(view.revision);
    let (state, log_now, mut turns) = (view.state.clone(), node.log_now(), attempts.turns.clone());
    // Hundreds of different sessions that none of thousands of agents can run take a second.
    let search = move || {
        let placed = regent_panics::catch(|| turns.place_queued(&state, log_now, ids::command_id));
        (turns, placed)
    };
    let placed;
    (attempts.turns, placed) = node.offload(search).await?;
    placed.ok()?
}

async fn propose(cluster: &ClusterHandle, due: DueOperation) {
    let subject = due.subject;
    let proposed = cluster.propose_own(due.operation).await;
    match proposed.map(|proposed| proposed.applied) {
        Ok(Ok(Outcome::Stale)) => tracing::debug!(subject, "due operation was outdated; nothing changed"),
        Ok(Ok(_)) => {
            metrics::counter!("regent_reconciler_actions_total").increment(1);
            tracing::debug!(subject, "applied due operation");
        }
        Ok(Err(rejection)) => tracing::debug!(subject, %rejection, "due operation was rejected"),
        Err(ClusterError::Propose(error @ ProposeError::Panicked(_))) => {
            tracing::error!(subject, %error, "due operation has failed; retrying");
        }
        Err(error) => tracing::debug!(subject, %error, "failed to propose due operation; retrying"),
    }
}

/// Times in which agents cannot be expected to connect, although there is a quorum. They return one after another
/// afterwards, so host timeouts start again.
#[derive(Default)]
struct Outages {
    is_ongoing: bool,
    ended_at: Option<Instant>,
}

impl Outages {
    /// Records whether there is an outage. Returns the milliseconds since the end of the last one.
    fn time_since(&mut self, is_outage: bool, now: Instant) -> u64 {
        if std::mem::replace(&mut self.is_ongoing, is_outage) || is_outage {
            self.ended_at = Some(now);
        }
        let elapsed = self.ended_at.map(|at| now.duration_since(at).as_millis());
        elapsed.and_then(|ms| ms.try_into().ok()).unwrap_or(u64::MAX)
    }
}

/// Recently proposed operations. Prevents an operation that changes nothing from being written repeatedly.
#[derive(Default)]
struct RecentAttempts {
    /// Revision and time of the last attempt by subject.
    by_subject: BTreeMap<String, (Revision, Instant)>,
    /// Revision with which the placement of queued sessions was last tried.
    placed_at: Option<Revision>,
    turns: placement::Turns,
}

impl RecentAttempts {
    /// Records an attempt. Returns false if the same one was made less than [`RETRY_DELAY`] ago.
    fn record(&mut self, due: &DueOperation) -> bool {
        let now = Instant::now();
        let is_recent = |at: Instant| now.duration_since(at) < RETRY_DELAY;
        if self.by_subject.len() >= 4 * MAX_DUE {
            self.by_subject.retain(|_, (_, at)| is_recent(*at));
        }
        match self.by_subject.get(&due.subject) {
            Some((changed, at)) if *changed == due.changed && is_recent(*at) => false,
            _ => {
                self.by_subject.insert(due.subject.clone(), (due.changed, now));
                true
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outage_lasts_until_its_end_is_seen() {
        let (mut outages, start) = (Outages::default(), Instant::now());
        let mut at = |seconds, is_outage| outages.time_since(is_outage, start + Duration::from_secs(seconds));
        assert_eq!(
            [at(0, false), at(1, true), at(9, false), at(10, false)],
            [u64::MAX, 0, 0, 1_000]
        );
    }
}
