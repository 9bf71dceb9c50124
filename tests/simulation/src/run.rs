//! Runs one seed: starts a cluster, injects faults while clients use it, heals it, and checks the result.

mod availability;
mod commands;
mod exclusive;
mod rollouts;
#[cfg(feature = "testing")]
mod stalled_leader;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use regent_history::{Violation, effects};
use regent_runtime::ObservedState;
use regent_state::record::SessionState;
use regent_types::{AgentId, ReplicaName};
use tokio::time::Instant;

pub use self::availability::Environment;
use crate::clients::agents::{self, AgentConfig, Target};
use crate::clients::context::{ClientContext, Location};
use crate::clients::history::History;
use crate::clients::{AGENT_MACHINES, CLIENT_MACHINES, leases, registers, sessions, watches, workers};
use crate::cluster::{Cluster, random_rate};
use crate::fault_injector::FaultInjector;
use crate::machine::{Machine, TICK_MS};
use crate::network::{Host, Network};
use crate::observer::Observer;
use crate::trace::Trace;
use crate::verdict::{self, PANICS, RECOVERY, SESSION_RECORDS, last_event};

/// Timeout of the first start in milliseconds.
const START_TIMEOUT_MS: u64 = 30_000;
/// Timeout for all nodes to serve after the faults were healed. Connections that hung in a partition are closed
/// within 10 s, and data that was sent into one arrives at most 6.4 s later.
const RECOVERY_TIMEOUT_MS: u64 = 30_000;
/// Timeout for all commands to complete after the faults were healed. A command that was sent to a broken
/// connection must first reach its deadline, and a failed one must wait for its next attempt.
const COMMANDS_TIMEOUT_MS: u64 = 300_000;
/// Timeout for clients to stop, and for nodes to apply the same entries.
const END_TIMEOUT_MS: u64 = 40_000;

/// Settings of a run.
#[derive(Debug, Clone)]
pub struct Plan {
    /// Seed of all random decisions.
    pub seed: u64,
    /// Duration of the phase with faults, in milliseconds.
    pub faults_ms: u64,
    /// Workload and faults.
    pub scenario: Scenario,
}

/// Workload and faults of a run.
#[derive(Debug, Clone, Copy)]
pub enum Scenario {
    /// Registers, leases, sessions and watches under random faults.
    RandomFaults,
    /// Exclusive sessions under random faults.
    Exclusive,
    /// Custom actions under random faults.
    Commands,
    /// Each tolerable fault once, in this environment.
    Availability(Environment),
    /// A leader stalls with an expiry for two terms.
    #[cfg(feature = "testing")]
    StalledLeader,
}

/// Result of a run.
#[derive(Debug, Clone)]
pub struct Report {
    /// Seed of the run.
    pub seed: u64,
    /// Result of all checks.
    pub verdict: Result<(), Violation>,
    /// Simulated time in milliseconds.
    pub simulated_ms: u64,
    /// Hash of the trace. Equal runs have equal hashes.
    pub trace: u64,
    /// Number of lines in the trace.
    pub lines: u64,
    /// Statistics, for people.
    pub summary: String,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "seed {}: {} after {} s, trace {:016x} ({} lines); {}",
            self.seed,
            if self.verdict.is_ok() { "passed" } else { "FAILED" },
            self.simulated_ms / 1_000,
            self.trace,
            self.lines,
            self.summary
        )?;
        if let Err(violation) = &self.verdict {
            write!(
                f,
                "\n{violation}\nreproduce with the same flags: just simulate --seed {}",
                self.seed
            )?;
        }
        Ok(())
    }
}

/// Panics in tasks. The runtime catches them, so a panic hook records them here.
static PANICKED: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Runs one seed. Must be called only once in a process.
///
/// # Errors
/// Fails if the folder for snapshots cannot be created.
pub fn run(plan: &Plan, trace: &Trace) -> std::io::Result<Report> {
    let folder = snapshot_folder()?;
    std::panic::set_hook(Box::new(|panic| {
        let mut panicked = PANICKED.lock();
        panicked.push(panic.to_string());
        let stack = std::backtrace::Backtrace::force_capture();
        tracing::error!(%panic, %stack, "panicked");
    }));
    crate::machine::simulate_clocks();
    // Each change set has several parts then, so that faults hit between them.
    #[cfg(feature = "testing")]
    if plan.seed.is_multiple_of(4) && !matches!(plan.scenario, Scenario::Availability(_)) {
        regent_faults::set_part_bytes(64);
    }
    let mut rng = StdRng::seed_from_u64(plan.seed);
    let network = Network::new(rng.random(), trace.clone());
    let size = if rng.random_bool(0.75) { 3 } else { 5 };
    let cluster = Cluster::new(size, folder.path(), network.clone(), &mut rng);
    let clients = (0..CLIENT_MACHINES + AGENT_MACHINES)
        .map(|number| Machine::new(format!("outside {number}"), random_rate(&mut rng), 0))
        .collect();
    let agents = agents(&mut rng);
    let context = ClientContext {
        network: network.clone(),
        trace: trace.clone(),
        history: Arc::new(Mutex::new(History::default())),
        nodes: size,
        stopping: Arc::new(AtomicBool::new(false)),
    };
    let mut simulation = Simulation {
        now: 0,
        cluster,
        clients,
        agents,
        network,
        observer: Observer::default(),
        context,
        trace: trace.clone(),
        rng,
        recovered_ms: None,
        injector: None,
        runs_workers: false,
    };
    let verdict = match plan.scenario {
        Scenario::RandomFaults => simulation.run(plan),
        Scenario::Exclusive => simulation.check_exclusive(plan),
        Scenario::Commands => simulation.check_commands(plan),
        Scenario::Availability(environment) => simulation.check_availability(environment),
        #[cfg(feature = "testing")]
        Scenario::StalledLeader => simulation.check_stalled_leader(),
    };
    // A panic is the most likely cause of other violations.
    let panicked = std::mem::take(&mut *PANICKED.lock());
    let verdict = if panicked.is_empty() {
        verdict
    } else {
        let cause = Violation::new(PANICS, "a task panicked").with(panicked);
        Err(cause.with(verdict.err().map(|violation| violation.to_string())))
    };
    let (sum, lines) = trace.sum();
    Ok(Report {
        seed: plan.seed,
        verdict,
        simulated_ms: simulation.now,
        trace: sum,
        lines,
        summary: simulation.summary() + &simulation.exclusive_summary() + &simulation.commands_summary(),
    })
}

/// Creates one agent without replicas, and two replicas of another agent that share a target.
fn agents(rng: &mut StdRng) -> Vec<(AgentConfig, Target)> {
    let id = |name: &str| AgentId::new(name).expect("the id is valid");
    let ttl_ms = rng.random_range(2_000..6_000);
    let shared = Target::default();
    let replica = |name: &str| AgentConfig {
        agent: id("pair"),
        replica: Some(ReplicaName::new(name).expect("the name is valid")),
        ttl_ms,
        host_timeout_ms: None,
    };
    let alone = AgentConfig {
        agent: id("alone"),
        replica: None,
        ttl_ms,
        host_timeout_ms: None,
    };
    vec![
        (alone, Target::default()),
        (replica("a"), shared.clone()),
        (replica("b"), shared),
    ]
}

/// Creates the folder in memory if possible. These files need not survive a power cut of the real machine.
fn snapshot_folder() -> std::io::Result<tempfile::TempDir> {
    let memory = std::path::Path::new("/dev/shm");
    if memory.is_dir()
        && let Ok(folder) = tempfile::tempdir_in(memory)
    {
        return Ok(folder);
    }
    tempfile::tempdir()
}

struct Simulation {
    now: u64,
    cluster: Cluster,
    /// Machines of clients, then those of agents.
    clients: Vec<Machine>,
    agents: Vec<(AgentConfig, Target)>,
    network: Network,
    observer: Observer,
    context: ClientContext,
    trace: Trace,
    rng: StdRng,
    recovered_ms: Option<u64>,
    injector: Option<FaultInjector>,
    /// True if the agents execute custom actions, and no sessions.
    runs_workers: bool,
}

impl Simulation {
    fn run(&mut self, plan: &Plan) -> Result<(), Violation> {
        self.start_cluster()?;
        let count = self.start_clients();
        for agent in 0..AGENT_MACHINES {
            self.start_agent(agent);
        }

        let injector = FaultInjector::new(StdRng::seed_from_u64(self.rng.random()), self.now);
        self.run_with_faults(injector, plan.faults_ms, |_, _| Ok(()))?;
        let last = self.cluster.node(0).and_then(|node| last_event(&node.view()));
        self.run_until(
            "all watchers have received the last event",
            END_TIMEOUT_MS,
            |simulation| {
                let history = simulation.context.history();
                let mut watched = history.watched.iter();
                watched.all(|watched| watched.events.last().map(|event| event.id) >= last)
            },
        )?;
        self.context.stopping.store(true, Ordering::Relaxed);
        self.run_until("all clients have stopped", END_TIMEOUT_MS, |simulation| {
            simulation.context.history().done == count
        })?;
        self.run_until_settled()?;
        self.spawn_client(0, |context, location| registers::read_all(context, location, 99));
        self.run_until("all registers have been read", END_TIMEOUT_MS, |simulation| {
            simulation.context.history().done == count + 1
        })?;
        self.run_until(
            "all nodes have applied the same entries",
            END_TIMEOUT_MS,
            |simulation| {
                let applied = |host| {
                    simulation
                        .cluster
                        .node(host)
                        .map(|node| node.view().applied_index)
                };
                let first = applied(0);
                first.is_some() && (0..simulation.cluster.len()).all(|host| applied(host) == first)
            },
        )?;
        verdict::check_history(&self.context.history(), &self.agents, self.cluster.node(0))
    }

    /// Switches on the machines of nodes and clients, and runs until the cluster serves.
    fn start_cluster(&mut self) -> Result<(), Violation> {
        for host in 0..self.cluster.len() {
            self.cluster.switch_on(host, self.now);
        }
        for client in &mut self.clients[..CLIENT_MACHINES] {
            client.switch_on(self.now, async {});
        }
        self.run_until_all_serve("the first start", START_TIMEOUT_MS)
    }

    /// Injects faults for `faults_ms`, heals them, and runs until the cluster serves.
    /// `each_step` can add faults and checks.
    fn run_with_faults(
        &mut self,
        mut injector: FaultInjector,
        faults_ms: u64,
        mut each_step: impl FnMut(&mut Self, &mut FaultInjector) -> Result<(), Violation>,
    ) -> Result<(), Violation> {
        let end = self.now + faults_ms;
        while self.now < end {
            injector.step(
                &mut self.cluster,
                &mut self.clients,
                &self.network,
                &self.trace,
                self.now,
            );
            each_step(self, &mut injector)?;
            self.record_stopped_agents();
            let now = self.now;
            for (_, machine) in injector.agent_starts.extract_if(.., |(at, _)| *at <= now) {
                self.start_agent(machine - CLIENT_MACHINES);
            }
            self.step()?;
        }
        injector.end(&mut self.cluster, &mut self.clients, &self.network, self.now);
        for agent in 0..AGENT_MACHINES {
            self.start_agent(agent);
        }
        self.injector = Some(injector);
        self.trace.note(self.now, format_args!("healed"));

        let healed = self.now;
        self.run_until_all_serve("healing", RECOVERY_TIMEOUT_MS)?;
        self.recovered_ms = Some(self.now - healed);
        Ok(())
    }

    /// Advances everything by one step.
    fn step(&mut self) -> Result<(), Violation> {
        self.now += TICK_MS;
        self.network.advance(self.now);
        self.cluster.supervise(self.now);
        for (_, target) in &self.agents {
            target.lock().watch(self.now);
        }
        for member in &self.cluster.members {
            member.machine.run(self.now);
        }
        for client in &self.clients {
            client.run(self.now);
        }
        self.observer.check(&mut self.cluster, self.now)
    }

    fn run_until(
        &mut self,
        what: &str,
        limit_ms: u64,
        condition: impl Fn(&Self) -> bool,
    ) -> Result<(), Violation> {
        let end = self.now + limit_ms;
        while !condition(self) {
            if self.now >= end {
                let states = (0..self.cluster.len()).map(|host| match self.cluster.node(host) {
                    Some(node) => format!("node {}: {:?}", node.id(), node.status()),
                    None => format!("node {}: not running", host + 1),
                });
                let found = format!("{}: timed out after {limit_ms} ms waiting until {what}", self.now);
                return Err(Violation::new(RECOVERY, found).with(states));
            }
            self.step()?;
        }
        Ok(())
    }

    /// Runs until every node has answered a linearizable read with the state of an initialized cluster.
    fn run_until_all_serve(&mut self, after: &str, limit_ms: u64) -> Result<(), Violation> {
        let serving: Arc<Mutex<Vec<Host>>> = Arc::default();
        let size = self.cluster.len();
        let mut asked: Vec<Option<u64>> = vec![None; size];
        let end = self.now + limit_ms;
        loop {
            let known = serving.lock().clone();
            if (0..size).all(|host| known.contains(&host)) {
                return Ok(());
            }
            if self.now >= end {
                return self.run_until(&format!("every node serves after {after}"), 0, |_| false);
            }
            for (host, asked) in asked.iter_mut().enumerate() {
                let again = asked.is_none_or(|at| at + 1_000 <= self.now);
                let member = &self.cluster.members[host];
                if known.contains(&host) || !again {
                    continue;
                }
                let (Some(node), Some(handle)) = (self.cluster.node(host), member.machine.handle()) else {
                    continue;
                };
                *asked = Some(self.now);
                let serving = serving.clone();
                handle.spawn(async move {
                    let read = node.read(Instant::now() + Duration::from_secs(5)).await;
                    if read.is_ok_and(|view| view.state.cluster_id().is_some()) {
                        serving.lock().push(host);
                    }
                });
            }
            self.step()?;
        }
    }

    /// Starts all clients and returns their number.
    fn start_clients(&mut self) -> usize {
        let mut count = 0;
        for number in 0..6_u32 {
            let rng = StdRng::seed_from_u64(self.rng.random());
            let machine = number as usize % CLIENT_MACHINES;
            self.spawn_client(machine, |context, location| {
                registers::run(context, location, number, rng)
            });
            count += 1;
        }
        for number in 0..9_usize {
            let rng = StdRng::seed_from_u64(self.rng.random());
            let name = format!("candidate {number}");
            self.spawn_client(number % CLIENT_MACHINES, |context, location| {
                leases::run(context, location, name, rng)
            });
            count += 1;
        }
        let rng = StdRng::seed_from_u64(self.rng.random());
        self.spawn_client(0, |context, location| {
            leases::run_intruder(context, location, "intruder".to_owned(), rng)
        });
        count += 1;
        for number in 0..2_usize {
            let rng = StdRng::seed_from_u64(self.rng.random());
            let name = format!("user {number}");
            self.spawn_client(number % CLIENT_MACHINES, |context, location| {
                sessions::run(context, location, name, rng)
            });
            count += 1;
        }
        for number in 0..3_usize {
            let rng = StdRng::seed_from_u64(self.rng.random());
            let name = format!("watcher {number}");
            self.spawn_client(number % CLIENT_MACHINES, |context, location| {
                watches::run(context, location, name, rng)
            });
            count += 1;
        }
        count
    }

    fn spawn_client<F: Future<Output = ()> + Send + 'static>(
        &self,
        machine: usize,
        begin: impl FnOnce(ClientContext, Location) -> F,
    ) {
        let location = Location {
            host: self.cluster.len() + machine,
            rate: self.clients[machine].rate,
        };
        let work = begin(self.context.clone(), location);
        if let Some(handle) = self.clients[machine].handle() {
            handle.spawn(work);
        }
    }

    fn start_agent(&mut self, agent: usize) {
        let machine = CLIENT_MACHINES + agent;
        if self.clients[machine].is_on() {
            return;
        }
        let location = Location {
            host: self.cluster.len() + machine,
            rate: self.clients[machine].rate,
        };
        self.network.power_on(location.host);
        let (config, target) = self.agents[agent].clone();
        let rng = StdRng::seed_from_u64(self.rng.random());
        if self.runs_workers {
            let work = workers::run(self.context.clone(), location, config, rng);
            return self.clients[machine].switch_on(self.now, work);
        }
        let work = agents::run(self.context.clone(), location, config, target, rng);
        self.clients[machine].switch_on(self.now, work);
    }

    /// Ends the tenures of agents on machines that are switched off.
    fn record_stopped_agents(&mut self) {
        for (agent, (config, _)) in self.agents.iter().enumerate() {
            if !self.clients[CLIENT_MACHINES + agent].is_on() {
                self.context.history().end_tenures(&config.name(), self.now);
            }
        }
    }

    /// Runs until all accepted commands have completed, and the session records match the targets.
    fn run_until_settled(&mut self) -> Result<(), Violation> {
        let end = self.now + COMMANDS_TIMEOUT_MS;
        loop {
            let disagreement = self.compare_targets();
            let Err(violation) = disagreement else {
                return Ok(());
            };
            if self.now >= end {
                return Err(violation);
            }
            for _ in 0..100 {
                self.step()?;
            }
        }
    }

    fn compare_targets(&self) -> Result<(), Violation> {
        let Some(node) = self.cluster.leader().and_then(|host| self.cluster.node(host)) else {
            return Err(Violation::new(RECOVERY, "there is no leader"));
        };
        let view = node.view();
        let commands: Vec<(String, Option<String>)> = view
            .state
            .commands()
            .values()
            .map(|command| {
                let ended = command.state.is_final().then(|| "ended".to_owned());
                let what = format!(
                    "{} {:?} of {:?} for {}: {:?}",
                    command.id, command.action, command.session, command.agent, command.state
                );
                (what, ended)
            })
            .collect();
        effects::ended(&commands)?;
        for session in view.state.sessions().values() {
            let here = self.agents.iter().find_map(|(config, target)| {
                let host = target.lock();
                let found = host.sessions.get(&session.name)?;
                // A program that exited, or was halted for a move, leaves its files.
                let has_exited = matches!(found.state, ObservedState::Exited(_));
                (!has_exited || !session.options.is_exclusive())
                    .then(|| (config.agent.clone(), found.start_id, found.state))
            });
            let wanted = match session.state {
                SessionState::Running { .. } => Some(ObservedState::Running),
                // The agent has lost it; only the record says that it is hibernated.
                SessionState::Hibernated { .. } if session.agent.is_none() => None,
                SessionState::Hibernated { .. } => Some(ObservedState::Hibernated),
                SessionState::Terminated { .. } | SessionState::Failed { .. } | SessionState::Lost { .. } => {
                    None
                }
                _ => {
                    let what = format!(
                        "{} is still {}: {}",
                        session.name,
                        session.state.as_str(),
                        session.reason
                    );
                    return Err(Violation::new(SESSION_RECORDS, what));
                }
            };
            let wanted = wanted.and_then(|state| Some((session.agent.clone()?, session.start(), state)));
            if here != wanted {
                let what = format!(
                    "session {} is {}: {}",
                    session.name,
                    session.state.as_str(),
                    session.reason
                );
                return Err(Violation::new(SESSION_RECORDS, what)
                    .with([format!("record: {wanted:?}"), format!("target: {here:?}")]));
            }
        }
        Ok(())
    }

    fn summary(&self) -> String {
        let history = self.context.history();
        let calls: usize = history.registers.values().map(Vec::len).sum();
        let tenures: usize = history.leases.values().map(Vec::len).sum();
        let uses: usize = history.tokens.values().map(|tokens| tokens.accepted.len()).sum();
        let events: usize = history.watched.iter().map(|watched| watched.events.len()).sum();
        let started: usize = self
            .agents
            .iter()
            .map(|(_, target)| target.lock().started.len())
            .sum();
        let applied = self.observer_applied();
        let faults: u64 = self
            .injector
            .iter()
            .flat_map(|injector| injector.injected.values())
            .sum();
        format!(
            "{} nodes, {faults} faults, {} leaderships, {applied} entries, {calls} register calls, \
             {tenures} lease tenures, {uses} token uses, {} sessions, {started} session starts, {} quota rejections, \
             {events} watched events, call results {:?}, {} compared digests, {} network segments, recovered after {} ms",
            self.cluster.len(),
            self.observer.leaderships.len(),
            history.sessions.len(),
            history.over_quota,
            history.results,
            self.observer.compared,
            self.network.delivered(),
            self.recovered_ms.map_or("?".to_owned(), |ms| ms.to_string()),
        )
    }

    fn observer_applied(&self) -> u64 {
        (0..self.cluster.len())
            .filter_map(|host| self.cluster.node(host))
            .map(|node| node.view().applied_index)
            .max()
            .unwrap_or(0)
    }
}
