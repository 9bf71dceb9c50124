//! Deletes tracked connections over netlink. All numbers are from `linux/netfilter/nfnetlink_conntrack.h`.

use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;

use regent_types::cidr::Cidr;
use rustix::net::{RecvFlags, SendFlags};

use super::nftables::{HEADER_BYTES, frame, socket};

// Types of messages.
const ERROR: u16 = 2;
const DONE: u16 = 3;
const GET: u16 = 0x101;
const DELETE: u16 = 0x102;
/// Flag of a request for all entries.
const DUMP: u16 = 0x300;
/// `struct nfgenmsg` for IPv4.
const IPV4: [u8; 4] = [2, 0, 0, 0];
/// Offset of the source address in an entry. It is the first attribute at each of three levels.
const SOURCE_OFFSET: usize = 16;
/// Largest datagram of a dump.
const MAX_DATAGRAM_BYTES: usize = 32 << 10;

/// Deletes the connections that addresses of an IPv4 network have opened, in the caller's network namespace. Needs `CAP_NET_ADMIN`.
pub fn forget_connections(Cidr(network): Cidr) -> io::Result<()> {
    let deleter = socket()?;
    for_each_entry(&socket()?, |entry| {
        let source = entry.get(SOURCE_OFFSET..).and_then(<[u8]>::first_chunk::<4>);
        if network.contains(&IpAddr::from(*source.ok_or(io::ErrorKind::InvalidData)?)) {
            rustix::net::send(&deleter, &frame(DELETE, 0, entry), SendFlags::empty())?;
            // Discards the error for an entry that has just ended.
            let _ = rustix::net::recv(&deleter, &mut [0; HEADER_BYTES], RecvFlags::DONTWAIT);
        }
        Ok(())
    })
}

fn for_each_entry(socket: &OwnedFd, visit: impl Fn(&[u8]) -> io::Result<()>) -> io::Result<()> {
    rustix::net::send(socket, &frame(GET, DUMP, &IPV4), SendFlags::empty())?;
    let mut datagram = vec![0; MAX_DATAGRAM_BYTES];
    loop {
        let (bytes, _) = rustix::net::recv(socket, &mut datagram[..], RecvFlags::empty())?;
        let mut rest = &datagram[..bytes];
        while let Some(&[a, b, c, d, low, high]) = rest.first_chunk() {
            let size = u32::from_ne_bytes([a, b, c, d]) as usize;
            let body = rest.get(HEADER_BYTES..size).ok_or(io::ErrorKind::InvalidData)?;
            if matches!(u16::from_ne_bytes([low, high]), DONE | ERROR) {
                return match body.first_chunk().map_or(0, |code| i32::from_ne_bytes(*code)) {
                    0 => Ok(()),
                    errno => Err(io::Error::from_raw_os_error(-errno)),
                };
            }
            visit(body)?;
            rest = rest.get(size.next_multiple_of(4)..).unwrap_or_default();
        }
    }
}
