//! Packet filter in the network namespace of a session, and the addresses that `network: public` closes.
//!
//! Routes would not do: the kernel ignores them for multicast, and for a socket that is bound to an interface.
//! Invariant: the filter is installed completely or not at all. The namespace of the machine gets only [`separate_bridges`].

mod conntrack;
mod expressions;
mod netlink;
mod nftables;

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs as _};
use std::num::NonZeroU16;
use std::os::fd::OwnedFd;

use nix::net::if_::InterfaceFlags;
use nix::sys::socket::SockaddrStorage;
use regent_types::cidr::Cidr;
use serde::{Deserialize, Serialize};

pub use self::conntrack::TrackedConnections;
use self::nftables::{Chain, Step};

/// Port of name servers.
pub const DNS_PORT: u16 = 53;
/// Number of UDP source ports that the programs behind slirp4netns share. Each takes a port of the machine.
const UDP_PORTS: u16 = 512;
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
    /// Closes addresses on the session's own loopback interface, which the other rules leave open.
    RejectLocal(Cidr),
    /// Limits the rate of packets to a local name server that forwards each query in a connection of the machine.
    LimitLocal(Cidr),
}

/// Returns the rules of `network: restricted`. Every filter closes IPv6.
pub fn allow_only(networks: &[Cidr]) -> Vec<Rule> {
    let allowed = networks.iter().copied().map(Rule::Allow);
    allowed.chain([Rule::Reject(parse("0.0.0.0/0"))]).collect()
}

/// Maximum number of connections that a session has open to other hosts. A UDP flow counts as a connection.
///
/// The machine tracks all connections in one table, and a closed one for two more minutes. So the limit also bounds the rate of new
/// ones. It keeps a runaway program from filling that table, but not a user with many sessions.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct ConnectionLimit(pub NonZeroU16);

impl ConnectionLimit {
    /// Returns the maximum at the same time. That many can also be opened without a delay.
    pub fn open(self) -> u32 {
        self.0.get().into()
    }

    /// Returns the maximum average rate of new connections.
    fn per_second(self) -> u32 {
        self.open().div_ceil(32)
    }
}

impl Default for ConnectionLimit {
    fn default() -> Self {
        Self(NonZeroU16::new(2048).expect("it is not zero"))
    }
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
    },
}

/// Installs the filter in the caller's network namespace. Needs `CAP_NET_ADMIN`.
///
/// Returns the netlink socket, because closing it right away can block for several milliseconds.
pub fn install(rules: &[Rule], limit: Option<ConnectionLimit>, uplink: Uplink) -> io::Result<OwnedFd> {
    let mut all = check_routes(uplink);
    all.extend(filter_output(rules, limit, uplink));
    all.extend(filter_input(rules, uplink));
    if let Uplink::Slirp { .. } = uplink {
        // Tracked loopback connections would take memory outside of the session's limit. A container must track them, because
        // Docker translates the port of its name server.
        all.push((Chain::Untracked, vec![Step::IsLoopback, Step::NoTrack]));
        let share_ports = Step::Masquerade {
            first_port: u16::MAX - (UDP_PORTS - 1),
            last_port: u16::MAX,
        };
        all.push((Chain::Translate, vec![Step::IsUdp, share_ports]));
    }
    commit(&all)
}

/// Returns the rules for packets that the session sends.
fn filter_output(rules: &[Rule], limit: Option<ConnectionLimit>, uplink: Uplink) -> Vec<(Chain, Vec<Step>)> {
    let mut output = Vec::new();
    for rule in rules {
        if let Rule::RejectLocal(network) = *rule {
            output.push(vec![Step::IsTo(network), Step::Reject]);
        }
        if let (Rule::LimitLocal(network), Some(limit)) = (*rule, limit) {
            output.push(vec![Step::IsTo(network), Step::ExceedsRate(limit), Step::Drop]);
        }
    }
    output.push(vec![Step::IsLoopback, Step::Accept]);
    // A loopback address on another interface: slirp4netns would deliver the packet to the machine.
    for network in LOOPBACK {
        output.push(vec![Step::IsTo(parse(network)), Step::Reject]);
    }
    if let Some(limit) = limit {
        output.extend(limit_queries(rules, limit));
        output.extend(limit_connections(limit));
    }
    // The machine may connect to a container, although the container may not connect to the machine.
    if let Uplink::Bridge(_) = uplink {
        output.push(vec![Step::IsReply, Step::Accept]);
    }
    // No packet on the loopback interface gets this far.
    output.extend(rules.iter().map(|rule| match *rule {
        Rule::Allow(network) => vec![Step::IsTo(network), Step::Accept],
        Rule::AllowDns(network) => vec![Step::IsTo(network), Step::HasPort(DNS_PORT), Step::Accept],
        Rule::Reject(network) | Rule::RejectLocal(network) | Rule::LimitLocal(network) => {
            vec![Step::IsTo(network), Step::Reject]
        }
    }));
    output.into_iter().map(|steps| (Chain::Output, steps)).collect()
}

/// Returns the rules for packets that the session receives.
fn filter_input(rules: &[Rule], uplink: Uplink) -> Vec<(Chain, Vec<Step>)> {
    let mut input = vec![
        vec![Step::IsLoopback, Step::Accept],
        vec![Step::IsEstablished, Step::Accept],
    ];
    // Only allowed networks may open connections. Other packets can arrive too, because the machine still translates the
    // connections of an earlier container with this address.
    if let Uplink::Bridge(_) = uplink {
        for rule in rules {
            if let Rule::Allow(network) = *rule {
                input.push(vec![Step::IsFrom(network), Step::Accept]);
            }
        }
    }
    input.push(vec![Step::Drop]);
    input.into_iter().map(|steps| (Chain::Input, steps)).collect()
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
        Uplink::Slirp { gateway } => (IpAddr::from(gateway).into(), Step::Reject),
    };
    let not_neighbour = Step::NextHopIsOutside(neighbours);
    let not_multicast = Step::NextHopIsOutside(parse("224.0.0.0/3"));
    let rules = [
        // Such a packet begins or ends a connection only in the session's own table of tracked connections.
        vec![Step::IsLoopback, Step::IsToOtherHost, Step::Drop],
        // Each next hop takes an entry in the neighbour table, which the whole machine shares. No uplink has IPv6.
        vec![Step::IsNotLoopback, not_neighbour, not_multicast, verdict],
        vec![Step::IsNotLoopback, Step::IsTo(parse("::/0")), verdict],
    ];
    rules.map(|steps| (Chain::Untracked, steps)).into()
}

/// Returns the rules that give each name server a rate of its own. Otherwise lookups would fail while the session is at its limit.
fn limit_queries(rules: &[Rule], limit: ConnectionLimit) -> Vec<Vec<Step>> {
    let mut all = Vec::new();
    for rule in rules {
        if let Rule::AllowDns(server) = *rule {
            let query = vec![Step::IsTo(server), Step::IsUdp, Step::HasPort(DNS_PORT)];
            let drop_excess = vec![Step::IsFirstPacket, Step::ExceedsRate(limit), Step::Drop];
            all.push([query.clone(), drop_excess].concat());
            all.push([query, vec![Step::Accept]].concat());
        }
    }
    all
}

/// Returns the rules that delay connections beyond the rate, and reject those beyond the number.
fn limit_connections(limit: ConnectionLimit) -> [Vec<Step>; 3] {
    [
        // slirp4netns can open another connection for each repeated request.
        vec![Step::IsTcpRequest, Step::ExceedsRate(limit), Step::Drop],
        // Before the count, from which the kernel removes ended connections only at a limited rate.
        vec![Step::IsFirstPacket, Step::ExceedsRate(limit), Step::Drop],
        vec![
            Step::IsFirstPacket,
            Step::ExceedsCount(limit.open()),
            Step::Reject,
        ],
    ]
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
    let ipv4 = |address: Option<SockaddrStorage>| Some(address?.as_sockaddr_in()?.ip());
    for interface in nix::ifaddrs::getifaddrs()? {
        let mut addresses = Vec::<IpAddr>::new();
        if let Some(own) = ipv4(interface.address) {
            addresses.push(own.into());
            if let Some(mask) = ipv4(interface.netmask) {
                let broadcast = own | !mask;
                addresses.push(broadcast.into());
                // On the loopback interface, the machine answers for the whole network.
                if interface.flags.contains(InterfaceFlags::IFF_LOOPBACK) && !own.is_loopback() {
                    let prefix = mask.to_bits().leading_ones();
                    closed.push(parse(&format!("{}/{prefix}", own & mask)));
                }
            }
        }
        if let Some(own) = interface
            .address
            .as_ref()
            .and_then(SockaddrStorage::as_sockaddr_in6)
        {
            addresses.push(own.ip().into());
        }
        for address in addresses {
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
