//! Deletes tracked connections over netlink. All numbers are from `linux/netfilter/nfnetlink_conntrack.h`.

use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;

use regent_types::cidr::Cidr;
use rustix::net::{RecvFlags, SendFlags};

use super::netlink::{
    self, ALIGNMENT, Family, HEADER_BYTES, Header, NLM_F_DUMP, NLMSG_DONE, NLMSG_ERROR, request, socket,
};

// Types of messages. The high byte is the subsystem.
const IPCTNL_MSG_CT_GET: u16 = 0x101;
const IPCTNL_MSG_CT_DELETE: u16 = 0x102;
/// `struct nfgenmsg` for IPv4.
const IPV4: [u8; 4] = [Family::Ipv4 as u8, 0, 0, 0];
/// Offset of the source address in an entry. It is the first attribute at each of three levels.
const SOURCE_OFFSET: usize = 16;
/// Largest datagram of a dump.
const MAX_DATAGRAM_BYTES: usize = 32 << 10;

/// Connections that the kernel tracked at one moment, each with its source address. Needs `CAP_NET_ADMIN`.
pub struct TrackedConnections(Vec<(IpAddr, Vec<u8>)>);

impl TrackedConnections {
    /// Lists the connections that addresses of an IPv4 network have opened, in the caller's network namespace.
    pub fn of(Cidr(network): Cidr) -> io::Result<Self> {
        let mut entries = Vec::new();
        for_each_entry(&socket()?, |entry| {
            let source = entry.get(SOURCE_OFFSET..).and_then(<[u8]>::first_chunk::<4>);
            let source = IpAddr::from(*source.ok_or(io::ErrorKind::InvalidData)?);
            if network.contains(&source) {
                entries.push((source, entry.to_vec()));
            }
            Ok(())
        })?;
        Ok(Self(entries))
    }

    /// Deletes all except those of the `kept` sources. A later connection with the same ports stays, because it has another id.
    pub fn forget(&self, kept: &[IpAddr]) -> io::Result<()> {
        let socket = socket()?;
        for (_, entry) in self.0.iter().filter(|(source, _)| !kept.contains(source)) {
            rustix::net::send(
                &socket,
                &request(IPCTNL_MSG_CT_DELETE, 0, entry),
                SendFlags::empty(),
            )?;
            // Discards the error for an entry that has ended.
            let _ = rustix::net::recv(&socket, &mut [0; HEADER_BYTES], RecvFlags::DONTWAIT);
        }
        Ok(())
    }
}

fn for_each_entry(socket: &OwnedFd, mut visit: impl FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
    rustix::net::send(
        socket,
        &request(IPCTNL_MSG_CT_GET, NLM_F_DUMP, &IPV4),
        SendFlags::empty(),
    )?;
    let mut datagram = vec![0; MAX_DATAGRAM_BYTES];
    loop {
        let (bytes, _) = rustix::net::recv(socket, &mut datagram[..], RecvFlags::empty())?;
        let mut rest = &datagram[..bytes];
        // A datagram contains several messages, each with one connection.
        while let Some(Header { size, kind }) = Header::parse(rest) {
            let body = rest.get(HEADER_BYTES..size).ok_or(io::ErrorKind::InvalidData)?;
            if matches!(kind, NLMSG_DONE | NLMSG_ERROR) {
                return netlink::result_of(body);
            }
            visit(body)?;
            rest = rest.get(size.next_multiple_of(ALIGNMENT)..).unwrap_or_default();
        }
    }
}
