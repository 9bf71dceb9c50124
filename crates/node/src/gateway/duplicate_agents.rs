//! Rejects a connection if another running process has the same identity.
//!
//! Normally a new connection supersedes the previous one of the same agent and replica, because the agent lost it or was
//! restarted. Before it joins, nodes ping the connections with which it conflicts:
//!
//! | connection that answers | the new one is | refused |
//! | --- | --- | --- |
//! | any replica, from another boot | a copy of the machine | until it gets another token; the log records that |
//! | the same replica | a second process | this time; the two would otherwise supersede each other forever |

use futures::future::join_all;
use regent_state::operation::{AgentConnected, RefuseCopy};
use regent_state::record::{Agent, Connection};
use regent_state::{Operation, Rejection};
use regent_types::Epoch;
use regent_types::save::ConnectionKey;

use crate::agents::connection_key::ConnectionKeys;
use crate::agents::registry::ProbeResult;
use crate::api::Api;

/// Rejects the join of a copy or of a second process. `own` is the current epoch of the same socket, if it has joined before. `key`
/// is the one in its `hello`.
pub(super) async fn reject_duplicate(
    api: &Api,
    operation: &Operation,
    own: Option<Epoch>,
    key: &ConnectionKey,
) -> Result<(), Rejection> {
    let Operation::AgentConnected(join) = operation else {
        return Ok(());
    };
    let Some(agent) = api.node().view().state.agent(&join.agent).cloned() else {
        return Ok(());
    };
    let checked = check(api, &agent, join, own, key).await;
    if checked.is_err() {
        metrics::counter!("regent_agent_duplicates_rejected_total").increment(1);
    }
    checked
}

async fn check(
    api: &Api,
    agent: &Agent,
    join: &AgentConnected,
    own: Option<Epoch>,
    key: &ConnectionKey,
) -> Result<(), Rejection> {
    if join.is_refused_copy(agent) {
        return Err(refuse_copy(api, join).await);
    }
    let keys = ConnectionKeys::new(&api.options().signing_secret());
    let conflicting = agent.connections.iter().filter(|(replica, other)| {
        // A connection that is newer than this socket needs no ping: applying the join will reject it.
        if other.epoch.0 > join.since.0 {
            return false;
        }
        // If the node of a connection is frozen, a ping would cost the replica its lease. Only the same process has its key and its
        // address: a copy of its memory has another address.
        let is_same_process = other.address == join.address && keys.accepts(&agent.id, other.epoch, key);
        let is_own = Some(other.epoch) == own || is_same_process;
        join.is_other_boot_than(other) || (**replica == join.replica && !is_own)
    });
    let conflicting: Vec<_> = conflicting.map(|(_, other)| other).collect();
    let probe = |other: &Connection| {
        api.leader()
            .probe_agent(other.node, agent.id.clone(), other.epoch)
    };
    let probes: Vec<_> = conflicting.iter().copied().map(probe).collect();
    let results = join_all(probes).await;

    let mut checked = Ok(());
    for (other, result) in conflicting.into_iter().zip(results) {
        if result == ProbeResult::Silent {
            continue;
        }
        // A lasting refusal needs a second answer. A stalled node may have read the first from before a power cut.
        if join.is_other_boot_than(other)
            && result == ProbeResult::Answered
            && probe(other).await == ProbeResult::Answered
        {
            return Err(refuse_copy(api, join).await);
        }
        // Must fit into a close frame, which holds 120 bytes of text.
        checked = Err(Rejection::WrongState(format!(
            "another process uses this agent id, on node {}; give each agent its own id",
            other.node
        )));
    }
    checked
}

/// Records the attempt of a copy, and returns its answer.
async fn refuse_copy(api: &Api, join: &AgentConnected) -> Rejection {
    let refusal = RefuseCopy {
        agent: join.agent.clone(),
        token: join.token.clone(),
        address: join.address.clone(),
        boots: join.boots.clone(),
    };
    if let Err(error) = api.propose_own(Operation::RefuseCopy(refusal)).await {
        tracing::warn!(%error, "failed to record a copy of the agent's machine; retrying at its next attempt");
    }
    Rejection::of_copy()
}
