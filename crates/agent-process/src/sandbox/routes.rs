//! Keeps packets for loopback addresses inside a sandbox.
//!
//! A socket that is bound to the outer interface sends even `127.0.0.1` there, and slirp4netns delivers such packets to the
//! machine despite `--disable-host-loopback`.

use std::io;

use nix::libc;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType};

/// Size of a netlink header.
const HEADER_BYTES: usize = 16;

/// Does what `ip route add prohibit 127.0.0.0/8` does. The local routing table takes precedence for the loopback interface.
pub(super) fn confine_loopback() -> io::Result<()> {
    let number = |value: libc::c_int| u16::try_from(value).expect("netlink's constants are small");
    let flags = number(libc::NLM_F_REQUEST | libc::NLM_F_CREATE | libc::NLM_F_ACK);
    let family = number(libc::AF_INET).to_le_bytes()[0];
    // `struct nlmsghdr`, `struct rtmsg` and one attribute: rtnetlink(7).
    let request = [
        &36_u32.to_ne_bytes()[..],
        &libc::RTM_NEWROUTE.to_ne_bytes(),
        &flags.to_ne_bytes(),
        &[0; 8],
        &[family, 8, 0, 0],
        &[
            libc::RT_TABLE_MAIN,
            libc::RTPROT_STATIC,
            libc::RT_SCOPE_UNIVERSE,
            libc::RTN_PROHIBIT,
        ],
        &[0; 4],
        &8_u16.to_ne_bytes(),
        &libc::RTA_DST.to_ne_bytes(),
        &[127, 0, 0, 0],
    ];
    let socket = rustix::net::socket_with(
        AddressFamily::NETLINK,
        SocketType::RAW,
        SocketFlags::CLOEXEC,
        None,
    )?;
    rustix::net::send(&socket, &request.concat(), SendFlags::empty())?;
    let mut reply = [0; HEADER_BYTES + 4];
    rustix::net::recv(&socket, &mut reply, RecvFlags::empty())?;
    let [.., a, b, c, d] = reply;
    match i32::from_ne_bytes([a, b, c, d]) {
        0 => Ok(()),
        errno => Err(io::Error::from_raw_os_error(-errno)),
    }
}
