//! Relays DNS between a sandbox and the name servers of the machine.
//!
//! A sandbox cannot reach name servers on loopback or IPv6, and slirp4netns would ask only the first one. So each name server
//! has an address in the sandbox. Process 1 opens the sockets, and a thread of the shim serves them. The program's resolver
//! chooses among the servers, as it would on the machine.
//!
//! Invariant: messages are not parsed, and go only to port 53 of a server in the machine's `resolv.conf`.

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use regent_runtime::firewall::{DNS_PORT, name_servers, resolver_settings};
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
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
/// Lifetime of a query or connection. The C library waits for 5 s.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum interval between queries, on average. The session's CPU limit does not cover the shim.
const QUERY_INTERVAL: Duration = Duration::from_micros(500);
/// Queries between two pauses.
const MAX_BURST: u32 = 16;

/// Returns the sandbox's `resolv.conf` for that of a machine with this host name.
pub(super) fn settings(machine: &str, host: &str) -> String {
    let addresses = ADDRESSES.iter().take(name_servers(machine).len());
    let mut lines: Vec<_> = addresses.map(|address| format!("nameserver {address}")).collect();
    // The default of the search list. A later line replaces it.
    lines.extend(
        host.trim()
            .split_once('.')
            .map(|(_, domain)| format!("domain {domain}")),
    );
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
        if index % 2 == 0 {
            tokio::spawn(relay_datagrams(UdpSocket::from_std(socket.into())?, index / 2));
        } else {
            tokio::spawn(relay_connections(
                TcpListener::from_std(socket.into())?,
                index / 2,
            ));
        }
    }
    drop(context);
    std::thread::Builder::new()
        .spawn(move || runtime.block_on(std::future::pending::<()>()))
        .map(drop)
}

async fn relay_datagrams(socket: UdpSocket, number: usize) {
    let (socket, mut exchanges) = (Arc::new(socket), Exchanges::default());
    loop {
        let (socket, mut query) = (socket.clone(), Vec::with_capacity(MAX_DATAGRAM_BYTES));
        let received = socket.recv_buf_from(&mut query).await;
        let relay = async move {
            let (_, client) = received?;
            let answer = ask(server(number), &query)
                .await
                .unwrap_or_else(|_| refusal(query));
            socket.send_to(&answer, client).await
        };
        exchanges.start(relay).await;
    }
}

async fn ask(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let any: IpAddr = if server.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(query).await?;
    let mut answer = vec![0; MAX_DATAGRAM_BYTES];
    let size = socket.recv(&mut answer).await?;
    answer.truncate(size);
    Ok(answer)
}

/// Turns a query into the answer REFUSED (RFC 1035, 4.1.1), so that the resolver asks the next server immediately.
fn refusal(mut query: Vec<u8>) -> Vec<u8> {
    if let [_, _, flags, code, ..] = &mut query[..] {
        (*flags, *code) = (*flags | 0x80, 5);
    }
    query
}

async fn relay_connections(listener: TcpListener, number: usize) {
    let mut exchanges = Exchanges::default();
    loop {
        let accepted = listener.accept().await;
        let relay = async move {
            let limited = |stream: TcpStream| {
                let (reader, writer) = stream.into_split();
                tokio::io::join(reader.take(MAX_STREAM_BYTES), writer)
            };
            let (client, server) = (accepted?.0, TcpStream::connect(server(number)).await?);
            tokio::io::copy_bidirectional(&mut limited(client), &mut limited(server)).await
        };
        exchanges.start(relay).await;
    }
}

#[derive(Default)]
struct Exchanges {
    in_flight: VecDeque<JoinHandle<()>>,
    /// Queries since the last pause.
    burst: u32,
}

impl Exchanges {
    /// Starts an exchange, and waits until the next one may start. After a failure, the resolver asks again.
    async fn start<T>(&mut self, exchange: impl Future<Output = io::Result<T>> + Send + 'static) {
        self.in_flight.retain(|task| !task.is_finished());
        if self.in_flight.len() == MAX_IN_FLIGHT
            && let Some(oldest) = self.in_flight.pop_front()
        {
            oldest.abort();
        }
        self.in_flight.push_back(tokio::spawn(async {
            drop(timeout(QUERY_TIMEOUT, exchange).await);
        }));
        self.burst = (self.burst + 1) % MAX_BURST;
        if self.burst == 0 {
            tokio::time::sleep(QUERY_INTERVAL * MAX_BURST).await;
        }
    }
}

/// Returns a current name server of the machine. DHCP and VPNs change them while a session runs.
fn server(number: usize) -> SocketAddr {
    let servers = name_servers(&resolver_settings());
    servers[number % servers.len()]
}
