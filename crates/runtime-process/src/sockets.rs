//! Finds the sockets on which the processes of a session listen.
//!
//! A search reads all sockets of the machine. [`KnownListeners`] remembers its result, so that further connections to the
//! same port need no search. Invariant: a remembered socket is used only while the session's process has it open.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use procfs::net::TcpState;
use procfs::process::{FDTarget, Process};
use regent_types::SessionName;
use regent_types::stream::PortTarget;

use regent_linux::lifeline::ProcessId;
use regent_runtime::StartId;

/// Socket on which a process of a session listens.
#[derive(Debug)]
pub(super) struct Listener {
    /// Local addresses to try for connections.
    addresses: Vec<SocketAddr>,
    inode: u64,
    /// Descriptor of the socket in `/proc`.
    descriptor: PathBuf,
}

impl Listener {
    /// Returns whether the process still has the socket. Another socket has another inode.
    fn is_open(&self) -> bool {
        fs::read_link(&self.descriptor)
            .is_ok_and(|target| target.as_os_str() == format!("socket:[{}]", self.inode).as_str())
    }
}

type ListenersOfSession = BTreeMap<(StartId, PortTarget), Listener>;

/// Listeners that were found before, by session.
#[derive(Debug, Default)]
pub(super) struct KnownListeners {
    sessions: Mutex<BTreeMap<SessionName, Arc<Mutex<ListenersOfSession>>>>,
}

impl KnownListeners {
    /// Returns the addresses of a listener. Calls `search` if none is known. Connections to the same session wait for one
    /// search instead of starting several.
    pub(super) fn addresses<E>(
        &self,
        session: &SessionName,
        start_id: StartId,
        target: PortTarget,
        search: impl FnOnce() -> Result<Listener, E>,
    ) -> Result<Vec<SocketAddr>, E> {
        let known = self.sessions.lock().entry(session.clone()).or_default().clone();
        let mut known = known.lock();
        if let Some(listener) = known.get(&(start_id, target))
            && listener.is_open()
        {
            return Ok(listener.addresses.clone());
        }
        known.retain(|_, listener| listener.is_open());
        let found = search().map(|listener| {
            let addresses = listener.addresses.clone();
            known.insert((start_id, target), listener);
            addresses
        });
        if known.is_empty() {
            self.remove(session);
        }
        found
    }

    /// Forgets the listeners of a session.
    pub(super) fn remove(&self, session: &SessionName) {
        self.sessions.lock().remove(session);
    }
}

/// Returns the socket for connections to `port` if one of the processes listens on it.
pub(super) fn listener(port: u16, processes: &[ProcessId]) -> io::Result<Option<Listener>> {
    // Machines without IPv6 have no table for it.
    let listening = procfs::net::tcp()
        .map_err(io::Error::other)?
        .into_iter()
        .chain(procfs::net::tcp6().unwrap_or_default())
        .filter(|entry| entry.state == TcpState::Listen && entry.local_address.port() == port);
    let listening: Vec<_> = listening.collect();
    if listening.is_empty() {
        return Ok(None);
    }
    let is_ipv4_used = listening.iter().any(|entry| entry.local_address.is_ipv4());
    let sockets = processes.iter().flat_map(|process| sockets_of(*process));
    let found = sockets.into_iter().find_map(|(inode, descriptor)| {
        let entry = listening.iter().find(|entry| entry.inode == inode)?;
        let addresses = connectable(entry.local_address.ip(), is_ipv4_used);
        Some(Listener {
            addresses: addresses
                .into_iter()
                .map(|ip| SocketAddr::new(ip, port))
                .collect(),
            inode,
            descriptor,
        })
    });
    Ok(found)
}

/// Returns the inode and descriptor of each socket of a process. A process that has ended has none.
fn sockets_of(process: ProcessId) -> Vec<(u64, PathBuf)> {
    let opened = Process::new(process.pid.cast_signed()).and_then(|process| process.fd());
    let descriptors = opened.into_iter().flatten().flatten();
    let sockets = descriptors.filter_map(|descriptor| match descriptor.target {
        FDTarget::Socket(inode) => Some((
            inode,
            PathBuf::from(format!("/proc/{}/fd/{}", process.pid, descriptor.fd)),
        )),
        _ => None,
    });
    sockets.collect()
}

/// Returns the loopback addresses for a socket that listens on all addresses. `is_ipv4_used` tells whether any process of
/// this machine listens on the same port over IPv4.
fn connectable(address: IpAddr, is_ipv4_used: bool) -> Vec<IpAddr> {
    match address {
        IpAddr::V4(address) if address.is_unspecified() => vec![Ipv4Addr::LOCALHOST.into()],
        // Most such sockets also accept IPv4, which is the only way if the machine has IPv6 disabled, as many containers have.
        IpAddr::V6(address) if address.is_unspecified() && !is_ipv4_used => {
            vec![Ipv6Addr::LOCALHOST.into(), Ipv4Addr::LOCALHOST.into()]
        }
        IpAddr::V6(address) if address.is_unspecified() => vec![Ipv6Addr::LOCALHOST.into()],
        address => vec![address],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Node.js listens on `::`, which could not be reached in containers without IPv6.
    #[test]
    fn listener_on_all_addresses_is_also_tried_over_ipv4() {
        let all: IpAddr = Ipv6Addr::UNSPECIFIED.into();
        let (v4, v6) = (
            IpAddr::from(Ipv4Addr::LOCALHOST),
            IpAddr::from(Ipv6Addr::LOCALHOST),
        );
        assert_eq!(connectable(all, false), [v6, v4]);
        assert_eq!(
            connectable(all, true),
            [v6],
            "another program may listen over IPv4"
        );
    }
}
