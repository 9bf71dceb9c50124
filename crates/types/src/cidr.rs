//! Networks in CIDR notation.

use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::problem::quoted;

/// IPv4 or IPv6 network, such as `10.1.0.0/16`. The prefix length of a single address is optional.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Cidr(pub IpNet);

impl FromStr for Cidr {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        // The standard parser rejects leading zeros, which other programs read as octal.
        let address = text
            .split('/')
            .next()
            .and_then(|address| address.parse::<IpAddr>().ok());
        match address.map(|address| (address, text.parse::<IpNet>())) {
            Some((address, _)) if !text.contains('/') => Ok(address.into()),
            Some((_, Ok(network))) if network == network.trunc() => Ok(Self(network)),
            Some((address, Ok(network))) => Err(format!(
                "{text} is ambiguous: write {address} or {}",
                network.trunc()
            )),
            _ => Err(format!(
                "{} must be an IP address, or a network such as 10.1.0.0/16",
                quoted(text)
            )),
        }
    }
}

impl From<IpAddr> for Cidr {
    fn from(address: IpAddr) -> Self {
        Self(address.into())
    }
}

impl TryFrom<String> for Cidr {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<Cidr> for String {
    fn from(network: Cidr) -> Self {
        network.0.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unambiguous_networks_are_accepted() {
        let parse = |text: &str| text.parse::<Cidr>().map(String::from);
        assert_eq!(parse("10.0.0.5").unwrap(), "10.0.0.5/32");
        assert_eq!(parse("fd00::/8").unwrap(), "fd00::/8");
        assert!(parse("10.0.0.5/8").unwrap_err().contains("10.0.0.0/8"));
        for text in [
            "",
            "db.example",
            "10.0.0.0/33",
            "10.0.0.0/",
            "010.0.0.0/8",
            "10.0.0.5:80",
        ] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
