//! Tracks the agent connections of this node and wakes them.
//!
//! A wake-up carries no state: the connection reads the applied state itself. Repeated or unnecessary wake-ups are
//! therefore harmless, and several pending ones count as one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use regent_types::frame::{DiskReport, StreamOpenFrame};
use regent_types::{AgentId, Epoch};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, mpsc, watch};

use super::disk_gauges::DiskGauges;

/// Agent connections per node. Each takes a file descriptor and about 10 KiB.
const MAX_CONNECTIONS: usize = 20_000;

/// Connections of one agent to one node. An agent has up to 64 replicas, and each may reconnect before its old connection
/// has closed.
const MAX_CONNECTIONS_PER_AGENT: usize = 128;

/// Requests for streams that wait until the agent reads them. More than a busy agent leaves unread.
const STREAM_REQUEST_QUEUE: usize = 256;

/// Requests for streams to send to the agent of a connection.
pub type StreamRequests = mpsc::Receiver<StreamOpenFrame>;

/// The agent connections of this node.
#[derive(Clone)]
pub struct ConnectionRegistry {
    inner: Arc<Inner>,
}

struct Inner {
    connections: Mutex<Connections>,
    count: watch::Sender<usize>,
}

#[derive(Default)]
struct Connections {
    next_id: u64,
    by_agent: BTreeMap<AgentId, BTreeMap<u64, Arc<ConnectionWaker>>>,
    count: usize,
}

struct ConnectionWaker {
    /// Epoch of the joined connection; 0 before it joins.
    epoch: AtomicU64,
    supports_streams: AtomicBool,
    /// Requests for streams, which the connection sends to the agent.
    streams: mpsc::Sender<StreamOpenFrame>,
    state_changed: Notify,
    close: watch::Sender<Option<String>>,
    probe: Notify,
    /// Notifies pending probes, at each message from the agent.
    received: watch::Sender<ProbeResult>,
    /// Last report of the disk. Only a leading replica has one.
    disk: Mutex<Option<(DiskReport, DiskGauges)>>,
}

/// Result of a ping over the connection of an agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProbeResult {
    /// Nothing has arrived in time, or the connection is gone.
    Silent,
    Answered,
    /// The node reads no frames of this connection at the moment, so the agent may well be alive.
    Unread,
}

/// Reason why a connection was woken.
pub(crate) enum WakeReason {
    /// The applied state may have changed.
    StateChanged,
    /// Close the connection, with this reason.
    Close(String),
    /// Check that the agent still responds.
    Probe,
}

/// Registration of one connection. Dropping it removes the connection from the registry.
pub struct ConnectionGuard {
    registry: Arc<Inner>,
    agent: AgentId,
    id: u64,
    waker: Arc<ConnectionWaker>,
    close: tokio::sync::Mutex<watch::Receiver<Option<String>>>,
}

impl Default for ConnectionRegistry {
    fn default() -> Self {
        let inner = Inner {
            connections: Mutex::default(),
            count: watch::Sender::new(0),
        };
        Self {
            inner: Arc::new(inner),
        }
    }
}

impl ConnectionRegistry {
    /// Registers a connection. Returns `None` if the node or the agent has reached its limit.
    pub fn register(&self, agent: &AgentId) -> Option<(ConnectionGuard, StreamRequests)> {
        let mut connections = self.inner.lock();
        let of_agent = connections.by_agent.get(agent).map_or(0, BTreeMap::len);
        if connections.count >= MAX_CONNECTIONS || of_agent >= MAX_CONNECTIONS_PER_AGENT {
            return None;
        }
        let id = connections.next_id;
        connections.next_id += 1;
        let close = watch::Sender::new(None);
        let close_requested = close.subscribe();
        let (streams, requests) = mpsc::channel(STREAM_REQUEST_QUEUE);
        let waker = Arc::new(ConnectionWaker {
            epoch: AtomicU64::new(0),
            supports_streams: AtomicBool::new(false),
            streams,
            state_changed: Notify::new(),
            close,
            probe: Notify::new(),
            received: watch::Sender::new(ProbeResult::Silent),
            disk: Mutex::default(),
        });
        connections
            .by_agent
            .entry(agent.clone())
            .or_default()
            .insert(id, waker.clone());
        self.inner.update_count(&mut connections, 1);
        let guard = ConnectionGuard {
            registry: self.inner.clone(),
            agent: agent.clone(),
            id,
            waker,
            close: tokio::sync::Mutex::new(close_requested),
        };
        Some((guard, requests))
    }

    /// Wakes the connections of an agent after a state change.
    pub(crate) fn wake(&self, agent: &AgentId) {
        for waker in self
            .inner
            .lock()
            .by_agent
            .get(agent)
            .into_iter()
            .flat_map(BTreeMap::values)
        {
            waker.state_changed.notify_one();
        }
    }

    /// Wakes all connections after a state change.
    pub(crate) fn wake_all(&self) {
        for waker in self.inner.lock().by_agent.values().flat_map(BTreeMap::values) {
            waker.state_changed.notify_one();
        }
    }

    /// Returns whether this node holds the socket of that connection.
    pub(crate) fn is_here(&self, agent: &AgentId, epoch: Epoch) -> bool {
        self.find(agent, epoch).is_some()
    }

    fn find(&self, agent: &AgentId, epoch: Epoch) -> Option<Arc<ConnectionWaker>> {
        let connections = self.inner.lock();
        let mut wakers = connections.by_agent.get(agent)?.values();
        let found = wakers.find(|waker| waker.epoch.load(Ordering::Acquire) == epoch.0);
        found.cloned()
    }

    /// Returns the last report of the disk that arrived over this connection.
    pub fn disk(&self, agent: &AgentId, epoch: Epoch) -> Option<DiskReport> {
        Some(self.find(agent, epoch)?.disk.lock().as_ref()?.0)
    }

    /// Sends a request for a stream to the agent of this connection. Returns `None` if this node does not hold the
    /// connection or the agent does not read, and `Some(false)` if the agent does not support streams.
    ///
    /// Never waits: requests for an agent that does not read would take the room of all others from the same node.
    pub fn request_stream(&self, agent: &AgentId, epoch: Epoch, request: StreamOpenFrame) -> Option<bool> {
        let waker = self.find(agent, epoch)?;
        if !waker.supports_streams.load(Ordering::Acquire) {
            return Some(false);
        }
        waker.streams.try_send(request).ok().map(|()| true)
    }

    /// Pings the agent over this connection, and waits for any message from it.
    pub(crate) async fn probe(&self, agent: &AgentId, epoch: Epoch, timeout: Duration) -> ProbeResult {
        let mut received = {
            let Some(waker) = self.find(agent, epoch) else {
                return ProbeResult::Silent;
            };
            let received = waker.received.subscribe();
            waker.probe.notify_one();
            received
        };
        // The inner error means that the connection has closed.
        match tokio::time::timeout(timeout, received.changed()).await {
            Ok(Ok(())) => *received.borrow(),
            Ok(Err(_)) | Err(_) => ProbeResult::Silent,
        }
    }

    /// Closes all connections, so that their agents connect to another node. Returns the number of connections
    /// that were not closing already.
    pub fn close_all(&self, reason: &str) -> u64 {
        let mut closed = 0;
        for waker in self.inner.lock().by_agent.values().flat_map(BTreeMap::values) {
            if waker.close.send_replace(Some(reason.to_owned())).is_none() {
                closed += 1;
            }
        }
        closed
    }

    /// Returns a receiver for the number of connections.
    pub fn count(&self) -> watch::Receiver<usize> {
        self.inner.count.subscribe()
    }
}

impl ConnectionGuard {
    /// Sets the epoch under which the connection joined, and whether its agent supports streams.
    pub(crate) fn set_joined(&self, epoch: Epoch, supports_streams: bool) {
        self.waker
            .supports_streams
            .store(supports_streams, Ordering::Release);
        self.waker.epoch.store(epoch.0, Ordering::Release);
    }

    /// Answers the pending probes.
    pub(crate) fn answer_probes(&self, result: ProbeResult) {
        self.waker.received.send_replace(result);
    }

    /// Keeps a report of the agent's disk until the connection ends.
    pub(crate) fn record_disk(&self, disk: DiskReport) {
        let mut last = self.waker.disk.lock();
        let (report, gauges) = last.get_or_insert_with(|| (disk, DiskGauges::new(&self.agent)));
        *report = disk;
        gauges.set(disk);
    }

    /// Waits until the connection is woken. Cancel safe.
    pub(crate) async fn woken(&self) -> WakeReason {
        let mut close = self.close.lock().await;
        tokio::select! {
            biased;
            changed = close.changed() => {
                let reason = close.borrow_and_update().clone();
                match (changed, reason) {
                    (Ok(()), Some(reason)) => WakeReason::Close(reason),
                    _ => WakeReason::Close("this node is stopping".to_owned()),
                }
            }
            () = self.waker.probe.notified() => WakeReason::Probe,
            () = self.waker.state_changed.notified() => WakeReason::StateChanged,
        }
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        let mut connections = self.registry.lock();
        if let Some(wakers) = connections.by_agent.get_mut(&self.agent) {
            wakers.remove(&self.id);
            if wakers.is_empty() {
                connections.by_agent.remove(&self.agent);
            }
        }
        self.registry.update_count(&mut connections, -1);
    }
}

impl Inner {
    fn lock(&self) -> MutexGuard<'_, Connections> {
        self.connections.lock()
    }

    fn update_count(&self, connections: &mut Connections, by: isize) {
        connections.count = connections.count.saturating_add_signed(by);
        let count = connections.count;
        self.count.send_replace(count);
        #[allow(clippy::cast_precision_loss)] // gauges are floats; the count is far below 2^53
        metrics::gauge!("regent_agent_connections").set(count as f64);
    }
}

#[cfg(test)]
mod tests {
    use regent_types::stream::{PortTarget, StreamTarget};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_frame_after_the_probe_proves_the_agent_alive() {
        const TIMEOUT: Duration = Duration::from_secs(1);
        let registry = ConnectionRegistry::default();
        let agent = AgentId::new("a").unwrap();
        let (guard, _) = registry.register(&agent).unwrap();
        guard.set_joined(Epoch(7), false);
        guard.answer_probes(ProbeResult::Answered);
        assert_eq!(
            registry.probe(&agent, Epoch(7), TIMEOUT).await,
            ProbeResult::Silent,
            "a frame from before the probe does not count"
        );
        assert!(matches!(guard.woken().await, WakeReason::Probe));
        let answer = async {
            assert!(matches!(guard.woken().await, WakeReason::Probe));
            guard.answer_probes(ProbeResult::Answered);
        };
        let (result, ()) = tokio::join!(registry.probe(&agent, Epoch(7), TIMEOUT), answer);
        assert_eq!(result, ProbeResult::Answered);
        assert_eq!(
            registry.probe(&agent, Epoch(6), TIMEOUT).await,
            ProbeResult::Silent
        );
    }

    #[test]
    fn one_agent_cannot_exhaust_the_connections() {
        let registry = ConnectionRegistry::default();
        let (one, other) = (AgentId::new("a").unwrap(), AgentId::new("b").unwrap());
        let guards: Vec<_> = std::iter::from_fn(|| registry.register(&one)).collect();
        assert_eq!(guards.len(), MAX_CONNECTIONS_PER_AGENT);
        assert!(registry.register(&other).is_some());
    }

    #[test]
    fn stream_requests_do_not_wait_for_an_agent_that_does_not_read() {
        let registry = ConnectionRegistry::default();
        let agent = AgentId::new("a").unwrap();
        let (guard, _requests) = registry.register(&agent).unwrap();
        guard.set_joined(Epoch(7), true);
        let request = || StreamOpenFrame {
            stream_id: "1-00000000000000000000000000000007".parse().unwrap(),
            session_id: "s".parse().unwrap(),
            start_id: regent_types::StartId::default(),
            target: StreamTarget::Port(PortTarget(None)),
            url: String::new(),
            timeout_ms: 1,
            on_demand: None,
        };
        let sent = std::iter::repeat_with(|| registry.request_stream(&agent, Epoch(7), request()));
        assert_eq!(sent.take_while(Option::is_some).count(), STREAM_REQUEST_QUEUE);
    }

    #[tokio::test]
    async fn wake_up_before_waiting_is_not_lost() {
        let registry = ConnectionRegistry::default();
        let agent = AgentId::new("a").unwrap();
        let (guard, _) = registry.register(&agent).unwrap();
        registry.wake(&agent);
        registry.wake(&agent);
        assert!(matches!(guard.woken().await, WakeReason::StateChanged));
        registry.close_all("bye");
        assert!(matches!(guard.woken().await, WakeReason::Close(reason) if reason == "bye"));
        assert_eq!(*registry.count().borrow(), 1);
        drop(guard);
        assert_eq!(*registry.count().borrow(), 0);
        registry.wake(&agent);
    }
}
