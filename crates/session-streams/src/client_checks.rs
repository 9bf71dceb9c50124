//! Checks the clients of sessions: ends the connections that cannot continue, and reports activity.

use std::time::Duration;

use regent_node::event_cursor::{EventCursor, NewEvents};
use regent_state::operation::SessionAccess;
use regent_state::{AnyRecord, EventKind};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use crate::Streams;

/// Interval at which the access of all clients is checked again and their activity is reported.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Sessions in one activity report. Limits the size of its message.
const MAX_REPORTED: usize = 1_000;
/// Minimum time without a leader after which streams end. An election must not end them.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// The same in election timeouts, for clusters with slow elections.
const ELECTION_TIMEOUTS: u32 = 4;
/// Age in milliseconds up to which an event of another node covers accesses through this one. A restart replays older ones.
const MAX_EVENT_DELAY_MS: u64 = 5_000;

/// Checks the clients for as long as the node runs.
pub async fn run(streams: Streams) {
    tokio::select! {
        () = check_periodically(&streams) => {}
        () = follow_sessions(&streams) => {}
        () = watch_leader(&streams) => {}
    }
}

async fn check_periodically(streams: &Streams) {
    let mut checks = interval(CHECK_INTERVAL);
    checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        checks.tick().await;
        let active = streams
            .clients
            .check(&streams.node().view().state, streams.node().cluster_now());
        for sessions in active.chunks(MAX_REPORTED) {
            if let Err(error) = streams.api.leader().touch(sessions.to_vec()).await {
                tracing::debug!(%error, "failed to report session activity; continuing");
            }
        }
    }
}

/// Ends all streams while this node has no leader, because it then learns of no revocation.
async fn watch_leader(streams: &Streams) {
    let node = streams.node();
    let timeout = LEADER_TIMEOUT.max(node.election_timeout() * ELECTION_TIMEOUTS);
    let mut lost_at = None;
    loop {
        let has_leader = node.check_available().is_ok() && node.leadership().borrow().leader.is_some();
        lost_at = (!has_leader).then(|| lost_at.unwrap_or_else(Instant::now));
        let clients = &streams.clients;
        // The flag is cleared only with a current state, which contains the revocations that this node has missed.
        let is_cut_off = lost_at.is_some_and(|at: Instant| at.elapsed() >= timeout)
            || (clients.is_cut_off() && streams.api.read().await.is_err());
        clients.set_cut_off(is_cut_off);
        clients.recent().expire();
        sleep(CHECK_INTERVAL).await;
    }
}

/// Ends connections as soon as their session starts to stop or hibernate, so that clients learn the reason before a runtime
/// kills the program. The periodic check covers missed events. Also notes the accesses that other nodes have audited.
async fn follow_sessions(streams: &Streams) {
    let mut applied = streams.node().applied();
    let mut cursor = EventCursor::at_end_of(&streams.node().view().state);
    while applied.changed().await.is_ok() {
        let NewEvents::Events(events) = cursor.advance(&streams.node().view().state) else {
            continue;
        };
        for (_, event) in events {
            let AnyRecord::Session(session) = &event.record else {
                continue;
            };
            let clients = &streams.clients;
            let reason = event.reason.as_deref().unwrap_or_default();
            let shared = [SessionAccess::Pages, SessionAccess::Ports, SessionAccess::Log];
            if event.kind == EventKind::SessionState {
                clients.session_changed(session);
            } else if event.kind == EventKind::SessionAccessed
                && shared.iter().any(|access| access.describe() == reason)
                && streams.node().cluster_now() <= event.at.0 + MAX_EVENT_DELAY_MS
            {
                // Fails if this node has written the event.
                let _ = clients
                    .recent()
                    .entry(event.actor.clone(), session, reason)
                    .set(());
            }
        }
    }
}
