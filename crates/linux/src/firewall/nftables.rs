//! Sends rules to nftables over netlink. Containers have no `nft` program, and the libraries need C or are under the GPL.
//!
//! A message is a tree of numbered attributes. All numbers are from `linux/netfilter/nf_tables.h`.
//! `nsenter --net=... nft list ruleset` shows the result.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;

use regent_types::cidr::Cidr;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};

use super::ConnectionLimit;

const TABLE: &[u8] = b"regent\0";
/// Size of `struct nlmsghdr`.
pub(super) const HEADER_BYTES: usize = 16;
// Types of messages.
const ERROR: u16 = 2;
const BATCH_BEGIN: u16 = 16;
const BATCH_END: u16 = 17;
const NEW_TABLE: u16 = 0xa00;
const GET_TABLE: u16 = 0xa01;
const NEW_CHAIN: u16 = 0xa03;
const NEW_RULE: u16 = 0xa06;
const DELETE_RULES: u16 = 0xa08;
// Flags of messages and attributes.
const REQUEST: u16 = 1;
const ACK: u16 = 4;
const CREATE_AT_END: u16 = 0xc00;
const NESTED: u16 = 0x8000;
/// Flag of a translation with a range of ports, from `nf_nat.h`.
const WITH_PORTS: u32 = 2;
/// Flag of the expressions `limit` and `connlimit`, which then match beyond their limit.
const OVER: u32 = 1;
/// Bit in the status of a connection, set after its first packet. From `nf_conntrack_common.h`.
const CONFIRMED: u32 = 8;
/// Index of the loopback interface.
const LOOPBACK: u32 = 1;
/// Arguments of the expression `fib`, and its result for an address of another host.
const TYPE_OF_DESTINATION: [u32; 2] = [3, 2];
const UNICAST: u32 = 1;
/// Its arguments for the name of the route's interface, and for its index if that is the input interface, or else 0.
const NAME_OF_ROUTE: [u32; 2] = [2, 2];
const ROUTE_BY_INPUT: [u32; 2] = [1, 2 | 8];
const TCP_SYN: u8 = 0x02;
const TCP_ACK: u8 = 0x10;
/// Register that holds the value to compare.
const REGISTER: u32 = 1;
// Keys of the expressions `meta`, `ct` and `rt`, and bases of `payload`.
const INPUT_INTERFACE: u32 = 4;
const OUTPUT_INTERFACE: u32 = 5;
const INPUT_NAME: u32 = 6;
const FAMILY: u32 = 15;
const PROTOCOL: u32 = 16;
const STATE: u32 = 0;
const DIRECTION: u32 = 1;
const STATUS: u32 = 2;
const NEXT_HOP: u32 = 1;
const IP_HEADER: u32 = 1;
const TRANSPORT_HEADER: u32 = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Chain {
    /// Sees all incoming packets, also those to other hosts, after their destination was translated.
    Arriving,
    Input,
    /// Sees outgoing packets before the tracking of connections does.
    Untracked,
    Output,
    /// Sees only the first outgoing packet of a connection, and can change its source.
    Translate,
}

/// Condition or verdict of a rule.
#[derive(Debug, Clone, Copy)]
pub(super) enum Step {
    IsLoopback,
    IsNotLoopback,
    /// Includes ICMP errors that are related to a connection.
    IsEstablished,
    /// The other side has begun the connection.
    IsReply,
    /// Unlike the state `new`, excludes later packets of a UDP flow that gets no answer.
    IsFirstPacket,
    /// Counts the packets that reach this step.
    ExceedsRate(ConnectionLimit),
    /// Counts the connections that reach this step, until they end.
    ExceedsCount(u32),
    IsTo(Cidr),
    IsFrom(Cidr),
    /// The destination is neither an address of this namespace, nor a broadcast or multicast address.
    IsToOtherHost,
    /// The packet would go from one interface to another, and both names have this prefix.
    IsBetween(&'static str),
    /// Matches only IPv4.
    NextHopIsOutside(Cidr),
    /// TCP with SYN and without ACK.
    IsTcpRequest,
    IsUdp,
    HasPort(u16),
    /// Changes the source to the address of the interface, and to a port in this range.
    Masquerade {
        first_port: u16,
        last_port: u16,
    },
    NoTrack,
    Accept,
    Drop,
    /// Drops the packet, and answers TCP with a reset.
    Reject,
}

/// Replaces the rules of Regent's table in one transaction, and returns its socket.
pub(super) fn replace(rules: &[(Chain, Vec<Step>)]) -> io::Result<OwnedFd> {
    let table = || attribute(1, TABLE);
    let name = |kind, chain: Chain| attribute(kind, format!("{chain:?}\0").as_bytes());
    let mut batch = [
        message(BATCH_BEGIN, 0, &[]),
        message(NEW_TABLE, 0, &[table()]),
        message(DELETE_RULES, 0, &[table()]),
    ]
    .concat();
    for chain in rules.iter().map(|(chain, _)| *chain).collect::<BTreeSet<_>>() {
        let (kind, hook, priority) = match chain {
            Chain::Arriving => (c"filter", 0, 0),
            Chain::Input => (c"filter", 1, 0),
            Chain::Untracked => (c"filter", 3, (-300_i32).cast_unsigned()),
            Chain::Output => (c"filter", 3, 0),
            Chain::Translate => (c"nat", 4, 100),
        };
        batch.extend(message(
            NEW_CHAIN,
            0,
            &[
                table(),
                name(3, chain),
                attribute(NESTED | 4, &numbers(&[hook, priority])),
                attribute(7, kind.to_bytes_with_nul()),
            ],
        ));
    }
    for (chain, steps) in rules {
        let steps: Vec<u8> = steps.iter().flat_map(|step| encode(*chain, *step)).collect();
        batch.extend(message(
            NEW_RULE,
            CREATE_AT_END,
            &[table(), name(2, *chain), attribute(NESTED | 4, &steps)],
        ));
    }
    // The kernel reports errors first. So this acknowledgement is the first reply only after a success.
    batch.extend([message(NEW_TABLE, ACK, &[table()]), message(BATCH_END, 0, &[])].concat());
    let socket = socket()?;
    request(&socket, &batch)?;
    Ok(socket)
}

/// Returns whether Regent's table exists.
pub(super) fn has_table() -> io::Result<bool> {
    match request(&socket()?, &message(GET_TABLE, 0, &[attribute(1, TABLE)])) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        answered => answered.map(|()| true),
    }
}

/// Sends messages, and fails if the first reply is an error.
fn request(socket: &OwnedFd, messages: &[u8]) -> io::Result<()> {
    rustix::net::send(socket, messages, SendFlags::empty())?;
    let mut reply = [0; HEADER_BYTES + 4];
    rustix::net::recv(socket, &mut reply, RecvFlags::DONTWAIT)?;
    let kind = u16::from_ne_bytes([reply[4], reply[5]]);
    let [.., a, b, c, d] = reply;
    match i32::from_ne_bytes([a, b, c, d]) {
        errno if kind == ERROR && errno != 0 => Err(io::Error::from_raw_os_error(-errno)),
        _ => Ok(()),
    }
}

pub(super) fn socket() -> io::Result<OwnedFd> {
    Ok(rustix::net::socket_with(
        AddressFamily::NETLINK,
        SocketType::RAW,
        SocketFlags::CLOEXEC,
        Some(netlink::NETFILTER),
    )?)
}

fn encode(chain: Chain, step: Step) -> Vec<u8> {
    let octets = |address| match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    };
    let load = |register, data: Vec<u8>| {
        expression("immediate", &[numbers(&[register]), attribute(NESTED | 2, &data)])
    };
    let verdict = |code| load(0, attribute(NESTED | 2, &numbers(&[code])));
    let interface = match chain {
        Chain::Arriving | Chain::Input => read("meta", &[INPUT_INTERFACE]),
        Chain::Untracked | Chain::Output | Chain::Translate => read("meta", &[OUTPUT_INTERFACE]),
    };
    match step {
        Step::IsLoopback => [interface, in_range([LOOPBACK.to_ne_bytes(); 2])].concat(),
        Step::IsNotLoopback => [interface, outside([LOOPBACK.to_ne_bytes(); 2])].concat(),
        Step::IsEstablished => compare("ct", &[STATE], [2, 4].map(u32::to_ne_bytes)),
        Step::IsReply => compare("ct", &[DIRECTION], [[1]; 2]),
        Step::IsFirstPacket => [read("ct", &[STATUS]), has_bits(&CONFIRMED.to_ne_bytes(), &[0; 4])].concat(),
        Step::IsTcpRequest => [
            compare("meta", &[PROTOCOL], [[6]; 2]),
            read("payload", &[TRANSPORT_HEADER, 13, 1]),
            has_bits(&[TCP_SYN | TCP_ACK], &[TCP_SYN]),
        ]
        .concat(),
        Step::IsToOtherHost => compare("fib", &TYPE_OF_DESTINATION, [UNICAST.to_ne_bytes(); 2]),
        Step::IsBetween(prefix) => [
            compare("meta", &[INPUT_NAME], [prefix; 2]),
            compare("fib", &NAME_OF_ROUTE, [prefix; 2]),
            compare("fib", &ROUTE_BY_INPUT, [[0; 4]; 2]),
        ]
        .concat(),
        Step::NextHopIsOutside(Cidr(network)) => [
            read("rt", &[NEXT_HOP]),
            outside([network.network(), network.broadcast()].map(octets)),
        ]
        .concat(),
        Step::ExceedsRate(limit) => {
            let (rate, seconds) = (u64::from(limit.per_second()), 1_u64);
            let data = [
                attribute(1, &rate.to_be_bytes()),
                attribute(2, &seconds.to_be_bytes()),
                attribute(3, &limit.open().to_be_bytes()),
                attribute(5, &OVER.to_be_bytes()),
            ];
            expression("limit", &data)
        }
        Step::ExceedsCount(count) => expression("connlimit", &[numbers(&[count, OVER])]),
        Step::IsTo(Cidr(network)) | Step::IsFrom(Cidr(network)) => {
            let (family, source, size) = if network.addr().is_ipv4() {
                (2, 12, 4)
            } else {
                (10, 8, 16)
            };
            let offset = source + if matches!(step, Step::IsTo(_)) { size } else { 0 };
            let range = [network.network(), network.broadcast()].map(octets);
            [
                compare("meta", &[FAMILY], [[family]; 2]),
                compare("payload", &[IP_HEADER, offset, size], range),
            ]
            .concat()
        }
        Step::HasPort(port) => compare("payload", &[TRANSPORT_HEADER, 2, 2], [port.to_be_bytes(); 2]),
        Step::IsUdp => compare("meta", &[PROTOCOL], [[17]; 2]),
        Step::Masquerade {
            first_port: first,
            last_port: last,
        } => [
            load(REGISTER, attribute(1, &first.to_be_bytes())),
            load(REGISTER + 1, attribute(1, &last.to_be_bytes())),
            expression("masq", &[numbers(&[WITH_PORTS, REGISTER, REGISTER + 1])]),
        ]
        .concat(),
        Step::NoTrack => expression("notrack", &[]),
        Step::Accept => verdict(1),
        Step::Drop => verdict(0),
        Step::Reject => expression("reject", &[numbers(&[1])]),
    }
}

/// Returns expressions that load a value, and end the rule unless the value is in this range.
fn compare(source: &str, arguments: &[u32], range: [impl AsRef<[u8]>; 2]) -> Vec<u8> {
    [read(source, arguments), in_range(range)].concat()
}

/// Returns the expression that loads a value into the register.
fn read(source: &str, arguments: &[u32]) -> Vec<u8> {
    expression(source, &[numbers(&[&[REGISTER], arguments].concat())])
}

fn in_range(range: [impl AsRef<[u8]>; 2]) -> Vec<u8> {
    test_range(0, range)
}

fn outside(range: [impl AsRef<[u8]>; 2]) -> Vec<u8> {
    test_range(1, range)
}

fn test_range(operator: u32, range: [impl AsRef<[u8]>; 2]) -> Vec<u8> {
    let [first, last] = range.map(|value| attribute(1, value.as_ref()));
    let range = [
        numbers(&[REGISTER, operator]),
        attribute(NESTED | 3, &first),
        attribute(NESTED | 4, &last),
    ];
    expression("range", &range)
}

/// Returns expressions that end the rule unless the bits of `mask` in the register have this value.
fn has_bits(mask: &[u8], value: &[u8]) -> Vec<u8> {
    let size = u32::try_from(mask.len()).expect("a mask has few bytes");
    let masked = [
        numbers(&[REGISTER, REGISTER, size]),
        attribute(NESTED | 4, &attribute(1, mask)),
        attribute(NESTED | 5, &attribute(1, &vec![0; mask.len()])),
    ];
    [expression("bitwise", &masked), in_range([value; 2])].concat()
}

fn expression(name: &str, data: &[Vec<u8>]) -> Vec<u8> {
    let name = attribute(1, format!("{name}\0").as_bytes());
    attribute(
        NESTED | 1,
        &[name, attribute(NESTED | 2, &data.concat())].concat(),
    )
}

/// Returns the attributes 1, 2 and so on, with these values.
fn numbers(values: &[u32]) -> Vec<u8> {
    (1..)
        .zip(values)
        .flat_map(|(kind, value)| attribute(kind, &value.to_be_bytes()))
        .collect()
}

fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let size = u16::try_from(4 + value.len()).expect("a rule has few steps");
    let mut bytes = [&size.to_ne_bytes(), &kind.to_ne_bytes(), value].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

fn message(kind: u16, flags: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
    // `struct nfgenmsg`: the family `inet`, version 0, and the subsystem nftables.
    frame(kind, flags, &[vec![1, 0, 0, 10], attributes.concat()].concat())
}

/// Returns a request of netlink.
pub(super) fn frame(kind: u16, flags: u16, body: &[u8]) -> Vec<u8> {
    let size = u32::try_from(HEADER_BYTES + body.len()).expect("a message has few attributes");
    [
        &size.to_ne_bytes()[..],
        &kind.to_ne_bytes(),
        &(flags | REQUEST).to_ne_bytes(),
        &[0; 8],
        body,
    ]
    .concat()
}
