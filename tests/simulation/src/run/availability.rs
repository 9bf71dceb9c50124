//! Checks that a cluster with default timings tolerates the faults that it promises to tolerate.
//!
//! Random faults check safety, and a cluster that does nothing is safe. Here each fault hits an idle cluster alone, on disks
//! and networks that stay slow, and the run fails if anything is lost that need not be:
//! - no lease ends, and a program under `lease hold` is never stopped;
//! - a working leader stays, and a failed one is replaced;
//! - every node that the fault spares serves writes and reads, and every other one refuses them without delay.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use hyper::Method;
use parking_lot::Mutex;
use regent_agent::LEASE_TTL;
use regent_client::elector::DEFAULT_TTL;
use regent_client::guard::{LeaseGuard, validity_ms};
use regent_history::Violation;
use regent_raft::Alarm;
use regent_raft::time::system::millis;
use regent_state::EventKind;
use regent_types::AgentId;
use serde_json::json;
use tokio::runtime::Handle;
use tokio::time::sleep;

use super::{START_TIMEOUT_MS, Simulation};
use crate::clients::context::{ClientContext, Location};
use crate::clients::http::{ApiRequest, CallResult, Client};
use crate::clients::{AGENT_MACHINES, CLIENT_MACHINES};
use crate::cluster::PEER;
use crate::machine::boot_ms;
use crate::network::Host;

/// Name of the checker.
const AVAILABILITY: &str = "tolerable faults cost nothing";
/// Time after a fault at which the cluster must have adapted, apart from the syncs of an election. A disk counts as hung
/// after 3 s.
const ADAPT_MS: u64 = 4_500;
/// Time after the end of a fault until the next one. Connections that hung need some seconds to recover.
const CALM_MS: u64 = 8_000;
/// Time for which a sync still hangs after the cluster has adapted, so that it outlasts the checks.
const EXTRA_HANG_MS: u64 = 10_000;
/// Timeout of a request that the cluster must serve.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of a request that a node must refuse, in addition to the round trip.
const REFUSAL_TIMEOUT: Duration = Duration::from_millis(500);

/// Speed of all disks, and of the network between the nodes.
#[derive(Debug, Clone, Copy)]
pub struct Environment {
    sync_ms: u64,
    round_trip_ms: u64,
}

impl FromStr for Environment {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let numbers = text.split_once(':').map(|(a, b)| (a.parse(), b.parse()));
        match numbers {
            Some((Ok(sync_ms), Ok(round_trip_ms))) => Ok(Self {
                sync_ms,
                round_trip_ms,
            }),
            _ => Err("expected milliseconds of a sync and of a round trip, such as 300:200".to_owned()),
        }
    }
}

impl fmt::Display for Environment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.sync_ms, self.round_trip_ms)
    }
}

impl Environment {
    /// Returns the factor between the TTLs that docs/reference/timing.md recommends and the default ones.
    fn ttl_factor(self) -> u32 {
        match (self.sync_ms, self.round_trip_ms) {
            (..=300, ..=20) | (..=20, ..=100) => 1,
            _ => 3,
        }
    }
}

/// Fault of one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Killed,
    PowerLost,
    Frozen,
    /// Reaches no other node, but its clients.
    Isolated,
    /// Loses its link to one other node: a follower to the leader.
    LinkCut,
    PeerPortBlocked,
    DiskHung,
}

const FAULTS: [Fault; 7] = [
    Fault::Killed,
    Fault::PowerLost,
    Fault::Frozen,
    Fault::Isolated,
    Fault::LinkCut,
    Fault::PeerPortBlocked,
    Fault::DiskHung,
];

/// State of a client that behaves like `lease hold`.
struct Holder {
    guard: LeaseGuard,
    /// Node of the last acknowledgement.
    node: Host,
    was_stopped: bool,
}

impl Simulation {
    pub(super) fn check_availability(&mut self, environment: Environment) -> Result<(), Violation> {
        let holder = self.start_in(environment)?;
        for fault in FAULTS {
            let leader = self.leader()?;
            // The follower that serves the leading replica, if there is one. Otherwise the one with the other agent.
            let serving = ["pair", "alone"]
                .into_iter()
                .filter_map(|id| self.node_of_agent(id));
            let follower = serving.chain(0..self.cluster.len()).find(|host| *host != leader);
            self.check_fault(
                environment,
                fault,
                follower.expect("there are followers"),
                &holder,
            )?;
            if fault != Fault::LinkCut {
                self.check_fault(environment, fault, leader, &holder)?;
            }
        }
        self.check_quorum_gap(environment)
    }

    /// Starts the nodes, the agents and a holder, and checks that the idle cluster keeps its leader.
    fn start_in(&mut self, environment: Environment) -> Result<Arc<Mutex<Holder>>, Violation> {
        self.cluster.has_short_heartbeats = false;
        for member in &mut self.cluster.members {
            member.sync_duration = Duration::from_millis(environment.sync_ms);
        }
        self.heal(environment);
        for client in &mut self.clients[..CLIENT_MACHINES] {
            client.switch_on(self.now, async {});
        }
        self.run_for(CALM_MS)?;
        let started = self.run_until_all_serve("the first start", START_TIMEOUT_MS);
        // An alarm explains why the cluster does not serve.
        self.require_no_alarm().and(started)?;
        let leaderships = self.observer.leaderships.len();
        for agent in 0..AGENT_MACHINES {
            self.agents[agent].0.ttl_ms = millis(LEASE_TTL * environment.ttl_factor());
            self.start_agent(agent);
        }
        let holder = Arc::new(Mutex::new(Holder {
            guard: LeaseGuard::new(millis(DEFAULT_TTL * environment.ttl_factor())),
            node: 0,
            was_stopped: false,
        }));
        self.spawn_client(0, |context, location| hold(context, location, holder.clone()));
        self.run_until("both agents lead", START_TIMEOUT_MS, |simulation| {
            simulation
                .node_of_agent("pair")
                .and(simulation.node_of_agent("alone"))
                .is_some()
        })?;
        self.run_for(CALM_MS)?;
        self.require(
            self.observer.leaderships.len() == leaderships,
            "the idle cluster changed its leader",
        )?;
        Ok(holder)
    }

    fn check_fault(
        &mut self,
        environment: Environment,
        fault: Fault,
        victim: Host,
        holder: &Mutex<Holder>,
    ) -> Result<(), Violation> {
        let leader = self.leader()?;
        let role = if victim == leader { "leader" } else { "follower" };
        let what = format!("{fault:?} of the {role}, node {}", victim + 1);
        tracing::info!(now = self.now, what, "injected a fault");
        let leaderships = self.observer.leaderships.len();
        holder.lock().node = victim;
        let adapt_ms = ADAPT_MS + 6 * environment.sync_ms;
        self.inject(fault, victim, leader, adapt_ms)?;
        self.run_for(adapt_ms)?;
        let mut check = || {
            if matches!(fault, Fault::Isolated | Fault::LinkCut | Fault::DiskHung) {
                let results = self.write_and_read(&[victim], REFUSAL_TIMEOUT)?;
                let is_refused = |result: &CallResult| matches!(result, CallResult::Rejected(response) if response.status == 503);
                self.require(
                    results.iter().all(is_refused),
                    &format!("the node did not refuse requests: {results:?}"),
                )?;
            }
            let spared: Vec<Host> = (0..self.cluster.len()).filter(|host| *host != victim).collect();
            self.require_service(&spared)?;
            let is_replaced = self.observer.leaderships.len() > leaderships;
            self.require(is_replaced == (victim == leader), "the wrong node leads")?;
            let leaderships = self.observer.leaderships.len();
            self.heal(environment);
            // Healing does not end a running sync. Until its end, the node may still send its agents elsewhere.
            self.run_for(
                CALM_MS
                    + if fault == Fault::DiskHung {
                        EXTRA_HANG_MS
                    } else {
                        0
                    },
            )?;
            self.run_until_all_serve(&what, START_TIMEOUT_MS)?;
            self.require(
                self.observer.leaderships.len() == leaderships,
                "the returning node deposed the leader",
            )?;
            self.require_no_lease_expired()?;
            self.require(!holder.lock().was_stopped, "`lease hold` stopped its program")
        };
        check().map_err(|violation| violation.with([what]))
    }

    /// Freezes all followers for longer than the short TTLs. The leader must not expire them when it is confirmed again.
    fn check_quorum_gap(&mut self, environment: Environment) -> Result<(), Violation> {
        let leader = self.leader()?;
        for host in (0..self.cluster.len()).filter(|host| *host != leader) {
            self.cluster.members[host].machine.freeze();
        }
        self.run_for(millis(DEFAULT_TTL * environment.ttl_factor()) + 2_000)?;
        self.heal(environment);
        self.run_until_all_serve("a gap in the quorum", START_TIMEOUT_MS)?;
        self.run_for(2 * CALM_MS)?;
        self.require_no_lease_expired()
            .map_err(|violation| violation.with(["after a gap in the quorum".to_owned()]))
    }

    fn inject(&mut self, fault: Fault, victim: Host, leader: Host, adapt_ms: u64) -> Result<(), Violation> {
        let cut = |other: Host| {
            self.network.set(victim, other, |link| link.cut = true);
            self.network.set(other, victim, |link| link.cut = true);
        };
        match fault {
            Fault::Killed => self.cluster.switch_off(victim, false, |all| all),
            Fault::PowerLost => self.cluster.switch_off(victim, true, |_| 0),
            Fault::Frozen => self.cluster.members[victim].machine.freeze(),
            Fault::Isolated => (0..self.cluster.len()).for_each(cut),
            Fault::LinkCut => cut(leader),
            Fault::PeerPortBlocked => self.network.block(victim, PEER),
            Fault::DiskHung => {
                // The write below starts the sync.
                let hang = Duration::from_millis(adapt_ms + EXTRA_HANG_MS);
                self.cluster.members[victim].disk.set_sync_takes(hang);
                self.require_service(&[leader])?;
            }
        }
        Ok(())
    }

    /// Ends all faults. The disks and the network stay as slow as the environment says.
    fn heal(&mut self, environment: Environment) {
        self.network.heal();
        for host in 0..self.cluster.len() {
            for other in 0..self.cluster.len() {
                self.network
                    .set(host, other, |link| link.delay_ms = environment.round_trip_ms / 2);
            }
            let member = &mut self.cluster.members[host];
            member.disk.set_sync_takes(member.sync_duration);
            member.machine.thaw(self.now);
            self.cluster.switch_on(host, self.now);
        }
    }

    fn require_service(&mut self, hosts: &[Host]) -> Result<(), Violation> {
        let results = self.write_and_read(hosts, REQUEST_TIMEOUT)?;
        let is_served = results.iter().all(|result| matches!(result, CallResult::Done(_)));
        self.require(is_served, &format!("a working node did not serve: {results:?}"))
    }

    /// Sends a write and a read to each of these nodes at the same time.
    fn write_and_read(&mut self, hosts: &[Host], timeout: Duration) -> Result<Vec<CallResult>, Violation> {
        let results = Arc::new(Mutex::new(Vec::new()));
        for &host in hosts {
            let write = ApiRequest::new(Method::POST, "/agents/register", json!({"agentId": "probe"}));
            for request in [write, ApiRequest::new(Method::GET, "/users", json!(null))] {
                let results = results.clone();
                self.spawn_client(1, |context, location| async move {
                    let mut client = Client::new(context, location.host, "probe".to_owned());
                    let result = client.call_with_timeout(host, request, timeout).await;
                    results.lock().push(result);
                });
            }
        }
        self.run_until("all requests have ended", START_TIMEOUT_MS, |_| {
            results.lock().len() == 2 * hosts.len()
        })?;
        Ok(std::mem::take(&mut results.lock()))
    }

    fn require_no_lease_expired(&self) -> Result<(), Violation> {
        let view = self.cluster.node(self.leader()?).expect("the leader runs").view();
        let events = view.state.events().iter();
        let expired: Vec<String> = events
            .filter(|(_, event)| event.kind == EventKind::LeaseExpired)
            .map(|(_, event)| format!("{:?}", event.record))
            .collect();
        self.require(expired.is_empty(), &format!("leases expired: {expired:?}"))?;
        let leads = |id| self.node_of_agent(id).is_some();
        self.require(
            leads("pair") && leads("alone"),
            "an agent has no leading connection",
        )
    }

    fn require_no_alarm(&self) -> Result<(), Violation> {
        let node = self.cluster.node(0).expect("the node runs");
        // The status reads the clock of the node's runtime.
        let _runtime = self.cluster.members[0].machine.handle().map(Handle::enter);
        let mut alarms = node.status().alarms.into_iter();
        match alarms.find(|alarm| !matches!(alarm, Alarm::Clock { .. })) {
            Some(alarm) => self.require(false, &format!("{alarm}; raise --election-timeout")),
            None => Ok(()),
        }
    }

    fn require(&self, holds: bool, otherwise: &str) -> Result<(), Violation> {
        if holds {
            return Ok(());
        }
        Err(Violation::new(AVAILABILITY, format!("{}: {otherwise}", self.now)))
    }

    /// Returns the node with the latest leadership.
    fn leader(&self) -> Result<Host, Violation> {
        let latest = self.observer.leaderships.last();
        let host = latest.and_then(|(_, node)| usize::try_from(node - 1).ok());
        host.ok_or_else(|| Violation::new(AVAILABILITY, "there is no leader"))
    }

    /// Returns the node that has the leading connection of an agent.
    fn node_of_agent(&self, id: &str) -> Option<Host> {
        let view = self.cluster.node(self.leader().ok()?)?.view();
        let node = view.state.agent(&AgentId::new(id).ok()?)?.leading()?.node;
        usize::try_from(node.0 - 1).ok()
    }

    pub(super) fn run_for(&mut self, ms: u64) -> Result<(), Violation> {
        let end = self.now + ms;
        self.run_until("the time is over", ms, |simulation| simulation.now >= end)
    }
}

/// Holds a lease with the schedule of `lease hold`: an unanswered renewal also goes to the next node after 1/20 of the TTL,
/// and the program is stopped when a fifth of the validity is left.
async fn hold(context: ClientContext, location: Location, holder: Arc<Mutex<Holder>>) {
    let ttl_ms = holder.lock().guard.ttl_ms();
    let new_client = || Client::new(context.clone(), location.host, "holder".to_owned());
    let acquire = ApiRequest::new(
        Method::POST,
        "/leases/job/acquire",
        json!({"holder": "hold", "ttlMs": ttl_ms}),
    );
    let seq = holder.lock().guard.record_sent(boot_ms());
    let CallResult::Done(grant) = new_client().call(0, acquire).await else {
        holder.lock().was_stopped = true;
        return;
    };
    holder.lock().guard.record_ack(seq, ttl_ms);
    let mut unanswered = 0;
    loop {
        sleep(Duration::from_millis(ttl_ms / 20)).await;
        let mut state = holder.lock();
        let left = state.guard.valid_until().saturating_sub(boot_ms());
        state.was_stopped |= left <= validity_ms(ttl_ms) / 5;
        if left + state.guard.interval() > validity_ms(ttl_ms) {
            unanswered = 0;
            continue;
        }
        let (seq, node) = (
            state.guard.record_sent(boot_ms()),
            (state.node + unanswered) % context.nodes,
        );
        unanswered += 1;
        let renew = ApiRequest::new(
            Method::POST,
            "/leases/job/renew",
            json!({"token": grant.body["token"]}),
        );
        let (mut client, holder) = (new_client(), holder.clone());
        tokio::spawn(async move {
            if let CallResult::Done(_) = client.call(node, renew).await {
                let mut state = holder.lock();
                if state.guard.record_ack(seq, ttl_ms) {
                    state.node = node;
                }
            }
        });
    }
}
