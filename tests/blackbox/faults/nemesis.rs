//! Injects faults into the cluster and heals them.
//!
//! [`ActiveFault::heal`] undoes a fault completely. Every problem that remains afterwards is therefore a violation
//! by the cluster.

use std::io::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use regent_harness::eventually;
use regent_harness::network::Cut;
use regent_harness::strace::Tracer;
use regent_types::NodeId;
use rustix::process::Signal;
use tokio::task::JoinHandle;

use crate::faults::cluster::{Cluster, REPLICAS, SNAPSHOT_INTERVAL, replica_name};
use crate::faults::members;
use crate::faults::plan::{Fault, Target};

/// Interval at which a flapping link changes.
const FLAP_INTERVAL: Duration = Duration::from_millis(150);
/// Timeout of a step that normally takes a moment.
const STEP_TIMEOUT: Duration = Duration::from_secs(25);
/// Timeout of a membership change after all faults were healed. A new node must be healthy for five seconds before it
/// becomes a voter, and a removed node shuts down gracefully.
const CHANGE_TIMEOUT: Duration = Duration::from_mins(1);
/// Timeout for the clients to write so much that a stopped node needs a snapshot. A busy machine writes little.
const LAG_TIMEOUT: Duration = Duration::from_mins(2);
/// File that fills a disk.
const BALLAST: &str = "ballast";

/// A fault that was injected and not healed yet.
pub(crate) struct ActiveFault {
    cluster: Arc<Cluster>,
    what: Fault,
    /// Hosts of the affected nodes.
    nodes: Vec<usize>,
    replica: Option<usize>,
    tracers: Vec<Tracer>,
    task: Option<(Arc<AtomicBool>, JoinHandle<()>)>,
    /// Membership change in progress.
    change: Option<JoinHandle<Result<(), String>>>,
}

impl ActiveFault {
    /// Injects a fault. Returns an error if this already reveals a violation.
    pub(crate) async fn begin(cluster: &Arc<Cluster>, what: Fault) -> Result<Self, String> {
        let mut active = Self {
            cluster: cluster.clone(),
            nodes: Vec::new(),
            replica: None,
            tracers: Vec::new(),
            task: None,
            change: None,
            what: what.clone(),
        };
        active.inject(&what).await?;
        eprintln!(
            "    {what}: nodes {:?}, replica {:?}",
            active.node_ids(),
            active.replica
        );
        Ok(active)
    }

    /// Returns the ids of the affected nodes.
    fn node_ids(&self) -> Vec<u64> {
        let nodes = self.nodes.iter();
        nodes.filter_map(|node| self.cluster.id(*node)).collect()
    }

    async fn resolve(&self, target: Target) -> usize {
        let members = self.cluster.members();
        let leader = async || {
            let leader = self.cluster.leader().await;
            leader.and_then(|leader| members.iter().position(|member| *member == leader))
        };
        let at = match target {
            Target::Node(node) => node,
            Target::Leader => leader().await.unwrap_or(0),
            Target::Follower => leader().await.unwrap_or(0) + 1,
        };
        members[at % members.len()]
    }

    async fn resolve_all(&self, targets: &[Target]) -> Vec<usize> {
        let mut nodes = Vec::new();
        for target in targets {
            nodes.push(self.resolve(*target).await);
        }
        nodes.sort_unstable();
        nodes.dedup();
        nodes
    }

    fn others(&self, than: &[usize]) -> Vec<usize> {
        let mut others = self.cluster.members();
        others.retain(|node| !than.contains(node));
        others
    }

    /// Returns all other hosts, including those that get a node later.
    fn other_hosts(&self, than: &[usize]) -> Vec<usize> {
        let hosts = 0..self.cluster.plan.node_hosts();
        hosts.filter(|host| !than.contains(host)).collect()
    }

    async fn inject(&mut self, what: &Fault) -> Result<(), String> {
        let cluster = self.cluster.clone();
        match what {
            Fault::Kill(target) => {
                self.nodes = self.resolve_all(target).await;
                self.nodes
                    .iter()
                    .for_each(|node| cluster.kill(&cluster.name(*node)));
            }
            Fault::KillAll => {
                self.nodes = self.others(&[]);
                // Suspends all nodes before killing the first one, so that the others cannot continue without it.
                for signal in [Signal::STOP, Signal::KILL] {
                    self.nodes.iter().for_each(|node| {
                        cluster.expect_exit(&cluster.name(*node));
                        cluster.signal(&cluster.name(*node), signal);
                    });
                }
            }
            Fault::Freeze(target) => {
                self.nodes = self.resolve_all(target).await;
                for node in &self.nodes {
                    cluster.signal(&cluster.name(*node), Signal::STOP);
                }
            }
            Fault::Restart(target) => {
                self.nodes = vec![self.resolve(*target).await];
                cluster.stop(&cluster.name(self.nodes[0])).await?;
            }
            Fault::RollingRestart => {
                for node in cluster.members() {
                    cluster.stop(&cluster.name(node)).await?;
                    cluster.start_node(node);
                    let client = cluster.client_of(node);
                    wait_for("node that serves again", || async { client.readyz().await.ok() }).await?;
                }
            }
            Fault::Transfers(every) => {
                let leader = Arc::new(Mutex::new(None));
                self.repeat(*every, move |turn| {
                    let (cluster, leader) = (cluster.clone(), leader.clone());
                    async move {
                        // Moves the leadership away and back. A node that leads again must not continue with its
                        // old leader state.
                        let to = if turn % 2 == 0 {
                            *leader.lock() = cluster.leader().await;
                            None
                        } else {
                            let back = *leader.lock();
                            back.and_then(|node| cluster.id(node)).map(NodeId)
                        };
                        let members = cluster.members();
                        let client = cluster.client(members[turn % members.len()]);
                        let _ = client
                            .with_timeout(Duration::from_secs(1))
                            .transfer_leadership(to)
                            .await;
                    }
                });
            }
            Fault::Partition(target) => {
                self.nodes = self.resolve_all(target).await;
                let others = self.other_hosts(&self.nodes);
                for node in &self.nodes {
                    cluster.network.cut(*node, &others, Cut::Both);
                }
            }
            Fault::OneWay(target, cut) => {
                self.nodes = vec![self.resolve(*target).await];
                cluster
                    .network
                    .cut(self.nodes[0], &self.other_hosts(&self.nodes), *cut);
            }
            Fault::Bridge(target) => {
                let middle = self.resolve(*target).await;
                self.nodes = self.other_hosts(&[middle]);
                for node in &self.nodes {
                    cluster
                        .network
                        .cut(*node, &self.other_hosts(&[middle, *node]), Cut::Both);
                }
            }
            Fault::Flap(target) => {
                self.nodes = vec![self.resolve(*target).await];
                let (node, others) = (self.nodes[0], self.other_hosts(&self.nodes));
                self.repeat(FLAP_INTERVAL, move |turn| {
                    if turn % 2 == 0 {
                        cluster.network.cut(node, &others, Cut::Both);
                    } else {
                        cluster.network.heal(node);
                    }
                    std::future::ready(())
                });
            }
            Fault::Delay(up_to) => cluster.link_delay.set(*up_to),
            Fault::SlowDisk(target, by) => {
                self.nodes = vec![self.resolve(*target).await];
                self.trace(&format!("delay_enter={}ms", by.as_millis()))?;
            }
            Fault::FailingSync(target) => {
                self.nodes = vec![self.resolve(*target).await];
                cluster.expect_exit(&cluster.name(self.nodes[0]));
                self.trace("error=EIO")?;
            }
            Fault::FullDisk(target) => {
                self.nodes = vec![self.resolve(*target).await];
                cluster.expect_exit(&cluster.name(self.nodes[0]));
                fill(&cluster.data(self.nodes[0]).join(BALLAST));
            }
            Fault::ClockJump(target, by) => {
                self.nodes = vec![self.resolve(*target).await];
                cluster.move_clock(self.nodes[0], *by);
            }
            Fault::FallBehind(target) => {
                self.nodes = vec![self.resolve(*target).await];
                cluster.kill(&cluster.name(self.nodes[0]));
                self.wait_until_behind().await?;
            }
            Fault::KillAgent => {
                self.replica = self.leading_replica().await;
                cluster.kill(&replica_name(self.replica.unwrap_or(0)));
            }
            Fault::FreezeAgent => {
                self.replica = self.leading_replica().await;
                cluster.signal(&replica_name(self.replica.unwrap_or(0)), Signal::STOP);
            }
            Fault::RestartAgent => {
                self.replica = self.leading_replica().await;
                cluster.stop(&replica_name(self.replica.unwrap_or(0))).await?;
            }
            Fault::CutAgent(target) => {
                self.nodes = vec![self.resolve(*target).await];
                cluster.network.cut(cluster.agent_host(), &self.nodes, Cut::Both);
            }
            Fault::LoseAgentHost => cluster.lose_agent_host()?,
            Fault::Join => {
                cluster.require_change(members::JOINED);
                self.change = Some(tokio::spawn(async move { members::join(&cluster).await }));
            }
            Fault::Leave(target) => {
                cluster.require_change(members::REMOVED);
                let node = self.resolve(*target).await;
                self.nodes = vec![node];
                self.change = Some(tokio::spawn(async move { members::leave(&cluster, node).await }));
            }
            Fault::Replace(target) => {
                cluster.require_change(members::REPLACED);
                let node = self.resolve(*target).await;
                self.nodes = vec![node];
                self.change = Some(tokio::spawn(
                    async move { members::replace(&cluster, node).await },
                ));
            }
        }
        Ok(())
    }

    async fn leading_replica(&self) -> Option<usize> {
        let leading = tokio::time::timeout(Duration::from_secs(2), self.cluster.leading_replica());
        leading
            .await
            .ok()
            .flatten()
            .filter(|replica| *replica < REPLICAS.len())
    }

    /// Waits until the log no longer contains the entries that the stopped node lacks. The clients of the other
    /// nodes fill it.
    async fn wait_until_behind(&self) -> Result<(), String> {
        let others = self.others(&self.nodes);
        let client = self.cluster.client_of(others[0]);
        let index = async || client.index().await.ok().flatten().map(|index| index.0);
        let started = wait_for("index", index).await?;
        wait_at_most(
            LAG_TIMEOUT,
            "log without the entries that the node lacks",
            || async {
                let now = index().await?;
                (now >= started + 3 * SNAPSHOT_INTERVAL).then_some(())
            },
        )
        .await
    }

    fn trace(&mut self, inject: &str) -> Result<(), String> {
        let name = self.cluster.name(self.nodes[0]);
        let pid = self
            .cluster
            .pid(&name)
            .ok_or_else(|| format!("{name} is not running"))?;
        let inject = format!("inject=fdatasync,fsync:{inject}");
        let nowhere = std::path::Path::new("/dev/null");
        let flags = ["-e", "trace=fdatasync,fsync", "-e", &inject];
        let tracer = Tracer::attach(pid, nowhere, &flags);
        self.tracers
            .push(tracer.ok_or_else(|| format!("cannot attach strace to {name}"))?);
        Ok(())
    }

    fn repeat<F>(&mut self, every: Duration, mut turn: impl FnMut(usize) -> F + Send + 'static)
    where
        F: Future<Output = ()> + Send,
    {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let task = tokio::spawn(async move {
            let mut count = 0;
            while !stopped.load(Ordering::Relaxed) {
                turn(count).await;
                count += 1;
                tokio::time::sleep(every).await;
            }
        });
        self.task = Some((stop, task));
    }

    /// Heals the fault. [`Cluster::start_missing`] starts killed processes again.
    pub(crate) async fn heal(&mut self) -> Result<(), String> {
        if let Some((stop, task)) = self.task.take() {
            stop.store(true, Ordering::Relaxed);
            let _ = task.await;
        }
        self.tracers.clear();
        let cluster = &self.cluster;
        match &self.what {
            Fault::Freeze(_) => {
                for node in &self.nodes {
                    cluster.signal(&cluster.name(*node), Signal::CONT);
                }
            }
            Fault::FreezeAgent => {
                cluster.signal(&replica_name(self.replica.unwrap_or(0)), Signal::CONT);
            }
            Fault::Partition(_) | Fault::OneWay(..) | Fault::Bridge(_) | Fault::Flap(_) => {
                self.nodes.iter().for_each(|node| cluster.network.heal(*node));
            }
            Fault::CutAgent(_) => cluster.network.heal(cluster.agent_host()),
            Fault::Delay(_) => cluster.link_delay.set(Duration::ZERO),
            Fault::FullDisk(_) => {
                let _ = std::fs::remove_file(cluster.data(self.nodes[0]).join(BALLAST));
                return self.stop_failed_node().await;
            }
            Fault::FailingSync(_) => return self.stop_failed_node().await,
            Fault::ClockJump(..) => cluster.move_clock(self.nodes[0], 0),
            Fault::Kill(_)
            | Fault::KillAll
            | Fault::Restart(_)
            | Fault::RollingRestart
            | Fault::Transfers(_)
            | Fault::SlowDisk(..)
            | Fault::FallBehind(_)
            | Fault::KillAgent
            | Fault::RestartAgent
            | Fault::LoseAgentHost
            | Fault::Join
            | Fault::Leave(_)
            | Fault::Replace(_) => {}
        }
        Ok(())
    }

    /// Waits until a membership change has completed. All faults are healed at this point, so the change must
    /// succeed and all members must agree on the result.
    pub(crate) async fn finish(&mut self) -> Result<(), String> {
        let Some(mut change) = self.change.take() else {
            return Ok(());
        };
        let what = &self.what;
        let Ok(changed) = tokio::time::timeout(CHANGE_TIMEOUT, &mut change).await else {
            change.abort();
            return Err(format!(
                "{what} did not complete within {CHANGE_TIMEOUT:?} after all faults were healed"
            ));
        };
        changed.map_err(|panic| format!("{what}: {panic}"))??;
        members::wait_for_agreement(&self.cluster).await
    }

    /// Stops a node with a failed disk, so that the next round starts with a healthy one. Such a node exits without
    /// help only if it wrote something during the fault.
    async fn stop_failed_node(&self) -> Result<(), String> {
        self.cluster.stop(&self.cluster.name(self.nodes[0])).await
    }
}

/// Waits for a value. Returns an error after a timeout instead of panicking, so that the recorded history can still
/// be checked.
pub(crate) async fn wait_for<T>(what: &str, look: impl AsyncFnMut() -> Option<T>) -> Result<T, String> {
    wait_at_most(STEP_TIMEOUT, what, look).await
}

async fn wait_at_most<T>(
    timeout: Duration,
    what: &str,
    look: impl AsyncFnMut() -> Option<T>,
) -> Result<T, String> {
    let waited = tokio::time::timeout(timeout, eventually(what, look)).await;
    waited.map_err(|_| format!("timed out after {timeout:?} waiting for: {what}"))
}

/// Fills the disk that contains this file.
fn fill(path: &std::path::Path) {
    let mut file = std::fs::File::create(path).unwrap();
    let piece = vec![0; 1 << 20];
    while file.write_all(&piece).is_ok() {}
    // Fills the last bytes as well.
    while file.write_all(&[0; 64]).is_ok() {}
}
