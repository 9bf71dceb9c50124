//! Serves a Unix socket on a port of loopback, but only to the Unix user of the session.
//!
//! A session without a sandbox shares loopback with all users of its machine, and its tools have no password of their own. Such a
//! tool listens on a Unix socket in a private folder, behind `"$REGENT_PORT_GUARD" internal private-port PORT SOCKET`.
//!
//! Invariant: a connection passes only if the kernel names this user as the owner of its other end.

use std::io::{self, Write as _};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use procfs::net::TcpNetEntry;
use rustix::process::{Signal, geteuid, set_parent_process_death_signal};
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::sync::Semaphore;

/// Variable with the path of `regent`. Only sessions without a sandbox have it.
pub(crate) const VARIABLE: &str = "REGENT_PORT_GUARD";
/// Maximum number of parallel connections. Each needs two of the usual 1,024 descriptors.
const MAX_CONNECTIONS: usize = 500;
/// Number of searches for the other end. The kernel can skip a socket while others are opened or closed.
const SEARCHES: usize = 3;
/// Interval of looking for the socket, and of repeating an `accept` that lacks descriptors.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Main function of `regent internal private-port PORT SOCKET`. Runs until its parent ends.
pub(crate) fn main(port: u16, socket: &Path) -> ExitCode {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let Err(error) = runtime.and_then(|runtime| runtime.block_on(serve(port, socket)));
    let _ = writeln!(io::stderr(), "cannot serve port {port}: {error}");
    ExitCode::FAILURE
}

async fn serve(port: u16, socket: &Path) -> io::Result<!> {
    set_parent_process_death_signal(Some(Signal::TERM))?;
    // An open port tells the agent that the program is ready.
    while !socket.exists() {
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await?;
    let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    loop {
        let slot = slots.clone().acquire_owned().await.map_err(io::Error::other)?;
        let Ok((client, _)) = listener.accept().await else {
            tokio::time::sleep(RETRY_INTERVAL).await;
            continue;
        };
        let socket = socket.to_owned();
        tokio::spawn(async move {
            // The client sees each failure as the end of its connection.
            let _ = relay(client, &socket).await;
            drop(slot);
        });
    }
}

async fn relay(mut client: TcpStream, socket: &Path) -> io::Result<()> {
    let peer = client.peer_addr()?;
    let own = client.local_addr()?;
    let owner = regent_runtime::run_blocking(move || (0..SEARCHES).find_map(|_| owner_of(peer, own))).await;
    if owner != Some(geteuid().as_raw()) {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    client.set_nodelay(true)?;
    let mut program = UnixStream::connect(socket).await?;
    tokio::io::copy_bidirectional(&mut client, &mut program).await?;
    Ok(())
}

/// Returns the Unix user whose socket is connected from one address to another.
fn owner_of(from: SocketAddr, to: SocketAddr) -> Option<u32> {
    // A socket for IPv6 can connect to an IPv4 address, too.
    let canonical = |address: SocketAddr| SocketAddr::new(address.ip().to_canonical(), address.port());
    // A closed socket has no inode, and can appear as one of root.
    let is_wanted = |entry: &TcpNetEntry| {
        entry.inode != 0 && canonical(entry.local_address) == from && canonical(entry.remote_address) == to
    };
    let tables = [procfs::net::tcp, procfs::net::tcp6];
    let mut entries = tables.into_iter().flat_map(|read| read().unwrap_or_default());
    entries.find(is_wanted).map(|entry| entry.uid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_open_socket_has_an_owner() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let own = listener.local_addr().unwrap();
        let client = std::net::TcpStream::connect(own).unwrap();
        let (_server, peer) = listener.accept().unwrap();
        let owner = || (0..SEARCHES).find_map(|_| owner_of(peer, own));
        assert_eq!(owner(), Some(geteuid().as_raw()));
        drop(client);
        // A process that another test is just starting can still have the socket.
        assert!((0..1_000).any(|_| owner().is_none()));
    }
}
