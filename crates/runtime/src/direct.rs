//! Connects to the addresses of containers and pods.
//!
//! An agent can usually reach these addresses, but not if it is outside of the engine's network. Runtimes then use another
//! way. [`DirectConnector`] remembers this, so that not every connection waits for a timeout first.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::time::Instant;

/// Timeout of a connection. The addresses are on this machine or in the same cluster.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Time after which unreachable addresses are tried again. The cause may have been a busy machine.
const RETRY_INTERVAL: Duration = Duration::from_mins(1);

/// Opens TCP connections to sessions.
#[derive(Debug, Default)]
pub struct DirectConnector {
    network: Mutex<Network>,
}

/// Whether the agent can reach the network of the sessions.
#[derive(Debug, Clone, Copy, Default)]
enum Network {
    #[default]
    Unknown,
    /// A session has accepted or refused a connection. Later timeouts concern single sessions only.
    Reachable,
    UnreachableUntil(Instant),
}

/// Reason why a direct connection failed.
#[derive(Debug, thiserror::Error)]
pub enum DirectError {
    /// The address was reached, but no program listens on the port.
    #[error("no program listens on it")]
    Refused,
    /// The address cannot be reached from this agent.
    #[error("its address cannot be reached")]
    Unreachable,
}

impl DirectConnector {
    /// Connects to a session. Fails immediately if the network was unreachable recently.
    pub async fn connect(&self, address: SocketAddr) -> Result<TcpStream, DirectError> {
        if matches!(*self.network.lock(), Network::UnreachableUntil(until) if until > Instant::now()) {
            return Err(DirectError::Unreachable);
        }
        let result = match tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
            Ok(Ok(stream)) => {
                let _ = stream.set_nodelay(true);
                Ok(stream)
            }
            Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => Err(DirectError::Refused),
            Ok(Err(_)) | Err(_) => Err(DirectError::Unreachable),
        };
        let mut network = self.network.lock();
        match (&result, *network) {
            (Ok(_) | Err(DirectError::Refused), _) => *network = Network::Reachable,
            (Err(DirectError::Unreachable), Network::Reachable) => {}
            (Err(DirectError::Unreachable), Network::Unknown | Network::UnreachableUntil(_)) => {
                tracing::info!(%address, "cannot reach the addresses of sessions; connecting another way");
                *network = Network::UnreachableUntil(Instant::now() + RETRY_INTERVAL);
            }
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn unreachable_network_is_retried_later() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let reachable = listener.local_addr().unwrap();
        // TCP cannot connect to a broadcast address.
        let unreachable = SocketAddr::from((Ipv4Addr::BROADCAST, 1));
        let connector = DirectConnector::default();
        let is_unreachable = async |address| {
            let connected = connector.connect(address).await;
            matches!(connected, Err(DirectError::Unreachable))
        };
        assert!(is_unreachable(unreachable).await);
        assert!(
            is_unreachable(reachable).await,
            "the network was tried again at once"
        );
        tokio::time::pause();
        tokio::time::advance(RETRY_INTERVAL).await;
        tokio::time::resume();
        assert!(!is_unreachable(reachable).await);
        // Now a failure concerns a single address.
        assert!(is_unreachable(unreachable).await);
        assert!(!is_unreachable(reachable).await);
    }
}
