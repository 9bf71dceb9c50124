//! Tracks which node runs on which host.
//!
//! Hosts are numbered from 0 and always exist. Nodes join and leave. A node id is never reused: if a host gets a
//! new node after its old one was removed, the new node has a new id.

use parking_lot::{Mutex, MutexGuard};

/// Membership of a node in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Membership {
    /// Was started with a join token and is not a voter yet.
    Joining,
    Member,
    /// Is being removed.
    Leaving,
}

/// A node on a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct NodeInfo {
    pub(crate) id: u64,
    /// Whether the node was one of the first members of the cluster.
    pub(crate) founder: bool,
    pub(crate) membership: Membership,
}

/// Nodes by host.
pub(crate) struct NodeTable(Mutex<Hosts>);

struct Hosts {
    hosts: Vec<Option<NodeInfo>>,
    next: u64,
}

impl NodeTable {
    /// Creates a table with the founders on the first hosts.
    pub(crate) fn new(founders: usize, hosts: usize) -> Self {
        let founder = |id: u64| {
            Some(NodeInfo {
                id,
                founder: true,
                membership: Membership::Member,
            })
        };
        let mut all = Hosts {
            hosts: (1..).take(founders).map(founder).collect(),
            next: u64::try_from(founders).unwrap() + 1,
        };
        all.hosts.resize(hosts, None);
        Self(Mutex::new(all))
    }

    pub(crate) fn at(&self, host: usize) -> Option<NodeInfo> {
        self.lock().hosts[host]
    }

    /// Returns the hosts of all members that are not being removed.
    pub(crate) fn members(&self) -> Vec<usize> {
        self.hosts_where(|info| info.membership == Membership::Member)
    }

    /// Returns all hosts that have a node, including nodes that join or leave.
    pub(crate) fn occupied(&self) -> Vec<usize> {
        self.hosts_where(|_| true)
    }

    fn hosts_where(&self, which: impl Fn(&NodeInfo) -> bool) -> Vec<usize> {
        let all = self.lock();
        let hosts = all.hosts.iter().enumerate();
        hosts
            .filter(|(_, info)| info.as_ref().is_some_and(&which))
            .map(|(host, _)| host)
            .collect()
    }

    /// Returns the host of a node.
    pub(crate) fn host_of(&self, id: u64) -> Option<usize> {
        self.hosts_where(|info| info.id == id).first().copied()
    }

    /// Adds a node on a free host and returns the host. Returns `None` if no host is free.
    pub(crate) fn add(&self) -> Option<usize> {
        let mut all = self.lock();
        let host = all.hosts.iter().position(Option::is_none)?;
        all.hosts[host] = Some(NodeInfo {
            id: all.next,
            founder: false,
            membership: Membership::Joining,
        });
        all.next += 1;
        Some(host)
    }

    pub(crate) fn change(&self, host: usize, change: impl FnOnce(&mut NodeInfo)) {
        if let Some(info) = &mut self.lock().hosts[host] {
            change(info);
        }
    }

    pub(crate) fn clear(&self, host: usize) {
        self.lock().hosts[host] = None;
    }

    fn lock(&self) -> MutexGuard<'_, Hosts> {
        self.0.lock()
    }
}
