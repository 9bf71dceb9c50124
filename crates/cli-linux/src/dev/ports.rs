//! Chooses loopback ports for the nodes of `regent dev`.

use std::collections::BTreeMap;
use std::net::{TcpListener, UdpSocket};

use anyhow::Context as _;
use rand::RngExt as _;

/// Range below the ephemeral ports (from 32768 on Linux, 49152 elsewhere), which outgoing connections of other programs
/// could take before the node listens.
const RANGE: std::ops::Range<u16> = 10_000..32_768;
/// Maximum number of ports to try.
const MAX_ATTEMPTS: usize = 1_000;

/// Distinct free TCP ports that no other `regent dev` chooses while this value exists.
///
/// Each is reserved by binding the UDP port of the same number, which does not conflict with a TCP listener. So a node can
/// start later, or restart after a crash, and still finds its port free.
pub(super) struct ReservedPorts(BTreeMap<u16, UdpSocket>);

impl ReservedPorts {
    /// Chooses random free ports, except `excluded`.
    pub(super) fn choose(count: usize, excluded: &[u16]) -> anyhow::Result<Self> {
        let mut rng = rand::rng();
        let mut chosen = BTreeMap::new();
        for _ in 0..MAX_ATTEMPTS {
            if chosen.len() == count {
                break;
            }
            let address = ("127.0.0.1", rng.random_range(RANGE));
            if !excluded.contains(&address.1)
                && let Ok(reservation) = UdpSocket::bind(address)
                && TcpListener::bind(address).is_ok()
            {
                chosen.insert(address.1, reservation);
            }
        }
        anyhow::ensure!(
            chosen.len() == count,
            "not enough free ports on 127.0.0.1 from {} to {}",
            RANGE.start,
            RANGE.end
        );
        Ok(Self(chosen))
    }

    /// Returns the port numbers in ascending order.
    pub(super) fn numbers(&self) -> impl Iterator<Item = u16> {
        self.0.keys().copied()
    }
}

/// Checks that ports are free, so that a conflict is reported before any process starts.
pub(super) fn check_free(ports: impl IntoIterator<Item = u16>) -> anyhow::Result<()> {
    for port in ports {
        TcpListener::bind(("127.0.0.1", port)).with_context(|| {
            format!("port {port} on 127.0.0.1 is in use: choose other ports with --http-port, or 0 for any")
        })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::ReservedPorts;

    /// HTTP and peer ports are chosen separately. Sometimes both contained the same port.
    #[test]
    fn reserved_port_is_not_chosen_again() {
        // Enough for about ten repeats by chance, and within the usual limit of 1,024 open files.
        let chosen: Vec<_> = (0..7).map(|_| ReservedPorts::choose(100, &[]).unwrap()).collect();
        let all: BTreeSet<u16> = chosen.iter().flat_map(ReservedPorts::numbers).collect();
        assert_eq!(all.len(), 700);
    }
}
