//! Injects random faults, also several at the same time. The seed determines all of them.

use rand::RngExt;
use rand::rngs::StdRng;
use std::time::Duration;

use crate::clients::AGENT_MACHINES;
use crate::cluster::Cluster;
use crate::machine::Machine;
use crate::network::{Host, Link, Network};
use crate::trace::Trace;

/// Pause between two faults, in milliseconds.
const PAUSE_MS: std::ops::Range<u64> = 200..3_000;
/// Duration of a fault, in milliseconds.
const DURATION_MS: std::ops::Range<u64> = 100..9_000;

/// Injects faults into a cluster.
pub struct FaultInjector {
    rng: StdRng,
    next: u64,
    /// Factor on the pause between two faults.
    calm: u64,
    /// Active faults, with the time at which each one ends.
    active: Vec<(u64, ActiveFault)>,
    /// Machines of agents to switch on again, with the time of each.
    pub agent_starts: Vec<(u64, usize)>,
    /// Number of injected faults of each kind.
    pub injected: std::collections::BTreeMap<&'static str, u64>,
}

#[derive(Debug, Clone)]
enum ActiveFault {
    Links(Vec<(Host, Host)>),
    SlowDisk(Host),
    Frozen(Host),
    FrozenClient(usize),
    /// A future power cut of all machines.
    Power,
}

impl FaultInjector {
    /// Creates an injector. The first fault occurs at `from`.
    pub fn new(rng: StdRng, from: u64) -> Self {
        Self {
            rng,
            next: from,
            calm: 1,
            active: Vec::new(),
            agent_starts: Vec::new(),
            injected: std::collections::BTreeMap::new(),
        }
    }

    /// Returns the injector with pauses that are `factor` times as long.
    #[must_use]
    pub fn calmer(self, factor: u64) -> Self {
        Self { calm: factor, ..self }
    }

    /// Injects the next fault if it is time, and ends faults that have expired.
    pub fn step(
        &mut self,
        cluster: &mut Cluster,
        clients: &mut [Machine],
        network: &Network,
        trace: &Trace,
        now: u64,
    ) {
        let over: Vec<ActiveFault> = self
            .active
            .extract_if(.., |(at, _)| *at <= now)
            .map(|(_, active)| active)
            .collect();
        for active in over {
            trace.note(now, format_args!("ended: {active:?}"));
            if matches!(active, ActiveFault::Power) {
                for host in 0..cluster.len() {
                    self.switch_off(cluster, host, true, now);
                }
                continue;
            }
            end(active, cluster, clients, network, now);
        }
        if self.next > now {
            return;
        }
        self.next = now + self.calm * self.rng.random_range(PAUSE_MS);
        let what = self.inject(cluster, clients, network, now);
        *self.injected.entry(what).or_default() += 1;
        trace.note(now, format_args!("fault: {what}"));
        tracing::info!(now, what, "injected a fault");
    }

    /// Ends all faults, restores all links and disks, and switches all machines on.
    pub fn end(&mut self, cluster: &mut Cluster, clients: &mut [Machine], network: &Network, now: u64) {
        for (_, active) in std::mem::take(&mut self.active) {
            end(active, cluster, clients, network, now);
        }
        network.heal();
        for host in 0..cluster.len() {
            let member = &cluster.members[host];
            member.disk.set_sync_takes(member.sync_duration);
            if cluster.members[host].disk_failed {
                cluster.switch_off(host, true, |_| 0);
            }
            cluster.switch_on(host, now);
        }
    }

    fn inject(
        &mut self,
        cluster: &mut Cluster,
        clients: &mut [Machine],
        network: &Network,
        now: u64,
    ) -> &'static str {
        let size = cluster.len();
        let until = now + self.rng.random_range(DURATION_MS);
        let one = self.rng.random_range(0..size);
        // The leader is affected more often than other nodes.
        let one = match cluster.leader() {
            Some(leader) if self.rng.random_bool(0.5) => leader,
            Some(_) | None => one,
        };
        #[cfg(feature = "testing")]
        if let Some(leader) = cluster.leader().and_then(|host| cluster.node(host))
            && self.rng.random_bool(0.3)
        {
            // In addition to the next fault, which often meets it.
            let delay = Duration::from_millis(self.rng.random_range(0..300));
            leader.disturb(if self.rng.random_bool(0.7) {
                regent_raft::Disturbance::Refusal(delay)
            } else {
                regent_raft::Disturbance::Stall(delay)
            });
        }
        match self.rng.random_range(0..100) {
            0..10 => {
                self.switch_off(cluster, one, false, now);
                "a node is killed"
            }
            10..20 => {
                self.switch_off(cluster, one, true, now);
                "a node loses its power"
            }
            20..24 => {
                let power = self.rng.random_bool(0.7);
                for host in 0..size {
                    self.switch_off(cluster, host, power, now);
                }
                "all nodes stop"
            }
            24..28 => {
                for host in 0..size {
                    if self.rng.random_bool(0.5) {
                        let power = self.rng.random_bool(0.5);
                        self.switch_off(cluster, host, power, now);
                    }
                }
                "some nodes stop"
            }
            28..40 => {
                let others = (0..size).filter(|other| *other != one);
                self.cut(
                    network,
                    others.flat_map(|other| [(one, other), (other, one)]).collect(),
                    until,
                );
                "a node is isolated"
            }
            40..45 => {
                let others = (0..size).filter(|other| *other != one);
                self.cut(network, others.map(|other| (other, one)).collect(), until);
                "a node receives nothing"
            }
            45..50 => {
                let others = (0..size).filter(|other| *other != one);
                self.cut(network, others.map(|other| (one, other)).collect(), until);
                "a node cannot send"
            }
            50..54 => {
                let other = (one + 1 + self.rng.random_range(0..size - 1)) % size;
                self.cut(network, vec![(one, other), (other, one)], until);
                "two nodes are disconnected"
            }
            54..57 => {
                // Includes the links of clients.
                let mut cut = Vec::new();
                for from in 0..size + clients.len() {
                    for to in 0..size + clients.len() {
                        if from != to && self.rng.random_bool(0.25) {
                            cut.push((from, to));
                        }
                    }
                }
                self.cut(network, cut, until);
                "random links are cut"
            }
            57..62 => {
                let (delay, jitter) = (self.rng.random_range(1..150), self.rng.random_range(0..300));
                let mut slow = Vec::new();
                for other in (0..size + clients.len()).filter(|other| *other != one) {
                    for link in [(one, other), (other, one)] {
                        network.set(link.0, link.1, |link| {
                            link.delay_ms = delay;
                            link.jitter_ms = jitter;
                        });
                        slow.push(link);
                    }
                }
                self.active.push((until, ActiveFault::Links(slow)));
                "links of a node are slow"
            }
            62..65 => {
                let other = (one + 1 + self.rng.random_range(0..size - 1)) % size;
                network.reset(one, other);
                "connections are reset"
            }
            65..71 => {
                // Models shared storage, which is slow for all nodes, sometimes followed by a power cut.
                let all = self.rng.random_bool(0.5);
                for host in (0..size).filter(|host| all || *host == one) {
                    let takes = Duration::from_millis(self.rng.random_range(1..600));
                    cluster.members[host].disk.set_sync_takes(takes);
                    self.active.push((until, ActiveFault::SlowDisk(host)));
                }
                if all && self.rng.random_bool(0.5) {
                    let at = self.rng.random_range(now..until);
                    self.active.push((at, ActiveFault::Power));
                }
                "disks are slow"
            }
            71..73 => {
                cluster.members[one].disk.set_failing(true);
                cluster.members[one].disk_failed = true;
                "a disk fails"
            }
            73..83 => {
                if cluster.members[one].machine.is_frozen() {
                    return "nothing";
                }
                cluster.members[one].machine.freeze();
                self.active.push((until, ActiveFault::Frozen(one)));
                "a node is frozen"
            }
            83..85 => {
                let client = self.rng.random_range(0..clients.len());
                if clients[client].is_frozen() {
                    return "nothing";
                }
                self.freeze_client(clients, client, until);
                "a client is frozen"
            }
            85..93 => {
                transfer(cluster);
                "the leadership is transferred"
            }
            93..98 => {
                // The last machines are those of agents.
                let agent = clients.len() - 1 - self.rng.random_range(0..AGENT_MACHINES);
                if !clients[agent].is_on() {
                    return "nothing";
                }
                if self.rng.random_bool(0.5) {
                    network.power_off(size + agent);
                }
                clients[agent].switch_off();
                self.agent_starts.push((until, agent));
                "an agent's machine is switched off"
            }
            _ => {
                let by = self.rng.random_range(-3_600_000..3_600_000);
                cluster.members[one].machine.jump_wall_clock(by);
                "a wall clock jumps"
            }
        }
    }

    fn switch_off(&mut self, cluster: &mut Cluster, host: Host, power: bool, now: u64) {
        let rng = &mut self.rng;
        cluster.switch_off(host, power, |all| rng.random_range(0..=all));
        cluster.members[host].start_at = Some(now + self.rng.random_range(DURATION_MS));
    }

    /// Suspends the machine of a client or an agent until the given time.
    pub fn freeze_client(&mut self, clients: &mut [Machine], client: usize, until: u64) {
        clients[client].freeze();
        self.active.push((until, ActiveFault::FrozenClient(client)));
    }

    /// Cuts links, each in one direction, until the given time.
    pub fn cut(&mut self, network: &Network, links: Vec<(Host, Host)>, until: u64) {
        for (from, to) in &links {
            network.set(*from, *to, |link| link.cut = true);
        }
        self.active.push((until, ActiveFault::Links(links)));
    }
}

fn end(active: ActiveFault, cluster: &mut Cluster, clients: &mut [Machine], network: &Network, now: u64) {
    match active {
        ActiveFault::Links(links) => {
            for (from, to) in links {
                network.set(from, to, |link| *link = Link::default());
            }
        }
        ActiveFault::SlowDisk(host) => {
            let member = &cluster.members[host];
            member.disk.set_sync_takes(member.sync_duration);
        }
        ActiveFault::Frozen(host) => cluster.members[host].machine.thaw(now),
        ActiveFault::FrozenClient(client) => clients[client].thaw(now),
        // The machines start again without help. A power cut that is still pending is canceled.
        ActiveFault::Power => {}
    }
}

/// Asks the leader to transfer the leadership to any other node.
fn transfer(cluster: &Cluster) {
    let Some(leader) = cluster.leader() else {
        return;
    };
    if let (Some(node), Some(handle)) = (cluster.node(leader), cluster.members[leader].machine.handle()) {
        handle.spawn(async move {
            let deadline = tokio::time::Instant::now() + Duration::from_secs(2);
            let _ = node.transfer(None, deadline).await;
        });
    }
}
