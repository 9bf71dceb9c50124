//! Closes the agent connections of a node that has lost its quorum.
//!
//! Without a connection to the leader, or without a quorum behind it, a node can neither dispatch commands nor
//! renew leases. If it kept its agents, their leases would expire although another node could serve them. While
//! it holds agents, it therefore confirms the leader's quorum periodically, without writing to the log. If no
//! confirmation succeeds for [`quorum_timeout`], it closes their connections so that they reconnect elsewhere. A
//! leading replica has less time; its first renewal that fails here closes its connection.
//!
//! A node that is out of service closes its connections too, because its state may be wrong.

use std::sync::Arc;
use std::time::Duration;

use super::Gateway;

/// Confirmations attempted per quorum timeout, so that one or two may fail.
const ATTEMPTS_PER_TIMEOUT: u32 = 5;
/// Typical duration of a leader election, with margin. An election alone should not disconnect the agents.
const ELECTION_TIME: Duration = Duration::from_secs(2);

/// Returns the time without a quorum confirmation after which agents are disconnected: a third of the stale time, but
/// long enough for an election if the stale time allows it.
pub(super) fn quorum_timeout(stale_after: Duration) -> Duration {
    (stale_after / 3).max(ELECTION_TIME.min(stale_after / 2))
}

/// Monitors the quorum while the node holds agents.
pub async fn run(gateway: Arc<Gateway>) {
    let timeout = quorum_timeout(gateway.api.options().stale_after);
    let interval = timeout / ATTEMPTS_PER_TIMEOUT;
    let mut count = gateway.registry.count();
    loop {
        if count.wait_for(|count| *count > 0).await.is_err() {
            return;
        }
        // Nothing confirmed the quorum while the node held no agents, so older silence does not count.
        let watching_since = tokio::time::Instant::now();
        while *count.borrow() > 0 {
            if let Some(reason) = gateway.api.node().out_of_service() {
                tracing::warn!(
                    agents = *count.borrow(),
                    reason,
                    "node is out of service; disconnecting agents"
                );
                gateway
                    .registry
                    .close_all("this node is out of service; connect to another node");
            } else if unconfirmed_for(&gateway, watching_since) > timeout {
                tracing::warn!(
                    agents = *count.borrow(),
                    ?timeout,
                    "no quorum confirmation within the timeout; disconnecting agents"
                );
                let closed = gateway
                    .registry
                    .close_all("this node has lost the quorum; connect to another node");
                metrics::counter!("regent_agent_connections_drained_total").increment(closed);
            }
            if unconfirmed_for(&gateway, watching_since) > interval
                && let Err(error) = gateway.keepalives.confirm(interval * 2).await
            {
                tracing::debug!(%error, "failed to confirm the quorum; retrying");
            }
            tokio::time::sleep(interval).await;
        }
    }
}

/// Returns the time since the last quorum confirmation, but at most since `watching_since`.
fn unconfirmed_for(gateway: &Gateway, watching_since: tokio::time::Instant) -> Duration {
    gateway
        .keepalives
        .since_confirmed()
        .map_or(watching_since.elapsed(), |since| {
            since.min(watching_since.elapsed())
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quorum_timeout_covers_an_election() {
        assert_eq!(quorum_timeout(Duration::from_secs(30)), Duration::from_secs(10));
        assert_eq!(quorum_timeout(Duration::from_secs(4)), Duration::from_secs(2));
        assert_eq!(quorum_timeout(Duration::from_secs(1)), Duration::from_millis(500));
    }
}
