//! Polls the [`NodeInfo`] of all members and caches it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use regent_types::NodeId;
use tokio::time::Instant;

use crate::leader::client::LeaderClient;
use crate::leader::node_info::NodeInfo;
use crate::replica::Node;

/// Interval at which each member is asked.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Interval of looking for members that are due, or have become reachable. A new cluster needs their feature levels soon.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Age after which an entry is ignored.
const MAX_AGE: Duration = Duration::from_secs(15);

/// Recent [`NodeInfo`] of each member. Cheap to clone.
#[derive(Clone, Default)]
pub struct NodeInfoCache(Arc<Mutex<BTreeMap<NodeId, (Instant, NodeInfo)>>>);

impl NodeInfoCache {
    /// Returns the info of a node unless it is outdated.
    pub fn of(&self, node: NodeId) -> Option<NodeInfo> {
        let entries = self.0.lock();
        let (received_at, info) = entries.get(&node)?;
        (received_at.elapsed() < MAX_AGE).then(|| info.clone())
    }

    /// Returns the machine that a node has last reported, however long ago.
    pub fn last_machine_of(&self, node: NodeId) -> Option<String> {
        self.0.lock().get(&node).map(|(_, info)| info.machine.clone())
    }

    fn is_due(&self, node: NodeId) -> bool {
        let entries = self.0.lock();
        let asked = entries.get(&node);
        asked.is_none_or(|(received_at, _)| received_at.elapsed() >= POLL_INTERVAL)
    }

    fn update(&self, received: impl Iterator<Item = (NodeId, NodeInfo)>, members: &[NodeId]) {
        let mut entries = self.0.lock();
        let now = Instant::now();
        entries.extend(received.map(|(node, info)| (node, (now, info))));
        entries.retain(|node, _| members.contains(node));
    }
}

/// Polls the reachable members.
pub async fn run(cache: NodeInfoCache, node: Node, client: LeaderClient) {
    loop {
        let status = node.status();
        let members: Vec<NodeId> = status.members.iter().map(|member| member.id).collect();
        let due = status
            .members
            .iter()
            .filter(|member| member.reachable && cache.is_due(member.id));
        let requests = due.map(|member| async { Some((member.id, client.node_info(member.id).await?)) });
        let received = join_all(requests).await;
        cache.update(received.into_iter().flatten(), &members);
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}
