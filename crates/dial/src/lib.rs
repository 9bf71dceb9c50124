//! TCP connections to hosts with several addresses, directly or through a proxy.
//!
//! Nodes, agents and clients all connect through this crate. Some addresses of a name may not answer, often
//! IPv6 addresses without a route. So IPv4 and IPv6 are tried in parallel as in RFC 8305, and the addresses
//! of one family share the timeout. [`Proxies`] decides which connections use a proxy, and [`with_scheme`] which use TLS.

mod backoff;
mod proxy;
mod resolver;
mod scheme;

use std::error::Error;
use std::io;
#[cfg(unix)]
use std::os::fd::AsFd as AsSocket;
#[cfg(windows)]
use std::os::windows::io::AsSocket;
use std::time::Duration;

use http::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tower::{Service, ServiceExt as _};

pub use backoff::Backoff;
pub use proxy::{Proxies, Proxy, UnsupportedProxy};
pub use resolver::{is_lookup_pending, resolve};
pub use scheme::{is_on_loopback, with_scheme};

/// Silence on a connection after which TCP checks that the other host still answers.
const KEEPALIVE_TIME: Duration = Duration::from_mins(1);
/// Interval of these checks.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);
/// Unanswered checks after which the connection ends. Together 5 min, so that short network failures have no effect.
#[cfg(unix)]
const KEEPALIVE_RETRIES: u32 = 8;

/// Ends a connection if the other host vanishes without closing it. Applied to a listening socket, it covers all accepted
/// connections.
///
/// A timeout in the application could not distinguish a host that vanished from a program that does not read.
pub fn detect_vanished_host(socket: &impl AsSocket) -> io::Result<()> {
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE_TIME)
        .with_interval(KEEPALIVE_INTERVAL);
    // Windows makes 10 checks. Its older versions and Wine reject this option.
    #[cfg(unix)]
    let keepalive = keepalive.with_retries(KEEPALIVE_RETRIES);
    SockRef::from(socket).set_tcp_keepalive(&keepalive)
}

/// Connects to `address`, given as `host:port`. The timeout starts after name resolution.
pub async fn connect(address: &str, timeout: Duration) -> io::Result<TcpStream> {
    open(connector(resolver::Resolver, timeout), address).await
}

fn connector<R>(resolver: R, timeout: Duration) -> HttpConnector<R> {
    let mut connector = HttpConnector::new_with_resolver(resolver);
    connector.set_connect_timeout(Some(timeout));
    connector
}

/// Connects with a connector of hyper, which expects a URL.
async fn open<C>(connector: C, address: &str) -> io::Result<TcpStream>
where
    C: Service<Uri, Response = TokioIo<TcpStream>, Error: Error + 'static>,
{
    let url = format!("http://{address}").parse();
    let url =
        url.map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, format!("{address:?}: {error}")))?;
    let connected = connector.oneshot(url).await;
    let stream = connected
        .map(TokioIo::into_inner)
        .map_err(|error| cause(&error))?;
    detect_vanished_host(&stream)?;
    Ok(stream)
}

/// Returns the I/O error that caused an error of hyper.
fn cause(error: &(dyn Error + 'static)) -> io::Error {
    let mut causes = std::iter::successors(Some(error), |&error| error.source());
    match causes.find_map(|cause| cause.downcast_ref::<io::Error>()) {
        Some(io) => match io.raw_os_error() {
            Some(code) => io::Error::from_raw_os_error(code),
            None => io::Error::new(io.kind(), io.to_string()),
        },
        None => io::Error::other(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::net::SocketAddr;

    use hyper_util::client::legacy::connect::dns::Name;
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    /// Creates an address that never answers: its backlog is full, so the kernel drops new connections.
    async fn dead(address: SocketAddr) -> io::Result<impl Sized> {
        let new = || {
            if address.is_ipv4() {
                TcpSocket::new_v4()
            } else {
                TcpSocket::new_v6()
            }
        };
        let socket = new()?;
        socket.bind(address)?;
        let listener = socket.listen(0)?;
        let mut queued = Vec::new();
        for _ in 0..3 {
            let connecting = new()?.connect(address);
            queued.push(tokio::time::timeout(Duration::from_millis(20), connecting).await);
        }
        Ok((listener, queued))
    }

    #[tokio::test]
    async fn both_sides_of_a_connection_detect_a_vanished_host() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        detect_vanished_host(&listener).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let connected = connect(&address, Duration::from_secs(10)).await.unwrap();
        let accepted = listener.accept().await.unwrap().0;
        for stream in [connected, accepted] {
            assert!(SockRef::from(&stream).keepalive().unwrap());
        }
    }

    /// Regression: all addresses of a name shared one timeout, and the first address used it up.
    #[tokio::test]
    async fn unreachable_addresses_do_not_hide_a_reachable_one() {
        let good = TcpListener::bind("127.0.0.3:0").await.unwrap();
        let port = good.local_addr().unwrap().port();
        let address = |ip: &str| SocketAddr::new(ip.parse().unwrap(), port);
        let dead_v4 = dead(address("127.0.0.2")).await.unwrap();
        // Without IPv6, this address refuses connections immediately.
        let dead_v6 = dead(address("::1")).await;

        let addresses = ["::1", "127.0.0.2", "127.0.0.3"].map(address);
        let resolver =
            tower::service_fn(move |_: Name| async move { Ok::<_, io::Error>(addresses.into_iter()) });
        let connector = connector(resolver, Duration::from_millis(500));
        let stream = open(connector, &format!("node.test:{port}")).await.unwrap();
        assert_eq!(stream.peer_addr().unwrap(), good.local_addr().unwrap());
        drop((dead_v4, dead_v6));
    }
}
