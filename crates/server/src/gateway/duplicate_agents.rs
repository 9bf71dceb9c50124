//! Rejects a connection if another running process uses the same agent id.
//!
//! Normally a new connection supersedes the previous one of the same agent and replica, because the agent lost
//! it or was restarted. If two processes share one id, each would supersede the other forever. Before a
//! connection joins, the node that holds the previous one therefore pings it; if it answers, the new connection
//! is rejected.

use regent_state::operation::AgentConnected;
use regent_state::{Operation, Rejection};
use regent_types::Epoch;
use regent_types::save::ConnectionKey;

use crate::agents::connection_key::ConnectionKeys;
use crate::app::AppState;

/// Rejects a join if the previous connection still answers. `own` is the current epoch of the same socket, if
/// it has joined before.
pub(super) async fn reject_duplicate(
    app: &AppState,
    operation: &Operation,
    own: Option<Epoch>,
    key: &ConnectionKey,
) -> Result<(), Rejection> {
    let Operation::AgentConnected(AgentConnected {
        agent,
        replica,
        since,
        ..
    }) = operation
    else {
        return Ok(());
    };
    let view = app.node().view();
    let previous = view
        .state
        .agent(agent)
        .and_then(|agent| agent.connections.get(replica));
    // A connection that joined later than this socket was opened is not pinged: applying this join will reject
    // it.
    let Some(previous) = previous.filter(|found| found.epoch.0 <= since.0 && Some(found.epoch) != own) else {
        return Ok(());
    };
    // Only the process of the previous connection knows its key. If that node is frozen, waiting for the ping would cost
    // the replica its lease.
    let keys = ConnectionKeys::new(&app.options().signing_secret());
    if keys.accepts(agent, previous.epoch, key) {
        return Ok(());
    }
    let is_alive = app
        .leader()
        .is_agent_alive(previous.node, agent.clone(), previous.epoch)
        .await;
    if is_alive {
        metrics::counter!("regent_agent_duplicates_rejected_total").increment(1);
        // Must fit into a close frame, which holds 120 bytes of text.
        return Err(Rejection::WrongState(format!(
            "another process uses this agent id, on node {}; give each agent its own id",
            previous.node
        )));
    }
    Ok(())
}
