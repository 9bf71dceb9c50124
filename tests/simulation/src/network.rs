//! Simulated TCP connections between machines.
//!
//! Data in one direction arrives in order, after the delay of the link. Data that cannot pass, because of a
//! partition or a machine without power, is sent again with growing pauses and arrives when the link works again. A
//! connection therefore hangs during a partition and survives a short one. A process that exits closes its
//! connections. A machine that loses its power does not, and after a restart it answers old connections with a
//! reset.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::task::Waker;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use xxhash_rust::xxh3::xxh3_64;

use crate::trace::Trace;

/// Index of a machine.
pub type Host = usize;

/// Maximum number of bytes in one direction of a connection that are in flight or unread. Corresponds to the TCP
/// windows.
pub(crate) const WINDOW_BYTES: usize = 256 * 1024;
/// Shortest and longest pause before data is sent again. As in Linux, except that the longest pause there is two
/// minutes.
const RESEND_MIN_MS: u64 = 200;
const RESEND_MAX_MS: u64 = 6_400;
/// Pause before a connection request is sent again.
const CONNECT_RETRY_MS: u64 = 1_000;

/// Link from one machine to another, in one direction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Link {
    /// Whether the link drops everything.
    pub cut: bool,
    /// Minimum delay in milliseconds. At least one.
    pub delay_ms: u64,
    /// Maximum random delay in addition, in milliseconds.
    pub jitter_ms: u64,
}

impl Default for Link {
    fn default() -> Self {
        Self {
            cut: false,
            delay_ms: 1,
            jitter_ms: 1,
        }
    }
}

/// Simulated network. Clones share it.
#[derive(Clone)]
pub struct Network(Arc<Mutex<Inner>>);

impl fmt::Debug for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Network").finish_non_exhaustive()
    }
}

pub(crate) struct Inner {
    pub(crate) now: u64,
    rng: StdRng,
    trace: Trace,
    links: BTreeMap<(Host, Host), Link>,
    pub(crate) ports: BTreeMap<(Host, u16), Listener>,
    /// Machines without power.
    powered_off: BTreeSet<Host>,
    /// Ports at which a firewall drops everything. The connections that their machine opens still work.
    blocked: BTreeSet<(Host, u16)>,
    pub(crate) connections: BTreeMap<u64, Connection>,
    pub(crate) next_connection: u64,
    events: BinaryHeap<Reverse<(u64, u64, NetworkEvent)>>,
    next_event: u64,
    delivered: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum NetworkEvent {
    /// A connection request arrives at the other machine.
    ConnectRequest(u64),
    /// The response to a connection request arrives.
    ConnectResponse(u64, bool),
    /// Data arrives at this side.
    Arrival(u64, Side),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Side {
    Client,
    Server,
}

impl Side {
    pub(crate) fn other(self) -> Self {
        match self {
            Self::Client => Self::Server,
            Self::Server => Self::Client,
        }
    }
}

#[derive(Default)]
pub(crate) struct Listener {
    pub(crate) waiting: VecDeque<u64>,
    pub(crate) waker: Option<Waker>,
}

pub(crate) struct Connection {
    pub(crate) client: Endpoint,
    pub(crate) server: Endpoint,
    pub(crate) port: u16,
    pub(crate) state: ConnectState,
    pub(crate) waker: Option<Waker>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConnectState {
    Requested,
    Refused,
    Established,
}

/// One side of a connection: received data, and data that is in flight to it.
pub(crate) struct Endpoint {
    pub(crate) host: Host,
    /// Whether the process still has the reading and the writing half.
    pub(crate) reading: bool,
    pub(crate) writing: bool,
    /// Whether the machine lost its power and does not know the connection any longer.
    pub(crate) forgotten: bool,
    pub(crate) inbox: VecDeque<Bytes>,
    pub(crate) unread: usize,
    pub(crate) closed: bool,
    pub(crate) reset: bool,
    pub(crate) reader: Option<Waker>,
    /// Waker of the task that waits to send to this side.
    pub(crate) sender: Option<Waker>,
    in_flight: VecDeque<(u64, Segment)>,
    pub(crate) in_flight_bytes: usize,
    resend_ms: u64,
    scheduled: bool,
}

pub(crate) enum Segment {
    Data(Bytes),
    Close,
    Reset,
}

impl Endpoint {
    pub(crate) fn new(host: Host) -> Self {
        Self {
            host,
            reading: true,
            writing: true,
            forgotten: false,
            inbox: VecDeque::new(),
            unread: 0,
            closed: false,
            reset: false,
            reader: None,
            sender: None,
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            resend_ms: RESEND_MIN_MS,
            scheduled: false,
        }
    }

    fn is_closed(&self) -> bool {
        self.forgotten || !(self.reading || self.writing)
    }

    fn wake(&mut self) {
        for waker in [self.reader.take(), self.sender.take()].into_iter().flatten() {
            waker.wake();
        }
    }
}

impl Connection {
    pub(crate) fn end(&mut self, side: Side) -> &mut Endpoint {
        match side {
            Side::Client => &mut self.client,
            Side::Server => &mut self.server,
        }
    }
}

/// Returns the address of a port on a machine.
pub fn address(host: Host, port: u16) -> SocketAddr {
    let last = u8::try_from(host + 1).unwrap_or(u8::MAX);
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 0, 0, last)), port)
}

pub(crate) fn host_of(address: SocketAddr) -> Option<Host> {
    match address.ip() {
        IpAddr::V4(ip) if ip.octets()[..3] == [10, 0, 0] => usize::from(ip.octets()[3]).checked_sub(1),
        IpAddr::V4(_) | IpAddr::V6(_) => None,
    }
}

impl Network {
    /// Creates a network without partitions.
    pub fn new(seed: u64, trace: Trace) -> Self {
        Self(Arc::new(Mutex::new(Inner {
            now: 0,
            rng: StdRng::seed_from_u64(seed),
            trace,
            links: BTreeMap::new(),
            ports: BTreeMap::new(),
            powered_off: BTreeSet::new(),
            blocked: BTreeSet::new(),
            connections: BTreeMap::new(),
            next_connection: 0,
            events: BinaryHeap::new(),
            next_event: 0,
            delivered: 0,
        })))
    }

    /// Advances to `now` and delivers everything that arrives until then.
    pub fn advance(&self, now: u64) {
        let mut inner = self.lock();
        inner.now = now;
        while let Some(Reverse((at, _, _))) = inner.events.peek()
            && *at <= now
        {
            if let Some(Reverse((_, _, event))) = inner.events.pop() {
                inner.handle(event);
            }
        }
    }

    /// Returns the simulated time in milliseconds.
    pub fn now(&self) -> u64 {
        self.lock().now
    }

    /// Returns the number of delivered segments.
    pub fn delivered(&self) -> u64 {
        self.lock().delivered
    }

    /// Changes the link from one machine to another.
    pub fn set(&self, from: Host, to: Host, change: impl FnOnce(&mut Link)) {
        change(self.lock().links.entry((from, to)).or_default());
    }

    /// Drops all traffic to a port, also on existing connections.
    pub fn block(&self, host: Host, port: u16) {
        self.lock().blocked.insert((host, port));
    }

    /// Removes all partitions, blocks and delays.
    pub fn heal(&self) {
        let mut inner = self.lock();
        inner.links.clear();
        inner.blocked.clear();
    }

    /// Resets all connections between two machines.
    pub fn reset(&self, a: Host, b: Host) {
        let mut inner = self.lock();
        let between: Vec<u64> = inner
            .connections
            .iter()
            .filter(|(_, connection)| {
                let ends = (connection.client.host, connection.server.host);
                ends == (a, b) || ends == (b, a)
            })
            .map(|(id, _)| *id)
            .collect();
        for id in between {
            inner.send(id, Side::Client, Segment::Reset);
            inner.send(id, Side::Server, Segment::Reset);
        }
    }

    /// Cuts the power of a machine. It sends nothing from now on, and does not close its connections.
    pub fn power_off(&self, host: Host) {
        let mut inner = self.lock();
        inner.powered_off.insert(host);
        for connection in inner.connections.values_mut() {
            for side in [Side::Client, Side::Server] {
                let end = connection.end(side);
                if end.host == host {
                    end.forgotten = true;
                    end.inbox.clear();
                }
            }
        }
    }

    /// Restores the power of a machine.
    pub fn power_on(&self, host: Host) {
        self.lock().powered_off.remove(&host);
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock()
    }
}

impl Inner {
    pub(crate) fn schedule(&mut self, at: u64, event: NetworkEvent) {
        self.next_event += 1;
        self.events.push(Reverse((at, self.next_event, event)));
    }

    fn link(&self, from: Host, to: Host) -> Link {
        self.links.get(&(from, to)).copied().unwrap_or_default()
    }

    /// Returns whether data of a connection can get from one machine to the other.
    fn passes(&self, id: u64, from: Host, to: Host) -> bool {
        let connection = self.connections.get(&id);
        let is_blocked = connection.is_some_and(|one| self.blocked.contains(&(one.server.host, one.port)));
        from == to || !(self.link(from, to).cut || self.powered_off.contains(&to) || is_blocked)
    }

    pub(crate) fn delay(&mut self, from: Host, to: Host) -> u64 {
        let link = self.link(from, to);
        link.delay_ms.max(1) + self.rng.random_range(0..=link.jitter_ms)
    }

    fn handle(&mut self, event: NetworkEvent) {
        match event {
            NetworkEvent::ConnectRequest(id) => self.on_connect_request(id),
            NetworkEvent::ConnectResponse(id, made) => self.on_connect_response(id, made),
            NetworkEvent::Arrival(id, side) => self.on_arrival(id, side),
        }
    }

    fn on_connect_request(&mut self, id: u64) {
        let Some(connection) = self.connections.get(&id) else {
            return;
        };
        let (from, to, port) = (connection.client.host, connection.server.host, connection.port);
        if connection.client.is_closed() {
            self.connections.remove(&id);
            return;
        }
        if !self.passes(id, from, to) {
            return self.schedule(self.now + CONNECT_RETRY_MS, NetworkEvent::ConnectRequest(id));
        }
        let made = match self.ports.get_mut(&(to, port)) {
            None => false,
            Some(listener) => {
                listener.waiting.push_back(id);
                if let Some(waker) = listener.waker.take() {
                    waker.wake();
                }
                true
            }
        };
        self.trace.note(
            self.now,
            format_args!("connection {id} {from} to {to}:{port} {made}"),
        );
        let at = self.now + self.delay(to, from);
        self.schedule(at, NetworkEvent::ConnectResponse(id, made));
    }

    fn on_connect_response(&mut self, id: u64, made: bool) {
        let Some(connection) = self.connections.get(&id) else {
            return;
        };
        let (from, to) = (connection.server.host, connection.client.host);
        if !self.passes(id, from, to) {
            return self.schedule(
                self.now + CONNECT_RETRY_MS,
                NetworkEvent::ConnectResponse(id, made),
            );
        }
        let Some(connection) = self.connections.get_mut(&id) else {
            return;
        };
        connection.state = if made {
            ConnectState::Established
        } else {
            ConnectState::Refused
        };
        if let Some(waker) = connection.waker.take() {
            waker.wake();
        }
        if !made {
            // The client notices this and removes the connection.
            return;
        }
        if connection.client.is_closed() {
            self.send(id, Side::Server, Segment::Reset);
        }
    }

    /// Sends a segment to one side of a connection.
    pub(crate) fn send(&mut self, id: u64, side: Side, segment: Segment) {
        let Some(connection) = self.connections.get_mut(&id) else {
            return;
        };
        let from = connection.end(side.other()).host;
        let to = connection.end(side).host;
        let delay = self.delay(from, to);
        let now = self.now;
        let Some(connection) = self.connections.get_mut(&id) else {
            return;
        };
        let end = connection.end(side);
        let mut at = now + delay;
        if let Segment::Data(bytes) = &segment {
            end.in_flight_bytes += bytes.len();
        }
        // Segments stay in order, whatever their delays are.
        at = at.max(end.in_flight.back().map_or(0, |(at, _)| *at));
        end.in_flight.push_back((at, segment));
        if !end.scheduled {
            end.scheduled = true;
            self.schedule(at, NetworkEvent::Arrival(id, side));
        }
    }

    fn on_arrival(&mut self, id: u64, side: Side) {
        let Some(connection) = self.connections.get_mut(&id) else {
            return;
        };
        let (from, to) = (connection.end(side.other()).host, connection.end(side).host);
        connection.end(side).scheduled = false;
        if !self.passes(id, from, to) {
            let now = self.now;
            let Some(connection) = self.connections.get_mut(&id) else {
                return;
            };
            let end = connection.end(side);
            let again = now + end.resend_ms;
            end.resend_ms = (end.resend_ms * 2).min(RESEND_MAX_MS);
            end.scheduled = true;
            return self.schedule(again, NetworkEvent::Arrival(id, side));
        }
        let now = self.now;
        let mut answer_reset = false;
        let Some(connection) = self.connections.get_mut(&id) else {
            return;
        };
        let end = connection.end(side);
        end.resend_ms = RESEND_MIN_MS;
        while let Some((at, _)) = end.in_flight.front()
            && *at <= now
        {
            let Some((_, segment)) = end.in_flight.pop_front() else {
                break;
            };
            self.delivered += 1;
            match segment {
                Segment::Data(bytes) => {
                    let (length, sum) = (bytes.len(), xxh3_64(&bytes));
                    self.trace
                        .note(now, format_args!("{from} to {to} {id} {length} {sum:016x}"));
                    end.in_flight_bytes -= length;
                    if end.forgotten || !end.reading {
                        answer_reset = true;
                    } else if !end.reset {
                        end.unread += length;
                        end.inbox.push_back(bytes);
                    }
                }
                Segment::Close => {
                    self.trace.note(now, format_args!("{from} to {to} {id} closed"));
                    end.closed = true;
                }
                Segment::Reset => {
                    self.trace.note(now, format_args!("{from} to {to} {id} reset"));
                    end.reset = true;
                    end.inbox.clear();
                }
            }
        }
        end.wake();
        let next = end.in_flight.front().map(|(at, _)| *at);
        if let Some(next) = next {
            end.scheduled = true;
            self.schedule(next, NetworkEvent::Arrival(id, side));
        }
        // A task that waits to send to a side that was reset must notice this as well.
        if let Some(connection) = self.connections.get_mut(&id)
            && connection.end(side).reset
        {
            connection.end(side.other()).wake();
        }
        if answer_reset {
            self.send(id, side.other(), Segment::Reset);
        }
        self.remove_if_finished(id);
    }

    /// Removes a connection that both sides have closed and that has no data in flight.
    fn remove_if_finished(&mut self, id: u64) {
        let finished = |end: &Endpoint| end.is_closed() && end.in_flight.is_empty();
        if self
            .connections
            .get(&id)
            .is_some_and(|connection| finished(&connection.client) && finished(&connection.server))
        {
            self.connections.remove(&id);
        }
    }

    /// Closes one half of a side. Closing the writing half notifies the other side.
    pub(crate) fn close_half(&mut self, id: u64, side: Side, half: Half) {
        let Some(connection) = self.connections.get_mut(&id) else {
            return;
        };
        let end = connection.end(side);
        let (forgotten, was_writing) = (end.forgotten, end.writing);
        match half {
            Half::Reader => end.reading = false,
            Half::Writer => end.writing = false,
        }
        if half == Half::Writer && was_writing && !forgotten {
            self.send(id, side.other(), Segment::Close);
        }
        self.remove_if_finished(id);
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Half {
    Reader,
    Writer,
}
