//! Finds the address of a client behind trusted proxies from `X-Forwarded-For`.
//!
//! Clients can send that header too, so only the addresses that trusted proxies appended count.

use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use axum::http::HeaderMap;
use ipnet::IpNet;

const FORWARDED_FOR: &str = "x-forwarded-for";

/// Addresses and networks of proxies that forward requests to this node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TrustedProxies(Vec<IpNet>);

impl FromStr for TrustedProxies {
    type Err = String;

    /// Parses a comma-separated list of addresses and networks.
    fn from_str(text: &str) -> Result<Self, String> {
        let parts = text.split(',').map(str::trim).filter(|part| !part.is_empty());
        let networks = parts.map(|part| {
            let address = part.parse::<IpAddr>().map(IpNet::from);
            address.or_else(|_| part.parse()).map_err(|_| {
                format!("{part:?} is not an address or network, such as 10.0.0.5 or 10.0.0.0/24")
            })
        });
        networks.collect::<Result<_, _>>().map(Self)
    }
}

impl TrustedProxies {
    /// Returns the address of the client behind a connection from `peer`.
    pub fn client(&self, peer: IpAddr, headers: &HeaderMap) -> IpAddr {
        let forwarded: Vec<&str> = headers
            .get_all(FORWARDED_FOR)
            .iter()
            .flat_map(|value| value.to_str().unwrap_or("?").split(','))
            .collect();
        let mut client = peer.to_canonical();
        for hop in forwarded.into_iter().rev() {
            if !self.0.iter().any(|network| network.contains(&client)) {
                break;
            }
            match parse(hop.trim()) {
                Some(address) => client = address,
                None => break,
            }
        }
        client
    }
}

/// Parses an address. Some proxies append a port.
fn parse(hop: &str) -> Option<IpAddr> {
    let address = hop
        .parse()
        .or_else(|_| hop.parse::<SocketAddr>().map(|address| address.ip()));
    address.ok().map(|address| address.to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_trusted_proxies_can_forward_addresses() {
        let proxies: TrustedProxies = "10.0.0.0/24, 192.0.2.7".parse().unwrap();
        let client = |peer: &str, forwarded: &[&'static str]| {
            let mut headers = HeaderMap::new();
            for value in forwarded {
                headers.append(FORWARDED_FOR, value.parse().unwrap());
            }
            proxies.client(peer.parse().unwrap(), &headers).to_string()
        };
        assert_eq!(
            client("198.51.100.1", &["203.0.113.9"]),
            "198.51.100.1",
            "the header of an untrusted client"
        );
        assert_eq!(client("10.0.0.5", &["1.1.1.1, 203.0.113.9"]), "203.0.113.9");
        assert_eq!(
            client("::ffff:10.0.0.5", &["203.0.113.9", "192.0.2.7:4000"]),
            "203.0.113.9"
        );
        assert_eq!(client("10.0.0.5", &["nonsense"]), "10.0.0.5");
        assert_eq!(client("10.0.0.5", &[]), "10.0.0.5");
        assert!("10.0.0.0/33".parse::<TrustedProxies>().is_err());
    }
}
