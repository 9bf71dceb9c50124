//! Relays DNS between a sandbox and the name servers of the machine.
//!
//! A sandbox cannot reach name servers on loopback or IPv6, and slirp4netns would ask only the first one. So each name server
//! has an address in the sandbox. Process 1 opens the sockets, and a thread of the shim serves them. The program's resolver
//! chooses among the servers, as it would on the machine.
//!
//! Invariant: messages are not parsed beyond their id, and go only to port 53 of a server in the machine's `resolv.conf`.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use regent_linux::firewall::{DNS_PORT, name_servers, resolver_settings};
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// Addresses of the name servers in a sandbox. The C library uses at most three.
const ADDRESSES: [Ipv4Addr; 3] = [
    Ipv4Addr::new(127, 0, 53, 1),
    Ipv4Addr::new(127, 0, 53, 2),
    Ipv4Addr::new(127, 0, 53, 3),
];
/// Largest datagram that resolvers ask for (RFC 6891).
const MAX_DATAGRAM_BYTES: usize = 4096;
/// Bytes of a connection in each direction. Fits the largest message.
const MAX_STREAM_BYTES: u64 = 66 << 10;
/// Queries or connections in flight for each socket. A further one evicts the oldest.
const MAX_IN_FLIGHT: usize = 256;
/// Unanswered attempts to connect to one server. A further one fails, because the machine tracks each for two minutes.
const MAX_CONNECTING: usize = 32;
/// Lifetime of a query or connection. The C library waits for 5 s.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum interval between queries, on average. The session's CPU limit does not cover the shim.
const QUERY_INTERVAL: Duration = Duration::from_micros(500);
/// Minimum interval between connections, on average. The machine tracks each of them for 10 s after its end.
const CONNECTION_INTERVAL: Duration = Duration::from_millis(10);
/// Minimum lifetime of a port. The machine tracks each one for 30 s.
const PORT_INTERVAL: Duration = Duration::from_millis(100);
/// Queries between two pauses.
const MAX_BURST: u32 = 16;

/// Returns the sandbox's `resolv.conf` for a machine with the given `resolv.conf` and host name.
pub(super) fn settings(machine: &str, host: &str) -> String {
    let addresses = ADDRESSES.iter().take(name_servers(machine).len());
    let mut lines: Vec<_> = addresses.map(|address| format!("nameserver {address}")).collect();
    // The machine's domain is the default of the search list. A later `domain` or `search` line replaces it.
    if let Some((_, domain)) = host.trim().split_once('.') {
        lines.push(format!("domain {domain}"));
    }
    lines.extend(
        machine
            .lines()
            .filter(|line| !line.starts_with("nameserver"))
            .map(str::to_owned),
    );
    lines.join("\n") + "\n"
}

/// Opens a UDP and a TCP socket for each name server, in the network of the caller.
pub(super) fn listen() -> io::Result<Vec<OwnedFd>> {
    let mut sockets = Vec::new();
    for address in ADDRESSES {
        sockets.push(std::net::UdpSocket::bind((address, DNS_PORT))?.into());
        sockets.push(std::net::TcpListener::bind((address, DNS_PORT))?.into());
    }
    Ok(sockets)
}

/// Serves the sockets of [`listen`] until this process ends.
pub(super) fn serve(sockets: Vec<OwnedFd>) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let context = runtime.enter();
    for (index, socket) in sockets.into_iter().enumerate() {
        rustix::io::ioctl_fionbio(&socket, true)?;
        // Each name server has a UDP socket, followed by a TCP socket.
        let server_index = index / 2;
        if index % 2 == 0 {
            tokio::spawn(relay_datagrams(UdpSocket::from_std(socket.into())?, server_index));
        } else {
            tokio::spawn(relay_connections(
                TcpListener::from_std(socket.into())?,
                server_index,
            ));
        }
    }
    drop(context);
    std::thread::Builder::new()
        .spawn(move || runtime.block_on(std::future::pending::<()>()))
        .map(drop)
}

/// Relays queries through one port of the machine, so that sandboxes cannot use up the ports. The port changes only while
/// no query is open.
async fn relay_datagrams(socket: UdpSocket, server_index: usize) {
    let mut upstream = Upstream::default();
    let mut pace = Pace::default();
    loop {
        let mut query = Vec::with_capacity(MAX_DATAGRAM_BYTES);
        let relayed = tokio::select! {
            biased;
            answered = upstream.answer(&socket) => answered,
            received = socket.recv_buf_from(&mut query) => {
                pace.wait(QUERY_INTERVAL).await;
                let Ok((_, client)) = received else { continue };
                upstream.ask(server(server_index), query, client).await
            }
        };
        if relayed.is_err() {
            for query in upstream.open.drain(..) {
                // If this datagram is lost, the resolver asks again.
                let _ = socket.try_send_to(&refusal(query.message), query.client);
            }
        }
    }
}

/// Socket to one name server, with the queries that wait for an answer.
#[derive(Default)]
struct Upstream {
    socket: Option<UdpSocket>,
    opened_at: Option<Instant>,
    open: VecDeque<Query>,
}

struct Query {
    /// Id under which the query went to the server. Differs from the id in `message` if another open query had that id.
    id: [u8; 2],
    message: Vec<u8>,
    client: SocketAddr,
    sent_at: Instant,
}

impl Upstream {
    /// Sends a client's query to the server. Ignores a message that is too short to have an id.
    async fn ask(&mut self, server: SocketAddr, message: Vec<u8>, client: SocketAddr) -> io::Result<()> {
        let Some((&(mut id), rest)) = message.split_first_chunk() else {
            return Ok(());
        };
        self.open.retain(|query| query.sent_at.elapsed() < QUERY_TIMEOUT);
        if self.open.len() == MAX_IN_FLIGHT {
            self.open.pop_front();
        }

        // Answers are matched to clients by id, so each open query needs an id of its own.
        let taken: BTreeSet<_> = self.open.iter().map(|query| query.id).collect();
        while taken.contains(&id) {
            id = u16::from_be_bytes(id).wrapping_add(1).to_be_bytes();
        }
        let sent = [&id, rest].concat();
        self.open.push_back(Query {
            id,
            message,
            client,
            sent_at: Instant::now(),
        });

        // The answers to earlier queries arrive at the current port.
        let awaits_answers = !taken.is_empty();
        let keeps_port = awaits_answers || self.opened_at.is_some_and(|at| at.elapsed() < PORT_INTERVAL);
        let socket = match self.socket.take() {
            Some(socket) if keeps_port && socket.peer_addr()? == server => socket,
            _ => {
                let any: IpAddr = if server.is_ipv4() {
                    Ipv4Addr::UNSPECIFIED.into()
                } else {
                    Ipv6Addr::UNSPECIFIED.into()
                };
                let socket = UdpSocket::bind((any, 0)).await?;
                socket.connect(server).await?;
                self.opened_at = Some(Instant::now());
                socket
            }
        };
        self.socket.insert(socket).send(&sent).await.map(drop)
    }

    /// Passes the next answer to its client. Cancelling this call loses no answer.
    async fn answer(&mut self, clients: &UdpSocket) -> io::Result<()> {
        let Some(socket) = &self.socket else {
            return std::future::pending().await;
        };
        let mut answer = vec![0; MAX_DATAGRAM_BYTES];
        let size = socket.recv(&mut answer).await?;
        let position = self
            .open
            .iter()
            .position(|query| answer[..size].starts_with(&query.id));
        if let Some(query) = position.and_then(|position| self.open.remove(position)) {
            // The client expects the id that it chose, which `ask` may have replaced.
            answer[..2].copy_from_slice(&query.message[..2]);
            // If this datagram is lost, the resolver asks again.
            let _ = clients.try_send_to(&answer[..size], query.client);
        }
        Ok(())
    }
}

/// Turns a query into the answer REFUSED (RFC 1035, 4.1.1), so that the resolver asks the next server immediately.
fn refusal(mut query: Vec<u8>) -> Vec<u8> {
    const RESPONSE_FLAG: u8 = 0x80;
    const REFUSED: u8 = 5;
    if let [_, _, flags, code, ..] = &mut query[..] {
        *flags |= RESPONSE_FLAG;
        *code = REFUSED;
    }
    query
}

async fn relay_connections(listener: TcpListener, server_index: usize) {
    let mut in_flight = VecDeque::<JoinHandle<_>>::new();
    let mut pace = Pace::default();
    let connecting = Arc::new(Semaphore::new(MAX_CONNECTING));
    loop {
        let accepted = listener.accept().await;
        let attempt = connecting.clone().try_acquire_owned();
        let relay = async move {
            let client = accepted?.0;
            let attempt = attempt.map_err(io::Error::other)?;
            let server = TcpStream::connect(server(server_index)).await?;
            drop(attempt);
            relay_connection(client, server).await
        };
        in_flight.retain(|task| !task.is_finished());
        if in_flight.len() == MAX_IN_FLIGHT
            && let Some(oldest) = in_flight.pop_front()
        {
            oldest.abort();
        }
        // After a failure, the resolver asks again.
        in_flight.push_back(tokio::spawn(timeout(QUERY_TIMEOUT, relay)));
        pace.wait(CONNECTION_INTERVAL).await;
    }
}

/// Relays until one side closes. Resets the connection to the server, because a close would keep a port of the machine for a minute.
async fn relay_connection(mut client: TcpStream, mut server: TcpStream) -> io::Result<u64> {
    server.set_zero_linger()?;
    let (queries, mut to_client) = client.split();
    let (answers, mut to_server) = server.split();
    let mut queries = queries.take(MAX_STREAM_BYTES);
    let mut answers = answers.take(MAX_STREAM_BYTES);
    let mut asking = pin!(tokio::io::copy(&mut queries, &mut to_server));
    let mut first = [0];
    // A client that closes before the first answer may still read, so that close does not end the relay.
    let is_asking = tokio::select! {
        _ = &mut asking => false,
        _ = answers.get_mut().peek(&mut first) => true,
    };
    tokio::select! {
        biased;
        ended = tokio::io::copy(&mut answers, &mut to_client) => ended,
        ended = asking, if is_asking => ended,
    }
}

/// Rate limiter that pauses once after every [`MAX_BURST`] queries.
#[derive(Default)]
struct Pace {
    /// Queries since the last pause.
    burst: u32,
}

impl Pace {
    async fn wait(&mut self, interval: Duration) {
        self.burst = (self.burst + 1) % MAX_BURST;
        if self.burst == 0 {
            tokio::time::sleep(interval * MAX_BURST).await;
        }
    }
}

/// Returns a current name server of the machine. DHCP and VPNs change them while a session runs.
fn server(server_index: usize) -> SocketAddr {
    let servers = name_servers(&resolver_settings());
    servers[server_index % servers.len()]
}
