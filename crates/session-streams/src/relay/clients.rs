//! Tracks the clients that are connected to sessions through this node.
//!
//! - Limits them per user, per session and in total.
//! - Ends their connections with a reason if they lose access, or if the session stops, hibernates or loses its machine.
//! - Finds the sessions that are in use, which restarts their idle timeout: bytes flow, or a client waits for the program.
//!   Passive clients do not count.
//!
//! Invariant: no client stays connected to a frozen program.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use metrics::{Counter, Gauge};
use parking_lot::Mutex;
use regent_node::api::error::{ApiError, Result, not_serving};
use regent_node::auth::caller::AuthenticatedCaller;
use regent_raft::ConnectionLimits;
use regent_state::State;
use regent_state::operation::SessionAccess;
use regent_state::record::Session;
use regent_types::session::SessionState;
use regent_types::{AgentId, Code, Principal, Problem, Revision, SessionId, SessionName};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::reasons::{agent_offline, describe, describe_for_guest, is_asleep};
use super::recent_accesses::RecentAccesses;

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
/// The same for guests. They get only half, so that they cannot lock out the owner.
const GUEST_SHARE: usize = 2 * SESSION_SHARE;
/// `Retry-After` of a rejected client, in seconds.
const RETRY_AFTER: u64 = 5;
/// Time for which requests continue on a node that is stopping. It waits longer for them before it closes its store.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// Time after which connections through an offline agent end. They do not need its control connection, but a machine that
/// lost its power never closes them.
const OFFLINE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time in milliseconds for the last bytes of a session after its program has exited.
const LAST_BYTES_TIMEOUT_MS: u64 = 10_000;

/// Effect of a client on the idle timeout of its session.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Activity {
    Use,
    /// For the requests of a page in the viewer, which reports the user's input instead.
    Passive,
}

/// The clients of this node. Cheap to clone.
#[derive(Clone)]
pub struct StreamClients {
    inner: Arc<Mutex<Clients>>,
    recent: Arc<RecentAccesses>,
    max: usize,
    max_per_user: usize,
    stopping: CancellationToken,
    connected: Gauge,
    bytes: Counter,
}

#[derive(Default)]
struct Clients {
    /// True while this node has been without a leader for so long that it may have missed a revocation.
    is_cut_off: bool,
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
    session_id: SessionId,
    /// Revision of the session when the client connected.
    revision: Revision,
    agent: Option<AgentId>,
    access: SessionAccess,
    usage: Arc<Usage>,
}

/// Shared between the connection of a client and the checks.
#[derive(Default)]
struct Usage {
    /// True if bytes were transferred since the last check.
    is_active: AtomicBool,
    is_waiting: AtomicBool,
    /// True while neither its bytes nor its waiting count as use.
    is_passive: AtomicBool,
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
    pub fn new(stopping: CancellationToken) -> Self {
        let max = MAX_CLIENTS.min(ConnectionLimits::current().http / CLIENT_SHARE);
        Self {
            inner: Arc::default(),
            recent: Arc::default(),
            max,
            max_per_user: (max / USER_SHARE).clamp(1, MAX_CLIENTS_PER_USER),
            stopping,
            connected: metrics::gauge!("regent_stream_clients"),
            bytes: metrics::counter!("regent_stream_bytes_total"),
        }
    }

    pub(crate) fn recent(&self) -> &RecentAccesses {
        &self.recent
    }

    /// Returns true while this node is too far from its cluster to know who has access.
    pub fn is_cut_off(&self) -> bool {
        self.inner.lock().is_cut_off
    }

    /// Ends all connections and refuses new ones, or accepts them again.
    pub(crate) fn set_cut_off(&self, is_cut_off: bool) {
        let mut clients = self.inner.lock();
        clients.is_cut_off = is_cut_off;
        if is_cut_off {
            for client in clients.by_id.values() {
                client.usage.end(cut_off());
            }
        }
    }

    /// Registers a client, or answers 429. Only `streams::access` calls this, because it audits the access.
    pub(crate) fn register(
        &self,
        caller: &AuthenticatedCaller,
        session: &Session,
        access: SessionAccess,
        is_guest: bool,
        activity: Activity,
    ) -> Result<StreamClient> {
        let mut clients = self.inner.lock();
        if clients.is_cut_off {
            return Err(cut_off().into());
        }
        let all = clients.by_id.len();
        let own = count(&clients.by_principal, &caller.principal);
        let of_session = count(&clients.by_session, &session.name);
        let share = if is_guest { GUEST_SHARE } else { SESSION_SHARE };
        if all >= self.max || own >= self.max_per_user || of_session >= self.max_per_user.div_ceil(share) {
            let detail = format!(
                "this node has {all} connections to sessions, {own} of them yours, {of_session} to this session; close some \
                 or use another node"
            );
            return Err(ApiError::busy(detail, RETRY_AFTER));
        }
        let id = clients.next_id;
        clients.next_id += 1;
        let usage = Arc::new(Usage {
            // A client uses the session even without traffic, unless it reads the log.
            is_waiting: AtomicBool::new(access != SessionAccess::Log),
            is_passive: AtomicBool::new(activity == Activity::Passive),
            ..Usage::default()
        });
        clients.by_principal.insert(caller.principal.clone(), own + 1);
        clients.by_session.insert(session.name.clone(), of_session + 1);
        clients.by_id.insert(
            id,
            Client {
                caller: caller.clone(),
                session: session.name.clone(),
                session_id: session.id,
                revision: session.changed,
                agent: session.agent.clone(),
                access,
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

    /// Records a use of a session without a connection to it.
    pub(crate) fn record_use(&self, session: &Session) {
        self.inner.lock().used.insert(session.name.clone());
    }

    /// Ends the connections that cannot continue. Returns the sessions that were used since the last check.
    pub fn check(&self, state: &State, now: u64) -> Vec<SessionName> {
        let mut clients = self.inner.lock();
        let mut used = std::mem::take(&mut clients.used);
        for client in clients.by_id.values() {
            let session = state.session(&client.session);
            let session = session.filter(|session| session.id == client.session_id);
            let caller = client.caller.revalidate(state, now);
            let allowed = session
                .zip(caller.ok())
                .filter(|(session, caller)| caller.may(state, client.access.permission(session)));
            let reason = match allowed {
                Some((session, _)) => client
                    .interruption(session, now)
                    .or_else(|| agent_deleted(state, session))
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
            if let Some(reason) = client.interruption(session, session.updated_at.0) {
                client.usage.end(reason);
            }
        }
    }
}

impl Client {
    /// Returns why the client cannot continue with this version of its session. A log continues until the agent ends it.
    fn interruption(&self, session: &Session, now: u64) -> Option<Problem> {
        if session.changed <= self.revision {
            return None;
        }
        let is_silent = matches!(
            session.state.kind(),
            SessionState::Hibernating | SessionState::Hibernated | SessionState::Lost
        );
        let ended_at = session.state.ended_at();
        let is_over = session.state.stop_command().is_some()
            || ended_at.is_some_and(|at| at.0 + LAST_BYTES_TIMEOUT_MS <= now);
        if (is_silent || is_over) && self.access != SessionAccess::Log {
            let detail = match self.access {
                SessionAccess::Link | SessionAccess::Pages => describe_for_guest(session),
                SessionAccess::Ports | SessionAccess::Log | SessionAccess::Program(_) => describe(session),
            };
            let is_temporary = self.access == SessionAccess::Pages && is_asleep(session);
            let code = if is_temporary {
                Code::SessionAsleep
            } else {
                Code::WrongState
            };
            return Some(Problem::new(code, detail));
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
        if self.is_passive.load(Ordering::Relaxed) {
            return false;
        }
        self.is_active.swap(false, Ordering::Relaxed) || self.is_waiting.load(Ordering::Relaxed)
    }

    fn end(&self, reason: Problem) {
        self.reason.get_or_init(|| Box::new(reason));
        self.ended.cancel();
    }
}

impl StreamClient {
    /// Lets a passive client count as use, unless its response is endless.
    pub(crate) fn count_transfer(&self) {
        if self.usage.is_waiting.load(Ordering::Relaxed) {
            self.usage.is_passive.store(false, Ordering::Relaxed);
        }
    }

    /// Counts only the traffic of this client as use from now on.
    pub(crate) fn stop_waiting(&self) {
        self.usage.is_active.store(true, Ordering::Relaxed);
        self.usage.is_waiting.store(false, Ordering::Relaxed);
    }

    /// Stops counting the silent connection as use, until [`Self::resume_waiting`].
    pub(crate) fn suspend_waiting(&self) {
        self.usage.is_waiting.store(false, Ordering::Relaxed);
    }

    /// Counts the connection as use again, also without traffic.
    pub(crate) fn resume_waiting(&self) {
        self.usage.is_waiting.store(true, Ordering::Relaxed);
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

fn agent_deleted(state: &State, session: &Session) -> Option<Problem> {
    let id = session.agent.as_ref().filter(|id| state.agent(id).is_none())?;
    Some(Problem::new(Code::WrongState, format!("agent {id} was deleted")))
}

fn cut_off() -> Problem {
    Problem::new(
        Code::NoLeader,
        "this node has no leader and cannot check your access; use another node",
    )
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
