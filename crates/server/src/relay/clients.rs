//! Tracks the clients that are connected to sessions through this node.
//!
//! - Limits them per user, per session and in total.
//! - Ends their connections with a reason if they lose access, or if the session hibernates or loses its machine.
//! - Finds the sessions that are in use, which restarts their idle timeout: bytes flow, or a client waits for the program.
//!
//! Invariant: no client stays connected to a frozen program.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use metrics::{Counter, Gauge};
use parking_lot::Mutex;
use regent_raft::ConnectionLimits;
use regent_state::record::Session;
use regent_state::{Permission, State};
use regent_types::session::SessionState;
use regent_types::{AgentId, Code, Principal, Problem, Revision, SessionName};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::reasons::{agent_offline, describe};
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
/// Time after which connections through an offline agent end. They do not need its control connection, but a machine that
/// lost its power never closes them.
const OFFLINE_TIMEOUT: Duration = Duration::from_secs(30);

/// Counterpart of a client in its session.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClientKind {
    /// Talks to a program. It uses the session even without traffic, until [`StreamClient::stop_waiting`].
    Program,
    /// Reads the log. It does not use the session, and continues during hibernation.
    Log,
}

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
    /// Revision of the session when the client connected.
    revision: Revision,
    agent: Option<AgentId>,
    kind: ClientKind,
    usage: Arc<Usage>,
}

/// Shared between the connection of a client and the checks.
#[derive(Default)]
struct Usage {
    /// True if bytes were transferred since the last check.
    is_active: AtomicBool,
    is_waiting: AtomicBool,
    /// Set before `ended` is cancelled.
    reason: OnceLock<Box<Problem>>,
    ended: CancellationToken,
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
    pub(crate) fn register(
        &self,
        caller: &AuthenticatedCaller,
        session: &Session,
        kind: ClientKind,
    ) -> Result<StreamClient> {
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
            is_waiting: AtomicBool::new(kind == ClientKind::Program),
            ..Usage::default()
        });
        clients.by_principal.insert(caller.principal.clone(), own + 1);
        clients.by_session.insert(session.name.clone(), of_session + 1);
        clients.by_id.insert(
            id,
            Client {
                caller: caller.clone(),
                session: session.name.clone(),
                created_at: session.created_at.0,
                revision: session.changed,
                agent: session.agent.clone(),
                kind,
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

    /// Ends the connections that cannot continue. Returns the sessions that were used since the last check.
    pub(crate) fn check(&self, state: &State, now: u64) -> Vec<SessionName> {
        let mut clients = self.inner.lock();
        let mut used = std::mem::take(&mut clients.used);
        for client in clients.by_id.values() {
            let session = state.session(&client.session);
            let session = session.filter(|session| session.created_at.0 == client.created_at);
            let caller = client.caller.revalidate(state, now);
            let allowed = session
                .zip(caller.ok())
                .filter(|(session, caller)| caller.may(state, Permission::UseSession(session)));
            let reason = match allowed {
                Some((session, _)) => client
                    .interruption(session)
                    .or_else(|| agent_offline(state, session, now, OFFLINE_TIMEOUT)),
                None => Some(Problem::new(
                    Code::Unauthenticated,
                    "the access to the session was revoked",
                )),
            };
            if let Some(reason) = reason {
                client.usage.end(reason);
            } else if client.usage.take_use() {
                used.insert(client.session.clone());
            }
        }
        used.into_iter().collect()
    }

    /// Ends the connections that a change of their session interrupts, without waiting for the next check.
    pub(crate) fn session_changed(&self, session: &Session) {
        let clients = self.inner.lock();
        if !clients.by_session.contains_key(&session.name) {
            return;
        }
        for client in clients
            .by_id
            .values()
            .filter(|client| client.session == session.name)
        {
            if let Some(reason) = client.interruption(session) {
                client.usage.end(reason);
            }
        }
    }
}

impl Client {
    /// Returns why the client would wait in vain for this version of its session. A program that exits closes its
    /// connections by itself, after its last bytes.
    fn interruption(&self, session: &Session) -> Option<Problem> {
        if session.changed <= self.revision {
            return None;
        }
        let is_silent = matches!(
            session.state.kind(),
            SessionState::Hibernating | SessionState::Hibernated | SessionState::Lost
        );
        if is_silent && self.kind == ClientKind::Program {
            return Some(Problem::new(Code::WrongState, describe(session)));
        }
        (session.agent != self.agent).then(|| {
            let detail = format!("session {} has left its agent; connect again", session.name);
            Problem::new(Code::AgentUnreachable, detail)
        })
    }
}

impl Usage {
    /// Returns whether the client has used its session since the last call.
    fn take_use(&self) -> bool {
        self.is_active.swap(false, Ordering::Relaxed) || self.is_waiting.load(Ordering::Relaxed)
    }

    fn end(&self, reason: Problem) {
        self.reason.get_or_init(|| Box::new(reason));
        self.ended.cancel();
    }
}

impl StreamClient {
    /// Counts only the traffic of this client as use from now on.
    pub(crate) fn stop_waiting(&self) {
        self.usage.is_active.store(true, Ordering::Relaxed);
        self.usage.is_waiting.store(false, Ordering::Relaxed);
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
            () = self.usage.ended.cancelled() => {
                let reason = self.usage.reason.get().expect("the reason is set before the end");
                Problem::clone(reason).into()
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
        if self.usage.take_use() {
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
