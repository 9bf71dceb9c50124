//! Nodes of the simulated cluster. Each has a machine, and a disk that survives crashes.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::StdRng;
use regent_server::replica::Node;
use regent_server::{MemoryDisk, Options, Server, SnapshotPolicy};
use regent_types::NodeId;

use crate::machine::{Machine, Rate};
use crate::network::{Host, Network, address};

/// API token of all clients.
pub const TOKEN: &str = "regent_the_first_token_of_this_cluster";
/// Port of the REST API and the agent gateway.
pub const HTTP: u16 = 8_000;
/// Port for traffic between nodes.
pub const PEER: u16 = 7_000;
/// Delay after which a node that has exited is started again.
const RESTART_DELAY_MS: u64 = 500;

/// Status of a node's process.
#[derive(Clone, Default)]
pub enum ProcessStatus {
    /// Not started, or still starting.
    #[default]
    Starting,
    /// Running.
    Running(Node),
    /// Exited with this error.
    Exited(String),
}

/// A node with its machine.
pub struct Member {
    /// Id of the node.
    pub id: NodeId,
    /// Machine on which the node runs.
    pub machine: Machine,
    /// Disk with the Raft log and the vote.
    pub disk: MemoryDisk,
    /// Whether the disk has failed since the last start. The node may exit with an error in this case.
    pub disk_failed: bool,
    /// Normal duration of a sync.
    pub sync_duration: Duration,
    data: PathBuf,
    status: Arc<Mutex<ProcessStatus>>,
    /// Time at which the machine will be switched on.
    pub start_at: Option<u64>,
    /// Number of starts.
    pub starts: u64,
}

/// All nodes of a cluster.
pub struct Cluster {
    /// Nodes by host. Node 1 is host 0 on the network.
    pub members: Vec<Member>,
    network: Network,
    snapshots: SnapshotPolicy,
    /// Whether agents have a shorter heartbeat interval and stale time than by default, so that short faults matter.
    pub has_short_heartbeats: bool,
    /// Unexpected errors with which nodes exited.
    pub failures: Vec<String>,
}

impl Cluster {
    /// Creates nodes that are switched off. Clocks and snapshot policy are random.
    pub fn new(size: usize, folder: &Path, network: Network, rng: &mut StdRng) -> Self {
        let members = (0..size)
            .map(|host| {
                let id = NodeId(host as u64 + 1);
                let rate = random_rate(rng);
                let wall_wrong_by = rng.random_range(-3_000..=3_000);
                Member {
                    id,
                    machine: Machine::new(format!("node {id}"), rate, wall_wrong_by),
                    disk: MemoryDisk::default(),
                    disk_failed: false,
                    sync_duration: Duration::from_millis(rng.random_range(0..6)),
                    data: folder.join(id.to_string()),
                    status: Arc::default(),
                    start_at: None,
                    starts: 0,
                }
            })
            .collect();
        let every = rng.random_range(20..300);
        Self {
            members,
            network,
            snapshots: SnapshotPolicy {
                every,
                keep: rng.random_range(0..=every),
                every_bytes: every * 1_000,
                ..SnapshotPolicy::default()
            },
            has_short_heartbeats: true,
            failures: Vec::new(),
        }
    }

    /// Returns the number of nodes.
    pub fn len(&self) -> usize {
        self.members.len()
    }

    /// Returns whether the cluster has no nodes.
    pub fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// Switches a machine on and starts its node.
    pub fn switch_on(&mut self, host: Host, now: u64) {
        let size = self.len();
        let member = &mut self.members[host];
        member.start_at = None;
        if member.machine.is_on() {
            return;
        }
        self.network.power_on(host);
        member.disk.set_failing(false);
        member.disk.set_sync_takes(member.sync_duration);
        member.disk_failed = false;
        let mut options = Options::single(member.data.clone(), b"the secret of the simulation".to_vec());
        options.node = member.id;
        options.http = address(host, HTTP);
        options.peer = address(host, PEER);
        options.advertise_http = format!("http://{}", options.http);
        options.advertise_peer = options.peer.to_string();
        options.members = members(size);
        options.bootstrap_token = Some(TOKEN.to_owned());
        options.dev = true;
        if self.has_short_heartbeats {
            options.heartbeat = Duration::from_secs(2);
            options.stale_after = Duration::from_secs(6);
        }
        options.memory = Some(member.disk.clone());
        options.snapshots = self.snapshots.clone();
        options.sockets = Some(self.network.sockets(host));
        member.starts += 1;
        member.status = Arc::default();
        let status = member.status.clone();
        member.machine.switch_on(now, async move {
            let set_status = |what: ProcessStatus| *status.lock() = what;
            match Server::start(options).await {
                Ok(server) => {
                    set_status(ProcessStatus::Running(server.node().clone()));
                    set_status(ProcessStatus::Exited(server.failed().await));
                }
                Err(error) => set_status(ProcessStatus::Exited(chain(&error))),
            }
        });
    }

    /// Stops a node like `kill -9` or, with `power`, like a power cut. After a power cut, `kept` selects how many
    /// writes that were not synced are still on the disk.
    pub fn switch_off(&mut self, host: Host, power: bool, kept: impl FnOnce(usize) -> usize) {
        if power {
            self.network.power_off(host);
        }
        let member = &mut self.members[host];
        if !member.machine.is_on() {
            return;
        }
        *member.status.lock() = ProcessStatus::Starting;
        member.machine.switch_off();
        // Writes survive the end of a process. A power cut loses those that were not synced.
        if power {
            member.disk.crash_keeping(kept);
        } else {
            member.disk.crash_keeping(|all| all);
        }
    }

    /// Acts as a supervisor: restarts nodes that have exited, and switches machines on when it is time.
    pub fn supervise(&mut self, now: u64) {
        for host in 0..self.len() {
            let member = &self.members[host];
            if let ProcessStatus::Exited(why) = self.status(host) {
                if !member.disk_failed {
                    self.failures
                        .push(format!("{now}: node {} ended: {why}", member.id));
                }
                self.switch_off(host, false, |_| 0);
                self.members[host].start_at = Some(now + RESTART_DELAY_MS);
            }
            if self.members[host].start_at.is_some_and(|at| at <= now) {
                self.switch_on(host, now);
            }
        }
    }

    /// Returns the status of a node's process.
    pub fn status(&self, host: Host) -> ProcessStatus {
        let status = &self.members[host].status;
        status.lock().clone()
    }

    /// Returns a node if its process runs. It may be suspended.
    pub fn node(&self, host: Host) -> Option<Node> {
        match self.status(host) {
            ProcessStatus::Running(node) => Some(node),
            ProcessStatus::Starting | ProcessStatus::Exited(_) => None,
        }
    }

    /// Returns the host of a node that considers itself the leader.
    pub fn leader(&self) -> Option<Host> {
        (0..self.len()).find(|host| {
            self.node(*host)
                .is_some_and(|node| node.leadership().borrow().own.is_some())
        })
    }
}

/// Formats an error with all its causes.
fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(inner) = cause {
        text = format!("{text}: {inner}");
        cause = inner.source();
    }
    text
}

fn members(size: usize) -> BTreeMap<NodeId, String> {
    (0..size)
        .map(|host| (NodeId(host as u64 + 1), address(host, PEER).to_string()))
        .collect()
}

/// Returns a random clock rate. Any two clocks differ by at most 1 %, which is the documented limit.
pub fn random_rate(rng: &mut StdRng) -> Rate {
    const HALF_RHO_PPM: i32 = 4_950;
    Rate {
        ppm: rng.random_range(-HALF_RHO_PPM..=HALF_RHO_PPM),
        offset_ms: rng.random_range(0..1_000_000_000),
    }
}
