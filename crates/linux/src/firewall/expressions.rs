//! Expressions, of which the rules of nftables consist. The names of the numbers are those of `linux/netfilter/nf_tables.h`.
//!
//! The kernel evaluates the expressions of a rule in order. Some load a value of the packet into a register. Others test that
//! register, and end the rule if the test fails. The last one usually decides what happens to the packet.

use super::netlink::{attribute, nested, number, text};

/// An encoded expression.
pub(super) type Expression = Vec<u8>;

const NFT_REG_VERDICT: u32 = 0;
/// Register of all loads and tests.
const NFT_REG_1: u32 = 1;
const NFT_REG_2: u32 = 2;

/// Properties of a packet (`NFT_META_*`).
#[derive(Clone, Copy)]
pub(super) enum Meta {
    InputInterface = 4,
    OutputInterface = 5,
    InputInterfaceName = 6,
    Family = 15,
    TransportProtocol = 16,
}

pub(super) fn load_meta(key: Meta) -> Expression {
    const NFTA_META_DREG: u16 = 1;
    const NFTA_META_KEY: u16 = 2;
    expression(
        "meta",
        &[
            number(NFTA_META_DREG, NFT_REG_1),
            number(NFTA_META_KEY, key as u32),
        ],
    )
}

/// Properties of the tracked connection of a packet (`NFT_CT_*`).
#[derive(Clone, Copy)]
pub(super) enum Connection {
    State = 0,
    Direction = 1,
    Status = 2,
}

pub(super) fn load_connection(key: Connection) -> Expression {
    const NFTA_CT_DREG: u16 = 1;
    const NFTA_CT_KEY: u16 = 2;
    expression(
        "ct",
        &[number(NFTA_CT_DREG, NFT_REG_1), number(NFTA_CT_KEY, key as u32)],
    )
}

/// Fields in the headers of a packet.
#[derive(Clone, Copy)]
pub(super) enum Field {
    Ipv4Source,
    Ipv4Destination,
    Ipv6Source,
    Ipv6Destination,
    DestinationPort,
    TcpFlags,
}

pub(super) fn load_field(field: Field) -> Expression {
    const NFTA_PAYLOAD_DREG: u16 = 1;
    const NFTA_PAYLOAD_BASE: u16 = 2;
    const NFTA_PAYLOAD_OFFSET: u16 = 3;
    const NFTA_PAYLOAD_LEN: u16 = 4;
    const NFT_PAYLOAD_NETWORK_HEADER: u32 = 1;
    const NFT_PAYLOAD_TRANSPORT_HEADER: u32 = 2;
    let (header, bytes) = match field {
        Field::Ipv4Source => (NFT_PAYLOAD_NETWORK_HEADER, 12..16),
        Field::Ipv4Destination => (NFT_PAYLOAD_NETWORK_HEADER, 16..20),
        Field::Ipv6Source => (NFT_PAYLOAD_NETWORK_HEADER, 8..24),
        Field::Ipv6Destination => (NFT_PAYLOAD_NETWORK_HEADER, 24..40),
        Field::DestinationPort => (NFT_PAYLOAD_TRANSPORT_HEADER, 2..4),
        Field::TcpFlags => (NFT_PAYLOAD_TRANSPORT_HEADER, 13..14),
    };
    let data = [
        number(NFTA_PAYLOAD_DREG, NFT_REG_1),
        number(NFTA_PAYLOAD_BASE, header),
        number(NFTA_PAYLOAD_OFFSET, bytes.start),
        number(NFTA_PAYLOAD_LEN, bytes.end - bytes.start),
    ];
    expression("payload", &data)
}

/// Properties of the route to the destination of a packet.
#[derive(Clone, Copy)]
pub(super) enum Route {
    /// Tells local, broadcast and multicast addresses from others.
    AddressType,
    InterfaceName,
    /// Index of the input interface if the route leads back through it, and otherwise 0.
    ThroughInputInterface,
}

pub(super) fn load_route(property: Route) -> Expression {
    const NFTA_FIB_DREG: u16 = 1;
    const NFTA_FIB_RESULT: u16 = 2;
    const NFTA_FIB_FLAGS: u16 = 3;
    const NFT_FIB_RESULT_OIF: u32 = 1;
    const NFT_FIB_RESULT_OIFNAME: u32 = 2;
    const NFT_FIB_RESULT_ADDRTYPE: u32 = 3;
    const NFTA_FIB_F_DADDR: u32 = 2;
    const NFTA_FIB_F_IIF: u32 = 8;
    let (result, flags) = match property {
        Route::AddressType => (NFT_FIB_RESULT_ADDRTYPE, NFTA_FIB_F_DADDR),
        Route::InterfaceName => (NFT_FIB_RESULT_OIFNAME, NFTA_FIB_F_DADDR),
        Route::ThroughInputInterface => (NFT_FIB_RESULT_OIF, NFTA_FIB_F_DADDR | NFTA_FIB_F_IIF),
    };
    let data = [
        number(NFTA_FIB_DREG, NFT_REG_1),
        number(NFTA_FIB_RESULT, result),
        number(NFTA_FIB_FLAGS, flags),
    ];
    expression("fib", &data)
}

/// Loads the address of the next hop. Ends the rule unless the packet is IPv4.
pub(super) fn load_next_hop() -> Expression {
    const NFTA_RT_DREG: u16 = 1;
    const NFTA_RT_KEY: u16 = 2;
    const NFT_RT_NEXTHOP4: u32 = 1;
    expression(
        "rt",
        &[
            number(NFTA_RT_DREG, NFT_REG_1),
            number(NFTA_RT_KEY, NFT_RT_NEXTHOP4),
        ],
    )
}

/// Clears the bits of the register that are not in the mask.
pub(super) fn keep_bits(mask: &[u8]) -> Expression {
    const NFTA_BITWISE_SREG: u16 = 1;
    const NFTA_BITWISE_DREG: u16 = 2;
    const NFTA_BITWISE_LEN: u16 = 3;
    const NFTA_BITWISE_MASK: u16 = 4;
    const NFTA_BITWISE_XOR: u16 = 5;
    let size = u32::try_from(mask.len()).expect("a mask has few bytes");
    let data = [
        number(NFTA_BITWISE_SREG, NFT_REG_1),
        number(NFTA_BITWISE_DREG, NFT_REG_1),
        number(NFTA_BITWISE_LEN, size),
        nested(NFTA_BITWISE_MASK, &[value(mask)]),
        nested(NFTA_BITWISE_XOR, &[value(&vec![0; mask.len()])]),
    ];
    expression("bitwise", &data)
}

/// Tests that the register begins with these bytes.
pub(super) fn equals(bytes: &[u8]) -> Expression {
    range(Side::Inside, bytes, bytes)
}

/// Operators of [`range`] (`NFT_RANGE_*`).
#[derive(Clone, Copy)]
pub(super) enum Side {
    Inside = 0,
    Outside = 1,
}

/// Compares the register with a range, byte by byte. The range includes both ends.
pub(super) fn range(side: Side, first: &[u8], last: &[u8]) -> Expression {
    const NFTA_RANGE_SREG: u16 = 1;
    const NFTA_RANGE_OP: u16 = 2;
    const NFTA_RANGE_FROM_DATA: u16 = 3;
    const NFTA_RANGE_TO_DATA: u16 = 4;
    let data = [
        number(NFTA_RANGE_SREG, NFT_REG_1),
        number(NFTA_RANGE_OP, side as u32),
        nested(NFTA_RANGE_FROM_DATA, &[value(first)]),
        nested(NFTA_RANGE_TO_DATA, &[value(last)]),
    ];
    expression("range", &data)
}

/// Tests that more packets reach this expression than a token bucket allows.
pub(super) fn exceeds_rate(per_second: u32, burst: u32) -> Expression {
    const NFTA_LIMIT_RATE: u16 = 1;
    const NFTA_LIMIT_UNIT: u16 = 2;
    const NFTA_LIMIT_BURST: u16 = 3;
    const NFTA_LIMIT_FLAGS: u16 = 5;
    const NFT_LIMIT_F_INV: u32 = 1;
    let one_second = 1_u64;
    let data = [
        attribute(NFTA_LIMIT_RATE, &u64::from(per_second).to_be_bytes()),
        attribute(NFTA_LIMIT_UNIT, &one_second.to_be_bytes()),
        number(NFTA_LIMIT_BURST, burst),
        number(NFTA_LIMIT_FLAGS, NFT_LIMIT_F_INV),
    ];
    expression("limit", &data)
}

/// Tests that more open connections than this have reached this expression.
pub(super) fn exceeds_count(count: u32) -> Expression {
    const NFTA_CONNLIMIT_COUNT: u16 = 1;
    const NFTA_CONNLIMIT_FLAGS: u16 = 2;
    const NFT_CONNLIMIT_F_INV: u32 = 1;
    let data = [
        number(NFTA_CONNLIMIT_COUNT, count),
        number(NFTA_CONNLIMIT_FLAGS, NFT_CONNLIMIT_F_INV),
    ];
    expression("connlimit", &data)
}

pub(super) fn masquerade(first_port: u16, last_port: u16) -> Vec<Expression> {
    const NFTA_MASQ_FLAGS: u16 = 1;
    const NFTA_MASQ_REG_PROTO_MIN: u16 = 2;
    const NFTA_MASQ_REG_PROTO_MAX: u16 = 3;
    const NF_NAT_RANGE_PROTO_SPECIFIED: u32 = 2;
    let data = [
        number(NFTA_MASQ_FLAGS, NF_NAT_RANGE_PROTO_SPECIFIED),
        number(NFTA_MASQ_REG_PROTO_MIN, NFT_REG_1),
        number(NFTA_MASQ_REG_PROTO_MAX, NFT_REG_2),
    ];
    vec![
        set_register(NFT_REG_1, value(&first_port.to_be_bytes())),
        set_register(NFT_REG_2, value(&last_port.to_be_bytes())),
        expression("masq", &data),
    ]
}

pub(super) fn no_track() -> Expression {
    expression("notrack", &[])
}

pub(super) fn reject() -> Expression {
    const NFTA_REJECT_TYPE: u16 = 1;
    const NFT_REJECT_TCP_RST: u32 = 1;
    expression("reject", &[number(NFTA_REJECT_TYPE, NFT_REJECT_TCP_RST)])
}

/// `NF_DROP` and `NF_ACCEPT`.
#[derive(Clone, Copy)]
pub(super) enum Verdict {
    Drop = 0,
    Accept = 1,
}

pub(super) fn verdict(verdict: Verdict) -> Expression {
    const NFTA_DATA_VERDICT: u16 = 2;
    const NFTA_VERDICT_CODE: u16 = 1;
    let code = number(NFTA_VERDICT_CODE, verdict as u32);
    set_register(NFT_REG_VERDICT, nested(NFTA_DATA_VERDICT, &[code]))
}

fn set_register(register: u32, content: Vec<u8>) -> Expression {
    const NFTA_IMMEDIATE_DREG: u16 = 1;
    const NFTA_IMMEDIATE_DATA: u16 = 2;
    let data = [
        number(NFTA_IMMEDIATE_DREG, register),
        nested(NFTA_IMMEDIATE_DATA, &[content]),
    ];
    expression("immediate", &data)
}

fn value(bytes: &[u8]) -> Vec<u8> {
    const NFTA_DATA_VALUE: u16 = 1;
    attribute(NFTA_DATA_VALUE, bytes)
}

fn expression(name: &str, data: &[Vec<u8>]) -> Expression {
    const NFTA_LIST_ELEM: u16 = 1;
    const NFTA_EXPR_NAME: u16 = 1;
    const NFTA_EXPR_DATA: u16 = 2;
    nested(
        NFTA_LIST_ELEM,
        &[text(NFTA_EXPR_NAME, name), nested(NFTA_EXPR_DATA, data)],
    )
}
