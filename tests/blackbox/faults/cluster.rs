//! The cluster under test: nodes, an agent with three replicas, and clients.
//!
//! Each node has its own host, which is a network namespace. The agent's replicas share another host. The clients
//! run in this process, on a third kind of host. Nodes can join and leave during a run (`node_table`).
//!
//! All data is in one folder, which is kept if a check fails. A process that exits without having been stopped is a
//! violation.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use regent_client::Client;
use regent_harness::network::Network;
use regent_harness::{eventually, lifeline, processes_mentioning, regent, restrict, send};
use regent_types::AgentId;
use regent_types::cluster::Cluster as ClusterView;
use rustix::process::Signal;
use serde_json::json;

use crate::faults::node_table::{NodeInfo, NodeTable};
use crate::faults::plan::{Change, Plan};
use crate::faults::proxy::{LinkDelay, Proxy};
use crate::faults::workload::sessions::{HOST_LOST, effects_file};

pub(crate) const AGENT: &str = "faults";
pub(crate) const REPLICAS: [&str; 3] = ["a", "b", "c"];
/// Attempts to stop all processes on the agent's host.
const STOP_ATTEMPTS: usize = 100;
const ADMIN_TOKEN: &str = "regent_admin_of_a_cluster_that_is_only_tested";
const SECRET: &str = "the secret of a cluster that is only tested";
/// Mount options of a node's disk. A run of some minutes writes far less than this size.
const DISK_OPTIONS: &str = "size=512m,mode=700";
/// Log entries between two snapshots. Low enough for several snapshots in each round.
pub(crate) const SNAPSHOT_INTERVAL: u64 = 400;
/// Timeout of a graceful stop. A process that needs longer is a violation.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// Path of libfaketime on Debian.
pub(crate) const FAKETIME: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1";

/// Expected state of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Expected {
    Running,
    /// The process was killed, or it may exit at any time.
    MayExit,
}

struct Process {
    child: Option<Child>,
    expected: Expected,
}

pub(crate) struct Cluster {
    pub(crate) network: Network,
    pub(crate) plan: Plan,
    /// Delay of the proxies. Has no effect if the plan has no proxies.
    pub(crate) link_delay: LinkDelay,
    pub(crate) nodes: NodeTable,
    folder: PathBuf,
    seeded_fault: Option<&'static str>,
    processes: Mutex<BTreeMap<String, Process>>,
    proxies: Vec<Proxy>,
    mounts: Mutex<Vec<PathBuf>>,
    /// Number of changes that were made, by kind.
    changes: Mutex<BTreeMap<&'static str, usize>>,
}

impl Cluster {
    /// Starts all nodes. They break the rule that `seeded_fault` names (see `regent_faults`).
    pub(crate) fn start(
        network: Network,
        folder: &Path,
        plan: Plan,
        seeded_fault: Option<&'static str>,
    ) -> Arc<Self> {
        for (name, secret) in [("cluster.secret", SECRET), ("admin.token", ADMIN_TOKEN)] {
            std::fs::write(folder.join(name), secret).unwrap();
            restrict(&folder.join(name));
        }
        let mut cluster = Self {
            network,
            link_delay: LinkDelay::default(),
            nodes: NodeTable::new(plan.nodes, plan.node_hosts()),
            folder: folder.to_owned(),
            seeded_fault,
            processes: Mutex::default(),
            proxies: Vec::new(),
            mounts: Mutex::default(),
            changes: Mutex::default(),
            plan,
        };
        for node in 0..cluster.plan.node_hosts() {
            if cluster.plan.clocks {
                cluster.move_clock(node, 0);
            }
            if cluster.plan.proxied {
                let (listen, to) = (cluster.peer(node).parse().unwrap(), PROXIED_ADDRESS);
                let proxy = Proxy::start(&cluster.network, node, listen, to, cluster.link_delay.clone());
                cluster.proxies.push(proxy);
            }
        }
        for node in cluster.nodes.occupied() {
            cluster.mount_disk(node);
            cluster.start_node(node);
        }
        Arc::new(cluster)
    }

    /// Returns the host of the clients.
    pub(crate) fn client_host(plan: &Plan) -> usize {
        plan.node_hosts()
    }

    /// Returns the host of the agent.
    pub(crate) fn agent_host(&self) -> usize {
        self.plan.node_hosts() + 1
    }

    /// Returns the number of hosts that a plan needs: one for each node, one for the clients, one for the agent.
    pub(crate) fn host_count(plan: &Plan) -> usize {
        plan.node_hosts() + 2
    }

    /// Mounts a small file system for the data of a node.
    pub(crate) fn mount_disk(&self, node: usize) {
        let data = self.data(node);
        std::fs::create_dir_all(&data).unwrap();
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", DISK_OPTIONS, "tmpfs"])
            .arg(&data)
            .status()
            .unwrap();
        assert!(mounted.success(), "cannot mount the disk of a node");
        let mut mounts = self.mounts.lock();
        mounts.push(data);
    }

    /// Returns the hosts of all members that are not being removed.
    pub(crate) fn members(&self) -> Vec<usize> {
        self.nodes.members()
    }

    /// Returns the process name of a host's node, or a placeholder if the host has no node.
    pub(crate) fn name(&self, node: usize) -> String {
        match self.nodes.at(node) {
            Some(info) => node_name(info.id),
            None => format!("no node on host {node}"),
        }
    }

    /// Returns the log of a process.
    pub(crate) fn log(&self, name: &str) -> String {
        std::fs::read_to_string(self.folder.join(format!("{name}.log"))).unwrap_or_default()
    }

    /// Returns the id of a host's node.
    pub(crate) fn id(&self, node: usize) -> Option<u64> {
        self.nodes.at(node).map(|info| info.id)
    }

    /// Requires that at least one change of this kind is made during the run.
    pub(crate) fn require_change(&self, what: &'static str) {
        self.changes().entry(what).or_default();
    }

    /// Counts a change.
    pub(crate) fn count_change(&self, what: &'static str) {
        *self.changes().entry(what).or_default() += 1;
    }

    /// Returns the number of changes that were made, by kind.
    pub(crate) fn changes(&self) -> MutexGuard<'_, BTreeMap<&'static str, usize>> {
        self.changes.lock()
    }

    pub(crate) fn path(&self) -> &Path {
        &self.folder
    }

    pub(crate) fn data(&self, node: usize) -> PathBuf {
        self.folder.join(self.name(node))
    }

    fn peer(&self, node: usize) -> String {
        format!("{}:7000", self.network.address(node))
    }

    /// Returns the URL of a node's REST API.
    pub(crate) fn url(&self, node: usize) -> String {
        format!("http://{}:8000", self.network.address(node))
    }

    #[allow(clippy::unused_self)] // callers need not know that all clusters use the same token
    pub(crate) fn token(&self) -> &'static str {
        ADMIN_TOKEN
    }

    /// Returns an admin client of all nodes that tries this node first.
    pub(crate) fn client(&self, first: usize) -> Client {
        let nodes = self.plan.node_hosts();
        let urls = (0..nodes).map(|node| self.url((first + node) % nodes));
        Client::new(urls, Some(ADMIN_TOKEN.to_owned())).unwrap()
    }

    /// Returns an admin client of one node.
    pub(crate) fn client_of(&self, node: usize) -> Client {
        Client::new([self.url(node)], Some(ADMIN_TOKEN.to_owned())).unwrap()
    }

    /// Returns a node's view of the cluster, or `None` if the node does not answer within a second.
    pub(crate) async fn seen_by(&self, node: usize) -> Option<ClusterView> {
        let client = self.client_of(node).with_timeout(Duration::from_secs(1));
        client.cluster().await.ok()
    }

    /// Returns the host of the leader in the newest term that a node reports, or `None` if that term has no leader
    /// yet.
    pub(crate) async fn leader(&self) -> Option<usize> {
        let asked = self.nodes.occupied().into_iter().map(|node| self.seen_by(node));
        let seen = futures::future::join_all(asked).await;
        let newest = seen.iter().flatten().max_by_key(|seen| seen.term)?;
        self.nodes.host_of(newest.leader?.0)
    }

    /// Waits until the cluster has a leader.
    pub(crate) async fn wait_for_leader(&self) -> usize {
        eventually("a leader", || self.leader()).await
    }

    /// Registers the agent and starts its replicas.
    pub(crate) async fn start_agent(&self) {
        let client = self.client(0);
        let register = json!({ "agentId": AGENT, "platform": "process" });
        let register = serde_json::from_value(register).unwrap();
        eventually("the agent is registered", || async {
            client.register_agent(&register).await.ok()
        })
        .await;
        let id = AgentId::new(AGENT).unwrap();
        let token = client.create_agent_token(&id).await.unwrap().token.unwrap();
        let file = self.folder.join("agent.token");
        std::fs::write(&file, token).unwrap();
        restrict(&file);
        for replica in 0..REPLICAS.len() {
            self.start_replica(replica);
        }
        eventually("a replica that leads", || self.leading_replica()).await;
    }

    /// Returns the index of the replica that leads.
    pub(crate) async fn leading_replica(&self) -> Option<usize> {
        let agent = self.client(0).agent(&AgentId::new(AGENT).unwrap()).await.ok()?;
        let leader = agent.replicas.iter().find(|replica| replica.leader)?;
        REPLICAS.iter().position(|name| *name == leader.name.as_str())
    }

    /// Starts a host's node.
    pub(crate) fn start_node(&self, node: usize) {
        let info = self.nodes.at(node).expect("the host has a node");
        let listen = if self.plan.proxied {
            PROXIED_ADDRESS.to_string()
        } else {
            self.peer(node)
        };
        let mut server = Command::new(regent());
        server
            .args(["server", "--node-id", &info.id.to_string()])
            .args(["--http", &format!("{}:8000", self.network.address(node))])
            .args(["--peer", &listen, "--advertise-peer", &self.peer(node)])
            .args(["--lifeline", &lifeline()])
            .args(["--raft-snapshot-every", &SNAPSHOT_INTERVAL.to_string()])
            .args(["--heartbeat", "1s", "--stale-after", "4s", "--data"])
            .arg(self.data(node));
        // The traffic stays in network namespaces on this machine.
        server.arg("--plaintext");
        if info.founder {
            let members = (0..self.plan.nodes).map(|node| format!("{}={}", node + 1, self.peer(node)));
            server
                .args(["--members", &members.collect::<Vec<_>>().join(",")])
                .arg("--cluster-secret-file")
                .arg(self.folder.join("cluster.secret"))
                .arg("--bootstrap-token-file")
                .arg(self.folder.join("admin.token"));
        } else {
            let others = self.nodes.occupied().into_iter().filter(|other| *other != node);
            let others: Vec<String> = others.map(|other| self.url(other)).collect();
            server
                .args(["--join", &others.join(","), "--join-token-file"])
                .arg(self.join_token(info));
        }
        // If members change, only nodes that join have the fault. This tests whether the checkers observe new
        // nodes.
        let has_fault = self.plan.change != Change::Members || !info.founder;
        if let Some(fault) = self.seeded_fault.filter(|_| has_fault) {
            server.env("REGENT_TEST_FAULT", fault);
        }
        if self.plan.clocks {
            server
                .env("LD_PRELOAD", FAKETIME)
                .env("FAKETIME_TIMESTAMP_FILE", self.clock(node))
                .env("FAKETIME_CACHE_DURATION", "1")
                .env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        }
        self.spawn(&node_name(info.id), node, &server);
    }

    /// Returns the path of a node's join token.
    pub(crate) fn join_token(&self, info: NodeInfo) -> PathBuf {
        self.folder.join(format!("join-{}.token", info.id))
    }

    pub(crate) fn start_replica(&self, replica: usize) {
        let servers: Vec<String> = (0..self.plan.node_hosts()).map(|node| self.url(node)).collect();
        let mut agent = Command::new(regent());
        agent
            .args([
                "agent",
                "run",
                "--agent-id",
                AGENT,
                "--replica",
                REPLICAS[replica],
            ])
            .args(["--servers", &servers.join(","), "--runtime", "process"])
            .args(["--isolation", "none"])
            .args(["--max-sessions", "200", "--cpu", "64", "--memory", "64Gi"])
            .args(["--lifeline", &lifeline(), "--data"])
            .arg(self.folder.join("agent"))
            .arg("--token-file")
            .arg(self.folder.join("agent.token"));
        self.spawn(&replica_name(replica), self.agent_host(), &agent);
    }

    /// Starts a process on a host, with its output in the log of this name.
    pub(crate) fn spawn(&self, name: &str, host: usize, command: &Command) {
        let log = std::fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.folder.join(format!("{name}.log")))
            .unwrap();
        let child = self
            .network
            .on(host, command)
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap();
        let process = Process {
            child: Some(child),
            expected: Expected::Running,
        };
        self.processes().insert(name.to_owned(), process);
    }

    fn processes(&self) -> MutexGuard<'_, BTreeMap<String, Process>> {
        self.processes.lock()
    }

    /// Returns the pid of a process that is running.
    pub(crate) fn pid(&self, name: &str) -> Option<u32> {
        let mut processes = self.processes();
        let child = processes.get_mut(name)?.child.as_mut()?;
        child
            .try_wait()
            .is_ok_and(|ended| ended.is_none())
            .then(|| child.id())
    }

    /// Returns whether a process should be running. Processes of removed nodes should not.
    pub(crate) fn should_run(&self, name: &str) -> bool {
        let processes = self.processes();
        processes
            .get(name)
            .is_some_and(|process| process.expected == Expected::Running)
    }

    /// Accepts that the process exits from now on.
    pub(crate) fn expect_exit(&self, name: &str) {
        if let Some(process) = self.processes().get_mut(name) {
            process.expected = Expected::MayExit;
        }
    }

    pub(crate) fn signal(&self, name: &str, signal: Signal) {
        if let Some(pid) = self.pid(name) {
            send(pid, signal);
        }
    }

    /// Kills a process with SIGKILL and waits until it has exited.
    pub(crate) fn kill(&self, name: &str) {
        self.expect_exit(name);
        let child = self
            .processes()
            .get_mut(name)
            .and_then(|process| process.child.take());
        if let Some(mut child) = child {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Simulates a power loss of the agent's host: kills all replicas and sessions at the same moment. Their files
    /// remain.
    pub(crate) fn lose_agent_host(&self) -> Result<(), String> {
        let replicas: Vec<String> = (0..REPLICAS.len()).map(replica_name).collect();
        let folder = self.folder.join("agent").display().to_string();
        let running = || -> Vec<u32> {
            let sessions = processes_mentioning(&format!("{folder}/"));
            let replicas = replicas.iter().filter_map(|name| self.pid(name));
            sessions.into_iter().chain(replicas).collect()
        };
        for name in &replicas {
            self.expect_exit(name);
        }
        // Stops all processes before killing the first one, so that none can observe the exit of another. Each
        // attempt finds children that were forked before their parent was stopped.
        let mut stopped = Vec::new();
        let mut all_stopped = false;
        for _ in 0..STOP_ATTEMPTS {
            let new: Vec<u32> = running()
                .into_iter()
                .filter(|pid| !stopped.contains(pid))
                .collect();
            all_stopped = new.is_empty();
            if all_stopped {
                break;
            }
            for pid in &new {
                send(*pid, Signal::STOP);
            }
            stopped.extend(new);
        }
        for pid in stopped {
            send(pid, Signal::KILL);
        }
        for name in &replicas {
            self.kill(name);
        }
        let effects = effects_file(&self.folder);
        let file = std::fs::OpenOptions::new()
            .append(true)
            .create(true)
            .open(effects);
        writeln!(file.unwrap(), "{HOST_LOST}").unwrap();
        if !all_stopped {
            return Err(format!(
                "new processes still started on the agent's host after {STOP_ATTEMPTS} attempts to stop all"
            ));
        }
        Ok(())
    }

    /// Stops a process with SIGTERM. Returns an error if it does not exit in time.
    pub(crate) async fn stop(&self, name: &str) -> Result<(), String> {
        self.expect_exit(name);
        self.signal(name, Signal::TERM);
        let deadline = tokio::time::Instant::now() + STOP_TIMEOUT;
        while self.pid(name).is_some() {
            if tokio::time::Instant::now() > deadline {
                self.kill(name);
                return Err(format!(
                    "{name} did not exit within {STOP_TIMEOUT:?} after SIGTERM"
                ));
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        self.kill(name);
        Ok(())
    }

    /// Starts all processes that are not running. Returns those that exited unexpectedly.
    pub(crate) fn start_missing(&self) -> Vec<String> {
        let mut unexpected = Vec::new();
        let nodes = self.members().into_iter();
        let all: Vec<(String, Box<dyn Fn() + '_>)> = nodes
            .map(|node| {
                (
                    self.name(node),
                    Box::new(move || self.start_node(node)) as Box<dyn Fn()>,
                )
            })
            .chain((0..REPLICAS.len()).map(|replica| {
                (
                    replica_name(replica),
                    Box::new(move || self.start_replica(replica)) as Box<dyn Fn()>,
                )
            }))
            .collect();
        for (name, start) in all {
            let expected = self.processes().get(&name).map(|process| process.expected);
            if self.pid(&name).is_some() {
                if let Some(process) = self.processes().get_mut(&name) {
                    process.expected = Expected::Running;
                }
                continue;
            }
            if expected == Some(Expected::Running) {
                unexpected.push(name.clone());
            }
            self.kill(&name);
            start();
        }
        unexpected
    }

    fn clock(&self, node: usize) -> PathBuf {
        self.folder.join(format!("clock-{}", node + 1))
    }

    /// Sets the offset of a node's wall clock.
    pub(crate) fn move_clock(&self, node: usize, seconds: i64) {
        // Replaces the file atomically, so that the node never reads an incomplete offset.
        let next = self.clock(node).with_extension("next");
        std::fs::write(&next, format!("{seconds:+}\n")).unwrap();
        std::fs::rename(&next, self.clock(node)).unwrap();
    }

    /// Kills all processes and unmounts the disks. With `keep`, copies their content into the folder first.
    pub(crate) fn end(&self, keep: bool) {
        let names: Vec<String> = self.processes().keys().cloned().collect();
        for name in names {
            self.signal(&name, Signal::CONT);
            self.kill(&name);
        }
        for mount in self.mounts.lock().iter() {
            if keep {
                let _ = Command::new("cp")
                    .arg("-r")
                    .arg(mount)
                    .arg(mount.with_extension("data"))
                    .status();
            }
            let _ = Command::new("umount").arg("--lazy").arg(mount).status();
        }
    }
}

/// Address of a node that has a proxy in front of it.
const PROXIED_ADDRESS: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 7_001);

/// Returns the name of a node's process, log and data folder.
pub(crate) fn node_name(id: u64) -> String {
    format!("node-{id}")
}

pub(crate) fn replica_name(replica: usize) -> String {
    format!("agent-{}", REPLICAS[replica])
}
