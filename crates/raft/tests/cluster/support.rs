//! Test cluster in one process: real nodes with in-memory logs, each behind a proxy that can isolate it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{SocketAddr, TcpListener as StdListener};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use regent_harness::{timeouts, until};
use regent_raft::{
    ClusterSecret, MemoryDisk, Options, PeerService, ProposeError, SnapshotPolicy, StartError, State as _,
    Storage, Tcp, Timing,
};
use regent_types::NodeId;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::names::{Exists, Names, Request};

pub(crate) type Node = regent_raft::Node<Names>;
type Proposed = regent_raft::Proposed<Result<(), Exists>>;
pub(crate) type Test = anyhow::Result<()>;

/// Timeout for conditions. Far longer than necessary, so that only a bug exceeds it.
pub(crate) const CONDITION_TIMEOUT: Duration = Duration::from_secs(90);

/// Only one node per process can use sled.
pub(crate) static ONE_SLED: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

pub(crate) fn soon() -> Instant {
    Instant::now() + CONDITION_TIMEOUT
}

pub(crate) fn within(ms: u64) -> Instant {
    Instant::now() + Duration::from_millis(ms)
}

/// Answers every call with the caller's id and the body.
pub(crate) struct Echo;

impl PeerService for Echo {
    fn call(&self, from: NodeId, body: Bytes) -> BoxFuture<'_, Result<Bytes, String>> {
        Box::pin(async move {
            let text = String::from_utf8_lossy(&body).into_owned();
            if text == "refuse" {
                Err("rejected on request".to_owned())
            } else {
                Ok(format!("{from}:{text}").into())
            }
        })
    }
}

pub(crate) const SECRET: &str = "a secret of this test cluster";

pub(crate) struct Cluster {
    pub(crate) nodes: BTreeMap<u64, Node>,
    pub(crate) members: BTreeMap<NodeId, String>,
    pub(crate) disks: BTreeMap<u64, MemoryDisk>,
    pub(crate) snapshots: SnapshotPolicy,
    pub(crate) timing: Timing,
    folders: TempDir,
    /// Actual listen address of each running node.
    behind: watch::Sender<BTreeMap<u64, SocketAddr>>,
    cut: watch::Sender<Cut>,
}

/// Connections on which the proxies delay all traffic.
#[derive(Default)]
struct Cut {
    /// Nodes at either end.
    nodes: BTreeSet<u64>,
    /// Node that has accepted the connection.
    listener: Option<u64>,
}

impl Cluster {
    /// Creates addresses, proxies and empty disks for three nodes without starting them.
    pub(crate) async fn plan() -> Self {
        // Set RUST_LOG=debug to see the nodes' logs.
        let filter = tracing_subscriber::EnvFilter::from_default_env();
        let _ = tracing_subscriber::fmt()
            .with_env_filter(filter)
            .with_test_writer()
            .try_init();
        let (cut, _) = watch::channel(Cut::default());
        let mut cluster = Self {
            nodes: BTreeMap::new(),
            members: BTreeMap::new(),
            disks: BTreeMap::new(),
            snapshots: SnapshotPolicy::default(),
            timing: Timing {
                election_timeout: timeouts::ELECTION_TIMEOUT,
                ..Timing::default()
            },
            folders: tempfile::tempdir().unwrap(),
            behind: watch::Sender::default(),
            cut,
        };
        for id in 1..=3 {
            let front = TcpListener::bind("127.0.0.1:0").await.unwrap();
            cluster
                .members
                .insert(NodeId(id), front.local_addr().unwrap().to_string());
            cluster.disks.insert(id, MemoryDisk::default());
            tokio::spawn(proxy(
                front,
                id,
                cluster.behind.subscribe(),
                cluster.cut.subscribe(),
            ));
        }
        cluster
    }

    /// Starts three nodes, waits for a leader and creates the name `admin`.
    pub(crate) async fn start() -> Self {
        Self::start_with(SnapshotPolicy::default()).await
    }

    /// Starts a cluster with the default election timeout, for tests that wait for it.
    pub(crate) async fn with_short_timeouts() -> Self {
        let mut cluster = Self::plan().await;
        cluster.timing = Timing::default();
        cluster.launch().await;
        cluster
    }

    pub(crate) async fn start_with(snapshots: SnapshotPolicy) -> Self {
        let mut cluster = Self::plan().await;
        cluster.snapshots = snapshots;
        cluster.launch().await;
        cluster
    }

    /// Does the same as [`Cluster::start`] for a planned cluster, some of whose nodes may run already.
    pub(crate) async fn launch(&mut self) {
        for id in 1..=3 {
            if !self.nodes.contains_key(&id) {
                self.start_node(id).await;
            }
        }
        let leader = self.leader().await;
        let done = self.write(leader, "admin").await.unwrap();
        done.applied.unwrap();
    }

    /// Returns the options of node `id` with a new port, and points the proxy to it.
    pub(crate) fn options(&self, id: u64) -> Options {
        let listener = StdListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        self.behind.send_modify(|behind| {
            behind.insert(id, address);
        });
        let data = self.folders.path().join(id.to_string());
        std::fs::create_dir_all(&data).unwrap();
        Options {
            node: NodeId(id),
            data,
            listen: address,
            advertise_peer: self.members[&NodeId(id)].clone(),
            advertise_http: format!("http://node-{id}"),
            members: self.members.clone(),
            secret: ClusterSecret::new(SECRET).unwrap(),
            timing: self.timing.clone(),
            snapshots: self.snapshots.clone(),
            listener: Some(listener),
            sockets: Arc::new(Tcp),
            storage: Storage::Memory(self.disks[&id].clone()),
        }
    }

    pub(crate) async fn start_node(&mut self, id: u64) {
        let node = start(self.options(id)).await.unwrap();
        self.nodes.insert(id, node);
    }

    pub(crate) async fn stop_node(&mut self, id: u64) {
        self.nodes.remove(&id).unwrap().shutdown().await;
    }

    /// Deletes the data folder of a stopped node.
    pub(crate) fn wipe(&mut self, id: u64) {
        self.disks.insert(id, MemoryDisk::default());
        let _ = std::fs::remove_dir_all(self.folders.path().join(id.to_string()));
    }

    /// Silently drops all traffic of these nodes until [`Cluster::heal`].
    pub(crate) fn isolate(&self, ids: impl IntoIterator<Item = u64>) {
        self.cut.send_modify(|cut| cut.nodes = ids.into_iter().collect());
    }

    /// Delays all requests to this node until [`Cluster::heal`]. Its own requests still get responses.
    pub(crate) fn delay_requests_to(&self, id: u64) {
        self.cut.send_modify(|cut| cut.listener = Some(id));
    }

    pub(crate) fn heal(&self) {
        self.cut.send_replace(Cut::default());
    }

    /// Waits until a node that is not isolated leads, and returns it.
    pub(crate) async fn leader(&self) -> u64 {
        until("a leader is elected", || {
            let cut = self.cut.borrow();
            self.nodes
                .iter()
                .find(|(id, n)| !cut.nodes.contains(id) && n.leadership().borrow().own.is_some())
                .map(|(id, _)| *id)
        })
        .await
    }

    /// Waits until all running nodes can reach each other.
    pub(crate) async fn connected(&self) {
        until("all nodes reach each other", || {
            let reaches_all = |node: &Node| node.status().members.iter().all(|member| member.reachable);
            self.nodes.values().all(reaches_all).then_some(())
        })
        .await;
    }

    pub(crate) async fn follower(&self) -> u64 {
        let leader = self.leader().await;
        *self.nodes.keys().find(|id| **id != leader).unwrap()
    }

    /// Creates a name through node `id`.
    pub(crate) async fn write(&self, id: u64, name: &str) -> Result<Proposed, ProposeError> {
        self.nodes[&id].propose(&create(name), soon()).await
    }

    /// Creates a name while the leader may change. If the outcome is unknown, retries.
    pub(crate) async fn write_across_election(&self, id: u64, name: &str) -> Result<Proposed, ProposeError> {
        let request = Request::Set(name.to_owned(), String::new());
        let deadline = soon();
        loop {
            match self.nodes[&id].propose(&request, deadline).await {
                Err(ProposeError::OutcomeUnknown) if Instant::now() < deadline => {}
                decided => return decided,
            }
        }
    }

    /// Creates `count` names through the leader, one after the other.
    pub(crate) async fn write_many(&self, prefix: &str, count: usize) {
        let leader = self.leader().await;
        for n in 0..count {
            let done = self.write(leader, &format!("{prefix}-{n}")).await.unwrap();
            done.applied.unwrap();
        }
    }

    /// Returns the snapshot files of a node, oldest first.
    pub(crate) fn snapshots(&self, id: u64) -> Vec<PathBuf> {
        let folder = self.folders.path().join(id.to_string()).join("snapshots");
        let items = std::fs::read_dir(folder).unwrap();
        let mut found: Vec<PathBuf> = items
            .map(|item| item.unwrap().path())
            .filter(|path| path.extension().is_some_and(|extension| extension == "snapshot"))
            .collect();
        found.sort();
        found
    }

    /// Waits until all running nodes have applied the same entries, and returns the names.
    pub(crate) async fn converge(&self) -> BTreeSet<String> {
        until("all nodes have applied the same", || {
            let mut indexes: Vec<u64> = self
                .nodes
                .values()
                .map(|node| node.view().applied_index)
                .collect();
            indexes.dedup();
            (indexes.len() == 1).then_some(())
        })
        .await;
        let mut all: Vec<BTreeSet<String>> = self.nodes.values().map(names).collect();
        let digests: BTreeSet<u64> = self
            .nodes
            .values()
            .map(|n| n.view().state.content_digest())
            .collect();
        assert_eq!(digests.len(), 1, "the states differ");
        all.pop().unwrap()
    }
}

pub(crate) async fn start(options: Options) -> Result<Node, StartError> {
    Node::start(options, Arc::new(Echo)).await
}

pub(crate) fn create(name: &str) -> Request {
    Request::Create(name.to_owned(), String::new())
}

pub(crate) fn names(node: &Node) -> BTreeSet<String> {
    let view = node.view();
    let names = view.state.values.keys().map(ToString::to_string);
    names.filter(|name| name != "admin").collect()
}

/// Waits until the node has failed, and returns the reason.
pub(crate) async fn failure(node: &Node) -> String {
    timeout(CONDITION_TIMEOUT, node.failed())
        .await
        .expect("the node should have failed")
}

async fn proxy(
    front: TcpListener,
    to: u64,
    behind: watch::Receiver<BTreeMap<u64, SocketAddr>>,
    cut: watch::Receiver<Cut>,
) {
    while let Ok((client, _)) = front.accept().await {
        let behind = behind.borrow().get(&to).copied();
        if let Some(behind) = behind {
            tokio::spawn(relay(client, to, behind, cut.clone()));
        }
    }
}

/// Forwards data in both directions while neither end is isolated.
async fn relay(mut client: TcpStream, to: u64, behind: SocketAddr, cut: watch::Receiver<Cut>) {
    let mut length = [0; 4];
    if client.read_exact(&mut length).await.is_err() {
        return;
    }
    let mut hello = vec![0; u32::from_be_bytes(length) as usize];
    if client.read_exact(&mut hello).await.is_err() {
        return;
    }
    let from = sender(&hello).unwrap_or(0);
    let Ok(mut server) = TcpStream::connect(behind).await else {
        return;
    };
    let ends = [from, to];
    open(&mut cut.clone(), ends).await;
    // Otherwise, every small response would wait for a delayed acknowledgement.
    if client.set_nodelay(true).is_err() || server.set_nodelay(true).is_err() {
        return;
    }
    if server.write_all(&length).await.is_err() || server.write_all(&hello).await.is_err() {
        return;
    }
    let (mut client_in, mut client_out) = client.into_split();
    let (mut server_in, mut server_out) = server.into_split();
    tokio::select! {
        () = pump(&mut client_in, &mut server_out, cut.clone(), ends) => {}
        () = pump(&mut server_in, &mut client_out, cut.clone(), ends) => {}
    }
}

async fn open(cut: &mut watch::Receiver<Cut>, ends: [u64; 2]) {
    let _ = cut
        .wait_for(|cut| cut.listener != Some(ends[1]) && !ends.iter().any(|end| cut.nodes.contains(end)))
        .await;
}

async fn pump(
    from: &mut (impl AsyncReadExt + Unpin),
    to: &mut (impl AsyncWriteExt + Unpin),
    mut cut: watch::Receiver<Cut>,
    ends: [u64; 2],
) {
    let mut buffer = vec![0; 64 * 1024];
    loop {
        let Ok(read) = from.read(&mut buffer).await else {
            return;
        };
        if read == 0 {
            return;
        }
        open(&mut cut, ends).await;
        if to.write_all(&buffer[..read]).await.is_err() {
            return;
        }
    }
}

/// Returns the sender of a hello frame: version byte, purpose, cluster (32 bytes or a string), sender.
fn sender(hello: &[u8]) -> Option<u64> {
    let after = match hello.get(2)? {
        0 => 3 + 32,
        _ => 4 + usize::from(*hello.get(3)?),
    };
    hello.get(after).map(|id| u64::from(*id))
}
