//! Tracks the clients that are connected to sessions through this node.
//!
//! - Limits them per user, per session and in total.
//! - Ends their connections if their token is revoked or they lose access to the session.
//! - Reports transferred bytes as activity of the session, which restarts its idle timeout.
//! - Wakes a session that hibernated while it was idle, as soon as a connected client sends something. Other hibernated
//!   sessions stay so: open pages send heartbeats.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use metrics::{Counter, Gauge};
use parking_lot::Mutex;
use regent_raft::ConnectionLimits;
use regent_state::record::Session;
use regent_state::{Permission, State};
use regent_stream::Sender;
use regent_types::session::SessionState;
use regent_types::{Code, Principal, SessionName};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::api::error::{ApiError, Result, not_serving};
use crate::auth::caller::AuthenticatedCaller;

/// Concurrent connections and requests per node.
const MAX_CLIENTS: usize = 16_384;
/// Concurrent connections and requests of one user per node. A browser opens six per session.
const MAX_CLIENTS_PER_USER: usize = 1_024;
/// At most one in this many of the connections that a node accepts is from a client of a session. Each needs another one
/// from an agent, and half of all must remain for the API.
const CLIENT_SHARE: usize = 4;
/// At most one in this many of these clients belongs to the same user.
const USER_SHARE: usize = 4;
/// At most one in this many of a user's clients is connected to the same session.
const SESSION_SHARE: usize = 2;
/// `Retry-After` of a rejected client, in seconds.
const RETRY_AFTER: u64 = 5;
/// Time for which requests continue on a node that is stopping. It waits longer for them before it closes its store.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// The clients of this node. Cheap to clone.
#[derive(Clone)]
pub(crate) struct StreamClients {
    inner: Arc<Mutex<Clients>>,
    max: usize,
    max_per_user: usize,
    stopping: CancellationToken,
    connected: Gauge,
    bytes: Counter,
}

#[derive(Default)]
struct Clients {
    next_id: u64,
    by_id: BTreeMap<u64, Client>,
    /// Number of clients of each user.
    by_principal: BTreeMap<Principal, usize>,
    /// Number of clients of each session.
    by_session: BTreeMap<SessionName, usize>,
    /// Sessions used by clients that ended after the last check. Most requests begin and end between two checks.
    used: BTreeSet<SessionName>,
}

struct Client {
    caller: AuthenticatedCaller,
    session: SessionName,
    created_at: u64,
    /// `last_input_ms` at the last check while the session was not hibernated.
    input_before_hibernation_ms: u64,
    usage: Arc<Usage>,
}

/// Shared between the connection of a client and the periodic check.
struct Usage {
    is_active: AtomicBool,
    connected_at: Instant,
    /// Time at which the client last sent bytes over an open stream, in milliseconds after `connected_at`.
    last_input_ms: AtomicU64,
    revoked: CancellationToken,
}

/// Result of a periodic check.
#[derive(Default)]
pub(crate) struct Checked {
    /// Sessions that were used since the last check.
    pub(crate) active: Vec<SessionName>,
    /// Hibernated sessions to which a client has sent bytes, each with this client.
    pub(crate) visited: Vec<(AuthenticatedCaller, Arc<Session>)>,
}

/// A client that is connected to a session. Dropping it ends the connection's registration.
pub(crate) struct StreamClient {
    clients: StreamClients,
    id: u64,
    usage: Arc<Usage>,
}

impl StreamClients {
    /// Creates an empty registry. Its clients end soon after `stopping` is cancelled.
    pub(crate) fn new(stopping: CancellationToken) -> Self {
        let max = MAX_CLIENTS.min(ConnectionLimits::current().http / CLIENT_SHARE);
        Self {
            inner: Arc::default(),
            max,
            max_per_user: (max / USER_SHARE).clamp(1, MAX_CLIENTS_PER_USER),
            stopping,
            connected: metrics::gauge!("regent_stream_clients"),
            bytes: metrics::counter!("regent_stream_bytes_total"),
        }
    }

    /// Registers a client, or answers 429.
    pub(crate) fn register(&self, caller: &AuthenticatedCaller, session: &Session) -> Result<StreamClient> {
        let mut clients = self.inner.lock();
        let all = clients.by_id.len();
        let own = count(&clients.by_principal, &caller.principal);
        let of_session = count(&clients.by_session, &session.name);
        if all >= self.max
            || own >= self.max_per_user
            || of_session >= self.max_per_user.div_ceil(SESSION_SHARE)
        {
            let detail = format!(
                "this node has {all} connections to sessions, {own} of them yours, {of_session} to this session; close some \
                 or use another node"
            );
            return Err(ApiError::busy(detail, RETRY_AFTER));
        }
        let id = clients.next_id;
        clients.next_id += 1;
        let usage = Arc::new(Usage {
            is_active: AtomicBool::new(false),
            connected_at: Instant::now(),
            last_input_ms: AtomicU64::new(0),
            revoked: CancellationToken::new(),
        });
        clients.by_principal.insert(caller.principal.clone(), own + 1);
        clients.by_session.insert(session.name.clone(), of_session + 1);
        clients.by_id.insert(
            id,
            Client {
                caller: caller.clone(),
                session: session.name.clone(),
                created_at: session.created_at.0,
                input_before_hibernation_ms: 0,
                usage: usage.clone(),
            },
        );
        self.connected.increment(1.0);
        Ok(StreamClient {
            clients: self.clone(),
            id,
            usage,
        })
    }

    /// Ends the connections of clients that lost their access.
    pub(crate) fn check(&self, state: &State, now: u64) -> Checked {
        let mut checked = Checked::default();
        let mut clients = self.inner.lock();
        checked.active.extend(std::mem::take(&mut clients.used));
        for client in clients.by_id.values_mut() {
            let session = state.session(&client.session);
            let session = session.filter(|session| session.created_at.0 == client.created_at);
            let caller = client.caller.revalidate(state, now);
            let allowed = session
                .zip(caller.ok())
                .filter(|(session, caller)| caller.may(state, Permission::UseSession(session)));
            let is_active = client.usage.is_active.swap(false, Ordering::Relaxed);
            let Some((session, caller)) = allowed else {
                client.usage.revoked.cancel();
                continue;
            };
            if !is_active {
                continue;
            }
            checked.active.push(client.session.clone());
            let input_ms = client.usage.last_input_ms.load(Ordering::Relaxed);
            if session.state.kind() != SessionState::Hibernated {
                client.input_before_hibernation_ms = input_ms;
                continue;
            }
            let hibernated_for_ms = now.saturating_sub(session.updated_at.0);
            let hibernated_at_ms = client.usage.age_ms().saturating_sub(hibernated_for_ms);
            let before_ms = client.input_before_hibernation_ms;
            if is_visit(
                before_ms,
                hibernated_at_ms,
                input_ms,
                session.options.idle_timeout,
            ) {
                checked.visited.push((caller, session.clone()));
            }
        }
        drop(clients);
        checked.active.sort_unstable();
        checked.active.dedup();
        checked
            .visited
            .sort_unstable_by(|(_, a), (_, b)| a.name.cmp(&b.name));
        checked.visited.dedup_by(|(_, a), (_, b)| a.name == b.name);
        checked
    }
}

/// Returns whether the last input of a client wakes its hibernated session. All times are on the same clock.
fn is_visit(input_before: u64, hibernated_at: u64, last_input: u64, idle_timeout: Option<u64>) -> bool {
    let silence = hibernated_at.saturating_sub(input_before);
    last_input > hibernated_at && idle_timeout.is_some_and(|timeout| silence >= timeout)
}

impl Usage {
    fn age_ms(&self) -> u64 {
        u64::try_from(self.connected_at.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}

impl StreamClient {
    /// Records bytes of an open stream. Its first side is the client.
    pub(crate) fn record_copied(&self, sender: Sender, count: usize) {
        if sender == Sender::A {
            self.usage
                .last_input_ms
                .store(self.usage.age_ms(), Ordering::Relaxed);
        }
        self.record_bytes(count);
    }

    /// Records that the client transferred bytes.
    pub(crate) fn record_bytes(&self, count: usize) {
        self.usage.is_active.store(true, Ordering::Relaxed);
        self.clients.bytes.increment(count as u64);
    }

    /// Returns once the client must end, with the reason.
    pub(crate) async fn ended(&self) -> ApiError {
        let stopped = async {
            self.clients.stopping.cancelled().await;
            sleep(DRAIN_TIMEOUT).await;
        };
        tokio::select! {
            () = self.usage.revoked.cancelled() => {
                ApiError::new(Code::Unauthenticated, "the access to the session was revoked")
            }
            () = stopped => not_serving("this node is stopping; use another node"),
        }
    }
}

impl Drop for StreamClient {
    fn drop(&mut self) {
        let mut clients = self.clients.inner.lock();
        let Some(client) = clients.by_id.remove(&self.id) else {
            return;
        };
        decrement(&mut clients.by_principal, &client.caller.principal);
        decrement(&mut clients.by_session, &client.session);
        if self.usage.is_active.load(Ordering::Relaxed) {
            clients.used.insert(client.session);
        }
        self.clients.connected.decrement(1.0);
    }
}

fn count<K: Ord>(counts: &BTreeMap<K, usize>, key: &K) -> usize {
    counts.get(key).copied().unwrap_or_default()
}

/// Subtracts one, and removes a count that reaches zero.
fn decrement<K: Ord>(counts: &mut BTreeMap<K, usize>, key: &K) {
    if let Some(count) = counts.get_mut(key) {
        *count -= 1;
        if *count == 0 {
            counts.remove(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::is_visit;

    #[test]
    fn only_input_after_a_long_silence_wakes_a_session() {
        assert!(is_visit(10, 80, 90, Some(60)));
        assert!(!is_visit(10, 80, 10, Some(60)), "no input since");
        assert!(!is_visit(70, 80, 90, Some(60)), "heartbeats of an open page");
        assert!(!is_visit(10, 80, 90, None), "hibernated by a person");
    }
}
