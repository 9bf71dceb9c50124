//! An agent that connects to several nodes: only its newest connection counts.
//!
//! Prevents StreamSpace's fault 5: the end of an old connection also removed the new one.

use std::time::Duration;

use futures::StreamExt as _;
use regent_client::EventFilter;
use regent_harness::wire::{Api, Socket};
use regent_harness::{Dev, eventually, new_session, session_state, timeouts};
use regent_types::AgentId;
use regent_types::agent::AgentStatus;
use regent_types::session::SessionState;
use serde_json::json;

use crate::process::Frozen;
use crate::sessions::running_sessions;

const AGENT: &str = "twice";

#[tokio::test]
async fn newest_connection_supersedes_older_ones() {
    let dev = Dev::start();
    older_connection_is_notified_and_closed(&dev).await;
}

/// Connects an agent and sends `hello`. Returns the socket and its epoch.
async fn connect(api: &Api, key: &str) -> (Socket, u64) {
    let mut socket = Socket::connect(api, &format!("agent_id={AGENT}"), key).await;
    let hello = json!({ "protocol": 3, "features": [], "runtimeId": "one-engine", "sessions": [] });
    socket.send(json!({ "type": "hello", "payload": hello })).await;
    let welcome = socket.frame("welcome").await;
    (socket, welcome["epoch"].as_u64().unwrap())
}

async fn older_connection_is_notified_and_closed(dev: &Dev) {
    let key = dev
        .api(0)
        .agent(json!({ "agentId": AGENT, "platform": "none" }))
        .await;
    let client = dev.client();
    let (mut older, mut epoch) = connect(&dev.api(0), &key).await;
    let since = client.index().await.unwrap().unwrap();
    for node in [1, 2, 2, 0] {
        let newer = connect(&dev.api(node), &key).await;
        assert!(newer.1 > epoch, "each connection has a higher epoch");
        let superseded = older.frame("superseded").await;
        let reason = superseded["reason"].as_str().unwrap();
        assert!(reason.contains("superseded by connection"), "{reason}");
        assert_eq!(older.closed().await.0, 4001);
        (older, epoch) = newer;
    }
    let agent = client.agent(&AgentId::new(AGENT).unwrap()).await.unwrap();
    assert_eq!(
        (agent.status, agent.epoch.unwrap().0),
        (AgentStatus::Online, epoch)
    );
    // No event may report the agent as offline. A lease marks the end of the relevant events.
    dev.cli_output(&["lease", "acquire", "marker", "--holder", "test"]);
    let mut events = client.events(EventFilter {
        after: Some(format!("{since}.{}", u32::MAX)),
        kinds: Vec::new(),
    });
    loop {
        let event = events.next().await.unwrap().unwrap();
        let is_offline = ["agent.offline", "agent.disconnected"].contains(&event.kind.as_str());
        assert!(!is_offline || event.subject != AGENT, "{event:?}");
        if event.subject == "marker" {
            break;
        }
    }
}

/// When the frozen node continues, it closes the agent's old connection. This must not affect the new one.
#[tokio::test]
#[ignore = "has short timeouts"]
async fn agent_leaves_a_frozen_node() {
    let dev = Dev::start_with(timeouts::SHORT);
    let before = dev.agent_online(&dev.agent_id()).await;
    let is_connected_to = |node: &regent_harness::NodeEntry| Some(node.id) == before.node;
    let node = dev.file.nodes.iter().position(is_connected_to).unwrap();
    let frozen = Frozen::new(dev.file.nodes[node].pid);
    let other = dev.client_of((node + 1) % 3).with_timeout(Duration::from_secs(2));
    let moved = eventually("the agent at another node", || async {
        let agent = other.agent(&dev.agent_id()).await.ok()?;
        let moved = agent.status == AgentStatus::Online && agent.node.is_some() && agent.node != before.node;
        moved.then_some(agent)
    })
    .await;
    assert!(moved.epoch > before.epoch);
    let session = eventually("a session without the frozen node", || async {
        other.create_session(&new_session("sleep")).await.ok()
    })
    .await;
    session_state(&other, &session.name, SessionState::Running).await;

    drop(frozen);
    // The node has caught up when it returns a session that was created after it continued.
    let late = running_sessions(&dev.client(), "sleep", 1).await.remove(0);
    session_state(&dev.client_of(node), &late.name, SessionState::Running).await;
    let now = dev.agent_online(&dev.agent_id()).await;
    assert_eq!((now.node, now.epoch), (moved.node, moved.epoch));
}
