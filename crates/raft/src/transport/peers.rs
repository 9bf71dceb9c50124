//! Connections to the other members, with their addresses and the time of the last contact.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use regent_types::NodeId;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::addresses::Addresses;
use super::channel::{Channel, ConnectionState};
use super::connection::Connection;
use super::handshake::dial;
use super::speed::PeerSpeed;
use super::wire::Purpose;
use crate::membership::identity::NodeIdentity;

/// Another member.
pub(crate) struct Peer {
    pub(crate) addrs: Arc<Addresses>,
    last_contact: Arc<LastContact>,
    /// Last response on the control connection. Other contact does not prove that requests reach the peer.
    last_response: Arc<LastContact>,
    pub(crate) speed: Mutex<PeerSpeed>,
    /// Cancelled when the member is removed; closes its connections.
    pub(crate) removed: CancellationToken,
    pub(crate) control: Channel,
    pub(crate) work: Channel,
    spare: Mutex<Option<Spare>>,
    /// Each connection that this node has accepted from the peer holds a clone.
    accepted: Arc<()>,
}

/// Age from which a [`Spare`] is not used. Nothing notices if it breaks, and replication would wait for its timeout.
const SPARE_TIMEOUT: Duration = Duration::from_secs(3);

/// Connection for log entries, which is dialed while this node may be about to lead.
struct Spare {
    dialed_at: Instant,
    connection: AbortOnDropHandle<Option<Connection>>,
}

impl Spare {
    fn is_recent(&self) -> bool {
        self.dialed_at.elapsed() < SPARE_TIMEOUT
    }
}

/// Counts a connection of a peer until it is dropped.
pub(crate) struct AcceptedConnection {
    _counted: Arc<()>,
}

struct LastContact {
    start: Instant,
    /// Milliseconds since `start` plus one; 0 means no contact yet.
    at: AtomicU64,
}

impl LastContact {
    fn new(start: Instant) -> Arc<Self> {
        Arc::new(Self {
            start,
            at: AtomicU64::new(0),
        })
    }

    fn now(&self) {
        let ms = u64::try_from(self.start.elapsed().as_millis()).unwrap_or(u64::MAX - 1);
        self.at.fetch_max(ms + 1, Ordering::Relaxed);
    }

    fn elapsed(&self) -> Option<Duration> {
        let at = self.at.load(Ordering::Relaxed).checked_sub(1)?;
        Some(self.start.elapsed().saturating_sub(Duration::from_millis(at)))
    }
}

impl Peer {
    /// Records contact with the peer on any connection.
    pub(crate) fn record_contact(&self) {
        self.last_contact.now();
    }

    /// Records a connection from the peer. If the peer was restarted, this node connects to it immediately, too.
    pub(crate) fn accept(&self) -> AcceptedConnection {
        self.record_contact();
        self.control.retry_now();
        self.work.retry_now();
        AcceptedConnection {
            _counted: self.accepted.clone(),
        }
    }

    /// Returns true if the process of the peer has ended: its port refuses connections, and none of its connections is
    /// left.
    ///
    /// A firewall can refuse connections to a peer that is alive. But then the peer's own connections to this node remain,
    /// or no traffic passes at all.
    pub(crate) fn has_ended(&self) -> bool {
        let refuses = matches!(
            *self.control.state().borrow(),
            ConnectionState::Down { refuses: true, .. }
        );
        refuses && Arc::strong_count(&self.accepted) == 1
    }

    /// Returns the error of the last handshake with the peer, if an operator must fix it.
    pub(crate) fn handshake_error(&self) -> Option<String> {
        match &*self.control.state().borrow() {
            ConnectionState::Down { why, is_fault, .. } => is_fault.then(|| why.clone()),
            ConnectionState::Refused(refusal) => Some(refusal.to_string()),
            ConnectionState::Up => None,
        }
    }

    /// Returns the error of the last attempt to connect, unless the peer is connected.
    pub(crate) fn connection_error(&self) -> Option<String> {
        match &*self.control.state().borrow() {
            ConnectionState::Down { why, .. } => Some(why.clone()),
            ConnectionState::Refused(refusal) => Some(refusal.to_string()),
            ConnectionState::Up => None,
        }
    }

    /// Returns the connection of [`Peers::dial_spares`] after its handshake, or `None` if there is none.
    pub(crate) async fn take_spare(&self) -> Option<Connection> {
        let spare = self.spare.lock().take().filter(Spare::is_recent)?;
        spare.connection.await.ok()?
    }

    /// Returns the time since the last contact, or `None` if there was none.
    pub(crate) fn silence(&self) -> Option<Duration> {
        self.last_contact.elapsed()
    }
}

/// Tolerance between the last contact and the loss of the control connection. Data that a failed peer sent
/// earlier may still arrive on another connection shortly afterwards.
const RECENT_CONTACT_GRACE: Duration = Duration::from_millis(100);

impl Peer {
    fn is_alive(&self, timeout: Duration) -> bool {
        let Some(silence) = self.silence() else {
            return false;
        };
        let disconnected_for = match &*self.control.state().borrow() {
            ConnectionState::Up => None,
            ConnectionState::Down { since, .. } => Some(since.elapsed()),
            ConnectionState::Refused(_) => return false,
        };
        silence <= timeout
            && disconnected_for
                .is_none_or(|disconnected_for| silence + RECENT_CONTACT_GRACE < disconnected_for)
    }
}

/// All other members by id.
pub(crate) struct Peers {
    map: ArcSwap<BTreeMap<NodeId, Arc<Peer>>>,
    identity: Arc<NodeIdentity>,
    own_id: NodeId,
    start: Instant,
    /// A peer without contact for longer than this counts as unreachable, even if it is connected.
    timeout: Duration,
    stop: CancellationToken,
}

impl Peers {
    /// Creates an empty set. Cancelling `stop` closes all connections.
    pub(crate) fn new(identity: &Arc<NodeIdentity>, timeout: Duration, stop: &CancellationToken) -> Self {
        Self {
            map: ArcSwap::default(),
            identity: identity.clone(),
            own_id: identity.node(),
            start: Instant::now(),
            timeout,
            stop: stop.clone(),
        }
    }

    /// Returns the peer. Connects to it first if it is not known yet.
    pub(crate) fn ensure(&self, id: NodeId, addr: &str) -> Arc<Peer> {
        if let Some(peer) = self.get(id) {
            return peer;
        }
        let mut created = None;
        self.map.rcu(|map| {
            let mut map = BTreeMap::clone(map);
            // The closure may run again if the map changes concurrently; connect only once.
            let peer = created.get_or_insert_with(|| Arc::new(self.connect(id, addr)));
            map.entry(id).or_insert_with(|| peer.clone());
            map
        });
        let peer = self.get(id).expect("the peer was just inserted");
        if let Some(unused) = created.filter(|created| !Arc::ptr_eq(created, &peer)) {
            unused.removed.cancel();
        }
        peer
    }

    /// Connects to new members and disconnects removed ones. Addresses are ordered by preference.
    pub(crate) fn set(&self, members: &BTreeMap<NodeId, Vec<String>>) {
        for (id, addrs) in members.iter().filter(|(id, _)| **id != self.own_id) {
            let first = addrs.first().map_or_default(String::as_str);
            self.ensure(*id, first).addrs.set(addrs.clone());
        }
        for (id, peer) in &**self.map.load() {
            if !members.contains_key(id) {
                peer.removed.cancel();
                self.map.rcu(|map| {
                    let mut map = BTreeMap::clone(map);
                    map.remove(id);
                    map
                });
            }
        }
    }

    fn connect(&self, id: NodeId, addr: &str) -> Peer {
        let addrs = Arc::new(Addresses::new(addr));
        let last_contact = LastContact::new(self.start);
        let last_response = LastContact::new(self.start);
        let removed = self.stop.child_token();
        let open = |purpose, times: Vec<Arc<LastContact>>| {
            Channel::spawn(
                self.identity.clone(),
                id,
                addrs.clone(),
                purpose,
                Arc::new(move || times.iter().for_each(|time| time.now())),
                removed.clone(),
            )
        };
        Peer {
            control: open(
                Purpose::Control,
                vec![last_contact.clone(), last_response.clone()],
            ),
            work: open(Purpose::Work, vec![last_contact.clone()]),
            last_response,
            spare: Mutex::default(),
            speed: Mutex::default(),
            addrs,
            last_contact,
            removed,
            accepted: Arc::default(),
        }
    }

    /// Dials a connection for log entries to each peer that has none. Its round trips then overlap with those of an election.
    pub(crate) fn dial_spares(&self) {
        for (&id, peer) in &**self.map.load() {
            let mut spare = peer.spare.lock();
            if !spare.as_ref().is_some_and(Spare::is_recent) {
                let identity = self.identity.clone();
                let addr = peer.addrs.current();
                let dialing = async move { dial(&identity, id, &addr, Purpose::Log).await.ok() };
                *spare = Some(Spare {
                    dialed_at: Instant::now(),
                    connection: AbortOnDropHandle::new(tokio::spawn(dialing)),
                });
            }
        }
    }

    /// Closes the connections of [`Peers::dial_spares`].
    pub(crate) fn close_spares(&self) {
        self.map
            .load()
            .values()
            .for_each(|peer| *peer.spare.lock() = None);
    }

    pub(crate) fn get(&self, id: NodeId) -> Option<Arc<Peer>> {
        self.map.load().get(&id).cloned()
    }

    /// Returns true if there was contact with `id` within the timeout and after its control connection was
    /// last lost. A restarted peer connects to this node before this node has reconnected to it.
    pub(crate) fn is_reachable(&self, id: NodeId) -> bool {
        id == self.own_id || self.get(id).is_some_and(|peer| peer.is_alive(self.timeout))
    }

    /// Returns true if `id` has responded to a request of this node within the timeout.
    pub(crate) fn responds(&self, id: NodeId) -> bool {
        let silence = self.get(id).and_then(|peer| peer.last_response.elapsed());
        id == self.own_id || silence.is_some_and(|silence| silence <= self.timeout)
    }

    /// Returns true if there was no contact with `id` within the given time.
    pub(crate) fn is_silent(&self, id: NodeId, within: Duration) -> bool {
        let silence = self.get(id).and_then(|peer| peer.silence());
        silence.is_none_or(|silence| silence > within)
    }

    /// Returns the reachable members including this node, ordered by id.
    pub(crate) fn reachable(&self) -> Vec<NodeId> {
        let mut nodes: Vec<NodeId> = self
            .map
            .load()
            .keys()
            .copied()
            .filter(|id| self.is_reachable(*id))
            .collect();
        nodes.push(self.own_id);
        nodes.sort_unstable();
        nodes
    }
}
