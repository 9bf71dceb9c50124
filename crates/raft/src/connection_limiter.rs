//! Limits the number of connections per client address, so that one client cannot use all of them. The peer
//! port and the HTTP port both use it.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::num::NonZeroUsize;
use std::sync::Arc;

use parking_lot::Mutex;

/// Network part of an IPv6 address. A client controls the remaining 64 bits and could use a different address
/// for every connection.
const IPV6_NETWORK: u128 = !0 << 64;

/// Grants connection permits per client address. Memory use is proportional to the number of open
/// connections.
#[derive(Debug, Clone)]
pub struct ConnectionLimiter {
    per_address: NonZeroUsize,
    connections: Arc<Mutex<BTreeMap<IpAddr, usize>>>,
}

/// Permit for one connection; released on drop.
#[derive(Debug)]
pub struct ConnectionPermit {
    limiter: ConnectionLimiter,
    address: IpAddr,
}

impl ConnectionLimiter {
    /// Allows `per_address` connections per address.
    pub fn new(per_address: NonZeroUsize) -> Self {
        Self {
            per_address,
            connections: Arc::default(),
        }
    }

    /// Returns a permit, or `None` if this address has reached its limit.
    pub fn enter(&self, from: IpAddr) -> Option<ConnectionPermit> {
        let address = counted_address(from);
        let mut connections = self.connections.lock();
        let count = connections.entry(address).or_default();
        if *count >= self.per_address.get() {
            return None;
        }
        *count += 1;
        Some(ConnectionPermit {
            limiter: self.clone(),
            address,
        })
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut connections = self.limiter.connections.lock();
        if let Some(count) = connections.get_mut(&self.address) {
            *count -= 1;
            if *count == 0 {
                connections.remove(&self.address);
            }
        }
    }
}

/// Returns the address that a client is counted under: the /64 network for IPv6.
pub fn counted_address(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & IPV6_NETWORK).into(),
        v4 @ IpAddr::V4(_) => v4,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_per_address_are_limited() {
        let limiter = ConnectionLimiter::new(NonZeroUsize::new(2).unwrap());
        let enter = |address: &str| limiter.enter(address.parse().unwrap());
        let first = enter("10.0.0.1").unwrap();
        let _second = enter("10.0.0.1").unwrap();
        assert!(enter("10.0.0.1").is_none());
        assert!(
            enter("::ffff:10.0.0.1").is_none(),
            "an IPv4-mapped address is the same address"
        );
        let _other = enter("10.0.0.2").unwrap();
        drop(first);
        let _third = enter("10.0.0.1").unwrap();
        assert!(enter("10.0.0.1").is_none());

        let six = ["2001:db8::1", "2001:db8::2", "2001:db8::3", "2001:db8:0:1::1"];
        let entered: Vec<_> = six.map(enter).into_iter().collect();
        assert!(entered[..2].iter().all(Option::is_some));
        assert!(entered[2].is_none(), "addresses of one network share a limit");
        assert!(entered[3].is_some());
        drop(entered);
        assert_eq!(
            limiter.connections.lock().len(),
            2,
            "addresses without connections are removed"
        );
    }
}
