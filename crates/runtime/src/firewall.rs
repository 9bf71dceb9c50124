//! Packet filter in the network namespace of a session, and the addresses that `network: public` closes.
//!
//! Routes would not do: the kernel ignores them for multicast, and for a socket that is bound to an interface.
//! Invariant: the filter is installed completely or not at all. The namespace of the machine gets only [`separate_bridges`].

mod conntrack;
mod nftables;

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs as _};
use std::os::fd::OwnedFd;

use nix::net::if_::InterfaceFlags;
use nix::sys::socket::SockaddrStorage;
use regent_types::cidr::Cidr;
use serde::{Deserialize, Serialize};

pub use self::conntrack::TrackedConnections;
use self::nftables::{Chain, Step};
use crate::allowance::ConnectionLimit;

/// Port of name servers.
pub const DNS_PORT: u16 = 53;
/// Networks that no rule can open.
const LOOPBACK: [&str; 2] = ["0.0.0.0/8", "127.0.0.0/8"];
/// Networks that are not part of the internet (RFC 6890).
const PRIVATE: [&str; 16] = [
    "0.0.0.0/8",
    "10.0.0.0/8",
    "100.64.0.0/10",
    "127.0.0.0/8",
    // Azure serves the secrets of a machine at this public address.
    "168.63.129.16/32",
    "169.254.0.0/16",
    "172.16.0.0/12",
    "192.0.0.0/24",
    "192.168.0.0/16",
    "198.18.0.0/15",
    "224.0.0.0/3",
    "::/127",
    "64:ff9b:1::/48",
    "fc00::/7",
    "fe80::/9",
    "ff00::/8",
];

/// Rule for the destination of new connections. The first rule that matches applies. Without one, the connection is allowed.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub enum Rule {
    /// Allows all ports. On a bridge, this network can also connect to the session.
    Allow(Cidr),
    /// Allows [`DNS_PORT`].
    AllowDns(Cidr),
    /// Fails TCP with `ECONNREFUSED`, and other protocols with `EPERM`.
    Reject(Cidr),
}

/// Connection of a network namespace to its machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Uplink {
    /// Bridge with the neighbours in this network.
    Bridge(Cidr),
    /// slirp4netns, which opens a port of the machine for each UDP source port, and accepts any sender there.
    Slirp {
        /// Its address in the session's network.
        gateway: Ipv4Addr,
        /// Number of source ports to which those of the programs are translated. At least one.
        udp_ports: u16,
    },
}

/// Installs the filter in the caller's network namespace. Needs `CAP_NET_ADMIN`. The loopback interface stays open.
///
/// Returns the netlink socket, because closing it right away can block for several milliseconds.
pub fn install(rules: &[Rule], limit: Option<ConnectionLimit>, uplink: Uplink) -> io::Result<OwnedFd> {
    let accept = |chain, step| (chain, vec![step, Step::Accept]);
    let mut all = check_routes(uplink);
    all.push(accept(Chain::Output, Step::IsLoopback));
    // slirp4netns delivers these to the machine.
    all.extend(LOOPBACK.map(|network| (Chain::Output, vec![Step::IsTo(parse(network)), Step::Reject])));
    all.extend(limit.into_iter().flat_map(|limit| limit_queries(rules, limit)));
    all.extend(limit.into_iter().flat_map(limit_connections));
    all.extend(matches!(uplink, Uplink::Bridge(_)).then(|| accept(Chain::Output, Step::IsReply)));
    all.extend(rules.iter().map(|rule| {
        let steps = match *rule {
            Rule::Allow(network) => vec![Step::IsTo(network), Step::Accept],
            Rule::AllowDns(network) => vec![Step::IsTo(network), Step::HasPort(DNS_PORT), Step::Accept],
            Rule::Reject(network) => vec![Step::IsTo(network), Step::Reject],
        };
        (Chain::Output, steps)
    }));
    all.extend([Step::IsLoopback, Step::IsEstablished].map(|step| accept(Chain::Input, step)));
    if matches!(uplink, Uplink::Bridge(_)) {
        // The machine still translates the connections of an earlier container with this address.
        let allowed = rules.iter().filter_map(|rule| match *rule {
            Rule::Allow(network) => Some(accept(Chain::Input, Step::IsFrom(network))),
            Rule::AllowDns(_) | Rule::Reject(_) => None,
        });
        all.extend(allowed);
    }
    all.push((Chain::Input, vec![Step::Drop]));
    if let Uplink::Slirp { udp_ports, .. } = uplink {
        let ports = [u16::MAX - (udp_ports - 1), u16::MAX];
        all.extend([
            // The entries would take memory outside of the session's limit. Docker needs them for its DNS.
            (Chain::Untracked, vec![Step::IsLoopback, Step::NoTrack]),
            (Chain::Translate, vec![Step::IsUdp, Step::Masquerade(ports)]),
        ]);
    }
    commit(&all)
}

/// Drops packets between the bridges of the caller's network namespace whose names have this prefix. Needs `CAP_NET_ADMIN`.
pub fn separate_bridges(prefix: &'static str) -> io::Result<()> {
    commit(&[(Chain::Arriving, vec![Step::IsBetween(prefix), Step::Drop])]).map(drop)
}

/// Returns false if the table of [`separate_bridges`] is missing, as after a reload of the firewall.
pub fn are_bridges_separate() -> io::Result<bool> {
    nftables::has_table()
}

fn commit(rules: &[(Chain, Vec<Step>)]) -> io::Result<OwnedFd> {
    nftables::replace(rules).map_err(|error| {
        let advice = if error.kind() == io::ErrorKind::PermissionDenied {
            "allow the capability NET_ADMIN, and end any program that owns the table `inet regent`"
        } else {
            "load the kernel modules nf_tables, nft_chain_nat, nft_connlimit, nft_ct, nft_fib_inet, nft_limit, nft_masq and nft_reject_inet"
        };
        io::Error::other(format!("nftables: {error}; {advice}"))
    })
}

/// Returns the rules against packets that avoid the routes, as those of a socket that is bound to an interface can.
fn check_routes(uplink: Uplink) -> Vec<(Chain, Vec<Step>)> {
    let (neighbours, verdict) = match uplink {
        // A container tracks loopback, so the reset of a rejection would end the connection only there.
        Uplink::Bridge(subnet) => (subnet, Step::Drop),
        Uplink::Slirp { gateway, .. } => (IpAddr::from(gateway).into(), Step::Reject),
    };
    let [not_neighbour, not_multicast] = [neighbours, parse("224.0.0.0/3")].map(Step::NextHopIsOutside);
    let rules = [
        // Such a packet begins or ends a connection only in the session's own table of tracked connections.
        vec![Step::IsLoopback, Step::IsToOtherHost, Step::Drop],
        // Each next hop takes an entry in the neighbour table, which the whole machine shares. No uplink has IPv6.
        vec![Step::IsNotLoopback, not_neighbour, not_multicast, verdict],
        vec![Step::IsNotLoopback, Step::IsTo(parse("::/0")), verdict],
    ];
    rules.map(|steps| (Chain::Untracked, steps)).into()
}

/// Returns the rules that give each name server a rate of its own, with a full burst. A lost query fails the lookup.
fn limit_queries(rules: &[Rule], limit: ConnectionLimit) -> Vec<(Chain, Vec<Step>)> {
    let limit = ConnectionLimit {
        burst: limit.open,
        ..limit
    };
    let mut all = Vec::new();
    for rule in rules {
        if let Rule::AllowDns(server) = *rule {
            let query = [Step::IsTo(server), Step::IsUdp, Step::HasPort(DNS_PORT)];
            let ends = [
                &[Step::IsFirstPacket, Step::ExceedsRate(limit), Step::Drop][..],
                &[Step::Accept],
            ];
            all.extend(ends.map(|end| (Chain::Output, [&query, end].concat())));
        }
    }
    all
}

/// Returns the rules that delay connections beyond the rate, and reject those beyond the number.
fn limit_connections(limit: ConnectionLimit) -> [(Chain, Vec<Step>); 3] {
    [
        // slirp4netns can open another connection for each repeated request.
        vec![Step::IsTcpRequest, Step::ExceedsRate(limit), Step::Drop],
        // Before the count, from which the kernel removes ended connections only at a limited rate.
        vec![Step::IsFirstPacket, Step::ExceedsRate(limit), Step::Drop],
        vec![Step::IsFirstPacket, Step::ExceedsCount(limit.open), Step::Reject],
    ]
    .map(|steps| (Chain::Output, steps))
}

/// Returns the networks that `network: public` closes on every machine.
pub fn private_networks() -> [Cidr; PRIVATE.len()] {
    PRIVATE.map(parse)
}

fn parse(network: &str) -> Cidr {
    network.parse().expect("the network has no bits of a host")
}

/// Returns the [`private_networks`], and the other addresses at which the caller's machine receives packets.
pub fn closed_networks() -> io::Result<Vec<Cidr>> {
    let mut closed = Vec::from(private_networks());
    let v4 = |address: Option<SockaddrStorage>| Some(address?.as_sockaddr_in()?.ip());
    for interface in nix::ifaddrs::getifaddrs()? {
        let own = v4(interface.address);
        let broadcast = own.zip(v4(interface.netmask)).map(|(own, mask)| own | !mask);
        // On the loopback interface, the machine answers for the whole network.
        if let Some((own, mask)) = own.zip(v4(interface.netmask))
            && !own.is_loopback()
            && interface.flags.contains(InterfaceFlags::IFF_LOOPBACK)
        {
            closed.push(parse(&format!(
                "{}/{}",
                own & mask,
                mask.to_bits().leading_ones()
            )));
        }
        let v6 = interface
            .address
            .and_then(|address| Some(address.as_sockaddr_in6()?.ip().into()));
        for address in [own, broadcast].into_iter().flatten().map(IpAddr::from).chain(v6) {
            if !closed.iter().any(|network| network.0.contains(&address)) {
                closed.push(address.into());
            }
        }
    }
    Ok(closed)
}

/// Returns the current `resolv.conf` of the caller.
pub fn resolver_settings() -> String {
    String::from_utf8_lossy(&std::fs::read("/etc/resolv.conf").unwrap_or_default()).into_owned()
}

/// Returns the name servers of a `resolv.conf`, or else the default of the C library.
pub fn name_servers(settings: &str) -> Vec<SocketAddr> {
    let parse = |line: &str| {
        let address = line.strip_prefix("nameserver")?.split_whitespace().next()?;
        // Only the next call knows zones, as in `fe80::1%eth0`, but it would also look up a name.
        address.split('%').next()?.parse::<IpAddr>().ok()?;
        (address, DNS_PORT).to_socket_addrs().ok()?.next()
    };
    let mut servers: Vec<_> = settings.lines().filter_map(parse).collect();
    if servers.is_empty() {
        servers.push((Ipv4Addr::LOCALHOST, DNS_PORT).into());
    }
    servers
}
