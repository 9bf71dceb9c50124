//! Messages of netlink, through which programs configure the kernel's packet filter. The names are those of `linux/netlink.h`.
//!
//! A message has a header with its size and type, and a body. The body is mostly a list of numbered attributes, which can nest.

use std::io;
use std::os::fd::OwnedFd;

use rustix::net::{AddressFamily, SocketFlags, SocketType, netlink};

/// Size of `struct nlmsghdr`.
pub(super) const HEADER_BYTES: usize = 16;
/// Messages and attributes are padded to a multiple of this.
pub(super) const ALIGNMENT: usize = 4;
/// Type of the reply to a request. Also a success has it, with the error number 0.
pub(super) const NLMSG_ERROR: u16 = 2;
/// Type of the last message of a dump.
pub(super) const NLMSG_DONE: u16 = 3;

const NLM_F_REQUEST: u16 = 1;
pub(super) const NLM_F_ACK: u16 = 4;
pub(super) const NLM_F_DUMP: u16 = 0x300;
pub(super) const NLM_F_CREATE: u16 = 0x400;
pub(super) const NLM_F_APPEND: u16 = 0x800;
const NLA_F_NESTED: u16 = 0x8000;

/// Families of addresses, from `linux/netfilter.h`.
pub(super) enum Family {
    /// Both versions of IP.
    Inet = 1,
    Ipv4 = 2,
    Ipv6 = 10,
}

/// Start of a received message.
pub(super) struct Header {
    /// Bytes of the whole message, without padding.
    pub(super) size: usize,
    pub(super) kind: u16,
}

impl Header {
    pub(super) fn parse(message: &[u8]) -> Option<Self> {
        let (size, rest) = message.split_first_chunk()?;
        Some(Self {
            size: u32::from_ne_bytes(*size) as usize,
            kind: u16::from_ne_bytes(*rest.first_chunk()?),
        })
    }
}

/// Returns the result in the body of an [`NLMSG_ERROR`] or [`NLMSG_DONE`].
pub(super) fn result_of(body: &[u8]) -> io::Result<()> {
    match body.first_chunk().map_or(0, |code| i32::from_ne_bytes(*code)) {
        0 => Ok(()),
        negative_errno => Err(io::Error::from_raw_os_error(-negative_errno)),
    }
}

/// Opens a socket to the packet filter of the caller's network namespace.
pub(super) fn socket() -> io::Result<OwnedFd> {
    Ok(rustix::net::socket_with(
        AddressFamily::NETLINK,
        SocketType::RAW,
        SocketFlags::CLOEXEC,
        Some(netlink::NETFILTER),
    )?)
}

/// Encodes a message to the kernel.
pub(super) fn request(kind: u16, flags: u16, body: &[u8]) -> Vec<u8> {
    let size = u32::try_from(HEADER_BYTES + body.len()).expect("a message has few attributes");
    let mut message = Vec::new();
    message.extend(size.to_ne_bytes());
    message.extend(kind.to_ne_bytes());
    message.extend((flags | NLM_F_REQUEST).to_ne_bytes());
    // The sequence number and the sender stay 0.
    message.resize(HEADER_BYTES, 0);
    message.extend(body);
    message
}

/// Encodes an attribute: its size, its kind, and its value.
pub(super) fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let size = u16::try_from(2 * size_of::<u16>() + value.len()).expect("a rule has few steps");
    let mut bytes = [&size.to_ne_bytes(), &kind.to_ne_bytes(), value].concat();
    bytes.resize(bytes.len().next_multiple_of(ALIGNMENT), 0);
    bytes
}

pub(super) fn number(kind: u16, value: u32) -> Vec<u8> {
    attribute(kind, &value.to_be_bytes())
}

pub(super) fn text(kind: u16, value: &str) -> Vec<u8> {
    attribute(kind, format!("{value}\0").as_bytes())
}

pub(super) fn nested(kind: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
    attribute(NLA_F_NESTED | kind, &attributes.concat())
}
