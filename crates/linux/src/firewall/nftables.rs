//! Sends rules to nftables over netlink. Containers have no `nft` program, and the libraries need C or are under the GPL.
//!
//! A table has chains, a chain has rules, and a rule has `expressions`. The names of the numbers are those of the kernel's headers.
//! `nsenter --net=... nft list ruleset` shows the result.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;

use regent_types::cidr::Cidr;
use rustix::net::{RecvFlags, SendFlags};

use super::ConnectionLimit;
use super::expressions::{
    self, Connection, Expression, Field, Meta, Route, Side, Verdict, equals, keep_bits, load_connection,
    load_field, load_meta, load_next_hop, load_route, range,
};
use super::netlink::{
    self, Family, HEADER_BYTES, Header, NLM_F_ACK, NLM_F_APPEND, NLM_F_CREATE, NLMSG_ERROR, nested, number,
    text,
};

const TABLE: &str = "regent";

/// Types of messages (`NFNL_MSG_*` and `NFT_MSG_*`). The high byte is the subsystem.
#[derive(Clone, Copy)]
enum Message {
    BeginBatch = 16,
    EndBatch = 17,
    NewTable = 0xa00,
    GetTable = 0xa01,
    NewChain = 0xa03,
    NewRule = 0xa06,
    DeleteRules = 0xa08,
}

/// Points in the path of a packet (`NF_INET_*`).
enum Hook {
    PreRouting = 0,
    LocalIn = 1,
    LocalOut = 3,
    PostRouting = 4,
}

/// Order of the chains of one hook (`NF_IP_PRI_*`).
enum Priority {
    Raw = -300,
    Filter = 0,
    SourceNat = 100,
}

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
    let mut batch = vec![
        message(Message::BeginBatch, 0, &[]),
        message(Message::NewTable, 0, &[table()]),
        message(Message::DeleteRules, 0, &[table()]),
    ];
    let chains: BTreeSet<_> = rules.iter().map(|(chain, _)| *chain).collect();
    batch.extend(chains.into_iter().map(new_chain));
    batch.extend(rules.iter().map(|(chain, steps)| new_rule(*chain, steps)));
    // This changes nothing, but asks for a reply. The kernel reports errors first, so it is the first reply only after a success.
    batch.push(message(Message::NewTable, NLM_F_ACK, &[table()]));
    batch.push(message(Message::EndBatch, 0, &[]));
    let socket = netlink::socket()?;
    send(&socket, &batch.concat())?;
    Ok(socket)
}

/// Returns whether Regent's table exists.
pub(super) fn has_table() -> io::Result<bool> {
    match send(&netlink::socket()?, &message(Message::GetTable, 0, &[table()])) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        answered => answered.map(|()| true),
    }
}

/// Sends messages, and fails if the first reply is an error.
fn send(socket: &OwnedFd, messages: &[u8]) -> io::Result<()> {
    rustix::net::send(socket, messages, SendFlags::empty())?;
    // The kernel has replied when the call returns.
    let mut reply = [0; HEADER_BYTES + size_of::<i32>()];
    rustix::net::recv(socket, &mut reply, RecvFlags::DONTWAIT)?;
    if Header::parse(&reply).is_some_and(|header| header.kind == NLMSG_ERROR) {
        return netlink::result_of(&reply[HEADER_BYTES..]);
    }
    Ok(())
}

/// Returns the attribute that names the table. Its number is the same for tables, chains and rules.
fn table() -> Vec<u8> {
    const NFTA_TABLE_NAME: u16 = 1;
    text(NFTA_TABLE_NAME, TABLE)
}

fn new_chain(chain: Chain) -> Vec<u8> {
    const NFTA_CHAIN_NAME: u16 = 3;
    const NFTA_CHAIN_HOOK: u16 = 4;
    const NFTA_CHAIN_TYPE: u16 = 7;
    const NFTA_HOOK_HOOKNUM: u16 = 1;
    const NFTA_HOOK_PRIORITY: u16 = 2;
    let (kind, hook, priority) = match chain {
        Chain::Arriving => ("filter", Hook::PreRouting, Priority::Filter),
        Chain::Input => ("filter", Hook::LocalIn, Priority::Filter),
        Chain::Untracked => ("filter", Hook::LocalOut, Priority::Raw),
        Chain::Output => ("filter", Hook::LocalOut, Priority::Filter),
        Chain::Translate => ("nat", Hook::PostRouting, Priority::SourceNat),
    };
    let position = [
        number(NFTA_HOOK_HOOKNUM, hook as u32),
        number(NFTA_HOOK_PRIORITY, (priority as i32).cast_unsigned()),
    ];
    let attributes = [
        table(),
        text(NFTA_CHAIN_NAME, &format!("{chain:?}")),
        nested(NFTA_CHAIN_HOOK, &position),
        text(NFTA_CHAIN_TYPE, kind),
    ];
    message(Message::NewChain, 0, &attributes)
}

fn new_rule(chain: Chain, steps: &[Step]) -> Vec<u8> {
    const NFTA_RULE_CHAIN: u16 = 2;
    const NFTA_RULE_EXPRESSIONS: u16 = 4;
    let expressions: Vec<_> = steps.iter().flat_map(|step| encode(chain, *step)).collect();
    let attributes = [
        table(),
        text(NFTA_RULE_CHAIN, &format!("{chain:?}")),
        nested(NFTA_RULE_EXPRESSIONS, &expressions),
    ];
    message(Message::NewRule, NLM_F_CREATE | NLM_F_APPEND, &attributes)
}

fn encode(chain: Chain, step: Step) -> Vec<Expression> {
    const LOOPBACK_INDEX: [u8; 4] = 1_u32.to_ne_bytes();
    const STATE_ESTABLISHED: [u8; 4] = 2_u32.to_ne_bytes();
    const STATE_RELATED: [u8; 4] = 4_u32.to_ne_bytes();
    const IPS_CONFIRMED: [u8; 4] = 8_u32.to_ne_bytes();
    const RTN_UNICAST: [u8; 4] = 1_u32.to_ne_bytes();
    const IP_CT_DIR_REPLY: u8 = 1;
    const IPPROTO_TCP: u8 = 6;
    const IPPROTO_UDP: u8 = 17;
    const TCP_SYN: u8 = 0x02;
    const TCP_ACK: u8 = 0x10;

    let load_interface = match chain {
        Chain::Arriving | Chain::Input => load_meta(Meta::InputInterface),
        Chain::Untracked | Chain::Output | Chain::Translate => load_meta(Meta::OutputInterface),
    };
    let is_zero = equals(&0_u32.to_ne_bytes());
    match step {
        Step::IsLoopback => vec![load_interface, equals(&LOOPBACK_INDEX)],
        Step::IsNotLoopback => vec![
            load_interface,
            range(Side::Outside, &LOOPBACK_INDEX, &LOOPBACK_INDEX),
        ],
        Step::IsEstablished => vec![
            load_connection(Connection::State),
            range(Side::Inside, &STATE_ESTABLISHED, &STATE_RELATED),
        ],
        Step::IsReply => vec![load_connection(Connection::Direction), equals(&[IP_CT_DIR_REPLY])],
        // The kernel confirms a connection after its first packet.
        Step::IsFirstPacket => vec![
            load_connection(Connection::Status),
            keep_bits(&IPS_CONFIRMED),
            is_zero,
        ],
        Step::IsTcpRequest => vec![
            load_meta(Meta::TransportProtocol),
            equals(&[IPPROTO_TCP]),
            load_field(Field::TcpFlags),
            keep_bits(&[TCP_SYN | TCP_ACK]),
            equals(&[TCP_SYN]),
        ],
        Step::IsUdp => vec![load_meta(Meta::TransportProtocol), equals(&[IPPROTO_UDP])],
        Step::HasPort(port) => vec![load_field(Field::DestinationPort), equals(&port.to_be_bytes())],
        Step::IsTo(network) => has_address_in(network, Field::Ipv4Destination, Field::Ipv6Destination),
        Step::IsFrom(network) => has_address_in(network, Field::Ipv4Source, Field::Ipv6Source),
        Step::IsToOtherHost => vec![load_route(Route::AddressType), equals(&RTN_UNICAST)],
        Step::IsBetween(prefix) => vec![
            load_meta(Meta::InputInterfaceName),
            equals(prefix.as_bytes()),
            load_route(Route::InterfaceName),
            equals(prefix.as_bytes()),
            load_route(Route::ThroughInputInterface),
            is_zero,
        ],
        Step::NextHopIsOutside(network) => vec![load_next_hop(), address_range(Side::Outside, network)],
        Step::ExceedsRate(limit) => vec![expressions::exceeds_rate(limit.per_second(), limit.open())],
        Step::ExceedsCount(count) => vec![expressions::exceeds_count(count)],
        Step::Masquerade {
            first_port,
            last_port,
        } => expressions::masquerade(first_port, last_port),
        Step::NoTrack => vec![expressions::no_track()],
        Step::Accept => vec![expressions::verdict(Verdict::Accept)],
        Step::Drop => vec![expressions::verdict(Verdict::Drop)],
        Step::Reject => vec![expressions::reject()],
    }
}

/// Tests that the packet has the network's version of IP, and that the field of that version is in the network.
fn has_address_in(network: Cidr, ipv4: Field, ipv6: Field) -> Vec<Expression> {
    let (family, field) = match network.0.addr() {
        IpAddr::V4(_) => (Family::Ipv4, ipv4),
        IpAddr::V6(_) => (Family::Ipv6, ipv6),
    };
    vec![
        load_meta(Meta::Family),
        equals(&[family as u8]),
        load_field(field),
        address_range(Side::Inside, network),
    ]
}

fn address_range(side: Side, Cidr(network): Cidr) -> Expression {
    let octets = |address| match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    };
    range(side, &octets(network.network()), &octets(network.broadcast()))
}

fn message(kind: Message, flags: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
    const NFNL_SUBSYS_NFTABLES: u16 = 10;
    // The body begins with `struct nfgenmsg`: the family, version 0, and the subsystem.
    let mut body = vec![Family::Inet as u8, 0];
    body.extend(NFNL_SUBSYS_NFTABLES.to_be_bytes());
    body.extend(attributes.concat());
    netlink::request(kind as u16, flags, &body)
}
